"""The disk cache in front of a remote store: conformance, size limits, and recovery from wiped or damaged files."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from elanus.base.errors import CorruptedError, StorageError
from elanus.base.process.memory_budget import Consumer, MemoryBudget
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.base.telemetry.events import Events, discard
from elanus.model.segment import FileRef
from elanus.objects.cache import CachedObjectStore, CacheLimits, open_cache
from elanus.objects.checksums import checksum, map_verified
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.conformance.cases import case_name
from elanus.testing.conformance.objects import CASES, Case
from elanus.testing.fakes import virtual_time

SMALL = CacheLimits(disk_bytes_max=3_000_000, memory_bytes_max=20_000, memory_object_bytes_max=6_000)
NO_MEMORY = CacheLimits(disk_bytes_max=100_000, memory_bytes_max=0, memory_object_bytes_max=-1)


class Counting(MemoryObjectStore):
    """A remote store that counts reads."""

    def __init__(self) -> None:
        super().__init__()
        self.reads = 0
        self.down = False

    async def get(self, key: str) -> bytes:
        self._count()
        return await super().get(key)

    async def get_range(self, key: str, offset: int, length: int) -> bytes:
        self._count()
        await asyncio.sleep(0)
        return (await super().get(key))[offset : offset + length]

    def _count(self) -> None:
        self.reads += 1
        if self.down:
            raise StorageError("the store is down")


def play(directory: Path, scenario: Callable[[Runtime], Awaitable[None]]) -> None:
    async def main() -> None:
        failures: list[object] = []
        runtime = real_runtime(lambda *failure: failures.append(failure))
        try:
            await scenario(runtime)
        finally:
            runtime.close()
        assert not failures

    asyncio.run(main())


@pytest.mark.parametrize("case", CASES, ids=case_name)
@pytest.mark.parametrize("limits", [SMALL, NO_MEMORY], ids=["small", "no-memory"])
def test_case(case: Case, limits: CacheLimits, tmp_path: Path) -> None:
    async def scenario(runtime: Runtime) -> None:
        await case(await open_cache(runtime, MemoryObjectStore(), str(tmp_path / "cache"), limits))

    play(tmp_path, scenario)


def copies(directory: Path) -> list[Path]:
    return sorted((directory / "cache").glob("*"))


def test_concurrent_reads_fetch_an_object_once(tmp_path: Path) -> None:
    async def scenario(runtime: Runtime) -> None:
        remote = Counting()
        data = bytes(range(256)) * 300
        await remote.put("collection/a/b", data)
        store = await open_cache(runtime, remote, str(tmp_path / "cache"), NO_MEMORY)
        found = await asyncio.gather(*(store.map("collection/a/b") for _ in range(10)))
        assert all(one == data for one in found) and remote.reads == 1
        remote.down = True
        assert await store.get("collection/a/b") == data and await store.get_range("collection/a/b", 5, 7) == data[5:12]
        ref = FileRef("collection/a/b", len(data), checksum(data))
        assert await map_verified(runtime, store, ref) == data
        path = store.local_path("collection/a/b")
        assert path is not None and runtime.files.read(path) == data

    play(tmp_path, scenario)


def test_disk_limit_evicts_least_recently_used(tmp_path: Path) -> None:
    async def scenario(runtime: Runtime) -> None:
        remote = Counting()
        for number in range(20):
            await remote.put(f"collection/o{number}", bytes([number]) * 10_000)
        store = await open_cache(runtime, remote, str(tmp_path / "cache"), NO_MEMORY)
        held = await store.map("collection/o0")
        for number in range(20):
            await store.map(f"collection/o{number}")
            await store.map("collection/o1") if number else None
            assert sum(path.stat().st_size for path in copies(tmp_path)) <= 100_000
            assert store.disk_bytes <= 100_000
        before = remote.reads
        assert await store.map("collection/o1") == bytes([1]) * 10_000 and remote.reads == before, "used all the time"
        assert await store.map("collection/o2") == bytes([2]) * 10_000 and remote.reads > before, "went long ago"
        assert held == bytes(10_000), "a mapping outlives its copy"
        await remote.put("collection/huge", bytes(200_000))
        assert await store.map("collection/huge") == bytes(200_000) and store.disk_bytes <= 100_000

    play(tmp_path, scenario)


def test_memory_tier_is_bounded(tmp_path: Path) -> None:
    async def scenario(runtime: Runtime) -> None:
        remote = Counting()
        for number in range(10):
            await remote.put(f"collection/s{number}", bytes([number]) * 5_000)
        store = await open_cache(runtime, remote, str(tmp_path / "cache"), SMALL)
        for number in range(10):
            assert await store.get(f"collection/s{number}") == bytes([number]) * 5_000
        assert copies(tmp_path) == [], "small objects stay in memory"
        before = remote.reads
        assert await store.get("collection/s9") and remote.reads == before
        assert await store.get("collection/s0") and remote.reads == before + 1

    play(tmp_path, scenario)


def reopened(tmp_path: Path, spoil: Callable[[], None]) -> tuple[int, CachedObjectStore]:
    """Fill a cache, damage its directory, and read everything through a new one.

    Return the remote read count and the new cache.
    """
    found: list[tuple[int, CachedObjectStore]] = []

    async def scenario(runtime: Runtime) -> None:
        remote = Counting()
        contents = {f"collection/o{number}": bytes([number]) * 10_000 for number in range(5)}
        for key, data in contents.items():
            await remote.put(key, data)
        first = await open_cache(runtime, remote, str(tmp_path / "cache"), NO_MEMORY)
        for key in contents:
            await first.map(key)
        spoil()
        remote.reads = 0
        second = await open_cache(runtime, remote, str(tmp_path / "cache"), NO_MEMORY)
        for _ in range(2):
            for key, data in contents.items():
                assert await second.map(key) == data
        found.append((remote.reads, second))

    play(tmp_path, scenario)
    return found[0]


def test_cached_files_are_reused_after_restart(tmp_path: Path) -> None:
    assert reopened(tmp_path, lambda: None)[0] == 0


def test_damaged_truncated_and_foreign_files_are_refetched(tmp_path: Path) -> None:
    def spoil() -> None:
        first, second, *_ = copies(tmp_path)
        damaged = bytearray(first.read_bytes())
        damaged[77] ^= 1
        first.write_bytes(damaged)
        second.write_bytes(second.read_bytes()[:-1])
        (tmp_path / "cache" / "junk.part").write_bytes(b"x" * 99)

    reads, store = reopened(tmp_path, spoil)
    assert reads == 2 and store.disk_bytes == 50_000
    assert len(copies(tmp_path)) == 5


def test_directory_wiped_while_in_use_is_refilled(tmp_path: Path) -> None:
    async def scenario(runtime: Runtime) -> None:
        remote = Counting()
        await remote.put("collection/a", b"x" * 9_000)
        store = await open_cache(runtime, remote, str(tmp_path / "cache"), NO_MEMORY)
        for _ in range(3):
            assert await store.map("collection/a") == b"x" * 9_000
            for path in copies(tmp_path):
                path.unlink()
            (tmp_path / "cache").rmdir()
        assert await store.get_range("collection/a", 0, 5) == b"xxxxx"

    play(tmp_path, scenario)


def test_a_failed_fetch_leaves_nothing_behind(tmp_path: Path) -> None:
    async def scenario(runtime: Runtime) -> None:
        remote = Counting()
        await remote.put("collection/a", b"x" * 9_000)
        store = await open_cache(runtime, remote, str(tmp_path / "cache"), NO_MEMORY)
        remote.down = True
        with pytest.raises(StorageError):
            await store.map("collection/a")
        assert copies(tmp_path) == [] and store.disk_bytes == 0
        remote.down = False
        caller = asyncio.ensure_future(store.map("collection/a"))
        await asyncio.sleep(0)
        waiting = asyncio.ensure_future(store.map("collection/a"))
        await asyncio.sleep(0)
        caller.cancel()
        assert await waiting == b"x" * 9_000

    play(tmp_path, scenario)


def test_objects_are_served_uncached_when_disk_is_full() -> None:
    async def scenario(runtime: Runtime) -> None:
        remote = Counting()
        await remote.put("collection/a", b"x" * 9_000)
        store = await open_cache(runtime, remote, "/cache", NO_MEMORY)
        runtime.files.capacity_bytes = 10  # type: ignore[attr-defined]
        assert await store.map("collection/a") == b"x" * 9_000

    virtual_time.run(scenario)


def test_pinned_files_are_not_evicted(tmp_path: Path) -> None:
    async def scenario(runtime: Runtime) -> None:
        remote = Counting()
        refs = []
        for number in range(15):
            data = bytes([number]) * 10_000
            await remote.put(f"collection/o{number}", data)
            refs.append(FileRef(f"collection/o{number}", len(data), checksum(data)))
        store = await open_cache(runtime, remote, str(tmp_path / "cache"), NO_MEMORY)
        assert store.lent_bytes_max <= 100_000
        lent = [await store.lend(ref) for ref in refs[:9]]
        for ref in refs[9:]:
            await store.map(ref.key)
            assert store.disk_bytes <= 100_000 and len(copies(tmp_path)) <= 10
        assert [data[0] for data in lent] == list(range(9))
        before = remote.reads
        assert all([await store.map(ref.key) for ref in refs[:9]]) and remote.reads == before, "all of them are here"
        store.give_back(refs[4])
        for ref in refs[9:]:
            await store.map(ref.key)
        assert [store.local_path(ref.key) is None for ref in refs[:9]] == [number == 4 for number in range(9)]
        with pytest.raises(CorruptedError, match="o12 is damaged"):
            await store.lend(FileRef("collection/o12", 10_000, 1))

    play(tmp_path, scenario)


def test_memory_budget_counts_and_evicts_small_objects(tmp_path: Path) -> None:
    async def scenario(runtime: Runtime) -> None:
        budget, remote = MemoryBudget(5_000), Counting()
        cache = await open_cache(replace(runtime, memory=budget), remote, str(tmp_path), SMALL)
        await remote.put("collection/small", bytes(4_000))
        await cache.get("collection/small")
        assert budget.held_bytes(Consumer.CACHES) == 4_000
        budget.start_reclaim()
        assert budget.held_bytes(Consumer.CACHES) == 0
        assert await cache.get("collection/small") == bytes(4_000)
        assert remote.reads == 2

    play(tmp_path, scenario)


def test_limit_follows_the_free_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(runtime: Runtime) -> None:
        def stored_bytes() -> int:
            return sum(path.stat().st_size for path in tmp_path.iterdir())

        volume_bytes = 400_000
        monkeypatch.setattr(type(runtime.files), "free_bytes", lambda *_: volume_bytes - stored_bytes())
        remote, events = Counting(), Events(int, sink=discard)
        cache = await open_cache(runtime, remote, str(tmp_path), CacheLimits(), events)
        for number in range(30):
            volume_bytes = 400_000 if number < 10 else 900_000
            await remote.put(f"collection/k{number}", bytes(100_000))
            await cache.map(f"collection/k{number}")
            assert cache.local_path(f"collection/k{number}") and stored_bytes() < volume_bytes
        assert stored_bytes() == 700_000 and len(events.recent("cache.volume_small")) == 1

    play(tmp_path, scenario)


@pytest.mark.parametrize("size_bytes", [10, 50_000, 4_000_000])
def test_a_users_file_is_fetched_for_each_read(tmp_path: Path, size_bytes: int) -> None:
    async def scenario(runtime: Runtime) -> None:
        remote, key = MemoryObjectStore(), "import/daily.parquet"
        store = await open_cache(runtime, remote, str(tmp_path / "cache"), SMALL)
        for content in (b"a" * size_bytes, b"b" * size_bytes):
            await remote.delete(key)
            await remote.put(key, content)
            assert await store.map(key) == content
            assert await store.get(key) == content
            assert await store.get_range(key, 0, 5) == content[:5]
            assert (store.disk_bytes, store.local_path(key)) == (0, None)

    play(tmp_path, scenario)
