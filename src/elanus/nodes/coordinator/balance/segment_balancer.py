"""Decides which query node holds which segments.

The replicas of a collection that belong to one resource group divide its query nodes among them: each segment lies once
in each replica. There the segments of a shard are kept together, since every read of the shard asks all nodes that hold
some of it, and works on each. The even share is what every node would hold if all held the same.

1. A new segment goes where most of its shard lies. It goes to another node when that one has `TOGETHER_BYTES` of the
   shard and its even share of everything: another that has some of the shard, or the emptiest.
2. Loaded segments leave a node only while it holds more than its even share, and more than `UNEVEN` times as much as
   the emptiest one. What it has of a shard leaves as a whole, so that the shard lies on no more nodes than before. Only
   of what is larger than `TOGETHER_BYTES` single segments leave.
3. A shard on more than `SCATTERED` times as many nodes as it needs is gathered: nodes that were empty when it was
   loaded, or a release that evened out each shard, have left it so.

Segments come to rest: what leaves a fuller node makes no other one fuller than that, and scatters no shard so far that
it would be gathered. A new coordinator, which finds them at rest, moves none."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from elanus.base.limits import MIB

SEGMENT_WEIGHT: Final = 1 * MIB
"""Bytes that a segment counts for beside its size: a query pays per segment."""
TOGETHER_BYTES: Final = 256 * MIB
"""Of a shard on one node. To search so much takes about as long as to ask another node, through an index less."""
ROOM_SHARE: Final = 4
"""`TOGETHER_BYTES` is no more than one part in so many of the memory and the cache that a node has."""
UNEVEN: Final = 1.25
SCATTERED: Final = 2
MOVES_MAX: Final = 4
"""Moves of one shard in one plan: others wait until they are done."""

Groups = tuple[tuple[int, ...], ...]
SegmentNodes = dict[int, tuple[int, ...]]
"""By segment, the query nodes on which it lies, one of each group."""


class Replica(NamedTuple):
    """One copy of a collection's sealed segments: its resource group, and the query nodes that it may lie on; none
    where the group has too few."""

    resource_group: str
    nodes: tuple[int, ...] = ()


Replicas = tuple[Replica, ...]


def plan_replicas(before: Replicas, wanted: Sequence[str], members: Mapping[str, Sequence[int]]) -> Replicas:
    """A replica for each resource group that `wanted` names; `members`: the nodes of each group."""
    parts: dict[str, Iterator[tuple[int, ...]]] = {}
    for name in set(wanted):
        old = tuple(one.nodes for one in before if one.resource_group == name)
        parts[name] = iter(plan_groups(old, members[name], wanted.count(name)) if members[name] else ())
    return tuple(Replica(name, next(parts[name], ())) for name in wanted)


def replicas_by_holders(
    holders: Iterable[Sequence[int]], wanted: Sequence[str], members: Mapping[str, Sequence[int]]
) -> Replicas:
    """The replicas that a lead before had planned, as far as what lies where tells. `holders`: nodes by segment."""
    known = tuple(holders)
    return tuple(
        Replica(name, nodes)
        for name in sorted(set(wanted))
        for nodes in groups_by_holders(
            ([node for node in one if node in members[name]] for one in known), wanted.count(name)
        )
    )


def plan_groups(before: Groups, nodes: Sequence[int], replica_count: int) -> Groups:
    """`nodes` in at most `replica_count` groups of about equal size; a node stays in its group if that can be."""
    count = max(1, min(replica_count, len(nodes)))
    groups = [[node for node in group if node in nodes] for group in before[:count]]
    groups += [[] for _ in range(count - len(groups))]
    placed = {node for group in groups for node in group}
    for node in nodes:
        if node not in placed:
            min(groups, key=len).append(node)
    while True:
        most, least = max(groups, key=len), min(groups, key=len)
        if len(most) - len(least) < 2:
            return tuple(tuple(sorted(group)) for group in groups)
        least.append(most.pop())


def groups_by_holders(holders: Iterable[Sequence[int]], replica_count: int) -> Groups:
    """How nodes were divided when they got what they hold; `holders`: of each segment. Nodes with a segment in common
    are in different groups. The node that can be in the fewest is placed first, so nodes that common segments connect
    come one after the other; what connects with nothing placed before begins a part of its own. Parts are joined so
    that the groups become about equal, as they were."""
    apart: dict[int, set[int]] = {}
    for nodes in holders:
        for node in nodes:
            apart.setdefault(node, set()).update(nodes)
    parts: list[list[set[int]]] = [[set() for _ in range(replica_count)]]
    while apart:
        part = parts[-1]
        node = max(apart, key=lambda one: (sum(not apart[one].isdisjoint(group) for group in part), -one))
        others = apart.pop(node)
        if all(others.isdisjoint(group) for group in part):
            part = [set() for _ in range(replica_count)]
            parts.append(part)
        min(part, key=lambda group: (len(others & group), len(group))).add(node)
    groups: list[set[int]] = [set() for _ in range(replica_count)]
    for part in sorted(parts, key=lambda part: max(map(len, part)) - min(map(len, part)), reverse=True):
        for group, more in zip(sorted(groups, key=len), sorted(part, key=len, reverse=True), strict=True):
            group |= more
    return tuple(tuple(sorted(group)) for group in groups)


def plan_places(
    sizes: Mapping[int, int],
    current: Mapping[int, Sequence[int]],
    groups: Groups,
    loads: Mapping[int, int],
    others: Mapping[int, int] = {},
    rooms: Mapping[int, int] = {},
) -> SegmentNodes:
    """For each segment of a shard, by id, the node of each group on which it should lie. `sizes`: bytes by segment.
    `current`: nodes that hold it. `loads`: the weight of all that lies on each node, these segments included. `others`:
    the collection's further segments, which will lie in each group, too. `rooms`: bytes that a node has room for, where
    it says."""
    together = min([TOGETHER_BYTES, *(room // ROOM_SHARE for room in rooms.values() if room)])
    all_sizes = {**others, **sizes}
    places: dict[int, list[int]] = {segment_id: [] for segment_id in sizes}
    for group in groups:
        weights = {node: loads.get(node, 0) for node in group}
        there = {one: next((node for node in current.get(one, ()) if node in weights), None) for one in all_sizes}
        missing = sum(all_sizes[one] + SEGMENT_WEIGHT for one, node in there.items() if node is None)
        shard = _Shard(weights, (sum(weights.values()) + missing) / len(group), together)
        for segment_id in sorted(sizes, key=lambda one: (there[one] is None, -sizes[one], one)):
            shard.add(segment_id, sizes[segment_id] + SEGMENT_WEIGHT, there[segment_id])
        shard.settle()
        for segment_id, node in shard.nodes.items():
            places[segment_id].append(node)
    return {segment_id: tuple(nodes) for segment_id, nodes in places.items()}


class _Shard:
    """Where a shard's segments lie in one group, while that is planned. `weights`: of all that lies on each node;
    `even`: the even share; `parts`: the weight of the shard on each node that has some of it."""

    def __init__(self, weights: dict[int, int], even: float, together: int) -> None:
        self.nodes: dict[int, int] = {}
        self._sizes: dict[int, int] = {}
        self._weights = weights
        self._even = even
        self._together = together
        self._parts: Counter[int] = Counter()

    def add(self, segment_id: int, weight: int, node: int | None) -> None:
        """A segment of the shard that lies on `node`, or on none yet."""
        self._sizes[segment_id] = weight
        if node is None:
            node = self._home(weight)
            self._weights[node] += weight
        self.nodes[segment_id] = node
        self._parts[node] += weight

    def settle(self) -> None:
        """Move what has to."""
        for _ in range(MOVES_MAX):
            if not (self._gather() or self._relieve()):
                return

    def _home(self, weight: int) -> int:
        """The node for a new segment."""
        for node in sorted(self._parts, key=lambda one: (-self._parts[one], one)):
            if self._parts[node] + weight <= self._together or self._weights[node] + weight <= self._even:
                return node
        return min(self._weights, key=lambda one: (self._weights[one], one))

    @property
    def _count_max(self) -> int:
        """On more nodes than this the shard is scattered."""
        return SCATTERED * math.ceil(sum(self._parts.values()) / max(self._even, self._together))

    def _gather(self) -> bool:
        """Free the node that has least of a scattered shard, if another one has room for that."""
        if len(self._parts) <= self._count_max:
            return False
        least = min(self._parts, key=lambda one: (self._parts[one], one))
        room = UNEVEN * self._even - self._parts[least]
        open_ = [one for one in self._parts if one != least and self._weights[one] <= room]
        return bool(open_) and self._move(self._segments_on(least), max(open_, key=self._rank))

    def _relieve(self) -> bool:
        """Let something leave the fullest node that has some of the shard, if it is too full."""
        most = max(self._parts, key=lambda one: (self._weights[one], one), default=None)
        if most is None or self._weights[most] <= max(self._even, UNEVEN * min(self._weights.values())):
            return False
        leaving, targets = [self._segments_on(most)], list(self._weights)
        if self._parts[most] > self._together:
            leaving = [[one] for one in sorted(leaving[0], key=lambda one: (-self._sizes[one], one))]
            targets = targets if len(self._parts) < self._count_max else list(self._parts)
        for segment_ids in leaving:
            weight = sum(self._sizes[one] for one in segment_ids)
            emptier = [one for one in targets if self._weights[one] + 2 * weight <= self._weights[most]]
            if emptier:
                return self._move(segment_ids, max(emptier, key=self._rank))
        return False

    def _rank(self, node: int) -> tuple[int, int, int]:
        """Best is the node that has most of the shard, else the emptiest."""
        return self._parts.get(node, 0), -self._weights[node], -node

    def _segments_on(self, node: int) -> list[int]:
        return [segment_id for segment_id, at in self.nodes.items() if at == node]

    def _move(self, segment_ids: Sequence[int], target: int) -> bool:
        for segment_id in segment_ids:
            source, weight = self.nodes[segment_id], self._sizes[segment_id]
            self.nodes[segment_id] = target
            for weights in (self._weights, self._parts):
                weights[source] -= weight
                weights[target] += weight
            self._parts += Counter()  # Without nodes that have nothing of the shard any more.
        return True
