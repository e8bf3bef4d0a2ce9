"""A channel with many shards opens before they are recovered, and loses nothing by that."""

from __future__ import annotations

from typing import Any, Final

import pytest

from elanus.base.errors import QuarantinedError, StorageError
from elanus.base.limits import KIB
from elanus.base.runtime.tasks import LoopTasks
from elanus.model.requests import CollectionRequest
from elanus.nodes.streaming import recovery
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.ownership import RECOVERY_RETRY_S, ChannelOwnership
from elanus.nodes.streaming.shard import Shard
from elanus.testing.harness.standalone import Options, World, play
from tests.endurance.soak.virtual import entries
from tests.nodes.node_calls import Client, refused, rows, run

DEFERRING: Final = Options(pchannel_count=1, log_file_bytes_max=4 * KIB, growing_idle_s=30, eager_shards_max=0)


def _channel(world: World) -> Channel:
    (owned,) = world.process.streaming._channels.values()
    return owned.channel


def _deferred(world: World) -> set[str]:
    return {one.collection.name for one in _channel(world).deferred.values()}


async def _filled(world: World, *names: str) -> list[Client]:
    """Return collections that are not loaded and have the rows 1 (flushed) and 3 (only in the WAL)."""
    clients = [Client(world, name) for name in names]
    for client in clients:
        await client.create(load=False)
        await client.insert(rows([1, 2]))
        await client.flush()
    for client in clients:
        await client.insert(rows([3]))
        await client.delete_ids([2])
    return clients


@pytest.fixture
def _on_demand_only(monkeypatch: pytest.MonkeyPatch) -> None:
    async def nothing(*_: Any) -> None:
        pass

    monkeypatch.setattr(ChannelOwnership, "_recover_in_background", nothing)


FIRST_CALLS: Final = {
    "load": lambda client: client.load(),
    "upsert": lambda client: client.upsert(rows([3])),
    "flush": lambda client: client.flush(),
    "create partition": lambda client: client.create_partition("p"),
    "row count": lambda client: client.proxy.collection_row_count(CollectionRequest(collection=client.name)),
}


@pytest.mark.usefixtures("_on_demand_only")
@pytest.mark.parametrize("call", FIRST_CALLS)
def test_first_call_recovers_only_its_shard(call: str) -> None:
    async def scenario(world: World) -> None:
        request, other = await _filled(world, "asked", "other")
        await world.crash()
        assert _deferred(world) == {"asked", "other"}
        await FIRST_CALLS[call](request)
        assert _deferred(world) == {"other"}
        for client in (request, other):
            await client.load()
            assert await client.ids() == [1, 3]

    run(scenario, DEFERRING)


def test_shard_that_cannot_be_recovered_keeps_its_wal_and_blocks_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    read_shard, unreadable = recovery.ChannelRecovery._read_shard, {"stuck"}

    async def read(self: recovery.ChannelRecovery, collection: Any, vchannel: str) -> Shard:
        if collection.name in unreadable:
            raise StorageError("injected")
        return await read_shard(self, collection, vchannel)

    async def scenario(world: World) -> None:
        stuck, busy, _ = await _filled(world, "stuck", "busy", "quiet")
        monkeypatch.setattr(recovery.ChannelRecovery, "_read_shard", read)
        for first in (100, 300):
            await world.crash()
            await world.sleep(3)  # until a catalog checkpoint covers the DDL
            assert _deferred(world) == {"stuck"}
            await busy.insert(rows(range(first, first + 200)))
            await busy.flush()
        unreadable.clear()
        await world.sleep(RECOVERY_RETRY_S + 1)
        assert _deferred(world) == set()
        await stuck.load()
        assert await stuck.ids() == [1, 3]
        await world.sleep(2 * DEFERRING.growing_idle_s)
        assert sum(entries(world, "wal")) < 8 * KIB

    run(scenario, DEFERRING)


@pytest.mark.usefixtures("_on_demand_only")
def test_shard_with_much_wal_is_recovered_during_the_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "DEFERRED_SHARD_BYTES_MAX", 16 * KIB)

    async def scenario(world: World) -> None:
        large, small = await _filled(world, "large", "small")
        for first in range(100, 1100, 200):
            await large.insert(rows(range(first, first + 200)))
        await world.crash()
        assert _deferred(world) == {"small"}
        for client, count in ((large, 1002), (small, 2)):
            await client.load()
            assert await client.count() == count

    run(scenario, DEFERRING)


def test_deferred_record_that_cannot_be_applied_quarantines_its_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = Shard.apply

    def broken(shard: Shard, *arguments: Any) -> None:
        if shard.schema.name == "poisoned":
            raise MemoryError("injected")
        apply(shard, *arguments)

    async def scenario(world: World) -> None:
        poisoned, other = await _filled(world, "poisoned", "other")
        monkeypatch.setattr(LoopTasks, "report", lambda *_: None)
        monkeypatch.setattr(Shard, "apply", broken)
        await world.crash()
        await refused(poisoned.insert(rows([4])), QuarantinedError, "MemoryError: injected")
        await other.load()
        assert await other.ids() == [1, 3]

    play(scenario, DEFERRING)
