"""Who is unfit, who is evicted, and when a node returns."""

from __future__ import annotations

import random
from typing import Any

import pytest
from msgspec.structs import replace

from elanus.meta.records import NodeRecord
from elanus.model.fitness import DISK, PEER, STORE, CheckResult
from elanus.model.resource_groups import DEFAULT_RESOURCE_GROUP, ResourceGroupConfig
from elanus.nodes.cluster.evictions import FORGOTTEN_PERIODS, EvictionKeeper
from elanus.nodes.cluster.verdicts import LAST_NODE, NO_ROOM, NO_WITNESS, TOO_MANY, Reports, judge
from elanus.nodes.coordinator.balance.copies import LoadedSegment, NodeSegments
from elanus.nodes.coordinator.balance.eviction_room import has_room

PERIOD_S = 10


def fails(kind: str = STORE, peer_id: int = 0, **changes: bool) -> CheckResult:
    result = CheckResult(kind=kind, peer_id=peer_id, since_ms=1, error="no", is_failing=True, is_lasting=True)
    return replace(result, **changes)


def passes(kind: str = STORE, peer_id: int = 0) -> CheckResult:
    return CheckResult(kind=kind, peer_id=peer_id)


def node(node_id: int, *checks: CheckResult, role: str = "query", **fields: Any) -> NodeRecord:
    return NodeRecord(role=role, node_id=node_id, checks=checks, **fields)


def reports_of(*records: NodeRecord) -> Reports:
    return Reports({record.node_id: record for record in records})


def reasons(*records: NodeRecord, objection: str = "") -> dict[int, str]:
    """Return why each unfit node is kept; empty if it is evicted."""
    return {verdict.node_id: verdict.kept_because for verdict in judge(reports_of(*records), lambda *_: objection)}


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        (node(2, passes()), ""),
        (node(2), NO_WITNESS),
        (node(2, passes(DISK)), NO_WITNESS),
        (node(2, fails(is_failing=False, is_lasting=False)), NO_WITNESS),
        (node(2, passes(), role="data"), LAST_NODE),
        (node(2, passes(), draining=True), LAST_NODE),
        (node(2, passes(), fails(DISK)), LAST_NODE),
    ],
)
def test_eviction_needs_a_fit_witness_of_the_same_role(other: NodeRecord, reason: str) -> None:
    assert reasons(node(1, fails()), other)[1] == reason


def test_only_a_lasting_and_present_failure_evicts() -> None:
    witness = node(2, passes())
    assert reasons(node(1, fails(is_lasting=False)), witness) == {}
    assert reasons(node(1, fails(is_failing=False)), witness) == {1: NO_WITNESS}
    assert reasons(node(1, fails()), witness, objection=NO_ROOM) == {1: NO_ROOM}


@pytest.mark.parametrize(("count", "evicted_count"), [(2, 1), (5, 1), (6, 2), (9, 3)])
def test_at_most_a_third_or_one_node_is_evicted(count: int, evicted_count: int) -> None:
    outcome = reasons(node(0, passes()), *(node(node_id, fails()) for node_id in range(1, count)))
    assert list(outcome.values()) == [""] * evicted_count + [TOO_MANY] * (count - 1 - evicted_count)


def test_processes_that_share_a_port_count_as_one_node() -> None:
    broken = [node(node_id, fails(), role="proxy", port_group="a") for node_id in range(4)]
    healthy = [node(node_id, passes(), role="proxy", port_group="b") for node_id in range(4, 8)]
    assert reasons(*broken, *healthy) == dict.fromkeys(range(4), "")
    assert reasons(broken[0], replace(healthy[0], port_group="a")) == {0: LAST_NODE}


