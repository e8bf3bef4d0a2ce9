"""Placement of segments, channels and followers as nodes join and leave."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.nodes.coordinator.balance.channel_assignment import plan_followers, plan_owners
from elanus.nodes.coordinator.balance.segment_balancer import (
    COLOCATED_BYTES,
    SCATTERED,
    SEGMENT_WEIGHT,
    UNEVEN,
    Groups,
    SegmentNodes,
    plan_groups,
    plan_replicas,
    plan_segment_locations,
    relative_capacities,
    replicas_by_holders,
)

NODES = st.lists(st.integers(1, 12), min_size=1, max_size=8, unique=True).map(sorted)
SIZES = st.dictionaries(st.integers(1, 40), st.integers(0, 1 << 30), max_size=30)

NAMES = st.sampled_from("abc")


def loads_of(sizes: dict[int, int], positions: SegmentNodes) -> dict[int, int]:
    loads: dict[int, int] = {}
    for segment_id, nodes in positions.items():
        for node in nodes:
            loads[node] = loads.get(node, 0) + sizes[segment_id] + SEGMENT_WEIGHT
    return loads


@settings(deadline=None)
@given(NODES, NODES, st.integers(1, 4))
def test_groups_are_disjoint_and_balanced(before: list[int], nodes: list[int], count: int) -> None:
    first = plan_groups((), before, count)
    groups = plan_groups(first, nodes, count)
    assert sorted(node for group in groups for node in group) == nodes
    assert len(groups) == min(count, len(nodes))
    assert max(map(len, groups)) - min(map(len, groups)) <= 1
    assert plan_groups(groups, nodes, count) == groups


@settings(deadline=None)
@given(
    st.lists(st.sampled_from("abc"), min_size=1, max_size=6), st.dictionaries(st.integers(1, 9), st.sampled_from("abc"))
)
def test_replicas_share_the_nodes_of_their_resource_group(wanted: list[str], grouping: dict[int, str]) -> None:
    members = {name: sorted(node for node in grouping if grouping[node] == name) for name in "abc"}
    replicas = plan_replicas((), wanted, members)
    assert [one.resource_group for one in replicas] == wanted
    for name in set(wanted):
        lying = [one.nodes for one in replicas if one.resource_group == name]
        assert sorted(node for nodes in lying for node in nodes) == members[name]
        assert sum(map(bool, lying)) == min(len(lying), len(members[name])), "one that can have a node has one"
    moved = plan_replicas(replicas, [*wanted[:-1], "a"], members)
    assert {one for one in replicas if one.resource_group not in (wanted[-1], "a")} <= set(moved), "others stay"


@settings(deadline=None)
@given(NODES, NODES, st.integers(1, 2), st.data())
def test_replicas_are_inferred_from_segment_placement(
    before: list[int], nodes: list[int], count: int, data: st.DataObject
) -> None:
    groups = [one for one in plan_groups(plan_groups((), before, count), nodes, count) if one]
    segments = st.tuples(*(st.sampled_from(group) for group in groups))
    holders = data.draw(st.lists(segments, max_size=12))
    members = {"a": nodes}
    requested = ["a"] * len(groups)
    for replica in plan_replicas(replicas_by_holders(holders, requested, members), requested, members):
        assert all(len({*one} & {*replica.nodes}) == 1 for one in holders), "each holds every segment once"


class Cluster:
    """Shards of one collection, placed one at a time as the coordinator does."""

    def __init__(self, shards: Sequence[dict[int, int]]) -> None:
        self.shards = shards
        self.sizes = {segment_id: size for shard in shards for segment_id, size in shard.items()}
        self.places: SegmentNodes = {}

    def settle(self, groups: Groups) -> None:
        """Replan until the placement is stable."""
        nodes = {node for group in groups for node in group}
        self.places = {one: tuple(node for node in lying if node in nodes) for one, lying in self.places.items()}
        for _ in range(100):
            before = dict(self.places)
            for shard in self.shards:
                others = {one: size for one, size in self.sizes.items() if one not in shard}
                loads = loads_of(self.sizes, self.places)
                self.places |= plan_segment_locations(shard, self.places, groups, loads, others)
            if self.places == before:
                return
        raise AssertionError("segments never come to rest")

    def widths(self, group: Sequence[int]) -> list[int]:
        """Return the number of the group's nodes that each shard spans."""
        return [len({node for one in shard for node in self.places[one] if node in group}) for shard in self.shards]


