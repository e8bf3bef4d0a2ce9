"""Replicas hide a paused node, and followers follow the owner. Mutants show that each rule of following is needed."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from elanus.base.errors import ElanusError
from elanus.model.channel import pchannel_of
from elanus.model.reads import ShardRead
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.replication import TailRecords
from elanus.nodes.streaming import wal_tail
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.replication import ReplicationService
from elanus.nodes.streaming.wal_tail import WalTail
from elanus.testing.client import Client, rows
from elanus.testing.sim.bucket import BucketClient
from elanus.testing.sim.scenario import VirtualCluster, simulate
from elanus.wal.object_store.log import ObjectWriter
from elanus.wal.object_store.reader import Slots
from tests.testing.sim.outages import BOUNDED, client_via, leader, other, owner, slowest_s, streaming
from tests.testing.sim.timeouts import answered

pytestmark = pytest.mark.slow


async def replicated(cluster: VirtualCluster, shard_count: int = 1) -> Client:
    """Return a client of a collection with two replicas, ten sealed rows of which one is deleted, and a growing one."""
    client = client_via(cluster)
    await cluster.sleep(1)
    await client.create(shard_count=shard_count, replicas=2)
    await client.insert(rows(range(10)))
    await client.flush()
    await client.insert(rows([10]))
    await client.delete_ids([0])
    await cluster.sleep(1)
    for _ in range(4):
        assert await client.count() == 10
    return client


@pytest.mark.extended
@pytest.mark.parametrize("victim", ["streaming-1", "query-1"])
def test_bounded_reads_go_on_beside_a_paused_node(victim: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client = await replicated(cluster, shard_count=2)
        cluster.pause(victim)

        async def read() -> None:
            assert await client.count(consistency=BOUNDED) == 10

        assert await slowest_s(cluster, read, 6) < 0.5

    simulate(scenario)


@pytest.mark.extended
def test_followers_do_not_use_the_object_store(monkeypatch: pytest.MonkeyPatch) -> None:
    requests: list[str] = []

    def count(name: str) -> None:
        call = getattr(BucketClient, name)

        async def counted(self: BucketClient, key: str) -> Any:
            requests.append(key)
            return await call(self, key)

        monkeypatch.setattr(BucketClient, name, counted)

    async def scenario(cluster: VirtualCluster) -> None:
        count("get")
        count("list")
        client = await replicated(cluster)
        assert any(key.startswith("wal/") for key in requests)
        await cluster.sleep(5)
        requests.clear()
        for key in range(20, 24):
            await client.insert(rows([key]))
            assert await client.count() == await client.count() == key - 9
        assert not [key for key in requests if key.startswith("wal/")]

    simulate(scenario)


def slow_acknowledgements(cluster: VirtualCluster, name: str) -> None:
    """Make the owner on this host learn ten seconds late that its next appends are stored."""
    for owned in streaming(cluster, name)._channels.values():
        if owned.channel.is_owned:
            recording: Any = owned.channel._writer
            writer: ObjectWriter = recording._writer

            async def append(records: Any, append: Any = writer.append) -> Any:
                first = await append(records)
                await asyncio.sleep(10)
                return first

            writer.append = append  # type: ignore[method-assign]


async def strong_count_at(cluster: VirtualCluster, name: str) -> int | None:
    """Count the rows at one streaming node, bypassing the proxies. Return None if it refuses."""
    node, incarnation = streaming(cluster, name), cluster.shape.hosts[name].incarnation
    assert incarnation is not None
    (shard,) = node.shards()
    read = ShardRead(vchannel=shard.vchannel, level=ConsistencyLevel.STRONG, count_only=True)

    async def count() -> int | None:
        try:
            return (await node.query(read)).row_count
        except ElanusError:
            return None

    return await incarnation.start(count(), "read")


@pytest.mark.extended
def test_strong_read_does_not_wait_for_an_unacknowledged_write() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client = await replicated(cluster)
        slow_acknowledgements(cluster, owner(cluster))
        writing = asyncio.ensure_future(client.insert(rows([20])))
        await cluster.sleep(0.5)
        for name in ("streaming-1", "streaming-2"):
            assert await strong_count_at(cluster, name) == 10
        assert not writing.done()
        await writing

    simulate(scenario)


async def strong_reads_never_go_back(cluster: VirtualCluster) -> None:
    """The follower finds a record in the WAL that the owner has not applied yet."""
    client = await replicated(cluster)
    first = owner(cluster)
    slow_acknowledgements(cluster, first)
    cluster.cut(first, other(first))
    writing = asyncio.ensure_future(client.insert(rows([20])))
    await cluster.sleep(4)
    at_follower = await strong_count_at(cluster, other(first))
    assert at_follower in (None, await strong_count_at(cluster, first)), "went back"
    await writing


async def follower_that_was_cut_off_misses_nothing(cluster: VirtualCluster) -> None:
    client = await replicated(cluster)
    follower = other(owner(cluster))
    cluster.pause(follower)
    for key in range(20, 26):
        await client.insert(rows(range(200 * key, 200 * key + 20)))
    cluster.resume(follower)
    assert await strong_count_at(cluster, follower) == 130, "missed rows"


async def former_owner_gives_no_read_index(cluster: VirtualCluster) -> None:
    client = await replicated(cluster)
    old = owner(cluster)
    node, incarnation = streaming(cluster, old), cluster.shape.hosts[old].incarnation
    assert incarnation is not None
    (shard,) = node.shards()
    for name in (leader(cluster), "proxy-1"):
        cluster.cut(old, name)
    await cluster.sleep(12)
    await answered(cluster, lambda: client.upsert(rows([20])))

    async def is_refused() -> bool:
        try:
            await node.replication_service.read_index(pchannel_of(shard.vchannel))
        except ElanusError:
            return True
        return False

    assert await incarnation.start(is_refused(), "read index"), "stale index"


async def _unchecked_index(self: ReplicationService, pchannel: str) -> Any:
    return self._owned(pchannel).channel.applied


def _read_across_gaps(self: WalTail, after: Any, applied: Any, read: Any = WalTail.read) -> TailRecords:
    return read(self, max(after, self._begins), applied)  # type: ignore[no-any-return]


RULES = {
    "tail-with-a-gap": (follower_that_was_cut_off_misses_nothing, (WalTail, "read", _read_across_gaps), "missed rows"),
    "read-index-without-a-term-check": (
        former_owner_gives_no_read_index,
        (ReplicationService, "read_index", _unchecked_index),
        "stale index",
    ),
    "follower-ahead-of-its-owner": (
        strong_reads_never_go_back,
        (Channel, "check_confirmed", lambda _: None),
        "went back",
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", RULES)
def test_rule_holds_and_its_mutant_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    scenario, mutation, failure = RULES[name]
    monkeypatch.setattr(wal_tail, "TAIL_BYTES_MAX", 4096)
    simulate(scenario)
    monkeypatch.setattr(*mutation)
    with pytest.raises(AssertionError, match=failure):
        simulate(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("is_overtaken", [False, True])
def test_new_follower_catches_up_with_one_request_for_each_object(
    monkeypatch: pytest.MonkeyPatch, is_overtaken: bool
) -> None:
    """A follower that reads slowly enough is overtaken by the idle shard's flush, and starts over at once."""
    count, requests, get, read = 150, list[str](), Slots.read_object, WalTail.read

    async def get_slowly(self: Slots, key: Any) -> Any:
        requests.append("store")
        await asyncio.sleep(0.04 if is_overtaken else 0.01)
        return await get(self, key)

    async def scenario(cluster: VirtualCluster) -> None:
        client = client_via(cluster)
        await cluster.sleep(1)
        await client.create()
        for key in range(count):
            await client.insert(rows([key]))
        monkeypatch.setattr("elanus.wal.object_store.reader.READ_AHEAD_SLOTS", 2)
        monkeypatch.setattr(Slots, "read_object", get_slowly)
        monkeypatch.setattr(WalTail, "read", lambda *arguments: requests.append("owner") or read(*arguments))
        active = cluster.shape.processes[leader(cluster)].coordinator.leader
        ((pchannel,),) = active._shard_channels()
        monkeypatch.setattr(active.catalog, "replicas_by_channel", lambda: {pchannel: 2})
        active.channels.want_copies({pchannel: 2})
        await cluster.sleep(5)
        assert active.channels.followers[pchannel]
        assert len(requests) < count if is_overtaken else count <= len(requests) < 1.2 * count

    simulate(scenario)
