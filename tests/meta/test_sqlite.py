"""Guarantees specific to the SQLite store: kill -9, corruption, disk full, exclusive ownership and fast opening."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.base.errors import CorruptedError, DiskFullError, ElanusError, InUseError, OutcomeUnknownError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import RealRuntime, real_runtime
from elanus.base.runtime.thread_pools import DISK_THREADS
from elanus.meta.local import LocalMetaStore
from elanus.meta.sqlite import open_sqlite
from elanus.meta.state import State
from elanus.meta.store import Delete, Item, Put, WatchBatch
from tests.meta.meta_worlds import Harness, play

WRITER = Path(__file__).with_name("counting_writer.py")


def run[T](scenario: Callable[[Runtime], Awaitable[T]]) -> T:
    async def main() -> T:
        runtime = real_runtime(lambda name, error: None)
        try:
            return await scenario(runtime)
        finally:
            await runtime.stop_tasks()
            runtime.close()

    return asyncio.run(main())


async def read(runtime: Runtime, path: Path) -> list[Item]:
    store = await open_sqlite(runtime, str(path))
    items = await store.range("")
    await store.close()
    return items


# --- closing ---
def test_close_waits_for_write_of_cancelled_caller(tmp_path: Path) -> None:
    """A cancelled task's commit continues on its thread, so the connection must not be closed under it."""
    begun, released = threading.Event(), threading.Event()

    async def scenario(runtime: Runtime) -> None:
        store = await open_sqlite(runtime, str(tmp_path / "meta.db"))
        # Start all disk threads, so that the close finds a free one.
        await asyncio.gather(*(runtime.compute.run_io(time.sleep, 0.05) for _ in range(DISK_THREADS)))
        journal = cast("Any", store)._journal
        commit = journal._commit

        def commit_when_released(*arguments: object) -> None:
            begun.set()
            released.wait(30)
            commit(*arguments)

        journal._commit = commit_when_released
        writing = asyncio.ensure_future(store.transact((), [Put("a", b"1")]))
        await asyncio.to_thread(begun.wait)
        await cast("RealRuntime", runtime).stop_tasks()
        closing = asyncio.ensure_future(store.close())
        await asyncio.wait((closing,), timeout=0.1)
        assert not closing.done()
        released.set()
        await closing
        with pytest.raises(OutcomeUnknownError):
            await writing

    run(scenario)
    assert [item.key for item in run(lambda runtime: read(runtime, tmp_path / "meta.db"))] == ["a"]


# --- power ----------------------------------------------------------------------------------------------------------
def kill_after(path: Path, first: int, count: int) -> int:
    """Let a process commit at least `count` numbers, kill it, and return the last acknowledged one."""
    writer = subprocess.Popen([sys.executable, str(WRITER), str(path), str(first)], stdout=subprocess.PIPE, text=True)
    assert writer.stdout is not None
    for _ in range(count):
        assert writer.stdout.readline(), "the writer ended by itself"
    writer.kill()
    rest = writer.stdout.read()
    writer.wait()
    writer.stdout.close()
    whole = [line for line in rest.split("\n")[:-1] if line]
    return int(whole[-1]) if whole else first + count - 1