def evened_out(sizes: dict[int, int], group: Sequence[int]) -> SegmentNodes:
    """Place each segment on the least loaded node, ignoring shards."""
    loads = dict.fromkeys(group, 0)
    positions: SegmentNodes = {}
    for segment_id in sorted(sizes, key=lambda one: -sizes[one]):
        node = min(loads, key=lambda one: loads[one])
        positions[segment_id] = (node,)
        loads[node] += sizes[segment_id] + SEGMENT_WEIGHT
    return positions


@settings(deadline=None)
@given(st.lists(SIZES, max_size=5), st.lists(NODES, min_size=1, max_size=4), st.integers(1, 3))
def test_shards_stay_colocated_as_nodes_join_and_leave(
    shards: list[dict[int, int]], members: list[list[int]], count: int
) -> None:
    cluster = Cluster(
        [{100 * position + one: size for one, size in sizes.items()} for position, sizes in enumerate(shards)]
    )
    largest = max([COLOCATED_BYTES, *(size + SEGMENT_WEIGHT for size in cluster.sizes.values())])
    groups: Groups = ()
    for nodes in members:
        groups = plan_groups(groups, nodes, count)
        cluster.settle(groups)
        for lying in cluster.places.values():
            assert [node in group for node, group in zip(lying, groups, strict=True)] == [True] * len(groups)
        loads = loads_of(cluster.sizes, cluster.places)
        for group in groups:
            evened = loads_of(cluster.sizes, evened_out(cluster.sizes, group))
            assert max(loads.get(node, 0) for node in group) <= UNEVEN * max(evened.values(), default=0) + 2 * largest
            for shard, width in zip(cluster.shards, cluster.widths(group), strict=True):
                if sum(loads_of(shard, dict.fromkeys(shard, (0,))).values()) <= COLOCATED_BYTES:
                    assert width <= 1


def test_shards_of_a_large_cluster_share_its_nodes() -> None:
    """Checked after loading, losing a tenth of the nodes, doubling them, and upgrading from a release that spread each
    shard over all nodes.
    """
    cluster = Cluster([{100 * position + one: 1 << 30 for one in range(32)} for position in range(8)])

    def widths_on(node_count: int) -> list[int]:
        group = range(node_count)
        cluster.settle((tuple(group),))
        held = Counter(node for (node,) in cluster.places.values())
        assert len(held) == node_count
        assert max(held.values()) <= UNEVEN * min(held.values())
        return cluster.widths(group)

    assert sum(widths_on(30)) <= 8 * 5
    assert sum(widths_on(27)) <= 8 * 6.5
    assert sum(widths_on(60)) <= 8 * 11
    cluster.places = {one: (position % 30,) for position, one in enumerate(cluster.sizes)}
    assert max(widths_on(30)) <= SCATTERED * 4


@pytest.mark.parametrize(("before", "after"), [(2, 3), (2, 8), (8, 16)])
def test_one_plan_fills_all_new_nodes_and_moves_no_more_than_needed(before: int, after: int) -> None:
    rng = random.Random(1)
    cluster = Cluster([{number: int(rng.uniform(0.7, 1) * (1 << 30)) for number in range(240)}])
    cluster.settle((tuple(range(before)),))
    old, groups = dict(cluster.places), (tuple(range(after)),)
    planned = plan_segment_locations(cluster.sizes, old, groups, loads_of(cluster.sizes, old))
    assert plan_segment_locations(cluster.sizes, planned, groups, loads_of(cluster.sizes, planned)) == planned
    fetched = loads_of(cluster.sizes, {one: nodes for one, nodes in planned.items() if nodes != old[one]})
    assert sorted(fetched) == list(range(before, after))
    assert max(fetched.values()) <= 1.05 * sum(cluster.sizes.values()) / after


@settings(deadline=None)
@given(st.lists(st.integers(8, 64), min_size=2, max_size=5), st.booleans())
def test_shares_follow_capacity(capacities_gib: list[int], is_loaded: bool) -> None:
    sizes, nodes = dict.fromkeys(range(400), 1 << 26), tuple(range(len(capacities_gib)))
    rooms = {node: size << 30 for node, size in enumerate(capacities_gib)}
    current: SegmentNodes = dict.fromkeys(sizes, (0,)) if is_loaded else {}
    loads = loads_of(sizes, plan_segment_locations(sizes, current, (nodes,), loads_of(sizes, current), rooms=rooms))
    fullness = [loads[node] / capacity for node, capacity in relative_capacities(nodes, rooms).items()]
    assert max(fullness) <= 1.05 * UNEVEN * min(fullness)


