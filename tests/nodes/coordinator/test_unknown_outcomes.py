"""Store operations with unknown outcomes: committed work continues, and uncommitted work leaves nothing."""

from __future__ import annotations

import json
from collections.abc import Sequence

import pytest

from elanus.base.errors import OutcomeUnknownError, StorageError, UnavailableError
from elanus.meta.records import IMPORTS, SHARDS
from elanus.meta.store import Compare, Item, Operation, Put, TransactionResult
from elanus.model.imports import ImportJobsRequest, ImportRequest, ImportState
from elanus.model.requests import CollectionRequest, FlushRequest
from elanus.model.snapshots import CreateSnapshotRequest
from elanus.objects.store import Content
from elanus.testing.harness.standalone import World, play
from tests.nodes.node_calls import Client, rows, run


def lose_reply(world: World, beginning: str) -> None:
    """Lose the reply of the next transaction that puts a key with this prefix, then fail reads for a second."""
    meta, clock = world.process.meta, world.process.runtime.clock
    transact, get, away_until_s = meta.transact, meta.get, 0.0

    async def lost(compares: Sequence[Compare], operations: Sequence[Operation]) -> TransactionResult:
        nonlocal away_until_s
        done = await transact(compares, operations)
        is_meant = any(isinstance(one, Put) and one.key.startswith(beginning) for one in operations)
        if is_meant and done.succeeded and not away_until_s:
            away_until_s = clock.monotonic_s() + 1.0
            raise OutcomeUnknownError("the reply was lost")
        return done

    async def away(key: str) -> Item | None:
        if clock.monotonic_s() < away_until_s:
            raise UnavailableError("the store does not answer")
        return await get(key)

    vars(meta).update(transact=lost, get=away)


def test_flush_with_lost_commit_reply_does_not_block_next_flush() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(load=False)
        await client.insert(rows(range(10)))
        lose_reply(world, SHARDS)
        await client.proxy.flush(FlushRequest(collections=(client.name,)))
        await world.sleep(5)
        await client.insert(rows(range(10, 20)))
        await client.flush()
        await client.load()
        assert await client.ids() == list(range(20))

    run(scenario)


def test_import_with_lost_commit_reply_completes() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await world.process.objects.put("a.json", json.dumps({"rows": rows(range(10))}).encode())
        lose_reply(world, IMPORTS)
        with pytest.raises(OutcomeUnknownError):
            await world.proxy.begin_import(ImportRequest(collection=client.name, groups=(("a.json",),)))
        await world.sleep(30)
        (job,) = await world.proxy.import_jobs(ImportJobsRequest())
        assert job.state is ImportState.COMPLETED
        assert await client.ids() == list(range(10))

    play(scenario)


def test_snapshot_that_failed_to_store_does_not_exist() -> None:
    async def scenario(world: World) -> None:
        client, objects = Client(world), world.process.objects
        put = objects.put

        async def failing(key: str, data: Content) -> None:
            if key.endswith(".moment"):
                raise StorageError("the disk has trouble")
            await put(key, data)

        await client.create()
        await client.insert(rows(range(10)))
        requested, named = CreateSnapshotRequest(collection=client.name, name="s"), CollectionRequest(collection="c")
        vars(objects).update(put=failing)
        with pytest.raises(StorageError):
            await world.proxy.create_snapshot(requested)
        vars(objects).update(put=put)
        assert await world.proxy.list_snapshots(named) == ()
        await world.proxy.create_snapshot(requested)
        assert [one.name for one in await world.proxy.list_snapshots(named)] == ["s"]

    run(scenario)


def test_owner_that_missed_a_partitions_creation_finds_it_in_the_catalog() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        (shard,) = world.process.streaming.shards()
        before = set(shard.partition_ids)
        await client.create_partition("p")
        shard.partition_ids = before  # as after a take-over between the record's flush and the catalog's commit
        await client.insert(rows([1]), partition="p")
        assert await client.ids() == [1]

    play(scenario)
