"""Merging in the WAL on an object store, beside takeovers, followers, truncation, damage and the previous release."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from elanus.base.errors import CorruptedError, FencedError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.base.thresholds import Thresholds
from elanus.model.channel import ORIGIN, Position
from elanus.objects import paths
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.posix import open_posix
from elanus.objects.store import Content, ObjectStore
from elanus.testing.conformance.wal import PCHANNEL, confirmed, everything
from elanus.testing.fakes.faulty_store import FaultyObjectStore
from elanus.testing.fakes.virtual_time import run
from elanus.wal.log import LogWriter, RollingWriter
from elanus.wal.object_store import log as object_log
from elanus.wal.object_store.log import ObjectLog
from elanus.wal.object_store.merger import SMALL_SLOT_BYTES_MAX, UNMERGED_BATCHES
from tests.support.releases import COMMIT_0_4, previous_release
from tests.wal.log_world import play

RUN_BATCHES = 8


def merging(runtime: Runtime, store: ObjectStore, run_batches: int = RUN_BATCHES) -> ObjectLog:
    return ObjectLog(replace(runtime, thresholds=Thresholds(merged_batches=run_batches)), store, merges_slots=True)


def record(number: int) -> bytes:
    return b"<record %d>" % number


async def append(runtime: Runtime, writer: LogWriter, numbers: range) -> None:
    for number in numbers:
        await writer.append([record(number)])
        await runtime.clock.sleep(0.001)


async def merged_names(store: ObjectStore) -> list[str]:
    return list(filter(paths.parse_log_merged, await store.list("")))


async def replay(log: ObjectLog, term: int, after: Position = ORIGIN) -> list[bytes]:
    await log.open(PCHANNEL, term, after, confirmed)
    return [data for _, data in await everything(log, after)]


class HoldingStore(MemoryObjectStore):
    """Holds back the puts and deletions that `holds` chooses, until `resume` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.holds: Callable[[str, str, Content], bool] = lambda verb, key, data: False
        self.resume = asyncio.Event()

    async def put(self, key: str, data: Content) -> None:
        if self.holds("put", key, data):
            await self.resume.wait()
        await super().put(key, data)

    async def delete(self, key: str) -> None:
        if self.holds("delete", key, []):
            await self.resume.wait()
        await super().delete(key)


def scenario(story: Callable[[Runtime, HoldingStore], Awaitable[None]]) -> None:
    run(lambda runtime: story(runtime, HoldingStore()))


@pytest.mark.extended
@pytest.mark.parametrize("fault_rate", [0.0, 0.2])
def test_overlapping_owners_that_merge_lose_nothing(fault_rate: float) -> None:
    merges = 0

    class CountingStore(MemoryObjectStore):
        async def put(self, key: str, data: Content) -> None:
            nonlocal merges
            merges += paths.parse_log_merged(key) is not None
            await super().put(key, data)

    for seed in range(25):

        def connect(runtime: Runtime, shared: MemoryObjectStore = CountingStore()) -> ObjectLog:  # noqa: B008
            delay_s = (0.003, 0.003, 0.6)[runtime.random.below(3)]
            return merging(runtime, FaultyObjectStore(runtime, shared, fault_rate, delay_s), 4)

        play(seed, connect, rounds=48, truncates_every=16)
    assert merges > 50


@pytest.mark.parametrize("mark", range(0, 40, 3))
def test_every_position_above_the_marker_can_be_opened_followed_and_surveyed(mark: int) -> None:
    records = [record(number) + bytes(SMALL_SLOT_BYTES_MAX * (number % 13 == 0)) for number in range(48)]

    async def story(runtime: Runtime, store: HoldingStore) -> None:
        log = merging(runtime, store)
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        for data in records:
            await writer.append([data])
            await runtime.clock.sleep(0.001)
        assert len(await merged_names(store)) > 3 and len(await store.list("")) < 40
        await log.truncate(PCHANNEL, Position(1, mark, 0))
        for sequence in range(mark, len(records) - 1):
            after, surveyed = Position(1, sequence, 0), list[bytes]()
            assert (await log.follow(PCHANNEL, after).next())[0][1] == records[sequence + 1]
            chain = await log.survey(PCHANNEL).read(after, lambda _, data, into=surveyed: into.append(bytes(data)))
            assert not chain.fault and surveyed == records[sequence + 1 :]
            assert await replay(ObjectLog(runtime, store, merges_slots=False), 2 + sequence, after) == surveyed

    scenario(story)


