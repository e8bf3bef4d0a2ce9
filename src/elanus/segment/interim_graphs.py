"""Holds the interim graphs (`index.graphs.interim_graph`) of a process's segments, and accounts for their memory.

A graph stands beside its field's interim head (`interim_index`), and never replaces it. So a read that may not walk, or
that finds the graph dropped or far behind, searches the head. All state here changes only on the event loop.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol
from weakref import WeakKeyDictionary, WeakValueDictionary

from elanus.base.process.memory_budget import RECLAIM_SHARE, MemoryBudget
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.graphs.interim_graph import InterimGraph, InterimGraphIndex
from elanus.index.vectors import Vectors
from elanus.model.segment import SegmentEntry
from elanus.model.types import Metric

type GraphKey = tuple[int, Metric]
"""A field id, and the metric by which its rows are linked."""


class GraphSlot:
    """The current version of one field's interim graph in one segment. For `walk_cost_factor`, see `Thresholds`."""

    def __init__(self, walk_cost_factor: float = 1.0) -> None:
        self.graph: InterimGraph | None = None
        self.is_closed = False
        """Whether the graph was given up. The segment then gets no other, or it could be linked again and again."""
        self._walk_cost_factor = walk_cost_factor
        self._indexes: WeakValueDictionary[tuple[int, int, int], InterimGraphIndex] = WeakValueDictionary()
        """Those in use, by the ids of their links, codes and vectors. A cached plan is valid only for one object."""

    def publish(self, graph: InterimGraph | None) -> None:
        """Replace the graph, unless the slot is closed. None closes it."""
        self.is_closed = self.is_closed or graph is None
        self.graph = None if self.is_closed else graph

    def index(self, vectors: Vectors | ScoredVectors) -> InterimGraphIndex | None:
        """Return the graph as an index of these rows, if it has codes for all of them and links for most."""
        graph = self.graph
        if graph is None or not isinstance(vectors, Vectors):
            return None
        key = id(graph.links), id(graph.codes.buffer), id(vectors)
        index = self._indexes.get(key)
        if index is not None:
            return index
        row_count = len(vectors)
        if graph.codes.row_count < row_count or not graph.is_worth_walking(row_count) or not vectors.is_verified:
            return None
        index = self._indexes[key] = InterimGraphIndex(graph, vectors, self._walk_cost_factor)
        return index


class GraphHolder(Protocol):
    """A growing or sealed segment."""

    graphs: dict[GraphKey, GraphSlot]

    @property
    def timestamp_min(self) -> int: ...

    @property
    def timestamp_max(self) -> int: ...

    def forget_derived(self) -> None:
        """Drop the scorers, which reference the graphs, among other things."""
        ...


class InterimGraphs:
    """The segments of one process that have an interim graph. It keeps none of them alive."""

    def __init__(self, walk_cost_factor: float = 1.0) -> None:
        self._walk_cost_factor = walk_cost_factor
        self._collection_ids: WeakKeyDictionary[GraphHolder, int] = WeakKeyDictionary()

    def add_slot(self, segment: GraphHolder, collection_id: int, key: GraphKey) -> GraphSlot:
        """Give the segment an empty slot."""
        slot = segment.graphs[key] = GraphSlot(self._walk_cost_factor)
        self._collection_ids[segment] = collection_id
        return slot

    def find_movable(self, collection_id: int, key: GraphKey, entry: SegmentEntry) -> list[InterimGraph]:
        """Return the graphs that may link the rows of a flushed segment, judging by their times and their number."""
        graphs = []
        for segment, owner_id in self._collection_ids.items():
            slot = segment.graphs.get(key)
            if owner_id != collection_id or slot is None or slot.graph is None:
                continue
            overlaps = segment.timestamp_min <= entry.timestamp_max and entry.timestamp_min <= segment.timestamp_max
            if overlaps and slot.graph.may_move_to(entry.row_count):
                graphs.append(slot.graph)
        return graphs

    def count_bytes(self) -> int:
        """Return the size of all graphs. There are few, since each has thousands of rows that wait for an index."""
        if not self._collection_ids:
            return 0
        return sum(graph.size_bytes for _, _, graph in self._list_graphs())

    def evict(self, needed_bytes: int) -> int:
        """Drop graphs, oldest first, until `needed_bytes` are free. Return how much that was."""
        freed_bytes = 0
        for segment, slot, graph in list(self._list_graphs()):
            if freed_bytes < needed_bytes:
                freed_bytes += graph.size_bytes
                slot.publish(None)
                segment.forget_derived()
        return freed_bytes

    def _list_graphs(self) -> Iterator[tuple[GraphHolder, GraphSlot, InterimGraph]]:
        for segment in self._collection_ids:
            for slot in segment.graphs.values():
                if slot.graph is not None:
                    yield segment, slot, slot.graph


def has_room_for_graph(memory: MemoryBudget, size_bytes: int) -> bool:
    """Return whether this much more fits without memory being reclaimed, which would drop the graph again."""
    return not memory.limit_bytes or memory.used_bytes() + size_bytes <= RECLAIM_SHARE * memory.limit_bytes
