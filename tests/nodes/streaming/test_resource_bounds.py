"""Growing memory and the WAL stay bounded: after drops, with many collections, beside a trickle, and in a replay."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Iterator
from typing import Any, Final

import pytest

from elanus.base.limits import KIB
from elanus.base.process.memory_budget import Consumer, MemoryFullError
from elanus.model.caller import Caller
from elanus.model.requests import InsertRequest
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.limits import GROWING_SHARE_STALL
from elanus.nodes.streaming.shard import Shard
from elanus.testing.harness.standalone import Options, World
from elanus.wire.proto.messages import messages
from tests.endurance.soak.virtual import entries, roles_with
from tests.nodes.node_calls import Client, rows, run
from tests.support.plain_wire import make_dispatcher

ONE_CHANNEL: Final = Options(pchannel_count=1, log_file_bytes_max=8 * KIB)
BUDGET_BYTES: Final = 256 * KIB
BATCH: Final = 200
"""Rows that take about 17 KiB of memory."""


def _shards(world: World) -> list[Shard]:
    return [shard for one in world.process.streaming._channels.values() for shard in one.channel.shards.values()]


def _wal_bytes(world: World) -> int:
    return sum(entries(world, "wal"))


@pytest.fixture
def peaks(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The growing memory of the channel after each record."""
    found, apply = [], Channel.apply

    def watched(self: Channel, *arguments: Any) -> None:
        apply(self, *arguments)
        found.append(self.usage.total_bytes)

    monkeypatch.setattr(Channel, "apply", watched)
    return found


@pytest.fixture
def _without_gc() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("_without_gc")
@pytest.mark.slow
def test_drop_releases_rows_and_wal() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        for first in range(0, 5 * BATCH, BATCH):
            await client.insert(rows(range(first, first + BATCH)))
            await client.search([1.0, 0.0])
        segment = weakref.ref(_shards(world)[0].active)
        assert _wal_bytes(world) > 40 * KIB
        await client.drop()
        await world.sleep(3)
        assert segment() is None
        assert world.process.runtime.memory.held_bytes(Consumer.GROWING) == 0
        assert _wal_bytes(world) < 16 * KIB
        await world.sleep(70)
        assert _shards(world) == []

    run(scenario, ONE_CHANNEL)


@pytest.mark.slow
def test_many_collections_share_the_budget(peaks: list[int]) -> None:
    async def scenario(world: World) -> None:
        clients = [Client(world, f"c{number}") for number in range(5)]
        for client in clients:
            await client.create()
        for first in range(0, 4 * BATCH, BATCH):
            for client in clients:
                await client.insert(rows(range(first, first + BATCH)))
        assert [await client.count() for client in clients] == [4 * BATCH] * 5
        assert max(peaks) < GROWING_SHARE_STALL * BUDGET_BYTES + 20 * KIB

    run(scenario, ONE_CHANNEL, parts=roles_with(BUDGET_BYTES))