@pytest.mark.parametrize("confirms", [True, False])
def test_late_fence_does_not_take_the_key_of_a_merged_slot(confirms: bool) -> None:
    async def story(runtime: Runtime, store: HoldingStore) -> None:
        term = 1

        async def confirm() -> None:
            if confirms and term != 1:
                raise FencedError("superseded")

        writer = await merging(runtime, store).open(PCHANNEL, 1, ORIGIN, confirm)
        await append(runtime, writer, range(10))
        term, store.holds = (
            2,
            lambda verb, key, data: key == paths.log_slot(PCHANNEL, 1, 10) and isinstance(data, bytes),
        )
        successor = asyncio.ensure_future(replay(ObjectLog(runtime, store, merges_slots=False), 2))
        await runtime.clock.sleep(1)
        await append(runtime, writer, range(10, 40))
        store.resume.set()
        assert (await successor == list(map(record, range(40)))) == confirms

    scenario(story)


@pytest.mark.parametrize("verb", ["put", "delete"])
@pytest.mark.parametrize("mark", [Position(1, 12, 0), Position(2, 1, 0)])
def test_merge_that_stalls_past_a_successors_truncation_does_no_harm(verb: str, mark: Position) -> None:
    async def story(runtime: Runtime, store: HoldingStore) -> None:
        writer = await merging(runtime, store).open(PCHANNEL, 1, ORIGIN, confirmed)
        store.holds = lambda held, key, _: held == verb and (verb == "delete" or "/merged/" in key)
        await append(runtime, writer, range(30))
        store.holds = lambda *_: False
        log = ObjectLog(runtime, store, merges_slots=False)
        await append(runtime, await log.open(PCHANNEL, 2, ORIGIN, confirmed), range(30, 33))
        await log.truncate(PCHANNEL, mark)
        store.resume.set()
        await runtime.clock.sleep(1)
        assert await replay(ObjectLog(runtime, store, merges_slots=False), 3, mark) == list(
            map(record, range(13 if mark.term == 1 else 32, 33))
        )
        assert len(await merged_names(store)) == (mark.term == 1)

    scenario(story)


@pytest.mark.parametrize("count", range(RUN_BATCHES, 4 * RUN_BATCHES))
def test_truncation_after_a_roll_leaves_no_earlier_record(count: int) -> None:
    async def story(runtime: Runtime, store: HoldingStore) -> None:
        log = merging(runtime, store)
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        assert isinstance(writer, RollingWriter)
        if count % 2:  # The truncation has to wait for a merge.
            store.holds = lambda verb, key, _: verb == "put" and "/merged/" in key
        await append(runtime, writer, range(count))
        await writer.append([b"no-op"])
        writer.roll()
        position = await writer.append([b"no-op"])
        await append(runtime, writer, range(100, 130))
        asyncio.get_running_loop().call_later(1, store.resume.set)
        await log.truncate(PCHANNEL, position)
        for _ in range(2):
            stored = b"".join([await store.get(name) for name in await store.list("")])
            assert not [number for number in range(count) if record(number) in stored]
            await runtime.clock.sleep(2)

    scenario(story)


