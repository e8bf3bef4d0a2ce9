"""The WAL feed from the primary to read workers: conformance, and followers of every speed."""

from __future__ import annotations

import asyncio
from typing import Any

import hypothesis.strategies as st
import pytest
from hypothesis import given

from elanus.base.errors import DiskFullError, ElanusError, FencedError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN, Position
from elanus.testing.conformance.cases import case_name, raises
from elanus.testing.conformance.wal import CASES, PCHANNEL, Case, confirmed, entries, everything
from elanus.testing.fakes.disk import ForgettingDisk, Point
from elanus.testing.fakes.virtual_time import run
from elanus.wal import worker_feed
from elanus.wal.local import writer as tail
from elanus.wal.log import TruncatedError
from elanus.wal.worker_feed import FeedingLog, StoredRecord
from tests.wal.log_harness import FileHarness


class FedHarness(FileHarness):
    """A file log with a feed."""

    def _new(self) -> Any:
        return FeedingLog(super()._new())


@pytest.mark.parametrize("case", CASES, ids=case_name)
def test_fed_log_conforms(case: Case) -> None:
    async def main(runtime: Runtime) -> None:
        await case(FedHarness(runtime, "/store/wal", 300))

    run(main)


@given(
    sizes=st.lists(st.integers(1, 400), min_size=1, max_size=30),
    steps=st.lists(st.tuples(st.integers(0, 2), st.integers(0, 30)), max_size=40),
    kept=st.sampled_from([1, 300, 1 << 20]),
    apart=st.sampled_from([1, 1 << 20]),
)
def test_followers_of_every_speed_miss_nothing(
    sizes: list[int], steps: list[tuple[int, int]], kept: int, apart: int
) -> None:
    """Covers records that are sent or read in place, from memory or only from the log."""
    batches = [[bytes([number]) * size, b"."] for number, size in enumerate(sizes)]
    expected = entries(1, batches)
    seen: dict[str, list[tuple[Position, bytes]]] = {"a": [], "b": [], "c": []}

    async def main(runtime: Runtime) -> None:
        log: FeedingLog = FedHarness(runtime, "/store/wal", 1000).log
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)

        async def append(batch: list[bytes]) -> None:
            first = await writer.append(batch)
            log.applied(PCHANNEL, first._replace(offset=len(batch) - 1))

        async def read(name: str) -> None:
            after = seen[name][-1][0] if seen[name] else ORIGIN
            for at, data in await log.next(name, PCHANNEL, after):
                seen[name].append((at, bytes(await data.read(runtime) if isinstance(data, StoredRecord) else data)))

        left = iter(batches)
        for who, count in steps:
            for batch in [one for _, one in zip(range(count), left, strict=False)]:
                await append(batch)
            name = "abc"[who]
            if log.last(PCHANNEL) > (seen[name][-1][0] if seen[name] else ORIGIN):
                await read(name)
        for batch in left:
            await append(batch)
        for name, found in seen.items():
            while len(found) < len(expected):
                await read(name)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tail, "BY_REFERENCE_BYTES_MIN", apart)
        patch.setattr(worker_feed, "BUFFERED_BYTES_MAX", kept)
        patch.setattr(worker_feed, "CATCH_UP_BYTES_MAX", kept)
        run(main)
    assert all(found == expected for found in seen.values())


def test_log_retains_unread_records_until_follower_leaves() -> None:
    async def main(runtime: Runtime) -> None:
        log: FeedingLog = FedHarness(runtime, "/store/wal", 300).log
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        first = await writer.append([bytes(200)])
        waiting = asyncio.ensure_future(log.next("slow", PCHANNEL, ORIGIN))
        await asyncio.sleep(0)
        assert not waiting.done(), "nothing is told before it is applied"
        log.applied(PCHANNEL, first)
        assert [at for at, _ in await waiting] == [first]
        for _ in range(7):
            last = await writer.append([bytes(200)])
        log.applied(PCHANNEL, last)
        assert len(await log.next("slow", PCHANNEL, first)) == 7
        await log.truncate(PCHANNEL, last)
        assert len(await everything(log, first)) == 7
        waiting = asyncio.ensure_future(log.next("slow", PCHANNEL, last))
        await asyncio.sleep(0)
        log.leave("slow")
        await raises(FencedError, waiting)
        await log.truncate(PCHANNEL, last)
        await raises(TruncatedError, everything(log, first))

    run(main)


@pytest.mark.parametrize("verb", ["create", "append", "sync"])
def test_records_are_read_once_when_the_next_file_could_not_be_made(verb: str) -> None:
    async def main(runtime: Runtime) -> None:
        harness = FedHarness(runtime, "/store/wal", 300)
        writer = await harness.log.open(PCHANNEL, 1, ORIGIN, confirmed)
        batches = [[bytes([number]) * 100] for number in range(3)]
        for batch in batches:
            await writer.append(batch)

        def fail(point: Point) -> None:
            if point.verb == verb:
                raise DiskFullError("no room")

        assert isinstance(runtime.files, ForgettingDisk)
        runtime.files.hook = fail
        await raises(ElanusError, writer.append([bytes(300)]))
        runtime.files.hook = None
        assert await everything(harness.log) == entries(1, batches)

    run(main)


def test_replayed_records_are_fed_only_once_applied() -> None:
    async def main(runtime: Runtime) -> None:
        harness = FedHarness(runtime, "/store/wal", 300)
        log: FeedingLog = harness.log
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        first = await writer.append([b"applied"])
        log.applied(PCHANNEL, first)
        assert len(await log.next("one", PCHANNEL, ORIGIN)) == 1
        lost = await writer.append([b"durable, and its writer never heard so"])
        await log.open(PCHANNEL, 2, ORIGIN, confirmed)
        assert log.last(PCHANNEL) == first
        log.replayed(PCHANNEL, lost)
        assert [at for at, _ in await log.next("one", PCHANNEL, first)] == [lost]

    run(main)
