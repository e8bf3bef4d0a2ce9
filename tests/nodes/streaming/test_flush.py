"""Waiting for a flush by name, timestamp or segment ids, and concurrent flushes."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from elanus.app.server.roles import ProcessContext, Roles
from elanus.meta.records import SHARDS
from elanus.model.requests import FlushedCollection, FlushRequest, FlushStateRequest
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import Client, rows, run


async def _flush(client: Client) -> FlushedCollection:
    (flushed,) = await client.proxy.flush(FlushRequest(collections=(client.name,)))
    return flushed


async def _wait(world: World, **named: Any) -> int:
    """Poll by segment ids until all are sealed, and return the number of negative replies."""
    for turn in range(100):
        if await world.proxy.flush_state(FlushStateRequest(**named)):
            return turn
        await world.sleep(0.01)
    raise AssertionError(f"still not flushed: {named}")


async def _growing_rows(world: World) -> int:
    names = [item.key.removeprefix(SHARDS) for item in await world.meta.range(SHARDS)]
    return sum([sum((await world.process.streaming.status(name)).row_counts.values()) for name in names])


@pytest.mark.extended
@pytest.mark.parametrize("timed", [False, True])
def test_flush_state_by_segment_ids_alone(composed: Any, timed: bool) -> None:
    async def scenario(world: World) -> None:
        clients = [Client(world, name) for name in ("one", "two")]
        for client in clients:
            await client.create(shard_count=2)
        waits = 0
        for first in range(0, 30, 10):
            for client in clients:
                await client.insert(rows(range(first, first + 10)))
            flushes = [await _flush(client) for client in clients]
            timestamp = max(one.timestamp for one in flushes) if timed else 0
            named = tuple(segment_id for one in flushes for segment_id in one.segment_ids)
            waits += await _wait(world, segment_ids=named, timestamp=timestamp)
            assert await _growing_rows(world) == 0
        assert waits, "nothing was waited for"
        assert await _wait(world, segment_ids=(await _flush(clients[0])).segment_ids) == 0

    composed(scenario)


def test_polls_under_writes_start_no_flush_beside_a_running_one(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(10)))
        objects, is_writable = world.process.objects, asyncio.Event()
        put = objects.put

        async def put_later(*arguments: Any, **options: Any) -> Any:
            await is_writable.wait()
            return await put(*arguments, **options)

        monkeypatch.setattr(objects, "put", put_later)
        state = FlushStateRequest(collection=client.name, timestamp=(await _flush(client)).timestamp)
        await world.sleep(0.01)
        await client.insert(rows(range(10, 20)))
        assert not await world.proxy.flush_state(state)
        is_writable.set()
        await world.sleep(1)
        assert await _growing_rows(world) == 10
        await _wait(world, collection=client.name, timestamp=state.timestamp)

    run(scenario)


def test_flush_state_is_done_for_removed_segments(composed: Any) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(10)))
        flushed = await _flush(client)
        assert min(flushed.segment_ids) < 0, "the rows were to be growing still"
        await client.drop()
        for ids in (flushed.segment_ids, (), (12345,), (12345, -12345)):
            assert await world.proxy.flush_state(FlushStateRequest(segment_ids=ids, timestamp=flushed.timestamp))

    composed(scenario)


@pytest.mark.extended
def test_concurrent_flushes_on_one_channel_do_not_conflict(composed: Any) -> None:
    async def scenario(world: World) -> None:
        clients = [Client(world, f"c{number}") for number in range(12)]
        for client in clients:
            await client.create()
        for first in range(0, 30, 10):
            await asyncio.gather(*[client.insert(rows(range(first, first + 10))) for client in clients])
            await asyncio.gather(*[client.flush() for client in clients])
        assert [event.line() for event in world.process.events.recent("flush.failed")] == []

    composed(scenario, pchannel_count=1)


@pytest.mark.parametrize("keeps_writing", [False, True])
def test_flush_timers_survive_restarts(keeps_writing: bool) -> None:
    """No process lives as long as the idle limit or the WAL's age limit, which are both 100 s."""

    def parts(context: ProcessContext) -> Roles:
        log = msgspec.structs.replace(context.settings.log, age_s_max=100.0 if keeps_writing else 3600.0)
        return Roles(replace(context, settings=msgspec.structs.replace(context.settings, log=log)))

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows([0]))
        for number in range(1, 5):
            assert await _growing_rows(world) > 0
            if keeps_writing:
                await client.insert(rows([number]))
            await world.restart()
            await world.sleep(30)
        assert await _growing_rows(world) == 0

    run(scenario, Options(growing_idle_s=100.0), parts=parts)


def test_a_flush_that_races_with_a_drop_is_no_failure(composed: Any) -> None:
    async def scenario(world: World) -> None:
        for steps in range(0, 120, 8):
            client = Client(world, f"c{steps}")
            await client.create(load=False)
            await client.insert(rows(range(10)))
            dropping = asyncio.ensure_future(client.drop())
            for _ in range(steps):
                await asyncio.sleep(0)
            for shard in world.process.streaming.shards():
                await world.process.streaming.flush(shard.vchannel)
            await dropping
        await world.settle()
        assert [event.line() for event in world.process.events.recent("flush.failed")] == []

    composed(scenario)
