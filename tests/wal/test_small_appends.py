"""Small appends to the file WAL: when they block the event loop, and the filler that they overwrite."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from elanus.base.errors import CorruptedError, FencedError, OutcomeUnknownError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN
from elanus.testing.conformance.wal import PCHANNEL, confirmed, everything, raises
from elanus.testing.fakes.disk import ForgettingDisk, Point, PowerCut
from elanus.testing.fakes.virtual_time import InlineCompute, run
from elanus.wal.local.format import FILLER, FileName, written_bytes
from elanus.wal.local.log import FileLog
from elanus.wal.local.pace import SHORT_SYNC_S_MAX, SHORT_SYNCS_MIN
from elanus.wal.local.salvage import ChannelFiles
from elanus.wal.local.writer import FILL_AFTER_BATCHES
from elanus.wal.log import BY_REFERENCE_BYTES_MIN

ROOT = "/wal"
PATH = f"{ROOT}/{PCHANNEL}/{FileName(1, 0)}"
RECORD = b"r" * 1500
COUNT = FILL_AFTER_BATCHES + 3


class TimedDisk(InlineCompute):
    """Counts the hops to a thread, and keeps a time that only syncs advance."""

    def __init__(self) -> None:
        super().__init__(0)
        self.hops, self.now_s, self.sync_s = 0, 0.0, 0.0

    async def run_io(self, function: Callable[..., Any], *arguments: Any) -> Any:
        self.hops += 1
        return await self.run(function, *arguments)

    def on_point(self, point: Point) -> None:
        self.now_s += self.sync_s * (point.verb == "sync" and point.phase == "after")


def test_only_small_appends_on_a_fast_disk_block_the_loop() -> None:
    timed = TimedDisk()

    async def main(runtime: Runtime) -> None:
        log = FileLog(replace(runtime, compute=timed), ROOT, timer=lambda: timed.now_s)
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)

        async def hops(count: int, record: bytes = RECORD, sync_s: float = 0.0) -> int:
            timed.hops, timed.sync_s = 0, sync_s
            for _ in range(count):
                position = await writer.append([record])
                assert writer.end == position
            return timed.hops

        assert await hops(3) == 1
        assert await hops(1, bytes(BY_REFERENCE_BYTES_MIN), sync_s=1.0) == 1
        assert await hops(1) == 0
        assert await hops(3, sync_s=2 * SHORT_SYNC_S_MAX) == 2
        assert await hops(2 * SHORT_SYNCS_MIN + 4) in (2 * SHORT_SYNCS_MIN - 1, 2 * SHORT_SYNCS_MIN)

    run(main, files=ForgettingDisk(hook=timed.on_point))


def test_failed_sync_on_the_loop_ends_the_writer_and_so_does_a_fence() -> None:
    disk = ForgettingDisk()

    def fail_sync(point: Point) -> None:
        if point.verb == "sync":
            raise StorageError("input/output error")

    async def main(runtime: Runtime) -> None:
        log = FileLog(runtime, ROOT)
        first = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        await first.append([b"one"])
        disk.hook = fail_sync
        await raises(OutcomeUnknownError, first.append([b"two"]))
        disk.hook = None
        await raises(StorageError, first.append([b"three"]))
        second = await log.open(PCHANNEL, 2, ORIGIN, confirmed)
        await second.append([b"four"])
        await log.open(PCHANNEL, 3, ORIGIN, confirmed)
        await raises(FencedError, second.append([b"five"]))
        assert [record for _, record in await everything(log)] == [b"one", b"two", b"four"]

    run(main, files=disk)


def filled_disk(*, is_interrupted: bool = False) -> ForgettingDisk:
    """Return a disk with COUNT acknowledged records before filler, and perhaps one more that was not synced."""
    disk = ForgettingDisk()

    def cut_power(point: Point) -> None:
        if point.verb == "sync":
            raise PowerCut

    async def main(runtime: Runtime) -> None:
        writer = await FileLog(runtime, ROOT).open(PCHANNEL, 1, ORIGIN, confirmed)
        for _ in range(COUNT):
            await writer.append([RECORD])
        assert disk.read(PATH).endswith(FILLER * 4096)
        if is_interrupted:
            disk.hook = cut_power
            with pytest.raises(PowerCut):
                await writer.append([RECORD])

    run(main, files=disk)
    return disk


def reopen(disk: ForgettingDisk) -> tuple[int, bool, bool]:
    """Return the number of records, whether a tail was cut, and whether it may have been acknowledged."""

    async def main(runtime: Runtime) -> tuple[int, bool, bool]:
        is_suspect = ChannelFiles(disk, ROOT, PCHANNEL).torn_batch() is not None
        log = FileLog(runtime, ROOT)
        writer = await log.open(PCHANNEL, 2, ORIGIN, confirmed)
        return len(await everything(log)), writer.report.cut_bytes > 0, is_suspect

    return run(main, files=disk)


def test_torn_overwrite_is_cut_and_not_taken_for_damage() -> None:
    disk = filled_disk(is_interrupted=True)
    outcomes = {reopen(disk.crash(seed)) for seed in range(60)}
    assert outcomes == {(COUNT, False, False), (COUNT, True, False), (COUNT + 1, False, False)}


def test_damage_before_filler_is_not_taken_for_an_unwritten_tail() -> None:
    disk = filled_disk()
    end = written_bytes(disk.read(PATH), 0)
    assert reopen(disk.crash(0)) == (COUNT, False, False)
    for start, stop in ((end - 100, end - 99), (end - 700, end), (end - 1560, end)):
        damaged = disk.crash(0)
        damaged.content(PATH).data[start:stop] = bytes(stop - start)
        assert reopen(damaged) == (COUNT - 1, True, True)
    damaged = disk.crash(0)
    damaged.damage(PATH, end - 2000)
    with pytest.raises(CorruptedError, match="which was synced"):
        reopen(damaged)