def test_stale_listing_or_lost_head_hides_no_merged_slot() -> None:
    class UnlistedStore(FaultyObjectStore):
        async def list(self, prefix: str) -> Any:
            return []

    async def story(runtime: Runtime, store: HoldingStore) -> None:
        await append(runtime, await merging(runtime, store).open(PCHANNEL, 1, ORIGIN, confirmed), range(40))
        assert await merged_names(store)
        assert await replay(ObjectLog(runtime, UnlistedStore(runtime, store, 0.0), merges_slots=False), 2) == list(
            map(record, range(40))
        )
        await store.delete(paths.log_head(PCHANNEL, 1))
        assert await replay(ObjectLog(runtime, store, merges_slots=False), 3) == list(map(record, range(40)))

    scenario(story)


def test_lost_or_damaged_merged_object_is_never_taken_for_the_end() -> None:
    async def story(runtime: Runtime, store: HoldingStore) -> None:
        writer = await merging(runtime, store).open(PCHANNEL, 1, ORIGIN, confirmed)
        await append(runtime, writer, range(2 * RUN_BATCHES + UNMERGED_BATCHES))
        (name,) = await merged_names(store)
        whole = await store.get(name)
        flipped = [whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :] for at in range(0, len(whole), 23)]
        for damaged in (*flipped, whole[:-8], whole[:64], whole + bytes(8), None):
            await store.delete(name)
            if damaged is not None:
                await store.put(name, damaged)
            try:
                records = list[bytes]()
                survey = ObjectLog(runtime, store, merges_slots=False).survey(PCHANNEL)
                chain = await survey.read(ORIGIN, lambda _, data, into=records: into.append(bytes(data)))
                assert chain.fault or records == list(map(record, range(writer.end.sequence + 1)))
            except CorruptedError as error:
                assert name in error.message
        with pytest.raises(CorruptedError, match="is missing"):
            await replay(ObjectLog(runtime, store, merges_slots=False), 2)

    scenario(story)


