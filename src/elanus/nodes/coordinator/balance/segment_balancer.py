"""Decides which query node holds which segments.

A collection's replicas in one resource group split that group's query nodes among them, and each replica holds every
segment once. Where zones allow it, no two replicas share one, so that losing a zone loses no segment.

Within a replica a shard's segments are colocated, because every read of the shard costs work on each node that holds
part of it. The even share is the average load per node.

1. A new segment goes to the node with most of its shard. If that node already has `COLOCATED_BYTES` of the shard and
   its even share overall, it goes to another node with part of the shard, or else to the least loaded node.
2. Loaded segments leave a node only while it holds more than its even share and more than `UNEVEN` times the least
   loaded node. Its part of a shard moves as a unit, so the shard spans no more nodes than before. Single segments move
   only from parts larger than `COLOCATED_BYTES`.
3. A shard that spans more than `SCATTERED` times the nodes it needs is consolidated. This happens when it was loaded
   onto empty nodes, or by an earlier version that balanced each shard separately.

Balancing converges: a move never makes the target fuller than the source was, and never scatters a shard enough to
trigger consolidation. A new leader that finds a balanced cluster moves nothing.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from elanus.base.limits import MIB

SEGMENT_WEIGHT: Final = 1 * MIB
"""Bytes added to each segment's size when balancing, because queries have a per-segment cost."""
COLOCATED_BYTES: Final = 256 * MIB
"""Bytes of a shard to colocate. Scanning this much takes about as long as an RPC; an index search takes less."""
CAPACITY_SHARE: Final = 4
"""`COLOCATED_BYTES` is capped at a node's memory and cache capacity divided by this."""
UNEVEN: Final = 1.25
SCATTERED: Final = 2
MOVES_MAX: Final = 4
"""Moves per shard in one plan; further moves wait for the next plan."""

Groups = tuple[tuple[int, ...], ...]
SegmentNodes = dict[int, tuple[int, ...]]
"""The query nodes that hold each segment, one per replica."""


class Replica(NamedTuple):
    """One copy of a collection's sealed segments. `nodes` is empty if its resource group has too few nodes."""

    resource_group: str
    nodes: tuple[int, ...] = ()


Replicas = tuple[Replica, ...]


def plan_replicas(
    before: Replicas,
    target: Sequence[str],
    members: Mapping[str, Sequence[int]],
    zones: Mapping[int, str] = {},
    *,
    rebalances: bool = True,
) -> Replicas:
    """Plan one replica per entry of `target`, a list of resource groups. `members` holds each group's nodes."""
    parts: dict[str, Iterator[tuple[int, ...]]] = {}
    for name in set(target):
        old = tuple(one.nodes for one in before if one.resource_group == name)
        nodes, count = members[name], target.count(name)
        parts[name] = iter(plan_groups(old, nodes, count, zones, rebalances=rebalances) if nodes else ())
    return tuple(Replica(name, next(parts[name], ())) for name in target)


def replicas_by_holders(
    node_sets: Iterable[Sequence[int]], target: Sequence[str], members: Mapping[str, Sequence[int]]
) -> Replicas:
    """Infer the previous leader's replicas from segment locations. `node_sets` lists each segment's nodes."""
    known = tuple(node_sets)
    return tuple(
        Replica(name, nodes)
        for name in sorted(set(target))
        for nodes in groups_by_holders(
            ([node for node in one if node in members[name]] for one in known), target.count(name)
        )
    )


def plan_groups(
    before: Groups, nodes: Sequence[int], replica_count: int, zones: Mapping[int, str] = {}, *, rebalances: bool = True
) -> Groups:
    """Split `nodes` into at most `replica_count` groups, keeping nodes in their group if possible.

    The groups follow the zones unless one would get less than half of its even share of the nodes. Otherwise they are
    near-equal. Without `rebalances`, a node changes its group only if another one would be empty.
    """
    count = max(1, min(replica_count, len(nodes)))
    by_zone: dict[str, list[int]] = {}
    for node in nodes:
        by_zone.setdefault(zones.get(node, ""), []).append(node)
    if (rebalances or not before) and count > 1 and len(by_zone) > 1:
        members = [by_zone[zone] for zone in sorted(by_zone)]
        size_min = len(nodes) // count / 2
        fresh, sticky = (
            _join_zones(old, members, count, size_min) if len(members) >= count else _split_zones(old, members, count)
            for old in ((), before)
        )
        if min(map(len, fresh)) >= size_min:  # This must not depend on `before`, or plans could alternate.
            return sticky if min(map(len, sticky)) >= size_min else fresh
    return _split_evenly(before, nodes, count, rebalances=rebalances)


