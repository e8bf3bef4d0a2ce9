"""Decides which query node holds which segments.

A collection's replicas in one resource group split that group's query nodes among them, and each replica holds every
segment once. Where zones allow it, no two replicas share one, so that losing a zone loses no segment.

Within a replica a shard's segments are colocated, because every read of the shard costs work on each node that holds
part of it. A node's load is its weight relative to its capacity, and the even share is the load that all nodes would
have if they were equally full.

1. A new segment goes to the node with most of its shard. If that node already has `COLOCATED_BYTES` of the shard and
   its even share overall, it goes to another node with part of the shard, or else to the least loaded node.
2. Loaded segments leave a node only while it holds more than its even share and more than `UNEVEN` times the least
   loaded node. Its part of a shard moves as a unit, so the shard spans no more nodes than before. Single segments move
   only from parts larger than `COLOCATED_BYTES`.
3. A shard that spans more than `SCATTERED` times the nodes it needs is consolidated. This happens when it was loaded
   onto empty nodes, or by an earlier version that balanced each shard separately.
4. Where these rules leave a choice, a segment goes to a node that has it in its cache.

A plan has all of a shard's moves, so that no segment is fetched by a node that would only pass it on.

Balancing converges: a move never makes the target fuller than the source was, and never scatters a shard enough to
trigger consolidation. A new leader that finds a balanced cluster moves nothing.
"""

from __future__ import annotations