@pytest.mark.parametrize("state", ["merges", "merges too many", "is off", "fails", "hangs"])
def test_horizon_advances_unless_slots_are_merged(state: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(object_log, "REPLAY_RECORDS_MAX", 100 if state == "merges too many" else 200)
    monkeypatch.setattr(object_log, "REPLAY_SLOTS_MAX", 64)
    monkeypatch.setattr(object_log, "HORIZON_STEP_SLOTS", 4)

    def holds(verb: str, key: str, data: Content) -> bool:
        if "/merged/" in key and state == "fails":
            raise StorageError("refused")
        return "/merged/" in key and state == "hangs"

    async def story(runtime: Runtime, store: HoldingStore) -> None:
        store.holds = holds
        log = ObjectLog(runtime, store, merges_slots=False) if state == "is off" else merging(runtime, store)
        await append(runtime, await log.open(PCHANNEL, 1, ORIGIN, confirmed), range(150))
        successor = ObjectLog(runtime, store, merges_slots=False)
        assert await replay(successor, 2) == list(map(record, range(150)))
        for owner in (log, successor):
            assert (owner.replay_horizon(PCHANNEL) == ORIGIN) == (state == "merges")
        store.resume.set()

    scenario(story)


@pytest.mark.parametrize(("records_per_slot", "slots_max"), [(2, 100), (20, 64)])
def test_horizon_counts_the_records_of_concurrent_writers(
    records_per_slot: int, slots_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(object_log, "REPLAY_RECORDS_MAX", 200)
    monkeypatch.setattr(object_log, "REPLAY_SLOTS_MAX", 64)
    monkeypatch.setattr(object_log, "HORIZON_STEP_SLOTS", 4)

    async def story(runtime: Runtime, store: HoldingStore) -> None:
        log = merging(runtime, store)
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        for number in range(150):
            await writer.append([record(number)] * records_per_slot)
            await runtime.clock.sleep(1)  # For the merges.
        successor = ObjectLog(runtime, store, merges_slots=False)
        await successor.open(PCHANNEL, 2, ORIGIN, confirmed)
        for owner in (log, successor):
            pinned_slots = writer.end.sequence - owner.replay_horizon(PCHANNEL).sequence
            assert slots_max - 4 <= pinned_slots < slots_max

    scenario(story)


@pytest.mark.slow
def test_merged_objects_are_read_concurrently_and_once() -> None:
    requested: list[str] = []

    class SlowStore(FaultyObjectStore):
        async def get(self, key: str) -> bytes:
            requested.append(key)
            await asyncio.sleep(1)
            return await super().get(key)

    async def story(runtime: Runtime, store: HoldingStore) -> None:
        await append(runtime, await merging(runtime, store).open(PCHANNEL, 1, ORIGIN, confirmed), range(1000))
        object_count, start_s = len(await store.list("")), runtime.clock.monotonic_s()
        assert len(await replay(ObjectLog(runtime, SlowStore(runtime, store, 0.0, 0.0), merges_slots=False), 2)) == 1000
        round_trips = runtime.clock.monotonic_s() - start_s
        assert len(requested) < object_count + 5 and round_trips < object_count / 10

    scenario(story)


def test_truncation_reads_no_fence_of_earlier_truncations_and_still_deletes_what_a_cut_left() -> None:
    header_reads = 0

    class CountingStore(MemoryObjectStore):
        async def get_range(self, key: str, offset: int, length: int) -> bytes:
            nonlocal header_reads
            header_reads += 1
            return await super().get_range(key, offset, length)

    async def main(runtime: Runtime) -> None:
        nonlocal header_reads
        store, start = CountingStore(), ORIGIN
        for term in range(1, 20):
            log, header_reads = ObjectLog(runtime, store, merges_slots=False), 0
            if term == 10:
                start = Position(term, 0, 0)
                await log.survey(PCHANNEL).cut(None, term)
                await log.survey(PCHANNEL).move_start(start)
                continue
            start = await (await log.open(PCHANNEL, term, start, confirmed)).append([record(term)])
            await log.truncate(PCHANNEL, start)
            assert header_reads <= 4 or term in (11, 12), "after a cut, the terms before it are read once more"
        stored = b"".join([await store.get(name) for name in await store.list("")])
        assert [term for term in range(20) if record(term) in stored] == [18, 19]

    run(main)


OPEN_WITH_PREVIOUS_RELEASE = """
import asyncio, sys
from elanus.base.runtime.system import real_runtime
from elanus.model.channel import Position
from elanus.objects.posix import open_posix
from elanus.wal.log import FormatError
from elanus.wal.object_store.log import ObjectLog

async def confirm(): ...

async def main(directory, pchannel, first, end):
    runtime = real_runtime(print)
    log = ObjectLog(runtime, await open_posix(runtime, directory))
    for after in (Position(1, sequence, 0) for sequence in range(int(first), int(end))):
        for reading in (log.open(pchannel, 2, after, confirm), log.survey(pchannel).read(after, lambda *_: None)):
            try:
                await reading
            except FormatError as error:
                print(error.message)
    await runtime.stop_tasks()
    runtime.close()

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.extended
@pytest.mark.parametrize("mark", [0, 12])
def test_release_0_4_refuses_merged_batches_and_writes_nothing(mark: int, tmp_path: Path) -> None:
    environment = os.environ | {"PYTHONPATH": str(previous_release(tmp_path / "release", commit=COMMIT_0_4).parent)}
    directory = tmp_path / "objects"

    async def main() -> None:
        runtime = real_runtime(print)
        log = merging(runtime, await open_posix(runtime, str(directory)))
        await append(runtime, await log.open(PCHANNEL, 1, ORIGIN, confirmed), range(40))
        await log.truncate(PCHANNEL, Position(1, max(1, mark), 0))
        await runtime.stop_tasks()
        runtime.close()

    asyncio.run(main())
    files = sorted(directory.rglob("*.object"))
    assert any(path.parent.name == "merged" for path in files)
    command = [sys.executable, "-c", OPEN_WITH_PREVIOUS_RELEASE, str(directory), PCHANNEL, str(max(1, mark)), "40"]
    output = subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout
    assert output.count("format version 6, this build reads 1") == 2 * (40 - max(1, mark))
    assert sorted(directory.rglob("*.object")) == files