def _join_zones(before: Groups, zones: list[list[int]], count: int, size_min: float) -> Groups:
    """Give each zone's nodes to one of `count` groups: to the one that has most of them, or else to the smallest."""
    groups: list[list[list[int]]] = [[] for _ in range(count)]

    def size(group: list[list[int]]) -> int:
        return sum(map(len, group))

    new_zones = []
    for zone in sorted(zones, key=len, reverse=True):
        shared = [len(set(zone).intersection(old)) for old in before[:count]]
        if any(shared):
            groups[shared.index(max(shared))].append(zone)
        else:
            new_zones.append(zone)
    for zone in new_zones:
        min(groups, key=size).append(zone)
    while size(least := min(groups, key=size)) < size_min:
        donors = [one for one in groups if one and size(one) - min(map(len, one)) > size(least)]
        if not donors:
            break
        donor = max(donors, key=size)
        donor.sort(key=len)
        least.append(donor.pop(0))
    return tuple(tuple(sorted(node for zone in group for node in zone)) for group in groups)


def _split_zones(before: Groups, zones: list[list[int]], count: int) -> Groups:
    """Split fewer zones into `count` groups, each within one zone."""
    olds = [tuple(old for old in before if 2 * len(set(zone).intersection(old)) > len(old)) for zone in zones]
    shares = [1] * len(zones)
    for _ in range(count - len(zones)):
        *_, number = max(
            (shares[number] < len(olds[number]), len(zone) / (shares[number] + 1), number)
            for number, zone in enumerate(zones)
            if shares[number] < len(zone)
        )
        shares[number] += 1
    return tuple(group for parts in zip(olds, zones, shares, strict=True) for group in _split_evenly(*parts))


def _split_evenly(before: Groups, nodes: Sequence[int], count: int, *, rebalances: bool = True) -> Groups:
    groups = [[node for node in group if node in nodes] for group in before[:count]]
    groups += [[] for _ in range(count - len(groups))]
    assigned = {node for group in groups for node in group}
    for node in nodes:
        if node not in assigned:
            min(groups, key=len).append(node)
    while True:
        most, least = max(groups, key=len), min(groups, key=len)
        if len(most) - len(least) < 2 or (least and not rebalances):
            return tuple(tuple(sorted(group)) for group in groups)
        least.append(most.pop())


def groups_by_holders(node_sets: Iterable[Sequence[int]], replica_count: int) -> Groups:
    """Infer the division of nodes into replicas from the nodes that hold each segment.

    Nodes that share a segment belong to different groups. The most constrained node is placed first, so nodes connected
    by shared segments are placed consecutively; a node unconnected to those placed starts a new component. Components
    are then combined into groups of near-equal size, as the original groups were.
    """
    apart: dict[int, set[int]] = {}
    for nodes in node_sets:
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