import math
from bisect import insort
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache
from statistics import fmean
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
EQUAL_CAPACITY: Final = 0.9
"""A node with this share of another's capacity counts as equal to it."""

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
    cached_on: Callable[[int], Collection[int]] | None = None,
    reclaims: bool = False,
) -> SegmentNodes:
    """Choose one node per group for each segment of a shard.

    `sizes`: bytes by segment id. `current`: the nodes that hold each segment. `loads`: each node's total weight,
    including these segments. `others`: the collection's other segments, which every group will also hold. `rooms`: each
    node's capacity in bytes, if it reports one. Without `rebalances`, loaded segments stay where they are.

    `cached_on` returns the nodes that would not have to fetch a segment. A plan that `reclaims` puts segments on those
    however full they are, and makes no move that needs a fetch. It is for when `loads` still lack other shards.
    """
    colocated_bytes = min([COLOCATED_BYTES, *(free // CAPACITY_SHARE for free in rooms.values() if free)])
    all_sizes = {**others, **sizes}
    locations: dict[int, list[int]] = {segment_id: [] for segment_id in sizes}
    largest_first = sorted(sizes, key=lambda one: (-sizes[one], one))
    cached_on = None if cached_on is None else cache(cached_on)
    for group in groups:
        weights = {node: loads.get(node, 0) for node in group}
        there = {one: next((node for node in current.get(one, ()) if node in weights), None) for one in all_sizes}
        missing = sum(all_sizes[one] + SEGMENT_WEIGHT for one, node in there.items() if node is None)
        even = (sum(weights.values()) + missing) / len(group)
        shard = _Shard(sizes, weights, relative_capacities(group, rooms), even, colocated_bytes, cached_on)
        for segment_id in largest_first:
            if (node := there[segment_id]) is not None:
                shard.keep(segment_id, node)
        shard.place([one for one in largest_first if there[one] is None], overfills=reclaims and rebalances)
        if rebalances:
            shard.settle(fetches=not reclaims)
        for segment_id, node in shard.nodes.items():
            locations[segment_id].append(node)
    return {segment_id: tuple(nodes) for segment_id, nodes in locations.items()}


def relative_capacities(nodes: Sequence[int], capacities: Mapping[int, int]) -> dict[int, float]:
    """Return each node's capacity divided by the average. A node that reports none counts as average.

    Nodes that are within `EQUAL_CAPACITY` of each other get the same value.
    """
    classes: list[list[int]] = []
    for node in sorted(filter(capacities.get, nodes), key=capacities.__getitem__):
        if not classes or capacities[classes[-1][-1]] < EQUAL_CAPACITY * capacities[node]:
            classes.append([])
        classes[-1].append(node)
    relative = dict.fromkeys(nodes, 1.0)
    if len(classes) > 1:
        average = fmean(capacities[node] for members in classes for node in members)
        for members in classes:
            relative |= dict.fromkeys(members, fmean(capacities[node] for node in members) / average)
    return relative


class _Shard:
    """The planned locations of a shard's segments within one replica.

    `_weights`: each node's total weight. `_even`: the even share. `_parts`: the shard's weight on each node that holds
    part of it, and `_segments` its segments there, largest first.
    """

    def __init__(
        self,
        sizes: Mapping[int, int],
        weights: dict[int, int],
        capacities: Mapping[int, float],
        even: float,
        colocated_bytes: int,
        cached_on: Callable[[int], Collection[int]] | None,
    ) -> None:
        self.nodes: dict[int, int] = {}
        self._sizes = sizes
        self._weights = weights
        self._capacities = capacities
        self._even = even
        self._colocated_bytes = colocated_bytes
        self._cached_on = cached_on
        self._parts: Counter[int] = Counter()
        self._segments: dict[int, list[int]] = {node: [] for node in weights}

    def keep(self, segment_id: int, node: int) -> None:
        """Add a segment that the node's weight includes. Segments must come largest first."""
        self.nodes[segment_id] = node
        self._parts[node] += self._sizes[segment_id] + SEGMENT_WEIGHT
        self._segments[node].append(segment_id)

    def place(self, segment_ids: Sequence[int], *, overfills: bool) -> None:
        """Choose nodes for segments that have none. With `overfills`, a cached copy counts more than the balance."""
        if self._cached_on is not None:
            candidates = {segment_id: self._list_caching([segment_id]) for segment_id in segment_ids}
            for segment_id in sorted(filter(candidates.get, segment_ids), key=lambda one: len(candidates[one])):
                weight = self._weigh([segment_id])
                node = self._home(weight, candidates[segment_id])
                if overfills or self._is_as_balanced(node, weight):
                    self._put(segment_id, node)
        for segment_id in segment_ids:
            if segment_id not in self.nodes:
                self._put(segment_id, self._home(self._weigh([segment_id]), self._weights))

    def settle(self, *, fetches: bool) -> None:
        """Rebalance and consolidate: first with the moves that need no fetch, and if it `fetches`, with any."""
        if self._cached_on is not None:
            for node in sorted(self._parts, key=lambda one: (-self._load(one), one)):
                self._return_cached(node)
        while fetches and (self._gather() or self._unload_fullest_node()):
            pass

    def _load(self, node: int, added: int = 0) -> float:
        """Return the weight that would fill a node of the average capacity as much."""
        return (self._weights[node] + added) / self._capacities[node]

    def _weigh(self, segment_ids: Iterable[int]) -> int:
        return sum(self._sizes[segment_id] + SEGMENT_WEIGHT for segment_id in segment_ids)

    def _list_caching(self, segment_ids: Sequence[int]) -> list[int]:
        """Return the replica's nodes that have at least half the weight of these segments in their caches."""
        assert self._cached_on is not None
        cached = Counter[int]()
        for segment_id in segment_ids:
            cached.update(dict.fromkeys(self._cached_on(segment_id), self._weigh([segment_id])))
        weight = self._weigh(segment_ids)
        return [node for node in cached if node in self._weights and 2 * cached[node] >= weight]

    def _home(self, weight: int, candidates: Collection[int]) -> int:
        """Choose the node for a new segment."""
        for node in sorted(self._parts, key=lambda one: (-self._parts[one], one)):
            has_room = self._parts[node] + weight <= self._colocated_bytes or self._load(node, weight) <= self._even
            if has_room and node in candidates:
                return node
        return min(candidates, key=lambda one: (self._load(one, weight), one))

    def _is_as_balanced(self, node: int, weight: int) -> bool:
        """Return whether a new segment would leave this node not much fuller than the one that rule 1 chooses."""
        usual = self._home(weight, self._weights)
        return self._load(node, weight) <= max(self._even, UNEVEN * self._load(usual, weight))

    @property
    def _count_max(self) -> int:
        """The node count above which the shard is considered scattered."""
        return SCATTERED * math.ceil(sum(self._parts.values()) / max(self._even, self._colocated_bytes))

    def _gather(self) -> bool:
        """Move a scattered shard's smallest part to another of its nodes, if one has capacity."""
        if len(self._parts) <= self._count_max:
            return False
        least = min(self._parts, key=lambda one: (self._parts[one], -self._load(one), one))
        weight = self._parts[least]
        targets = [one for one in self._parts if one != least and self._load(one, weight) <= UNEVEN * self._even]
        if targets:
            self._move(self._segments[least], self._choose_target(targets, weight))
        return bool(targets)

    def _unload_fullest_node(self) -> bool:
        """Move segments off the fullest node that holds part of the shard, if it is overloaded."""
        most = max(self._parts, key=lambda one: (self._load(one), one), default=None)
        if most is None or not self._is_overloaded(most):
            return False
        return any(self._try_move(segment_ids, self._weights) for segment_ids in self._list_units(most))

    def _return_cached(self, node: int) -> None:
        """Move segments off an overloaded node, to nodes that have them cached."""
        for segment_id in list(self._segments[node]):
            if not self._is_overloaded(node):
                return
            if self._parts[node] <= self._colocated_bytes:
                self._try_move(self._segments[node], self._list_caching(self._segments[node]))
                return
            self._try_move([segment_id], self._list_caching([segment_id]))

    def _is_overloaded(self, node: int) -> bool:
        return self._load(node) > max(self._even, UNEVEN * min(map(self._load, self._weights)))

    def _list_units(self, node: int) -> Iterable[list[int]]:
        """Return what may leave the node in one move: its part of the shard, or each segment of a large part."""
        segment_ids = self._segments[node]
        return [segment_ids] if self._parts[node] <= self._colocated_bytes else ([one] for one in segment_ids)

    def _try_move(self, segment_ids: Sequence[int], candidates: Iterable[int]) -> bool:
        """Move a unit to the best candidate that stays emptier than its source. Return whether there was one."""
        source, weight = self.nodes[segment_ids[0]], self._weigh(segment_ids)
        if self._parts[source] > self._colocated_bytes and len(self._parts) >= self._count_max:
            candidates = [one for one in candidates if one in self._parts]
        source_load = self._load(source, -weight)
        targets = [one for one in candidates if self._load(one, weight) <= source_load]
        if targets:
            self._move(segment_ids, self._choose_target(targets, weight))
        return bool(targets)

    def _choose_target(self, nodes: Sequence[int], weight: int) -> int:
        """Prefer a node that stays within its even share, since any other would pass segments on.

        Among those, prefer the one with most of the shard, and then the least loaded.
        """
        fitting = [node for node in nodes if self._load(node, weight) <= self._even]
        return max(fitting or nodes, key=lambda node: (self._parts[node], -self._load(node), -node))

    def _move(self, segment_ids: Sequence[int], target: int) -> None:
        for segment_id in list(segment_ids):
            source, weight = self.nodes[segment_id], self._weigh([segment_id])
            self._segments[source].remove(segment_id)
            self._weights[source] -= weight
            self._parts[source] -= weight
            if not self._segments[source]:
                del self._parts[source]
            self._put(segment_id, target)

    def _put(self, segment_id: int, node: int) -> None:
        weight = self._sizes[segment_id] + SEGMENT_WEIGHT
        self.nodes[segment_id] = node
        self._weights[node] += weight
        self._parts[node] += weight
        insort(self._segments[node], segment_id, key=lambda one: (-self._sizes[one], one))