@pytest.mark.extended
@pytest.mark.parametrize("eager_shards_max", [0, 32])
def test_replay_fits_in_less_memory_than_the_run(peaks: list[int], eager_shards_max: int) -> None:
    async def scenario(world: World) -> None:
        retained, dropped = Client(world, "kept"), Client(world, "dropped")
        for client in (retained, dropped):
            await client.create()
        for first in range(0, 10 * BATCH, BATCH):
            await dropped.insert(rows(range(first, first + BATCH)))
            await retained.upsert(rows(range(first // 2, first // 2 + BATCH), first))
        await retained.delete_ids([0])
        await dropped.drop()
        expected = await retained.values()
        assert max(peaks) > BUDGET_BYTES
        peaks.clear()
        world.parts = roles_with(BUDGET_BYTES, eager_shards_max=eager_shards_max)
        for power_seed in (1, 2):
            await world.crash(power_seed)
            assert await retained.values() == expected
        assert max(peaks) < GROWING_SHARE_STALL * BUDGET_BYTES

    run(scenario, ONE_CHANNEL)


@pytest.mark.extended
@pytest.mark.parametrize("limit", ["log_obsolete_bytes_max", "log_bytes_max"])
def test_trickle_does_not_pin_the_wal_of_a_flood(limit: str) -> None:
    async def scenario(world: World) -> None:
        trickle, flood = Client(world, "trickle"), Client(world, "flood")
        for client in (trickle, flood):
            await client.create(load=False)
        await world.sleep(3)  # until a catalog checkpoint covers the DDL
        for turn in range(16):
            await trickle.insert(rows([turn]))
            await flood.insert(rows(range(turn * BATCH, (turn + 1) * BATCH)))
            await flood.flush()
            assert _wal_bytes(world) < 80 * KIB

    run(scenario, ONE_CHANNEL, parts=roles_with(**{limit: 32 * KIB}))


def test_busy_shard_is_flushed_by_age_also_after_a_restart() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(load=False)
        for turn in range(3):
            await client.insert(rows([turn]))
            assert await client.segment_count() == 0
            await world.sleep(40)
        assert not _shards(world)[0].pins_log
        await client.insert(rows([3]))
        await world.crash()
        await world.sleep(101)
        assert not _shards(world)[0].pins_log

    run(scenario, ONE_CHANNEL, parts=roles_with(log_age_s_max=100.0))


def test_write_after_a_pause_pins_only_its_own_record() -> None:
    async def scenario(world: World) -> None:
        rare, other = Client(world, "rare"), Client(world, "other")
        for client in (rare, other):
            await client.create(load=False)
        for first in range(0, 5 * BATCH, BATCH):
            await other.insert(rows(range(first, first + BATCH)))
        await world.sleep(3)
        await rare.insert(rows([1]))
        await other.flush()
        assert _wal_bytes(world) < 24 * KIB
        await world.crash()
        await rare.load()
        assert await rare.ids() == [1]

    run(scenario, ONE_CHANNEL)


@pytest.mark.parametrize("how", ["upsert", "drop partition"])
def test_mostly_hidden_growing_segment_is_flushed(how: str) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(load=False)
        await client.create_partition("p")
        for turn in range(12):
            await client.upsert(rows(range(10), turn), partition="p")
            if how == "drop partition":
                await client.insert(rows(range(100 + 20 * turn, 120 + 20 * turn)), partition="p")
        if how == "drop partition":
            assert _shards(world)[0].active.row_count == 360
            await client.drop_partition("p")
        await world.sleep(1)
        assert _shards(world)[0].active.row_count <= 50

    run(scenario, ONE_CHANNEL, parts=roles_with(hidden_rows_min=40))


@pytest.mark.usefixtures("_without_gc")
def test_refused_write_names_the_holder_and_holds_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        client, sent = Client(world), []
        await client.create()
        insert = world.proxy.insert

        async def watched(_: InsertRequest) -> Any:
            request = client._insert_request(rows(range(BATCH)))
            sent.append(weakref.ref(request.fields[1].column.values))
            return await insert(request)

        monkeypatch.setattr(world.proxy, "insert", watched)
        calls = make_dispatcher(world.proxy, world.process.runtime, report=pytest.fail)
        method = messages().methods["Insert"]
        with world.process.streaming._storage.runtime.memory.charge(Consumer.IMPORTS, BUDGET_BYTES):
            request = method.request(collection_name=client.name).SerializeToString()
            status = method.response.FromString(await calls.handle_bytes("Insert", request, Caller())).status
        assert (status.code, status.retriable) == (MemoryFullError.code, True)
        assert "(imports " in status.reason and "--memory" in status.reason
        await asyncio.sleep(0)
        assert [one() for one in sent] == [None]
        assert await client.count() == 0

    run(scenario, ONE_CHANNEL, parts=roles_with(BUDGET_BYTES, memory_share_max=0.95))