def test_nodes_within_a_tenth_or_without_a_capacity_count_as_equal() -> None:
    assert set(relative_capacities([1, 2, 3, 4], {1: 100, 2: 91, 3: 108, 4: 0}).values()) == {1.0}
    assert relative_capacities([1, 2, 3, 4], {1: 135, 2: 145, 3: 20}) == {1: 1.4, 2: 1.4, 3: 0.2, 4: 1.0}


@settings(deadline=None)
@given(SIZES, NODES, st.data())
def test_any_cache_report_leaves_a_plan_that_is_balanced_and_stable(
    sizes: dict[int, int], nodes: list[int], data: st.DataObject
) -> None:
    cached = {segment_id: data.draw(st.sets(st.integers(1, 12), max_size=3)) for segment_id in sizes}
    plan = partial(plan_segment_locations, sizes, groups=(tuple(nodes),))
    first = plan({}, loads={}, cached_on=cached.__getitem__, reclaims=True)
    second = plan(first, loads=loads_of(sizes, first), cached_on=cached.__getitem__)
    assert plan(second, loads=loads_of(sizes, second)) == second


def test_restarted_node_gets_the_segments_that_it_has_cached() -> None:
    sizes, groups = dict.fromkeys(range(30), 1 << 30), ((1, 2, 3),)
    current = {segment_id: (1 + segment_id % 2,) for segment_id in sizes}
    planned = plan_segment_locations(
        sizes, current, groups, loads_of(sizes, current), cached_on=lambda segment_id: [3] * (segment_id >= 20)
    )
    moved_ids = [segment_id for segment_id in sizes if planned[segment_id] != current[segment_id]]
    assert len(moved_ids) >= 9 and min(moved_ids) >= 20


def test_small_nodes_share_a_shard() -> None:
    sizes = dict.fromkeys(range(4), 50 << 20)
    widths = [
        len(set(plan_segment_locations(sizes, {}, ((1, 2),), {}, rooms={1: free, 2: free}).values()))
        for free in (0, 1 << 30, 400 << 20)
    ]
    assert widths == [1, 1, 2]


@settings(deadline=None)
@given(NODES, NODES, st.integers(1, 16), st.integers(1, 3))
def test_channels_are_balanced_sticky_and_followed_on_other_nodes(
    before: list[int], nodes: list[int], count: int, copies: int
) -> None:
    names = [f"c{number}" for number in range(count)]
    first = plan_owners(names, {}, before)
    owners = plan_owners(names, first, nodes)
    held = [list(owners.values()).count(node) for node in nodes]
    assert sum(held) == count
    assert max(held) - min(held) <= 1
    assert plan_owners(names, owners, nodes) == owners
    followers = plan_followers(owners, dict.fromkeys(names, copies), {}, nodes)
    for name in names:
        assert len(followers[name]) == min(copies - 1, len(nodes) - 1)
        assert owners[name] not in followers[name]
    assert plan_followers(owners, dict.fromkeys(names, copies), followers, nodes) == followers
    gone = owners[names[0]]
    left = [node for node in nodes if node != gone]
    if left and copies > 1:
        assert plan_owners(names, {names[0]: gone}, left, followers)[names[0]] in left


@pytest.mark.parametrize("count", [4, 16])
def test_second_node_gets_every_other_channel(count: int) -> None:
    """A new collection's shards are on neighbouring channels."""
    names = [f"c{number}" for number in range(count)]
    owners = plan_owners(names, dict.fromkeys(names, 1), [1, 2])
    assert all(owners[name] != owners[names[index - 1]] for index, name in enumerate(names))


def test_channels_are_balanced_by_their_shards_and_only_on_request() -> None:
    names = [f"c{number}" for number in range(8)]
    collections = [("c0", "c2")] * 10
    crowded = {name: 1 + index % 2 for index, name in enumerate(names)}
    assert plan_owners(names, crowded, [1, 2], {}, collections, rebalances=False) == crowded
    owners = plan_owners(names, crowded, [1, 2], {}, collections)
    assert owners["c0"] != owners["c2"]
    assert plan_owners(names, owners, [1, 2], {}, collections) == owners
