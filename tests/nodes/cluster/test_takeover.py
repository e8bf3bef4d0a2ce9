"""Fencing of superseded channel owners, and DDL whose coordinator crashes at any step."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import numpy as np
import pytest

from elanus.base.errors import ElanusError
from elanus.base.process.memory_budget import NO_BUDGET
from elanus.meta.catalog import assign, fetch_channel
from elanus.meta.catalog import run as run_transaction
from elanus.meta.records import SHARDS
from elanus.model.channel import pchannel_of
from elanus.model.columns import Column
from elanus.model.reads import ShardRead
from elanus.model.requests import AliasRequest, CollectionRequest, ListCollectionsRequest, PartitionsRequest
from elanus.model.types import ConsistencyLevel
from elanus.nodes.cluster.replica_choice import no_zones
from elanus.nodes.crash_journal import CrashJournal
from elanus.nodes.protocols.contracts import ShardTarget, ShardWrite
from elanus.nodes.streaming.flush import Storage
from elanus.nodes.streaming.node import StreamingLimits, StreamingNode, StreamingPeers
from elanus.search.execute import SegmentExecutor
from elanus.testing.harness.standalone import Options, World, outcome
from tests.nodes.node_calls import Client, refused, row, rows, run


async def second_owner(world: World, pchannel: str) -> StreamingNode:
    """Start a streaming node that takes over the channel without notifying the first owner."""
    process = world.process
    limits = StreamingLimits(
        growing_bytes_max=1 << 26,
        growing_bytes_stop=1 << 30,
        growing_idle_s=600,
        free_bytes_min=0,
        retention_ms=300_000,
    )
    free_bytes = partial(process.runtime.files.free_bytes, world.backend.folder)
    storage = Storage(process.runtime, process.meta, process.objects, free_bytes, CrashJournal(process.runtime), tuple)
    execution = SegmentExecutor(process.runtime.compute, process.runtime.random, 1, memory=NO_BUDGET)
    peers = StreamingPeers(process.coordinator, dict(process.query), None, no_zones)
    node = StreamingNode(2, storage, process.log, execution, limits, process.events, peers)
    channel = await fetch_channel(process.meta, pchannel)
    transaction, term = assign(channel, pchannel, 2)
    await run_transaction(process.meta, transaction, (process.leader.guard,))
    await node.assign(pchannel, term)
    return node


def test_superseded_owner_can_neither_read_nor_write() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(5)))
        await client.flush()
        await client.insert(rows([10, 11]))
        vchannel = (await world.meta.range(SHARDS))[0].key.removeprefix(SHARDS)
        old = world.process.streaming
        served = (await world.process.leader.placement.shards.read(vchannel)).manifest  # type: ignore[union-attr]
        new = await second_owner(world, pchannel_of(vchannel))
        strong = ShardRead(vchannel=vchannel, level=ConsistencyLevel.STRONG, count_only=True)
        eventually = ShardRead(vchannel=vchannel, level=ConsistencyLevel.EVENTUALLY, count_only=True)
        await refused(old.query(strong), ElanusError, "no longer current")
        assert (await old.query(eventually)).row_count == 7
        key = Column(np.array([3]))
        write = ShardWrite(vchannel=vchannel, schema_version=0, delete_keys=key)
        await new.write(write)
        locations = {entry.segment_id: (1,) for entry in served.segments}
        await new.set_target(ShardTarget(manifest=served, loaded=True, locations=locations))
        assert (await new.query(strong)).row_count == 6
        # The old owner's flush is rejected as a whole.
        await old.flush(vchannel)
        await world.sleep(5)
        manifest = (await world.process.leader.placement.shards.read(vchannel)).manifest  # type: ignore[union-attr]
        assert manifest.version == served.version
        await new.flush(vchannel)
        await world.sleep(5)
        assert (await world.process.leader.placement.shards.read(vchannel)).manifest.term == 2  # type: ignore[union-attr]
        await new.close()
        await refused(old.write(write), ElanusError)
        await world.kill()
        await world.start()
        assert await client.ids() == [0, 1, 2, 4, 10, 11]

    run(scenario, Options(pchannel_count=1))


async def _create(client: Client) -> None:
    other = Client(client.world, "d")
    await other.create(shard_count=2)
    await other.insert(rows(range(3)))


async def _drop(client: Client) -> None:
    await client.drop()


async def _create_partition(client: Client) -> None:
    await client.create_partition("r")


async def _drop_partition(client: Client) -> None:
    await client.release()
    await client.drop_partition("p")


async def _alias(client: Client) -> None:
    await client.proxy.create_alias(AliasRequest(collection="c", alias="a"))


@pytest.mark.extended
@pytest.mark.sampled(2)
@pytest.mark.parametrize("change", [_create, _drop, _create_partition, _drop_partition, _alias])
def test_ddl_is_atomic_under_crash_at_any_step(change: Callable[[Client], Awaitable[None]]) -> None:
    """Crashes after a growing number of event loop steps, from the first until long after the reply."""
    for steps in (*range(0, 150, 9), 200, 300):

        async def scenario(world: World, steps: int = steps) -> None:
            client = Client(world)
            await client.create(shard_count=2)
            await client.create_partition("p")
            await client.insert(rows(range(4)))
            await client.insert(rows(range(10, 13)), partition="p")
            await client.flush()
            await client.insert(rows(range(20, 22)), partition="p")
            changing = asyncio.ensure_future(outcome(change(client)))
            for _ in range(steps):
                await asyncio.sleep(0)
            changing.cancel()
            await world.crash(power_seed=steps)
            await check_after(world, client)

        run(scenario, seed=steps)


async def check_after(world: World, client: Client) -> None:
    """Assert that the catalog lists only complete objects and that all of them serve."""
    listed = {one.name for one in await world.proxy.list_collections(ListCollectionsRequest())}
    for name in listed:
        one = Client(world, name)
        await one.index("vector", {"index_type": "FLAT", "metric_type": "L2"})
        await one.load()
        partitions = await world.proxy.list_partitions(PartitionsRequest(collection=name))
        expected = set(range(4)) if name == "c" else set(await one.ids())
        if any(one.info.name == "p" for one in partitions):
            expected |= {10, 11, 12, 20, 21}
        assert set(await one.ids()) == expected
        for partition in partitions:
            await one.insert([row(50)], partition=partition.info.name)
        assert await one.count("id == 50") == len(partitions)
    if "c" not in listed:
        await client.create()
        await client.insert(rows([1]))
        assert await client.ids() == [1]
    await world.proxy.collection_row_count(CollectionRequest(collection="c"))


def test_index_build_resumes_after_crash() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(index_type="HNSW")
        await client.insert(rows(range(1100)))
        await client.flush()
        for steps in range(0, 200, 25):
            for _ in range(steps):
                await asyncio.sleep(0)
            await world.crash()
        await client.wait_indexed()
        await world.settle()
        assert await client.count() == 1100

    run(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("change", [_create, _drop, _create_partition, _drop_partition, _alias])
def test_ddl_completes_when_caller_cancels(change: Callable[[Client], Awaitable[None]]) -> None:
    for steps in range(1, 80, 8):

        async def scenario(world: World, steps: int = steps) -> None:
            client = Client(world)
            await client.create(shard_count=2)
            await client.create_partition("p")
            await client.insert(rows(range(4)))
            await client.insert([row(n) for n in (10, 11, 12, 20, 21)], partition="p")
            changing = asyncio.ensure_future(outcome(change(client)))
            for _ in range(steps):
                await asyncio.sleep(0)
            changing.cancel()
            await asyncio.wait((changing,))
            if change is _create:
                await _create(client)
            await world.sleep(1)
            await check_after(world, client)

        run(scenario, seed=steps)


def test_a_query_node_may_leave_while_a_coordinator_takes_over() -> None:
    async def scenario(world: World) -> None:
        leader = world.process.leader
        (node_id,) = leader.peers.query
        node = leader.peers.query[node_id]
        assert not leader.placement.copies.held
        asyncio.get_running_loop().call_soon(leader.peers.query.pop, node_id)
        await leader.placement.start()
        assert not leader.placement.copies.held
        leader.peers.query[node_id] = node

    run(scenario)
