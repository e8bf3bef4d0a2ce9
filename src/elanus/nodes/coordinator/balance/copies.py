"""The copies of sealed segments on query nodes, and their states. It does no I/O: callers report what has happened.

              request               note_loaded               show
    (none) ───────────> REQUESTED ───────────────> LOADED ───────────> SHOWN
       ^                    │     <───────────────   │                   │
       │                    │      note_lost,        │                   │
       │                    │      drop_node         │                   │
       │                    └────────────────────────┴─────────┬─────────┘
       │   note_released and finish_release                    │ show of a plan without it, withdraw
       └───────────────────────────────────── RELEASING <──────┘

A copy that is requested again while it is RELEASING is REQUESTED or LOADED, and is then not released. `clear` ends all
of a shard's copies. What a node reports at an election is LOADED without a request (`adopt`), and an *orphan* until a
round takes it over.

1. A SHOWN copy is requested, and changes its state only by `show`, `withdraw` and `clear`. So it stays SHOWN when its
   node leaves or loses it, since the delegators still name that node.
2. `list_releasable` never has a requested copy, and so none that is SHOWN.
3. A requested copy is not forgotten before it is released, even if its load was never acknowledged: the node may have
   it all the same. Until then it is no orphan.
4. A node holds a copy from `note_loaded` or `adopt` to `note_released`, `note_lost` or `drop_node`. Its weight is the
   sum of the copies that it holds.
"""

from __future__ import annotations

from collections import UserDict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import starmap
from typing import NamedTuple

from elanus.model.channel import ORIGIN, Position
from elanus.model.segment import Manifest, SegmentEntry
from elanus.nodes.coordinator.balance.segment_balancer import SEGMENT_WEIGHT, SegmentNodes


class Copy(NamedTuple):
    """A segment on a query node."""

    segment_id: int
    node_id: int


class CopyState(Enum):
    """Where a copy is in the module's diagram."""

    REQUESTED = auto()
    """A plan has it, and its node has not acknowledged a load."""
    LOADED = auto()
    SHOWN = auto()
    """The delegators send reads to it."""
    RELEASING = auto()
    """No view has it any more, but older reads may."""


@dataclass(frozen=True, slots=True)
class LoadedSegment:
    """A segment on a query node: its size, its manifest entry, and the WAL position that its deletes reach.

    `entry` is None if the segment is known only from the node's report at this coordinator's election.
    """

    size_bytes: int
    entry: SegmentEntry | None = None
    deletes_through: Position = ORIGIN
    manifest_version: int = -1

    @property
    def weight(self) -> int:
        """The segment's contribution to its node's load."""
        return SEGMENT_WEIGHT + self.size_bytes


class NodeSegments(UserDict[int, LoadedSegment]):
    """The segments on one query node, by id, and their total `weight`."""

    weight = 0

    def __setitem__(self, segment_id: int, segment: LoadedSegment) -> None:
        self.pop(segment_id, None)
        self.data[segment_id] = segment
        self.weight += segment.weight

    def __delitem__(self, segment_id: int) -> None:
        self.weight -= self.data.pop(segment_id).weight


@dataclass(slots=True, eq=False)
class ShardCopies:
    """The copies of one shard's segments. Only `SegmentCopies` changes them."""

    shown: SegmentNodes = field(default_factory=dict)
    """The nodes that serve each segment, in the order of the replicas."""
    requested: set[Copy] = field(default_factory=set)
    """The copies of the plan that is shown, and of all later ones."""
    dropped: set[Copy] = field(default_factory=set)
    """Those of `requested` that the newest plan lacks."""
    releasing: set[Copy] = field(default_factory=set)
    arrivals: set[Copy] = field(default_factory=set)
    """The copies that the last plan preferred to a segment's location, until they are shown."""


