"""The transfer window, and the round trips of its users, in virtual time."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from typing import Any, cast

import msgspec
import pytest

from elanus.app.admin import restore as restoring
from elanus.app.admin.backup import back_up
from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.errors import CorruptedError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.objects import paths, transfers
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.store import Content
from elanus.objects.transfers import TransferWindow
from elanus.testing.client import Client, rows
from elanus.testing.fakes.virtual_time import run
from elanus.testing.harness.standalone import World, play
from elanus.wal.object_store.log import ObjectLog

TRIP_S = 0.05


@pytest.mark.parametrize("seed", range(5))
def test_shared_window_keeps_its_limits_and_the_order_of_results(seed: int) -> None:
    rng = random.Random(seed)
    sizes = [rng.choice((0, 1, 1, 30, 150)) for _ in range(100)]
    running: list[int] = []
    counts = set()

    async def transfer(size: int) -> int:
        running.append(size)
        counts.add(len(running))
        assert sum(running) <= 100 or running == [150]
        await asyncio.sleep(rng.random())
        running.remove(size)
        return size

    async def scenario(_: Runtime) -> None:
        window = TransferWindow(5, 100)
        assert await asyncio.gather(*(window.map(transfer, sizes, int) for _ in range(3))) == [sizes] * 3
        assert max(counts) == 5

    run(scenario)


def test_failure_and_cancellation_leave_the_window_empty() -> None:
    finished = []

    async def transfer(number: int) -> None:
        await asyncio.sleep(1 + number)
        if number == 0:
            raise StorageError("refused")
        finished.append(number)

    async def scenario(_: Runtime) -> None:
        window = TransferWindow(8, 3)
        with pytest.raises(StorageError):
            await window.map(transfer, range(20), lambda _: 1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(window.map(transfer, range(1, 20), lambda _: 1), 0.5)
        await window.map(transfer, [99], int)
        assert finished == [1, 2, 99]

    run(scenario)


class DistantBucket(MemoryObjectStore):
    """Counts puts, and the sequential round trips that carry a segment's bytes."""

    def __init__(self) -> None:
        super().__init__()
        self.put_keys: list[str] = []
        self.trips = 0

    async def _travel(self, key: str) -> None:
        trips_before = self.trips
        await asyncio.sleep(TRIP_S)
        if "/segments/" in key or key.startswith(paths.SPILL_PREFIX):
            self.trips = max(self.trips, trips_before + 1)

    async def put(self, key: str, data: Content) -> None:
        self.put_keys.append(key)
        await self._travel(key)
        await super().put(key, data)

    async def get(self, key: str) -> bytes:
        await self._travel(key)
        return await super().get(key)

    def roles(self, context: ProcessContext) -> Roles:
        return Roles(replace(context, objects=self, log=ObjectLog(context.runtime, self, merges_slots=False)))


@pytest.mark.extended
@pytest.mark.parametrize(("partition_count", "row_count"), [(64, 1), (1, 3000)], ids=["many_files", "large_files"])
def test_flush_backup_and_restore_take_few_round_trips(
    partition_count: int, row_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket, backups = DistantBucket(), DistantBucket()
    if partition_count == 1:
        monkeypatch.setattr(transfers, "RANGE_BYTES", 3000)
        monkeypatch.setattr(restoring, "CHUNK_BYTES_MAX", 3000)

    async def scenario(world: World) -> None:
        client, runtime, server = Client(world), world.process.runtime, cast("Any", world.proxy).files
        await client.create(shard_count=1)
        await client.release()
        for number in range(partition_count):
            await client.create_partition(f"p{number}")
            await client.insert(rows(range(number, number + row_count)), partition=f"p{number}")
        await client.flush()
        assert bucket.trips <= 3
        bucket.trips = 0
        backup = (await back_up(runtime, server, backups, print)).backup
        assert bucket.trips + backups.trips <= 6

        async def restore(name: str) -> None:
            selection = restoring.RestoreSelection({("default", "c"): ("default", name)})
            await restoring.restore(runtime, backups, server, backup, selection, print)

        bucket.trips = backups.trips = 0
        await restore("copy")
        assert bucket.trips + backups.trips <= 12 and not await bucket.list(paths.SPILL_PREFIX)
        await Client(world, "copy").load()
        assert await Client(world, "copy").count() == partition_count * row_count

        key = next(key for key in backup.moment.files if "/vector-" in key)
        data = await backups.get(key)
        await backups.delete(key)
        await backups.put(key, data[::-1])
        with pytest.raises(CorruptedError, match=key):
            await restore("damaged")

    play(scenario, parts=bucket.roles)


@pytest.mark.parametrize(("interval_s", "put_counts"), [(0.0, range(50, 51)), (0.5, range(10, 13))])
def test_append_interval_trades_latency_for_puts(interval_s: float, put_counts: range) -> None:
    bucket = DistantBucket()

    def roles(context: ProcessContext) -> Roles:
        log = msgspec.structs.replace(context.settings.log, append_interval_s=interval_s)
        return bucket.roles(replace(context, settings=msgspec.structs.replace(context.settings, log=log)))

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=1)
        await world.sleep(5)
        bucket.put_keys.clear()

        async def insert(key: int) -> None:
            await world.sleep(key / 10)
            await asyncio.wait_for(client.insert(rows([key])), interval_s + 2 * TRIP_S)

        await asyncio.gather(*map(insert, range(50)))
        assert len(list(filter(paths.parse_log_slot, bucket.put_keys))) in put_counts
        await world.crash()
        assert await client.count() == 50

    play(scenario, parts=roles)
