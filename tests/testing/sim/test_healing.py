"""The cluster works around a fault that is not mended, and the checks of that notice a wrong verdict."""

from __future__ import annotations

import asyncio
import faulthandler
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import pytest

from elanus.base.errors import ElanusError, OutcomeUnknownError
from elanus.model.channel import pchannel_of
from elanus.model.status import WARNING, StatusWarning
from elanus.nodes.cluster import evictions, verdicts
from elanus.nodes.coordinator.api import monitoring
from elanus.nodes.coordinator.coordinator import Coordinator
from elanus.testing.client import Client, rows
from elanus.testing.fakes.faulty_broker import HostileTopic
from elanus.testing.sim.healing import HealingPlan, plan_healing, play_healing
from elanus.testing.sim.lasting_faults import LastingFault, list_hosts
from elanus.testing.sim.scenario import VirtualCluster, simulate
from elanus.wal.mq.fencing import Kind
from elanus.wal.mq.format import decode_message
from tests.support.lowest_priority import AT_LOWEST_PRIORITY
from tests.testing.sim.outages import leader, other, owner, streaming

PERIOD_S = 6.0
"""That of a scenario's checks."""


@pytest.mark.extended
@pytest.mark.apart
@pytest.mark.parametrize("count", [8, pytest.param(2000, marks=pytest.mark.soak)])
def test_many_lasting_faults_are_worked_around(count: int) -> None:
    faulthandler.cancel_dump_traceback_later()  # Each run is bounded in virtual time.
    command = [sys.executable, "-m", "elanus.testing.sim", "heal", "1", "--count", str(count)]
    done = subprocess.run([*AT_LOWEST_PRIORITY, *command], capture_output=True, text=True)
    assert done.stdout.endswith(f"{count} runs, 0 failed\n"), done.stdout + done.stderr


@pytest.mark.extended
@pytest.mark.apart
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", [608, 946, 810, 895])
def test_fault_that_is_on_and_off_is_judged_rightly(seed: int) -> None:
    """Two have a store that answers in short pauses, and two an outage that all share and that begins again."""
    assert not play_healing(plan_healing(seed)).failure


def plan_with(kind: str, *hosts: str, peers: tuple[str, ...] = ()) -> HealingPlan:
    return plan_healing(1)._replace(fault=LastingFault(kind=kind, hosts=hosts, peers=peers), has_traffic=False)


class Mutant(NamedTuple):
    """Attributes to replace, a run in which that matters, and the guarantee that it then violates."""

    patches: list[tuple[object, str, object]]
    plan: HealingPlan
    guarantee: str


def judge_each_alone(reports: verdicts.Reports, objection: verdicts.Objection) -> Any:
    """Evict the first node that fails, whatever its peers report."""
    failing = [record for record in reports.list_serving() if any(result.is_lasting for result in record.checks)]
    if reports.evicted or not failing:
        return []
    return [verdicts._describe_own_failure(failing[0].node_id, failing[0].role, failing[0].checks[0], "")]


def blame_callers(reports: verdicts.Reports, unfit_ids: object) -> Any:
    links = [link for link in reports.list_links() if link.result.is_lasting and link.caller_id not in reports.evicted]
    return {link.caller_id: verdicts._describe_links(reports, link.caller_id, [link], "") for link in links[:1]}


STREAMING_WITHOUT_STORE = plan_with("store_refusing", "streaming-1")
UNREACHED_QUERY_NODE = plan_with(
    "cut_from_all", "query-1", peers=(*list_hosts("streaming"), *list_hosts("coordinator"))
)
MUTANTS = {
    "nobody-is-a-witness": Mutant([(verdicts, "_passes", lambda *_: False)], STREAMING_WITHOUT_STORE, "H1"),
    "links-are-not-judged": Mutant([(verdicts, "_blame_links", lambda *_: {})], UNREACHED_QUERY_NODE, "H2"),
    "callers-are-blamed": Mutant([(verdicts, "_blame_links", blame_callers)], UNREACHED_QUERY_NODE, "H2"),
    "evicted-without-a-witness": Mutant(
        [(evictions, "judge", judge_each_alone)], plan_with("store_refusing", *list_hosts("data")), "H3"
    ),
    "evicted-for-good": Mutant([(evictions, "has_failed_lately", lambda *_: True)], STREAMING_WITHOUT_STORE, "H4"),
    "verdict-without-a-name": Mutant(
        [(monitoring, "warn_of_verdict", lambda _: StatusWarning(kind="node_unfit", message="", advice=""))],
        STREAMING_WITHOUT_STORE,
        "H2",
    ),
}


@pytest.mark.extended
@pytest.mark.apart
@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", MUTANTS)
def test_wrong_verdict_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant = MUTANTS[name]
    assert not play_healing(mutant.plan).failure
    for target, attribute, value in mutant.patches:
        monkeypatch.setattr(target, attribute, value)
    assert play_healing(mutant.plan).failure.startswith(mutant.guarantee)


async def wait_until(cluster: VirtualCluster, condition: Callable[[], object]) -> None:
    while not condition():
        await cluster.sleep(0.2)


@pytest.mark.extended
def test_idle_cluster_makes_one_store_request_per_node_and_period_and_no_write() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await Client(cluster).create()
        await cluster.sleep(PERIOD_S)
        shape, stat = cluster.shape, cluster.shape.bucket.store.stat
        keys: list[str] = []
        writes: list[object] = []
        shape.meta_server.seen.append(lambda change, _: writes.append(change))

        async def count_stat(key: str) -> Any:
            keys.append(key)
            return await stat(key)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(shape.bucket.store, "stat", count_stat)
            await cluster.sleep(5 * PERIOD_S)
        assert len(shape.hosts) <= len(keys) <= 5 * len(shape.hosts) and not writes

    simulate(scenario)


