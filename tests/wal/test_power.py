"""Power cuts, kills and disk faults at every point: acknowledged batches survive, and batches are atomic."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cache
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.base.errors import DiskFullError, ElanusError, OutcomeUnknownError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN, Position
from elanus.testing.conformance.cases import raises
from elanus.testing.conformance.wal import PCHANNEL, Flight, Reference, confirmed, everything
from elanus.testing.fakes.disk import ForgettingDisk, Point, PowerCut, erratic_timer
from elanus.testing.fakes.virtual_time import run
from elanus.wal.local import writer as chain_writer
from elanus.wal.local.log import FileLog

FOLDER = "/store/wal"
FILE_BYTES_MAX = 400

Append = tuple[int, ...]
"""Concurrent batches, each given by its record count. An empty tuple means truncate."""


class Life(NamedTuple):
    """One incarnation: its operations, how and after how many fault points it ends, and the crash seed."""

    steps: tuple[Append, ...]
    ending: str
    points: int = 0
    seed: int = 0


@dataclass
class World:
    """A disk, the expected contents of its log, the last term, and whether the last crash interrupted any work."""

    disk: ForgettingDisk = field(default_factory=ForgettingDisk)
    reference: Reference = field(default_factory=Reference)
    term: int = 0
    struck: bool = False
    file_bytes_max: int = FILE_BYTES_MAX

    def live(self, incarnation: Life) -> None:
        """Run one incarnation on the disk, from open to end."""
        self.disk.hook, self.struck = self._hook(incarnation), False
        with suppress(PowerCut):
            run(lambda runtime: self._serve(runtime, incarnation), incarnation.seed, files=self.disk)
        if incarnation.ending == "cut":
            self.disk = self.disk.crash(incarnation.seed)
        else:
            self.disk.restart()

    def _hook(self, incarnation: Life):  # type: ignore[no-untyped-def]
        limit = self.disk.points + incarnation.points

        def end_it(point: Point) -> None:
            if incarnation.ending in ("cut", "kill") and point.number >= limit:
                self.struck = True
                raise PowerCut
            if incarnation.ending == "fault" and point.number >= limit and point.verb in ("append", "sync"):
                self.struck = True
                raise StorageError("the disk answered with an error")

        return end_it

    async def _serve(self, runtime: Runtime, incarnation: Life) -> None:
        self.term += 1
        log = FileLog(runtime, FOLDER, file_bytes_max=self.file_bytes_max, timer=erratic_timer(incarnation.seed))
        try:
            writer = await log.open(PCHANNEL, self.term, self.reference.floor, confirmed)
        except StorageError:
            assert incarnation.ending == "fault"
            return
        self.reference.settle(await everything(log, self.reference.below_floor()))
        flight = Flight(self.reference, writer)
        for number, step in enumerate(incarnation.steps):
            if not step:
                await log.truncate(PCHANNEL, self.reference.truncate())
            elif not await flight.append_all([_batch(self.term, number, *one) for one in enumerate(step)]):
                return
        if incarnation.ending == "close":
            await writer.close()


def _batch(term: int, step: int, which: int, size: int) -> tuple[bytes, ...]:
    return tuple(f"{term}.{step}.{which}.{record}".encode() * (record * 7 + 1) for record in range(size))


steps = st.lists(st.lists(st.integers(1, 4), max_size=4).map(tuple), max_size=6).map(tuple)
lives = st.builds(
    Life, steps, st.sampled_from(["cut", "cut", "kill", "close", "fault"]), st.integers(0, 60), st.integers(0, 1 << 20)
)


@pytest.mark.extended
@settings(max_examples=150, deadline=None)
@given(st.lists(lives, min_size=1, max_size=6))
def test_any_history_keeps_acknowledged_records(story: list[Life]) -> None:
    world = World()
    for incarnation in story:
        world.live(incarnation)
    world.live(Life((), "close"))


BUSY: tuple[Append, ...] = ((1, 3), (2,), (1, 1, 1), (), (4, 4), (2,), ())


@cache
def with_a_tail() -> World:
    """Return the state after a clean incarnation and one killed with an unsynced tail. Callers must copy it."""
    world = World()
    world.live(Life(BUSY, "close"))
    world.live(Life(BUSY, "kill", 31))
    return world


@pytest.mark.parametrize("crash_seed", [0, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(1, 8))])
@pytest.mark.slow
@pytest.mark.parametrize("ending", ["cut", "kill", "fault"])
@pytest.mark.sampled(3)
def test_crash_at_every_point(ending: str, crash_seed: int) -> None:
    """The next incarnation ends at each point in turn."""
    for points in range(200):
        world = deepcopy(with_a_tail())
        world.live(Life(BUSY, ending, points, crash_seed + 31 * points))
        done = not world.struck
        world.live(Life(((1,),), "cut", 1000, crash_seed))
        world.live(Life((), "close"))
        if done:
            break
    assert points > 30


SINGLES: tuple[Append, ...] = ((4,), (1,), (7,), (2, 6), (5,), (9,), (3,), (8,))


@pytest.mark.sampled(6)
@pytest.mark.parametrize("crash_seed", [0, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(1, 6))])
@pytest.mark.parametrize("ending", ["cut", "kill", "fault"])
def test_crash_at_every_point_of_appends_on_the_loop_and_over_filler(
    ending: str, crash_seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chain_writer, "FILL_AFTER_BATCHES", 1)
    for points in range(200):
        world = World(file_bytes_max=6000)
        world.live(Life(SINGLES, ending, points, crash_seed + 31 * points))
        done = not world.struck
        world.live(Life(SINGLES[:3], "cut", 1000, crash_seed))
        world.live(Life((), "close"))
        if done:
            break
    assert points > 40


def test_full_disk_rejects_appends_early_and_recovers() -> None:
    disk = ForgettingDisk(capacity_bytes=1000)

    async def main(runtime: Runtime) -> None:
        log = FileLog(runtime, FOLDER)
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        await writer.append([b"x" * 300])
        await raises(DiskFullError, writer.append([b"y" * 900]))
        await raises(DiskFullError, writer.append([b"z"]))
        disk.capacity_bytes = 10_000
        second = await log.open(PCHANNEL, 2, ORIGIN, confirmed)
        assert second.report.cut_bytes == 0
        await second.append([b"y" * 900])
        assert [len(record) for _, record in await everything(log)] == [300, 900]

    run(main, files=disk)


def test_a_disk_that_fills_up_half_way_leaves_no_half_batch() -> None:
    """Another process takes the space between the check and the write; the batch fails and its part is truncated."""
    disk = ForgettingDisk(capacity_bytes=10_000)

    def somebody_else_writes(point: Point) -> None:
        if point.verb == "append" and point.phase == "before" and disk.size(point.path) > 300:
            disk.capacity_bytes = disk.size(point.path) + 100

    async def main(runtime: Runtime) -> None:
        log = FileLog(runtime, FOLDER)
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        await writer.append([b"x" * 300])
        disk.hook = somebody_else_writes
        await raises(DiskFullError, writer.append([b"y" * 900]))
        disk.hook, disk.capacity_bytes = None, 10_000
        second = await log.open(PCHANNEL, 2, ORIGIN, confirmed)
        assert (second.report.cut_bytes, second.end) == (100, Position(1, 0, 0))

    run(main, files=disk)


def test_a_full_disk_at_the_open_changes_nothing() -> None:
    disk = ForgettingDisk(capacity_bytes=1000)

    async def main(runtime: Runtime) -> None:
        log = FileLog(runtime, FOLDER)
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        await writer.append([b"x" * 600])
        await raises(DiskFullError, log.open(PCHANNEL, 2, ORIGIN, confirmed))
        disk.capacity_bytes = 5000
        await log.open(PCHANNEL, 3, ORIGIN, confirmed)
        assert [len(record) for _, record in await everything(log)] == [600]

    run(main, files=disk)


def test_data_of_failed_sync_is_rewritten_on_open() -> None:
    """The batch is readable after the failure but would not survive a power cut, so the next owner copies it."""
    disk = ForgettingDisk()

    def fail_sync(point: Point) -> None:
        if point.verb == "sync":
            raise StorageError("input/output error")

    async def main(runtime: Runtime) -> None:
        log = FileLog(runtime, FOLDER)
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        await writer.append([b"one"])
        disk.hook = fail_sync
        await raises(OutcomeUnknownError, writer.append([b"two"]))
        await raises(StorageError, writer.append([b"three"]))
        disk.hook = None
        second = await FileLog(runtime, FOLDER).open(PCHANNEL, 2, ORIGIN, confirmed)
        assert second.end == Position(1, 1, 0)

    async def after(runtime: Runtime) -> None:
        log = FileLog(runtime, FOLDER)
        await log.open(PCHANNEL, 3, ORIGIN, confirmed)
        assert [record for _, record in await everything(log)] == [b"one", b"two"]

    run(main, files=disk)
    for seed in range(10):
        run(after, files=disk.crash(seed))


def test_failing_guard_stops_writer_before_any_write() -> None:
    refusing: Sequence[ElanusError] = []

    def guard() -> None:
        for error in refusing:
            raise error

    async def main(runtime: Runtime) -> None:
        log = FileLog(runtime, FOLDER, guard=guard)
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        await writer.append([b"x"])
        size = runtime.files.size(f"{FOLDER}/{PCHANNEL}/{runtime.files.list(f'{FOLDER}/{PCHANNEL}')[0]}")
        refusing.append(StorageError("not ours any more"))  # type: ignore[attr-defined]
        await raises(StorageError, writer.append([b"y"]))
        assert runtime.files.size(f"{FOLDER}/{PCHANNEL}/{runtime.files.list(f'{FOLDER}/{PCHANNEL}')[0]}") == size

    run(main)