@pytest.mark.slow
def test_kill_loses_no_acknowledged_commit(tmp_path: Path) -> None:
    path = tmp_path / "meta.db"
    first = 0
    revision = 0
    for count in (5, 120):
        responded = kill_after(path, first, count)

        async def check(runtime: Runtime, responded: int = responded) -> None:
            nonlocal first, revision
            store = await open_sqlite(runtime, str(path))
            newest = await store.get("newest")
            assert newest is not None and responded <= int(newest.value) <= responded + 1
            for item in await store.range("n/"):
                number = int(item.value[: len(item.value) // 20])
                assert item.value == b"%d" % number * 20 and int(newest.value) - 50 < number <= int(newest.value)
            taken = await store.snapshot("")
            assert taken.revision > revision
            revision, first = taken.revision, int(newest.value) + 1
            await store.close()

        run(check)


def test_leases_end_with_the_process(tmp_path: Path) -> None:
    async def hold(harness: Harness) -> None:
        lease = await harness.store.grant(100)
        await harness.store.transact((), (Put("kept", b""), Put("was", b"")))
        await harness.store.transact((), (Put("held", b"", lease), Put("was", b"", lease)))
        # Copy without closing, as a crash would leave it.
        shutil.copytree(tmp_path, copy, ignore=shutil.ignore_patterns("copy"))
        revisions.append((await harness.store.snapshot("")).revision)

    copy = tmp_path / "copy"
    revisions: list[int] = []
    play("sqlite", tmp_path, hold)

    async def look(runtime: Runtime) -> None:
        store = await open_sqlite(runtime, str(copy / "meta.db"))
        taken = await store.snapshot("")
        assert [item.key for item in taken.items] == ["kept"]
        assert taken.revision > revisions[0]
        await store.close()

    run(look)


def test_commits_are_synced(tmp_path: Path) -> None:
    """A test cannot cut the power, so this checks the pragmas that durability depends on."""

    async def look(harness: Harness) -> None:
        connection = vars(vars(harness.store)["_journal"])["_connection"]
        for pragma, expected in (
            ("synchronous", 2),
            ("journal_mode", "wal"),
            ("fullfsync", 1),
            ("checkpoint_fullfsync", 1),
        ):
            assert connection.execute(f"PRAGMA {pragma}").fetchone()[0] == expected

    play("sqlite", tmp_path, look)


# --- damage ---------------------------------------------------------------------------------------------------------
@contextmanager
def filled(*, crashed: bool) -> Iterator[tuple[Path, list[Item]]]:
    """Yield a store of several pages, as left by a close or a crash."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        retained: list[Item] = []

        async def fill(harness: Harness) -> None:
            for number in range(8):
                puts = [Put(f"key/{number}/{n}", bytes([n]) * 150) for n in range(20)]
                await harness.store.transact((), (*puts, Delete(f"key/{number - 1}/3")))
            retained.extend(await harness.store.range(""))
            if crashed:
                shutil.copytree(directory, directory / "copy", ignore=shutil.ignore_patterns("copy"))

        play("sqlite", directory, fill)
        yield (directory / "copy" if crashed else directory) / "meta.db", retained


async def read_or_named(runtime: Runtime, path: Path, kind: type[ElanusError]) -> list[Item] | None:
    """Return the store's items, or None if opening fails with a `kind` error that names the file."""
    try:
        return await read(runtime, path)
    except kind as error:
        assert str(path) in error.message
        return None


@settings(max_examples=60, deadline=None)
@given(place=st.floats(0, 1, exclude_max=True), bit=st.integers(0, 7))
def test_flipped_bit_is_detected_or_harmless(place: float, bit: int) -> None:
    with filled_once() as (path, retained):
        damage(path, int(place * path.stat().st_size), bit)
        found = run(lambda runtime: read_or_named(runtime, path, ElanusError))
        assert found in (None, retained)


@settings(max_examples=20, deadline=None)
@given(place=st.floats(0, 1, exclude_min=True, exclude_max=True))
def test_truncation_is_detected_or_harmless(place: float) -> None:
    with filled_once() as (path, retained):
        path.write_bytes(path.read_bytes()[: max(1, int(place * path.stat().st_size))])
        found = run(lambda runtime: read_or_named(runtime, path, CorruptedError))
        assert found in (None, retained)


@settings(max_examples=40, deadline=None)
@given(place=st.floats(0, 1, exclude_max=True), bit=st.integers(0, 7))
def test_a_flipped_bit_in_the_journal_never_drops_older_commits(place: float, bit: int) -> None:
    """Only the last commit may be lost, because damage to it is indistinguishable from a torn write."""
    with filled_once(crashed=True) as (path, retained):
        journal = path.with_name("meta.db-wal")
        damage(journal, int(place * journal.stat().st_size), bit)
        found = run(lambda runtime: read_or_named(runtime, path, ElanusError))
        newest = max(item.mod_revision for item in retained)
        older = {item.key for item in retained if item.mod_revision < newest}
        assert found in (None, retained) or older <= {item.key for item in found}


_filled: dict[bool, tuple[dict[str, bytes], list[Item]]] = {}


@contextmanager
def filled_once(*, crashed: bool = False) -> Iterator[tuple[Path, list[Item]]]:
    """Yield a fresh copy of the cached `filled` store."""
    if crashed not in _filled:
        with filled(crashed=crashed) as (path, retained):
            _filled[crashed] = ({file.name: file.read_bytes() for file in path.parent.glob("meta.db*")}, retained)
    files, retained = _filled[crashed]
    with tempfile.TemporaryDirectory() as name:
        for file, content in files.items():
            (Path(name) / file).write_bytes(content)
        yield Path(name) / "meta.db", retained


def damage(path: Path, offset: int, bit: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 1 << bit
    path.write_bytes(data)


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE head SET revision = revision - 1",
        "UPDATE head SET item_count = item_count + 1",
        "UPDATE head SET checksums = checksums + 1",
        "DELETE FROM head",
        "DELETE FROM item WHERE key = 'key/0/0'",
        "UPDATE item SET key = 'key/x' WHERE key = 'key/0/0'",
        "UPDATE item SET value = 7 WHERE key = 'key/0/0'",
        "UPDATE item SET mod_revision = 1 WHERE key = 'key/7/0'",
        "UPDATE item SET checksum = 'x' WHERE key = 'key/0/0'",
        "DROP TABLE item",
        "PRAGMA user_version = 0",
        "PRAGMA user_version = 9",
    ],
)
def test_modified_content_is_detected(statement: str) -> None:
    with filled_once() as (path, _):
        connection = sqlite3.connect(path)
        with connection:
            connection.execute(statement)
        connection.close()

        async def look(runtime: Runtime) -> None:
            with pytest.raises(CorruptedError, match=r"meta\.db"):
                await open_sqlite(runtime, str(path))

        run(look)


@pytest.mark.parametrize("content", [b"not a database at all, but a text of some length. " * 100, b"x"])
def test_foreign_files_are_refused(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "meta.db"
    path.write_bytes(content)

    async def look(runtime: Runtime) -> None:
        with pytest.raises(CorruptedError, match=r"meta\.db"):
            await open_sqlite(runtime, str(path))

    run(look)


# --- capacity, ownership, speed ---
def test_full_store_rejects_writes_and_stays_usable(tmp_path: Path) -> None:
    async def fill(runtime: Runtime) -> None:
        store = await open_sqlite(runtime, str(tmp_path / "meta.db"), bytes_max=256 * 1024)
        count = 0
        with pytest.raises(DiskFullError):
            while True:
                await store.transact((), (Put(f"k{count:03}", bytes(16_000)), Put("count", b"%d" % count)))
                count += 1
        before = await store.snapshot("")
        assert len(before.items) == count + 1 and 3 < count < 20
        await store.transact((), (Delete("k000"),))
        await store.transact((), (Put("k999", bytes(15_000)),))
        retained = await store.range("")
        await store.close()
        assert await read(runtime, tmp_path / "meta.db") == retained

    run(fill)


def test_store_cannot_be_opened_twice(tmp_path: Path) -> None:
    async def twice(runtime: Runtime) -> None:
        path = str(tmp_path / "deep" / "er" / "meta.db")
        store = await open_sqlite(runtime, path)
        with pytest.raises(InUseError):
            await open_sqlite(runtime, path)
        await store.close()
        await (await open_sqlite(runtime, path)).close()

    run(twice)


class FailingJournal:
    """A journal whose next write raises a given error."""

    def __init__(self) -> None:
        self.error: BaseException | None = None
        self.written: list[WatchBatch] = []

    async def write(self, change: WatchBatch) -> None:
        if self.error is not None:
            error, self.error = self.error, None
            raise error
        self.written.append(change)

    async def close(self) -> None:
        pass


def test_store_is_unusable_after_failed_write() -> None:
    async def scenario(runtime: Runtime) -> None:
        journal = FailingJournal()
        store = LocalMetaStore(runtime, State(), journal)
        await store.transact((), (Put("a", b"1"),))
        journal.error = DiskFullError("full")
        with pytest.raises(DiskFullError):
            await store.transact((), (Put("a", b"2"),))
        await store.transact((), (Put("b", b"2"),))
        assert [batch.revision for batch in journal.written] == [1, 2]
        journal.error = StorageError("broken")
        waiting = [asyncio.ensure_future(store.transact((), (Put("a", b"%d" % n),))) for n in range(3)]
        outcomes = await asyncio.gather(*waiting, return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [OutcomeUnknownError, StorageError, StorageError]
        with pytest.raises(StorageError):
            await store.get("a")
        with pytest.raises(StorageError):
            await anext(aiter(store.watch("", 0)))
        await store.close()

    run(scenario)