def plan_segment_locations(
    sizes: Mapping[int, int],
    current: Mapping[int, Sequence[int]],
    groups: Groups,
    loads: Mapping[int, int],
    others: Mapping[int, int] = {},
    rooms: Mapping[int, int] = {},
    *,
    rebalances: bool = True,
) -> SegmentNodes:
    """Choose one node per group for each segment of a shard.

    `sizes`: bytes by segment id. `current`: the nodes that hold each segment. `loads`: each node's total weight,
    including these segments. `others`: the collection's other segments, which every group will also hold. `rooms`: each
    node's capacity in bytes, if it reports one. Without `rebalances`, loaded segments stay where they are.
    """
    colocated_bytes = min([COLOCATED_BYTES, *(free // CAPACITY_SHARE for free in rooms.values() if free)])
    all_sizes = {**others, **sizes}
    locations: dict[int, list[int]] = {segment_id: [] for segment_id in sizes}
    for group in groups:
        weights = {node: loads.get(node, 0) for node in group}
        there = {one: next((node for node in current.get(one, ()) if node in weights), None) for one in all_sizes}
        missing = sum(all_sizes[one] + SEGMENT_WEIGHT for one, node in there.items() if node is None)
        shard = _Shard(weights, (sum(weights.values()) + missing) / len(group), colocated_bytes)
        for segment_id in sorted(sizes, key=lambda one: (there[one] is None, -sizes[one], one)):
            shard.add(segment_id, sizes[segment_id] + SEGMENT_WEIGHT, there[segment_id])
        if rebalances:
            shard.settle()
        for segment_id, node in shard.nodes.items():
            locations[segment_id].append(node)
    return {segment_id: tuple(nodes) for segment_id, nodes in locations.items()}


class _Shard:
    """The planned locations of a shard's segments within one replica.

    `_weights`: each node's total weight. `_even`: the even share. `_parts`: the shard's weight on each node that holds
    part of it.
    """

    def __init__(self, weights: dict[int, int], even: float, colocated_bytes: int) -> None:
        self.nodes: dict[int, int] = {}
        self._sizes: dict[int, int] = {}
        self._weights = weights
        self._even = even
        self._colocated_bytes = colocated_bytes
        self._parts: Counter[int] = Counter()

    def add(self, segment_id: int, weight: int, node: int | None) -> None:
        """Add a segment that is loaded on `node`, or choose a node for it if that is None."""
        self._sizes[segment_id] = weight
        if node is None:
            node = self._home(weight)
            self._weights[node] += weight
        self.nodes[segment_id] = node
        self._parts[node] += weight

    def settle(self) -> None:
        """Consolidate and rebalance, in at most `MOVES_MAX` moves."""
        for _ in range(MOVES_MAX):
            if not (self._gather() or self._unload_fullest_node()):
                return

    def _home(self, weight: int) -> int:
        """Choose the node for a new segment."""
        for node in sorted(self._parts, key=lambda one: (-self._parts[one], one)):
            if self._parts[node] + weight <= self._colocated_bytes or self._weights[node] + weight <= self._even:
                return node
        return min(self._weights, key=lambda one: (self._weights[one], one))

    @property
    def _count_max(self) -> int:
        """The node count above which the shard is considered scattered."""
        return SCATTERED * math.ceil(sum(self._parts.values()) / max(self._even, self._colocated_bytes))

    def _gather(self) -> bool:
        """Move a scattered shard's smallest part to another of its nodes, if one has capacity."""
        if len(self._parts) <= self._count_max:
            return False
        least = min(self._parts, key=lambda one: (self._parts[one], one))
        free = UNEVEN * self._even - self._parts[least]
        open_ = [one for one in self._parts if one != least and self._weights[one] <= free]
        return bool(open_) and self._move(self._segments_on(least), max(open_, key=self._rank))

    def _unload_fullest_node(self) -> bool:
        """Move segments off the fullest node that holds part of the shard, if it is overloaded."""
        most = max(self._parts, key=lambda one: (self._weights[one], one), default=None)
        if most is None or self._weights[most] <= max(self._even, UNEVEN * min(self._weights.values())):
            return False
        leaving, targets = [self._segments_on(most)], list(self._weights)
        if self._parts[most] > self._colocated_bytes:
            leaving = [[one] for one in sorted(leaving[0], key=lambda one: (-self._sizes[one], one))]
            targets = targets if len(self._parts) < self._count_max else list(self._parts)
        for segment_ids in leaving:
            weight = sum(self._sizes[one] for one in segment_ids)
            emptier = [one for one in targets if self._weights[one] + 2 * weight <= self._weights[most]]
            if emptier:
                return self._move(segment_ids, max(emptier, key=self._rank))
        return False

    def _rank(self, node: int) -> tuple[int, int, int]:
        """Rank target nodes: most of the shard first, then least loaded."""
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
            self._parts += Counter()  # Drops nodes whose count is now zero.
        return True