def test_broken_link_is_blamed_on_the_end_that_explains_it() -> None:
    streaming = node(3, role="streaming"), node(4, role="streaming")
    cut_from_one = node(1, fails(PEER, 3), passes(PEER, 4), role="proxy")
    assert reasons(cut_from_one, node(2, passes(PEER, 3), role="proxy"), *streaming) == {1: ""}
    assert reasons(cut_from_one, replace(cut_from_one, node_id=2), *streaming) == {3: ""}
    assert reasons(cut_from_one, *streaming) == {3: ""}, "the only proxy must stay"
    assert reasons(cut_from_one, node(2, role="proxy"), *streaming) == {1: NO_WITNESS}, "its report is awaited"
    coordinator = node(5, fails(PEER, 3, is_lasting=False), role="coordinator")
    assert reasons(cut_from_one, node(2, passes(PEER, 3), role="proxy"), coordinator, *streaming) == {3: ""}
    cut_from_all = node(1, fails(PEER, 3), fails(PEER, 4), role="proxy")
    assert reasons(cut_from_all, *streaming) == {1: LAST_NODE}
    assert all(reasons(cut_from_all, replace(cut_from_all, node_id=2), *streaming).values())


def test_no_reports_evict_a_whole_role_or_more_than_the_limit() -> None:
    rng, evicted_count = random.Random(0), 0
    for _ in range(150):
        roles = [rng.choice(("proxy", "streaming")) for _ in range(rng.randint(2, 9))]
        checks = [(STORE, 0), *((PEER, peer_id) for peer_id in range(len(roles)))]
        keeper = EvictionKeeper(PERIOD_S)
        for now_s in range(3):
            records = [
                node(node_id, *(rng.choice((fails, *[passes] * 6))(*check) for check in checks), role=role)
                for node_id, role in enumerate(roles)
                if rng.random() < 0.9
            ]
            keeper.update(reports_of(*records), lambda *_: "", now_s)
            for role in {record.role for record in records}:
                count = sum(record.role == role for record in records)
                evicted = [verdict for verdict in keeper.evictions.verdicts if verdict.role == role]
                assert len(evicted) <= max(1, count // 3) and len(evicted) < count
                evicted_count += len(evicted)
    assert evicted_count > 100


def test_node_returns_later_after_each_relapse() -> None:
    keeper, now_s = EvictionKeeper(PERIOD_S), 0
    broken, mended = reports_of(node(1, fails()), node(2, passes())), reports_of(node(1), node(2))

    def relapse() -> int:
        """Return how many periods the node then stays out, beyond the one in which its failure is recent."""
        nonlocal now_s
        for _ in range(2):
            now_s += 1
            assert keeper.update(broken, lambda *_: "", now_s)[0].is_evicted
        mended_s = now_s
        while keeper.update(mended, lambda *_: "", now_s):
            now_s += 1
        return (now_s - mended_s) // PERIOD_S

    assert [relapse() for _ in range(8)] == [0, 1, 3, 7, 15, 31, 31, 31]
    now_s += FORGOTTEN_PERIODS * PERIOD_S
    keeper.update(mended, lambda *_: "", now_s)
    assert relapse() == 0


def test_standby_adopts_evictions_and_the_last_node_returns_at_once() -> None:
    leader, standby = EvictionKeeper(PERIOD_S), EvictionKeeper(PERIOD_S)
    leader.update(reports_of(node(1, fails()), node(2, passes())), lambda *_: "", 0)
    published = node(3, role="coordinator", evictions=leader.evictions)
    standby.update(reports_of(node(1, fails()), node(2), published), lambda *_: "standby", 0)
    assert standby.update(reports_of(node(1, fails()), node(2)), lambda *_: "standby", 1)[0].is_evicted
    assert standby.update(reports_of(node(1, fails())), lambda *_: "standby", 2)[0].kept_because == LAST_NODE


def test_room_counts_only_the_group_and_the_segments_that_nobody_else_holds() -> None:
    configs = {DEFAULT_RESOURCE_GROUP: ResourceGroupConfig(node_count_max=9)}
    group_of = dict.fromkeys((1, 2), DEFAULT_RESOURCE_GROUP)
    held = {1: NodeSegments({7: LoadedSegment(60), 8: LoadedSegment(50)}), 2: NodeSegments({8: LoadedSegment(50)})}
    fits = [has_room(1, [node(2, capacity=capacity)], held, group_of, configs) for capacity in (0, 109, 110)]
    assert fits == [True, False, True]
    configs["fast"] = ResourceGroupConfig(node_count_min=1, node_count_max=1, node_labels={"disk": "nvme"})
    group_of[1] = "fast"
    assert not has_room(1, [node(2)], held, group_of, configs)
    assert has_room(1, [node(2, labels={"disk": "nvme"})], held, group_of, configs)
