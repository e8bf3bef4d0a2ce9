"""A channel's successor catches up before the owner lets go. Mutants show that each step is needed."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import Any

import pytest

from elanus.nodes.coordinator.balance import channel_assignment
from elanus.nodes.streaming.recovery import ChannelRecovery
from elanus.testing.client import Client, rows
from elanus.testing.sim.scenario import VirtualCluster, simulate
from elanus.wal.object_store.log import ObjectLog
from tests.testing.sim.outages import client_via, other, owner, streaming

pytestmark = pytest.mark.slow

WRITES = 30


async def drain_owner(cluster: VirtualCluster, client: Client, pause_s: float = 0.02) -> None:
    """Move the only shard under steady writes, none of which may fail or get lost."""
    old, keys = owner(cluster), count(await client.count())
    process, incarnation = cluster.shape.processes[old], cluster.shape.hosts[old].incarnation
    assert incarnation is not None
    draining = incarnation.start(process.drain(5.0), "drain")
    while not draining.done():
        await client.insert(rows([next(keys)]))
        await cluster.sleep(pause_s)
    assert draining.result() and owner(cluster) == other(old)
    assert await client.ids() == list(range(next(keys))), "lost rows"


async def promotion_reads_only_the_end_of_the_wal(cluster: VirtualCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    client = client_via(cluster)
    await cluster.sleep(1)
    await client.create()
    for key in range(WRITES):
        await client.insert(rows([key]))
    slots_read, open_log = [], ObjectLog.open

    async def record(self: ObjectLog, *arguments: Any) -> Any:
        writer = await open_log(self, *arguments)
        slots_read.append(writer.report.files)
        return writer

    monkeypatch.setattr(ObjectLog, "open", record)
    await drain_owner(cluster, client)
    assert 0 < max(slots_read) < WRITES / 3, "long replay"


async def promotion_gets_the_last_writes(cluster: VirtualCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The owner acknowledges writes after its successor has stopped following, and before the fence."""
    client = client_via(cluster)
    await cluster.sleep(1)
    await client.create()
    await client.insert(rows([0]))
    open_log = ObjectLog.open

    async def open_late(self: ObjectLog, *arguments: Any) -> Any:
        await asyncio.sleep(0.2)
        return await open_log(self, *arguments)

    monkeypatch.setattr(ObjectLog, "open", open_late)
    await drain_owner(cluster, client)


async def _skip(*_: object) -> None:
    pass


RULES = {
    "handover-without-catching-up": (
        promotion_reads_only_the_end_of_the_wal,
        (channel_assignment.ChannelAssigner, "_catch_up", _skip),
        "long replay",
    ),
    "successor-without-the-last-records": (
        promotion_gets_the_last_writes,
        (ChannelRecovery, "catch_up", _skip),
        "lost rows",
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", RULES)
def test_rule_holds_and_its_mutant_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    scenario, mutation, failure = RULES[name]
    with monkeypatch.context() as patch:
        simulate(lambda cluster: scenario(cluster, patch))
    monkeypatch.setattr(*mutation)
    with pytest.raises(AssertionError, match=failure):
        simulate(lambda cluster: scenario(cluster, monkeypatch))


@pytest.mark.extended
def test_owner_keeps_serving_while_its_successor_is_stuck() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client = client_via(cluster)
        await cluster.sleep(1)
        await client.create()
        await client.insert(rows([0]))
        old = owner(cluster)
        successor: Any = streaming(cluster, other(old))
        follow = successor._ownership.follow

        async def follow_late(pchannel: str) -> None:
            await asyncio.sleep(8)
            await follow(pchannel)

        successor._ownership.follow = follow_late
        begun_s = cluster.now_s()
        await drain_owner(cluster, client, pause_s=0.5)
        assert cluster.now_s() - begun_s > 8

    simulate(scenario)
