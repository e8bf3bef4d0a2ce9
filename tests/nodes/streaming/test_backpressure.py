"""Backpressure: writes are throttled, then rejected, before memory or disk runs out; reads continue."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

import pytest

from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.errors import DiskFullError, ElanusError
from elanus.base.process.memory_budget import MemoryBudget, MemoryFullError
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from tests.nodes.node_calls import Client, rows

LIMIT_BYTES = 1 << 40


def _roles(context: ProcessContext, share: Callable[[], float]) -> Roles:
    """Return roles whose process is measured to hold `share()` of its budget."""
    budget = MemoryBudget(LIMIT_BYTES, context.runtime.clock, lambda: int(share() * LIMIT_BYTES))
    return Roles(replace(context, runtime=replace(context.runtime, memory=budget)))


@pytest.mark.parametrize("error", [MemoryFullError, DiskFullError])
def test_writes_are_rejected_when_memory_or_disk_is_full(error: type[ElanusError]) -> None:
    memory_share, free_bytes = 0.5, 1 << 40

    def make(context: ProcessContext) -> Roles:
        return _roles(replace(context, free_bytes=lambda: free_bytes), lambda: memory_share)

    async def scenario(world: ClusterWorld) -> None:
        nonlocal memory_share, free_bytes
        client = Client(cast("Any", world), "c")
        await client.create(shard_count=2)
        await client.insert(rows(range(10)))
        if error is MemoryFullError:
            memory_share = 0.96
        else:
            free_bytes = -1
        await world.sleep(1.0)
        with pytest.raises(error) as caught:
            await client.insert(rows(range(10, 20)))
        assert [one.reason for one in await world.proxy.restrictions()] == [caught.value.message]
        assert await client.ids() == list(range(10))
        memory_share, free_bytes = 0.5, 1 << 40
        await world.sleep(1.0)
        await client.insert(rows(range(10, 20)))
        assert await client.ids() == list(range(20))
        assert await world.proxy.restrictions() == ()

    play_cluster(scenario, ClusterOptions(), make=make)


def test_write_delay_grows_with_memory_use() -> None:
    memory_share = 0.0

    def make(context: ProcessContext) -> Roles:
        return _roles(context, lambda: memory_share)

    async def scenario(world: ClusterWorld) -> None:
        nonlocal memory_share
        client = Client(cast("Any", world), "c")
        await client.create()
        lasted_s = []
        for share in (0.5, 0.85, 0.9, 0.9499):
            memory_share = share
            await world.sleep(1.0)
            began_s = world.clock.monotonic_s()
            await client.insert(rows(range(10_000)))
            lasted_s.append(world.clock.monotonic_s() - began_s)
        plain, low, middle, high = lasted_s
        assert low == pytest.approx(plain, abs=0.01)
        assert middle - plain == pytest.approx((high - plain) / 2, rel=0.1)
        assert high > plain + 0.05

    play_cluster(scenario, ClusterOptions(), make=make)
