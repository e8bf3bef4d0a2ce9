"""Recovery after many single-row writes is bounded by the count of objects, and lets the node renew its lease."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.recovery import REPLAY_STEP_RECORDS
from elanus.objects import paths
from elanus.testing.client import Client, row
from elanus.testing.harness.standalone import Options, World, play
from elanus.testing.sim.cluster import Cluster
from elanus.testing.sim.scenario import VirtualCluster, simulate
from elanus.wal.object_store import log


@pytest.mark.slow
def test_replay_yields_to_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    apply, steps = Channel.apply, [0]

    def counted(*arguments: Any) -> None:
        if not steps[-1]:
            asyncio.get_running_loop().call_soon(steps.append, 0)
        steps[-1] += 1
        apply(*arguments)

    async def scenario(world: World) -> None:
        client, count = Client(world), 3 * REPLAY_STEP_RECORDS
        await client.create()
        for key in range(count):
            await client.insert([row(key)])
        monkeypatch.setattr(Channel, "apply", counted)
        await world.crash()
        assert await client.count() == count <= sum(steps)
        assert max(steps) <= REPLAY_STEP_RECORDS

    play(scenario, Options(pchannel_count=1, log_file_bytes_max=1 << 20))


@pytest.mark.extended
def test_a_shard_that_pins_many_objects_is_flushed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "REPLAY_SLOTS_MAX", 32)
    monkeypatch.setattr(log, "HORIZON_STEP_SLOTS", 4)

    def without_other_flushes(plan: Any, *rest: Any) -> Cluster:
        return Cluster(msgspec.structs.replace(plan, growing_bytes_max=1 << 26, growing_idle_s=600.0), *rest)

    async def scenario(cluster: VirtualCluster) -> None:
        client = Client(cluster)
        await client.create()
        await cluster.sleep(5)
        for key in range(200):
            await client.insert([row(key)])
            slot_count = sum(paths.parse_log_slot(name) is not None for name in cluster.shape.bucket.stored_keys())
            assert slot_count < 2 * log.REPLAY_SLOTS_MAX

    simulate(scenario, make=without_other_flushes)