class SegmentCopies:
    """This leader's record of all copies: those that it has requested, and those that the nodes had at its election."""

    def __init__(self) -> None:
        self._held: dict[int, NodeSegments] = {}
        self._shards: set[ShardCopies] = set()
        self._releasing: set[ShardCopies] = set()
        """The shards that have copies to release. Each plan weighs those, and must not visit every shard for it."""
        self._replacing: set[ShardCopies] = set()
        self._loading_weights: dict[int, int] = {}
        self._suspects: set[Copy] = set()
        self.departures = 0
        """The number of nodes that have left with their copies."""

    # --- transitions ------------------------------------------------------------------------------------------------
    def adopt(self, node_id: int, sizes: Mapping[int, int]) -> None:
        """Record the segments that a node has loaded under earlier leaders, with their bytes."""
        self._held[node_id] = NodeSegments({one: LoadedSegment(size_bytes) for one, size_bytes in sizes.items()})

    def request(self, shard: ShardCopies, planned: SegmentNodes, serving: SegmentNodes) -> None:
        """Record a plan's copies, and those that serve in their place while they move."""
        # Plain pairs equal copies, and cost far less. Most are requested already.
        pairs = {(one, node_id) for plan in (planned, serving) for one, nodes in plan.items() for node_id in nodes}
        shard.dropped = shard.requested - pairs
        shard.requested.update(starmap(Copy, pairs - shard.requested))
        self._shards.add(shard)

    def note_loaded(self, node_id: int, entries: Iterable[SegmentEntry], manifest: Manifest) -> None:
        """Record that the node has these segments, with the manifest's indexes and deletes."""
        held = self._held.setdefault(node_id, NodeSegments())
        for entry in entries:
            held[entry.segment_id] = LoadedSegment(entry.size_bytes, entry, manifest.flushed_through, manifest.version)

    def show(self, shard: ShardCopies, locations: SegmentNodes) -> None:
        """Record that the delegators serve these copies of the newest plan. What that plan lacks is to be released."""
        shard.shown = locations
        shard.arrivals = {copy for copy in shard.arrivals if copy.node_id not in locations[copy.segment_id]}
        self._start_release(shard, shard.dropped)

    def withdraw(self, shard: ShardCopies) -> None:
        """Record that the delegators serve none of the shard's copies. All are to be released."""
        shard.shown = {}
        self._start_release(shard, set(shard.requested))

    def _start_release(self, shard: ShardCopies, copies: Set[Copy]) -> None:
        shard.requested -= copies
        shard.releasing |= copies
        shard.dropped = set()
        if shard.releasing:
            self._releasing.add(shard)

    def note_released(self, node_id: int, segment_ids: Iterable[int]) -> None:
        """Record that the node has released these segments."""
        for segment_id in segment_ids:
            self.note_lost(Copy(segment_id, node_id))

    def finish_release(self, shard: ShardCopies, node_id: int) -> None:
        """Record that the node has released what `list_releasable` named."""
        shard.releasing = {copy for copy in shard.releasing if copy.node_id != node_id}
        if not shard.releasing:
            self._releasing.discard(shard)

    def clear(self, shard: ShardCopies) -> None:
        """Record that the nodes have released what `list_all` named."""
        shard.shown, shard.requested, shard.dropped, shard.releasing = {}, set(), set(), set()
        self._releasing.discard(shard)
        self._shards.discard(shard)

    def note_lost(self, copy: Copy) -> None:
        """Record that a node no longer has a segment, as after it found a damaged file."""
        if copy.node_id in self._held:
            self._held[copy.node_id].pop(copy.segment_id, None)

    def drop_node(self, node_id: int) -> None:
        """Record that one of the nodes in `held` has left."""
        del self._held[node_id]
        self.departures += 1

    def set_arrivals(self, shard: ShardCopies, arrivals: set[Copy]) -> None:
        """Record the copies that later plans are to prefer, so that they do not undo a move."""
        shard.arrivals = arrivals

    @contextmanager
    def replacing(self, shard: ShardCopies) -> Iterator[None]:
        """Count the copies that the shard's newest plan lacks as gone, while that plan is loaded or shown."""
        self._replacing.add(shard)
        try:
            yield
        finally:
            self._replacing.remove(shard)

    @contextmanager
    def loading(self, by_node: Mapping[int, Sequence[SegmentEntry]]) -> Iterator[None]:
        """Count in-flight loads toward their nodes' weights, so that concurrent planning sees them."""
        weights = {
            node_id: sum(weigh(entry) for entry in entries if not self.holds(node_id, entry.segment_id))
            for node_id, entries in by_node.items()
        }
        for node_id, weight in weights.items():
            self._loading_weights[node_id] = self._loading_weights.get(node_id, 0) + weight
        try:
            yield
        finally:
            for node_id, weight in weights.items():
                self._loading_weights[node_id] -= weight

    # --- who holds a segment ----------------------------------------------------------------------------------------
    @property
    def held(self) -> Mapping[int, NodeSegments]:
        """The segments on each node."""
        return self._held

    def state_of(self, shard: ShardCopies, copy: Copy) -> CopyState | None:
        """Return the state of a copy of one of the shard's segments, or None if there is no such copy."""
        if copy.node_id in shard.shown.get(copy.segment_id, ()):
            return CopyState.SHOWN
        if copy in shard.releasing and copy not in shard.requested:
            return CopyState.RELEASING
        if self.holds(copy.node_id, copy.segment_id):
            return CopyState.LOADED
        return CopyState.REQUESTED if copy in shard.requested else None

    def holds(self, node_id: int, segment_id: int) -> bool:
        """Return whether the node has the segment."""
        return node_id in self._held and segment_id in self._held[node_id].data

    def find(self, node_id: int, segment_id: int) -> LoadedSegment | None:
        """Return the segment as the node has it, or None."""
        return self._held[node_id].data.get(segment_id) if node_id in self._held else None

    def find_holders(self, segment_ids: Iterable[int]) -> dict[int, list[int]]:
        """Return the nodes that hold each of these segments."""
        holders: dict[int, list[int]] = {segment_id: [] for segment_id in segment_ids}
        self._add_holders(holders)
        return holders

    def rank_nodes(
        self, shard: ShardCopies, segment_ids: Iterable[int], moving: Container[tuple[int, int]]
    ) -> dict[int, list[int]]:
        """Return the nodes on which each segment had best stay: its arrivals, those that serve it, and other holders.

        A moved segment is also held by its old node until reads there finish. An arrival counts only if it is held or
        `moving`.
        """
        nodes = {segment_id: list(shard.shown.get(segment_id, ())) for segment_id in segment_ids}
        self._add_holders(nodes)
        for copy in sorted(shard.arrivals):
            is_coming = copy in moving or self.holds(copy.node_id, copy.segment_id)
            if is_coming and copy.segment_id in nodes:
                nodes[copy.segment_id].insert(0, copy.node_id)
        return nodes

    def _add_holders(self, nodes: Mapping[int, list[int]]) -> None:
        for node_id, segments in self._held.items():
            for segment_id in nodes.keys() & segments.data.keys():
                nodes[segment_id].append(node_id)

    def is_in_place(self, shard: ShardCopies, segment_id: int, nodes: tuple[int, ...]) -> bool:
        """Return whether exactly these nodes serve the segment, and all hold it."""
        if shard.shown.get(segment_id) != nodes:
            return False
        return all(node_id in self._held and segment_id in self._held[node_id].data for node_id in nodes)

    def is_replacing(self, shard: ShardCopies) -> bool:
        """Return whether a plan of the shard is being loaded or shown."""
        return shard in self._replacing

    # --- what a node weighs -----------------------------------------------------------------------------------------
    def weigh_node(self, node_id: int) -> int:
        """Return the weight of the copies that the node holds."""
        return self._held[node_id].weight if node_id in self._held else 0

    def predict_weights(self, shard: ShardCopies, kept_ids: Container[int], moved: Mapping[int, int]) -> dict[int, int]:
        """Return each node's weight once all loads, moves and releases have ended, for a new plan of the shard.

        The shard keeps only the segments `kept_ids`. `moved` has what the moves add to each node, or take from it.
        """
        weights = dict(self._loading_weights)
        for node_id, segments in self._held.items():
            weights[node_id] = weights.get(node_id, 0) + segments.weight
        for node_id, change in moved.items():
            weights[node_id] = weights.get(node_id, 0) + change
        leaving = {Copy(one, node_id) for one, nodes in shard.shown.items() if one not in kept_ids for node_id in nodes}
        leaving.update(*(other.releasing for other in self._releasing))
        leaving.update(*(other.dropped for other in self._replacing))
        for segment_id, node_id in leaving:
            held = self.find(node_id, segment_id)
            weights[node_id] = weights.get(node_id, 0) - (0 if held is None else held.weight)
        return weights

    # --- what a node is to load or release --------------------------------------------------------------------------
    def find_outdated(
        self, manifest: Manifest, entries: Iterable[SegmentEntry], locations: SegmentNodes
    ) -> dict[int, list[SegmentEntry]]:
        """Return by node its located segments that it lacks, or has without the manifest's indexes and deletes."""
        by_node: dict[int, list[SegmentEntry]] = {}
        for entry in entries:
            for node_id in locations[entry.segment_id]:
                held = self._held[node_id].data.get(entry.segment_id) if node_id in self._held else None
                if held is None or held.deletes_through != manifest.flushed_through or held.entry != entry:
                    by_node.setdefault(node_id, []).append(entry)
        return by_node

    def list_releasable(self, shard: ShardCopies) -> list[tuple[int, tuple[int, ...]]]:
        """Return each node that has to `finish_release`, with the segments that it is to release, which may be none."""
        unused = _group_by_node(shard.releasing - shard.requested)
        return [(node_id, unused.get(node_id, ())) for node_id in sorted({copy.node_id for copy in shard.releasing})]

    def list_all(self, shard: ShardCopies) -> Iterator[tuple[int, tuple[int, ...]]]:
        """Yield each node that may have some of the shard's segments, with those."""
        known = _group_by_node(shard.requested | shard.releasing)
        segment_ids = {segment_id for some in known.values() for segment_id in some}
        for node_id in sorted({*self._held, *known}):
            held_ids = {segment_id for segment_id in segment_ids if self.holds(node_id, segment_id)}
            if here := held_ids.union(known.get(node_id, ())):
                yield node_id, tuple(sorted(here))

    def find_orphans(self, reported: Set[Copy]) -> set[Copy]:
        """Return those of the copies that nodes report which this leader has neither requested nor loaded."""
        orphans = set()
        for copy in reported:
            held = self.find(copy.node_id, copy.segment_id)
            if held is None or held.entry is None:
                orphans.add(copy)
        for shard in self._shards:
            orphans -= shard.requested | shard.releasing
        return orphans

    def list_confirmed(self, orphans: Set[Copy]) -> list[tuple[int, tuple[int, ...]]]:
        """Return by node those of the orphans that the last `suspect` had too."""
        return list(_group_by_node(orphans & self._suspects).items())

    def suspect(self, orphans: set[Copy]) -> None:
        """Remember the orphans of one check. A freshly loaded copy looks like one until the node's reply arrives."""
        self._suspects = orphans


def weigh(entry: SegmentEntry) -> int:
    """Return what a copy of the segment adds to its node's weight."""
    return SEGMENT_WEIGHT + entry.size_bytes


def _group_by_node(copies: Iterable[Copy]) -> dict[int, tuple[int, ...]]:
    """Return the segment ids on each node, both in ascending order."""
    by_node: dict[int, list[int]] = {}
    for segment_id, node_id in copies:
        by_node.setdefault(node_id, []).append(segment_id)
    return {node_id: tuple(sorted(by_node[node_id])) for node_id in sorted(by_node)}
