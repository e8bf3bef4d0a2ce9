"""The directory store under power loss, disk full and I/O errors at every possible point."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.base.errors import DiskFullError, ElanusError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.objects.posix import open_posix
from elanus.objects.store import ObjectExistsError
from elanus.testing.conformance.objects import contents
from elanus.testing.fakes import virtual_time
from elanus.testing.fakes.disk import ForgettingDisk, Point, PowerCut

ROOT = "/volume/objects"
PUTS = {"a/one": b"1" * 3000, "a/two.bin": b"2" * 10, "b/c/three": b"3" * 700, "four": b""}


async def put_all(runtime: Runtime, responded: dict[str, bytes]) -> None:
    """Open the store and put every object, recording the acknowledged ones."""
    store = await open_posix(runtime, ROOT)
    for key, data in PUTS.items():
        await store.put(key, data)
        responded[key] = data


def points_of(work: Callable[[Runtime], Awaitable[None]]) -> int:
    """Return the number of fault points that `work` passes on a healthy disk; there are more without hard links."""
    disk = ForgettingDisk(hard_links=False)
    virtual_time.run(work, files=disk)
    return disk.points


async def everything(runtime: Runtime) -> None:
    await put_all(runtime, {})


POINTS = points_of(everything)


@pytest.mark.extended
@settings(max_examples=150, deadline=None)
@given(at=st.integers(0, POINTS), seed=st.integers(0, 1000), hard_links=st.booleans())
def test_power_cuts_lose_no_acknowledged_put(at: int, seed: int, hard_links: bool) -> None:
    """After a cut, acknowledged objects are complete, others are complete or absent, and puts can be retried."""

    def cut(point: Point) -> None:
        if point.number == at:
            raise PowerCut

    responded: dict[str, bytes] = {}

    async def before(runtime: Runtime) -> None:
        try:
            await put_all(runtime, responded)
        except PowerCut:
            return

    disk = ForgettingDisk(hook=cut, hard_links=hard_links)
    virtual_time.run(before, files=disk)
    found_disk = disk.crash(seed)

    async def after(runtime: Runtime) -> None:
        store = await open_posix(runtime, ROOT)
        found = await contents(store)
        assert responded.items() <= found.items() <= PUTS.items()
        assert runtime.files.list(f"{ROOT}/.temporary") == []
        for key, data in PUTS.items():
            await store.put(key, data)
        assert await contents(store) == PUTS

    virtual_time.run(after, files=found_disk)
    again = found_disk.crash(seed)
    virtual_time.run(after, files=again)


@settings(max_examples=150, deadline=None)
@given(at=st.integers(0, POINTS), seed=st.integers(0, 1000), full=st.booleans(), hard_links=st.booleans())
def test_disk_errors_are_reported_and_stop_writes(at: int, seed: int, full: bool, hard_links: bool) -> None:
    """After a disk error, no put is acknowledged unless the error proves that nothing was written (disk full).

    Acknowledged puts survive a power cut.
    """

    def fail(point: Point) -> None:
        if point.number == at and point.phase == "before":
            raise DiskFullError("full") if full else StorageError("broken")

    responded: dict[str, bytes] = {}

    async def before(runtime: Runtime) -> None:
        try:
            store = await open_posix(runtime, ROOT)
        except ElanusError:
            return
        failed = False
        for key, data in PUTS.items():
            try:
                await store.put(key, data)
                assert not failed, "a put was answered after a failed sync"
                responded[key] = data
            except DiskFullError:
                assert full
                await store.put(key, data)
                responded[key] = data
            except StorageError:
                failed = True
                assert responded.items() <= (await contents(store)).items()

    disk = ForgettingDisk(hook=fail, hard_links=hard_links)
    virtual_time.run(before, files=disk)

    async def after(runtime: Runtime) -> None:
        found = await contents(await open_posix(runtime, ROOT))
        assert responded.items() <= found.items() <= PUTS.items()

    virtual_time.run(after, files=disk.crash(seed))


def test_each_process_syncs_parent_directories() -> None:
    """A directory created just before a crash may not be durable, so the first put into it syncs its parents before
    acknowledging.
    """

    async def scenario(runtime: Runtime) -> None:
        for _ in range(2):
            seen.clear()
            store = await open_posix(runtime, ROOT)
            await store.put("a/b/c/d", b"")
            synced = [point.path for point in seen if point.verb == "sync_directory" and point.phase == "after"]
            assert {ROOT, f"{ROOT}/a", f"{ROOT}/a/b"} <= set(synced) and synced[-1] == f"{ROOT}/a/b/c"
            count = len(synced)
            await store.delete("a/b/c/d")
            await store.put("a/b/c/d", b"")
            again = [point.path for point in seen if point.verb == "sync_directory" and point.phase == "after"]
            assert again[count:] == [f"{ROOT}/a/b/c"]

    seen: list[Point] = []
    virtual_time.run(scenario, files=ForgettingDisk(hook=seen.append))


def test_a_full_disk_takes_smaller_objects() -> None:
    async def scenario(runtime: Runtime) -> None:
        store = await open_posix(runtime, ROOT)
        await store.put("a", bytes(6000))
        with pytest.raises(DiskFullError):
            await store.put("b", bytes(6000))
        await store.put("c", bytes(3000))
        await store.delete("a")
        await store.put("b", bytes(6000))
        assert sorted(await contents(store)) == ["b", "c"]

    virtual_time.run(scenario, files=ForgettingDisk(capacity_bytes=10_000))


@pytest.mark.parametrize("seed", range(20))
def test_duplicate_put_is_durable_before_it_returns(seed: int) -> None:
    """Two writers race with the same bytes, and the power fails after the first acknowledgement."""

    async def race(runtime: Runtime) -> None:
        store = await open_posix(runtime, ROOT)
        puts = [asyncio.ensure_future(store.put("a/b", b"same")) for _ in range(2)]
        await asyncio.wait(puts, return_when=asyncio.FIRST_COMPLETED)
        disks.append(disk.crash(seed))
        await asyncio.gather(*puts, return_exceptions=True)

    async def look(runtime: Runtime) -> None:
        store = await open_posix(runtime, ROOT)
        assert await store.get("a/b") == b"same"
        with pytest.raises(ObjectExistsError):
            await store.put("a/b", b"other")

    disk = ForgettingDisk()
    disks: list[ForgettingDisk] = []
    with suppress(PowerCut):
        virtual_time.run(race, seed, files=disk)
    virtual_time.run(look, files=disks[0])


def test_failed_sync_stops_puts_and_is_reported_once() -> None:
    """The kernel may mark unwritten pages clean, so a retried put could falsely succeed.

    The owning process must exit, because it can no longer flush.
    """
    message: list[StorageError] = []
    fails = [False]

    def hook(point: Point) -> None:
        if fails[0] and point.verb == "sync" and point.phase == "before":
            raise StorageError("sync failed")

    async def scenario(runtime: Runtime) -> None:
        store = await open_posix(runtime, ROOT, message.append)
        await store.put("a", b"1")
        fails[0] = True
        with pytest.raises(StorageError, match="sync failed"):
            await store.put("b", b"2")
        fails[0] = False
        for _ in range(2):
            with pytest.raises(StorageError, match="no more writes"):
                await store.put("b", b"2")
        assert await store.get("a") == b"1"
        assert len(message) == 1

    virtual_time.run(scenario, files=ForgettingDisk(hook=hook))
