"""Reads and writes outlive the coordinator, etcd and other proxies. Mutants show that each condition is needed."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import count
from typing import Any

import pytest

from elanus.base.errors import ElanusError
from elanus.model.requests import AliasRequest, AlterPropertiesRequest
from elanus.model.ttl import TTL_PROPERTY
from elanus.nodes.coordinator.enforcement import cache_invalidation
from elanus.nodes.coordinator.enforcement.cache_invalidation import ANNOUNCE_S_MAX, CacheInvalidator
from elanus.nodes.protocols.contracts import ShardWrite
from elanus.nodes.proxy import shard_router
from elanus.nodes.streaming.channel import _Pending
from elanus.nodes.streaming.delegator import BOUNDED_STALENESS_S
from elanus.testing.client import rows
from elanus.testing.sim.scenario import VirtualCluster, simulate
from elanus.wal.object_store.log import ObjectWriter
from tests.testing.sim.outages import BOUNDED, client_via, leader, other, owner, slowest_s
from tests.testing.sim.timeouts import answered

pytestmark = pytest.mark.slow


def test_writes_go_on_without_a_coordinator() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client, keys = client_via(cluster), count()
        await cluster.sleep(1)  # Channels still move at the start, and only a coordinator tells proxies of that.
        await client.create(shard_count=2)
        await client.insert(rows([next(keys) for _ in range(10)]))
        for name in ("coordinator-1", "coordinator-2"):
            cluster.pause(name)
        assert await slowest_s(cluster, lambda: client.insert(rows([next(keys)])), 10) < 0.5
        assert await client.ids() == list(range(next(keys)))

    simulate(scenario)


def test_reads_do_not_wait_for_a_paused_coordinator_that_has_a_successor() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client = client_via(cluster)
        await cluster.sleep(1)
        await client.create()
        await client.insert(rows([1]))
        cluster.pause(leader(cluster))
        assert await slowest_s(cluster, client.ids, 15) < 0.3

    simulate(scenario)


async def expiring_rows_get_the_current_time(cluster: VirtualCluster) -> None:
    client = client_via(cluster)
    await cluster.sleep(1)
    await client.create(properties={"collection.ttl.seconds": "5"})
    await client.insert(rows([1]))
    for name in ("coordinator-1", "coordinator-2"):
        cluster.pause(name)
    await cluster.sleep(8)
    for name in ("coordinator-1", "coordinator-2"):
        cluster.shape.network.later(1, lambda name=name: cluster.resume(name))  # type: ignore[misc]
    await answered(cluster, lambda: client.upsert(rows([2])))
    assert await client.ids() == [2], "expired early"


def test_bounded_reads_and_writes_go_on_while_etcd_is_down() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client = client_via(cluster)
        await client.create()
        await client.insert(rows(range(5)))
        await client.flush()
        await client.insert(rows([5]))
        assert await client.count() == 6
        cluster.inject("meta_no_quorum", "streaming-1", 20)
        assert await slowest_s(cluster, lambda: client.count(consistency=BOUNDED), 12) < 0.5
        await client.insert(rows([6]))
        assert await client.count(consistency=BOUNDED) == 7

    simulate(scenario)


async def former_owner_serves_no_stale_bounded_read(cluster: VirtualCluster) -> None:
    stale, current = client_via(cluster), client_via(cluster, "proxy-2")
    await stale.create()
    await stale.insert(rows([1]))
    assert await stale.count() == 1
    old = owner(cluster)
    for name in (old, "proxy-1"):
        cluster.inject("meta_cut", name, 60)
        cluster.cut(name, leader(cluster))
    cluster.cut("proxy-2", old)
    cluster.cut("proxy-1", other(old))
    await cluster.sleep(4)
    await answered(cluster, lambda: current.upsert(rows([2])))
    await cluster.sleep(BOUNDED_STALENESS_S + 1)
    try:
        found = await stale.count(consistency=BOUNDED)
    except ElanusError:
        return
    assert found == 2, "stale read"


def test_paused_proxy_delays_ddl_once() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client = client_via(cluster)
        cluster.pause("proxy-2")
        begun_s = cluster.now_s()
        await client.create()
        await client.create_partition("p")
        await client.proxy.create_alias(AliasRequest(collection="c", alias="a"))
        await client.proxy.drop_alias(AliasRequest(alias="a"))
        await client.proxy.alter_collection(AlterPropertiesRequest(collection="c", properties={TTL_PROPERTY: "60"}))
        await client.create_partition("q")
        assert cluster.now_s() - begun_s < ANNOUNCE_S_MAX + 1.5
        await client.insert(rows([1]))
        assert await client.count() == 1

    simulate(scenario)


@pytest.mark.extended
def test_fence_fails_no_write_of_a_healthy_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client = client_via(cluster)
        await client.create(shard_count=4)
        cluster.pause("proxy-2")

        async def write(first: int) -> None:
            for key in range(first, first + 800, 8):
                await client.insert(rows(range(key, key + 8)))

        writers = asyncio.gather(*map(write, range(0, 2400, 800)))
        while not writers.done():
            await client.proxy.alter_collection(AlterPropertiesRequest(collection="c", properties={"note": "x"}))
        await writers
        assert await client.count() == 2400

    monkeypatch.setattr(cache_invalidation, "ANNOUNCE_S_MAX", 0.05)
    simulate(scenario)
    monkeypatch.setattr(shard_router, "StaleCacheError", ZeroDivisionError)  # so a half-written request is not resent
    with pytest.raises(AssertionError, match="outcome unknown"):
        simulate(scenario)


async def moved_alias_has_reached_a_slow_proxy(cluster: VirtualCluster, *, writes: bool = False) -> None:
    for name, size in (("old", 1), ("new", 2)):
        client = client_via(cluster, name=name)
        await client.create()
        await client.insert(rows(range(size)))
    await client.proxy.create_alias(AliasRequest(collection="old", alias="a"))
    reader = client_via(cluster, "proxy-2", "a")
    assert await reader.count() == 1
    slow: Any = cluster.shape.processes["proxy-2"].proxy
    invalidate = slow._cache.invalidate

    async def invalidate_late(collection_id: int) -> None:
        await asyncio.sleep(3 * ANNOUNCE_S_MAX)
        await invalidate(collection_id)

    slow._cache.invalidate = invalidate_late
    await client.proxy.alter_alias(AliasRequest(collection="new", alias="a"))
    if writes:
        await reader.insert(rows([7]))
    assert await (client if writes else reader).count() == 2 + writes, "stale alias"


async def _yes(*_: object) -> bool:
    return True


RULES = {
    "expiring-row-with-a-lagging-timestamp": (
        expiring_rows_get_the_current_time,
        (_Pending, "may_lag", True),
        "expired early",
    ),
    "wal-proof-that-ignores-fences": (
        former_owner_serves_no_stale_bounded_read,
        (ObjectWriter, "is_unfenced", _yes),
        "stale read",
    ),
    "alias-moved-behind-a-slow-proxy": (
        moved_alias_has_reached_a_slow_proxy,
        (CacheInvalidator, "announce", _yes),
        "stale alias",
    ),
    "write-that-ignores-the-fence": (
        partial(moved_alias_has_reached_a_slow_proxy, writes=True),
        (ShardWrite, "is_empty", True),
        "stale alias",
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", RULES)
def test_rule_holds(name: str) -> None:
    simulate(RULES[name][0])


@pytest.mark.extended
@pytest.mark.parametrize("name", RULES)
def test_mutant_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    scenario, mutation, failure = RULES[name]
    monkeypatch.setattr(*mutation)
    with pytest.raises(AssertionError, match=failure):
        simulate(scenario)
