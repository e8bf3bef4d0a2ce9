"""Links the rows of large growing segments into interim graphs (`index.graphs.interim_graph`).

Only a search that may walk starts the linking, so a segment that nobody searches costs nothing. Bounded steps then run
in the background until they have caught up, and no search waits for one. A search only has its own rows encoded: on
the event loop if few are new, and otherwise on a serving thread.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final

from elanus.base.errors import OverloadedError, UnforeseenError
from elanus.base.process.memory_budget import Consumer
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.telemetry.events import Events
from elanus.index.declaration import FLOAT_METRICS
from elanus.index.graphs.interim_graph import InterimGraph, estimate_graph_bytes, link_rows
from elanus.index.vectors import Vectors
from elanus.model.reads import VectorQuery
from elanus.model.types import Metric
from elanus.nodes.streaming.shard import Shard
from elanus.segment.growing import GrowingReader, GrowingSegment
from elanus.segment.interim_graphs import GraphKey, GraphSlot, InterimGraphs, has_room_for_graph

SHARD_ROWS_RATIO: Final = 20_000 / 8192
"""A shard gets graphs if its live rows exceed this multiple of `Thresholds.linked_rows_min`. A smaller stays exact."""
STEP_SHARE_MIN: Final = 1 / 8
"""The fewest rows of a step, as a share of `Thresholds.linked_rows_min`: 1,024, which a walk scores in 30 µs."""
LINKED_SHARE_MIN: Final = 1 / 64
"""The same as a share of the linked rows, since a step copies all their links."""
STEP_RATIO_MAX: Final = 4
"""The most rows of a step, as a multiple of the fewest. They take about a second."""
THREADS_PER_STEP: Final = 4
"""A process runs one step at a time for each this many serving threads."""


class GraphLinker:
    """Starts and runs the linking of one streaming node's growing segments."""

    def __init__(self, runtime: Runtime, events: Events, graphs: InterimGraphs, serving_threads: int) -> None:
        self._runtime = runtime
        self._events = events
        self._graphs = graphs
        self._rows_min = runtime.thresholds.linked_rows_min
        self._step_slots = asyncio.Semaphore(max(1, serving_threads // THREADS_PER_STEP))
        self._linking: set[GraphSlot] = set()
        self._encoding: dict[GraphSlot, Job] = {}

    def start_due(self, shard: Shard, reader: GrowingReader, vector: VectorQuery) -> GraphSlot | None:
        """Start the linking that this search calls for. Return the slot whose graph it can walk, if there is one."""
        if reader.row_count < self._rows_min or not vector.may_walk:
            return None
        segment, key = reader.segment, (vector.field_id, Metric(vector.metric))
        slot = segment.graphs.get(key)
        if slot is None:
            if not self._should_link(shard, segment, key):
                return None
            slot = self._graphs.add_slot(segment, shard.manifest.collection_id, key)
        if slot not in self._linking and self._is_step_due(slot, segment):
            self._linking.add(slot)
            self._runtime.tasks.spawn(self._link(shard, segment, key), name=f"interim graph of field {key[0]}")
        return slot if slot.graph is not None and slot.graph.is_worth_walking(reader.row_count) else None

    def _should_link(self, shard: Shard, segment: GrowingSegment, key: GraphKey) -> bool:
        """Return whether a large segment is to get a graph. One that is being flushed would get it too late."""
        field_id, metric = key
        if segment is not shard.active or metric not in FLOAT_METRICS or segment.is_virtual(field_id):
            return False
        if not isinstance(segment.vectors(field_id, segment.row_count), Vectors):
            return False
        return shard.estimate_live_rows() > SHARD_ROWS_RATIO * self._rows_min

    def _is_step_due(self, slot: GraphSlot, segment: GrowingSegment) -> bool:
        if slot.graph is None:
            return not slot.is_closed
        linked_count = len(slot.graph.links)
        return segment.row_count - linked_count >= self._count_step_rows_min(linked_count)

    def _count_step_rows_min(self, linked_count: int) -> int:
        return max(1, int(STEP_SHARE_MIN * self._rows_min), int(LINKED_SHARE_MIN * linked_count))

    async def _link(self, shard: Shard, segment: GrowingSegment, key: GraphKey) -> None:
        """Run steps until they have caught up, the graph is given up, or the shard has dropped the segment."""
        slot = segment.graphs[key]
        try:
            with isolate_errors(self._runtime.tasks, f"interim graph of field {key[0]}"):
                while True:
                    async with self._step_slots:
                        is_served = shard.view is not None and segment in shard.view.growing
                        if not is_served or not self._is_step_due(slot, segment):
                            break
                        await self._run_step(slot, segment, key)
        except UnforeseenError:
            slot.publish(None)
        except OverloadedError as error:  # A later search tries again.
            self._events.info("index.interim_put_off", field=key[0], error=error.message)
        finally:
            self._linking.discard(slot)
        if slot.is_closed:
            self._events.info("index.interim_graph_ended", field=key[0], rows=segment.row_count)

    async def _run_step(self, slot: GraphSlot, segment: GrowingSegment, key: GraphKey) -> None:
        field_id, metric = key
        before, row_count, memory = slot.graph, segment.row_count, self._runtime.memory
        if segment.schema.field_by_id(field_id) is None:
            slot.publish(None)
            return
        vectors = segment.vectors(field_id, row_count)
        assert isinstance(vectors, Vectors)
        stop, held_bytes = self._rows_min, 0
        if before is not None:
            stop = min(row_count, len(before.links) + STEP_RATIO_MAX * self._count_step_rows_min(len(before.links)))
            held_bytes = before.size_bytes
        needed_bytes = max(0, estimate_graph_bytes(row_count, vectors.dimension) - held_bytes)
        if not has_room_for_graph(memory, needed_bytes):
            slot.publish(None)
            return
        non_null = segment.column(field_id, row_count).valid
        with memory.charge(Consumer.CACHES, needed_bytes):
            graph = await self._runtime.compute.run_build(link_rows, before, vectors, non_null, metric, stop)
        slot.publish(_with_longer_codes(graph, slot.graph))

    def encode_quickly(self, slot: GraphSlot, reader: GrowingReader, field_id: int) -> bool:
        """Encode the reader's new rows if the event loop may do so. Return whether all its rows have codes."""
        graph = slot.graph
        if graph is None or graph.codes.row_count >= reader.row_count:
            return graph is not None
        vectors = reader.vectors(field_id)
        assert isinstance(vectors, Vectors)
        if slot in self._encoding or not graph.codes.is_quick_to_extend(vectors):
            return False
        codes = graph.codes.extended(vectors)
        if codes is not None:
            slot.publish(replace(graph, codes=codes))
        return codes is not None

    async def encode(self, slot: GraphSlot, reader: GrowingReader, field_id: int) -> bool:
        """Wait until all rows of the reader have codes. Return False if the graph was given up instead."""
        while slot.graph is not None and not self.encode_quickly(slot, reader, field_id):
            if slot not in self._encoding:
                encoding = self._encode_on_thread(slot, slot.graph, reader.segment, field_id)
                self._encoding[slot] = self._runtime.tasks.spawn(encoding, name=f"codes of field {field_id}")
            await self._encoding[slot].wait()
        return slot.graph is not None

    async def _encode_on_thread(
        self, slot: GraphSlot, graph: InterimGraph, segment: GrowingSegment, field_id: int
    ) -> None:
        encoded = None
        try:
            with isolate_errors(self._runtime.tasks, f"codes of field {field_id}"):
                encoded = await self._runtime.compute.run(graph.encode, segment.vectors(field_id, segment.row_count))
        except (UnforeseenError, OverloadedError) as error:
            self._events.info("index.interim_put_off", field=field_id, error=error.message)
        finally:
            del self._encoding[slot]
            slot.publish(None if encoded is None else _with_longer_codes(slot.graph, encoded))


def _with_longer_codes(graph: InterimGraph | None, other: InterimGraph | None) -> InterimGraph | None:
    """Return `graph`, with the codes of another version if those cover more rows. Links do not depend on codes."""
    if graph is None or other is None or other.codes.row_count <= graph.codes.row_count:
        return graph
    return replace(graph, codes=other.codes)