@pytest.mark.extended
def test_eviction_outlasts_a_failover_and_the_node_leaves_without_a_wait() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client = Client(cluster)
        await client.create(shard_count=2)
        broken = cluster.shape.processes["streaming-1"]
        cluster.shape.bucket.faults("streaming-1").unavailable = 1.0
        await wait_until(cluster, lambda: broken.eviction)
        await client.insert(rows(range(10)))
        moves = cluster.shape.moves
        cluster.crash(leader(cluster))
        await cluster.sleep(3 * PERIOD_S)
        report = await cluster.proxy.status_report()
        (warning,) = [warning for warning in report.warnings if warning.kind == "node_unfit"]
        assert (report.health, warning.severity, cluster.shape.moves) == ("degraded", WARNING, moves)
        assert f"streaming {broken.node_id} has been unfit since 20" in warning.message
        assert [node.id for node in report.nodes if node.state == "evicted"] == [broken.node_id]
        assert await broken.drain(0.0)

    simulate(scenario)


@pytest.mark.extended
def test_evicted_standby_leads_once_it_is_the_last_coordinator() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await Client(cluster).create()
        active = leader(cluster)
        standby = cluster.shape.processes[other(active)]
        cluster.cut(other(active), "query-1")
        await wait_until(cluster, lambda: standby.eviction)
        cluster.pause(active)
        await wait_until(cluster, lambda: standby.coordinator is not None and standby.coordinator.is_started)

    simulate(scenario)


@pytest.mark.extended
def test_new_coordinator_does_not_wait_for_a_channel_that_cannot_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Coordinator, "object_to_eviction", lambda *_: "this test needs the node")

    async def scenario(cluster: VirtualCluster) -> None:
        client = Client(cluster)
        await client.create(load=False)
        await client.insert(rows(range(10)))
        await client.flush()
        healthy = next(name for name in list_hosts("streaming") if streaming(cluster, name).shards())
        cluster.shape.bucket.faults(other(healthy)).is_silent = True
        cluster.crash(leader(cluster))
        cluster.crash(other(healthy))
        await cluster.sleep(PERIOD_S)
        await client.load()
        await client.create_partition("new")
        assert await client.count() == 10
        assert not all(channel.owner for channel in (await cluster.proxy.status_report()).channels)
        cluster.shape.bucket.calm()
        await cluster.sleep(2 * PERIOD_S)

    simulate(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("is_shared", [False, True])
def test_node_that_cannot_append_is_evicted_unless_the_topic_fails_for_all(is_shared: bool) -> None:
    """Only appends fail, as when Pulsar's admin API is reachable and its data port is not."""

    async def scenario(cluster: VirtualCluster) -> None:
        client, shape, append = Client(cluster), cluster.shape, HostileTopic.append
        await client.create()
        await cluster.sleep(2 * PERIOD_S)  # The channels are balanced by then.
        broken = owner(cluster)
        (shard,) = streaming(cluster, broken).shards()
        rates = shape.broker.inject_faults(shape.hosts[broken])
        kinds: set[Kind] = set()
        has_begun = False

        def refuse(topic: HostileTopic, message: bytes) -> Any:
            kinds.add(decode_message(message, topic.name).claim.kind)
            is_affected = topic.name == pchannel_of(shard.vchannel) and (is_shared or topic._fault_rates is rates)
            if not (has_begun and is_affected):
                return append(topic, message)
            ack = asyncio.get_running_loop().create_future()
            ack.set_exception(OutcomeUnknownError("connection refused"))
            return ack

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(HostileTopic, "append", refuse)
            await cluster.sleep(PERIOD_S)
            assert Kind.MARK not in kinds, "probes append only after a failure"
            has_begun = True
            with suppress(ElanusError):
                await client.upsert(rows(range(10)))
            await cluster.sleep(4 * PERIOD_S)
            evicted = [name for name, process in shape.processes.items() if process.eviction]
            assert evicted == ([] if is_shared else [broken])
            assert "node_unfit" in {warning.kind for warning in (await cluster.proxy.status_report()).warnings}
        await wait_until(cluster, lambda: not shape.processes[broken].eviction)
        await cluster.sleep(4 * PERIOD_S)
        await client.upsert(rows(range(10)))
        assert await client.count() == 10
        assert "node_unfit" not in {warning.kind for warning in (await cluster.proxy.status_report()).warnings}

    simulate(scenario, log_on_broker=True)


@pytest.mark.extended
def test_topic_that_fails_for_all_does_not_keep_a_node_without_a_broker_in_service() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client, shape, append = Client(cluster), cluster.shape, HostileTopic.append
        await client.create()
        await cluster.sleep(2 * PERIOD_S)
        broken = owner(cluster)
        (shard,) = streaming(cluster, broken).shards()
        rates = shape.broker.inject_faults(shape.hosts[broken])

        def refuse_others(topic: HostileTopic, message: bytes) -> Any:
            if topic.name == pchannel_of(shard.vchannel):
                return append(topic, message)
            ack = asyncio.get_running_loop().create_future()
            ack.set_exception(OutcomeUnknownError("not enough replicas"))
            return ack

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(HostileTopic, "append", refuse_others)
            await cluster.sleep(PERIOD_S)
            rates.losses = 1.0  # The witness tries all topics, and is unfit too.
            with suppress(ElanusError):
                await client.upsert(rows(range(10)))
            await cluster.sleep(4 * PERIOD_S)
            rates.away = True
            await cluster.sleep(4 * PERIOD_S)
            assert shape.processes[broken].eviction
            await client.upsert(rows(range(10)))
        rates.away, rates.losses = False, 0.0
        await wait_until(cluster, lambda: not shape.processes[broken].eviction)

    simulate(scenario, log_on_broker=True)
