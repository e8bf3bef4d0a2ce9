"""The file cache under concurrent reads and eviction: reads are correct, the limit holds, and nothing deadlocks.

Each rule of `segment.cache.file_cache` has a mutant that must be detected.
"""

from __future__ import annotations

import asyncio
import gc
import random
import weakref
from collections.abc import Iterable
from typing import Any

import pytest

from elanus.base.errors import StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.segment import FileRef
from elanus.objects.checksums import checksum
from elanus.objects.memory import MemoryObjectStore
from elanus.segment.cache.file_cache import FileCache
from elanus.segment.cache.files import CachedFile, CachedSegmentFiles, FileNotResidentError
from elanus.segment.cache.ledger import FileCopy
from elanus.testing.fakes.virtual_time import Deadlock, run

SEGMENTS, FILES, LIMIT = 8, 3, 1000
WORKERS, READS = 6, 12
LASTS_S_MAX = 20.0


class Lending(MemoryObjectStore):
    """A store that overwrites a file's bytes when it is unpinned, even if a reader still holds them."""

    lent_bytes_max = LIMIT

    def __init__(self) -> None:
        super().__init__()
        self.lent: dict[str, bytearray] = {}
        self.most = 0

    async def lend(self, file: FileRef) -> memoryview:
        assert file.key not in self.lent
        self.lent[file.key] = bytearray(await self.get(file.key))
        self.most = max(self.most, sum(map(len, self.lent.values())))
        await asyncio.sleep(0.01)
        return memoryview(self.lent[file.key]).toreadonly()

    def give_back(self, file: FileRef) -> None:
        copy = self.lent.pop(file.key)
        copy[:] = bytes(len(copy))


class Reader:
    """Reads some files of a segment in turn, and verifies them all at the end."""

    def __init__(self, files: list[CachedFile[memoryview]], rng: random.Random) -> None:
        self._files = files
        self._rng = rng

    async def __call__(self) -> None:
        seen = []
        for file in self._files:
            data = file.get()
            seen.append((file.ref, data))
            await asyncio.sleep(self._rng.random() / 50)
        for ref, data in seen:
            assert checksum(bytes(data)) == ref.checksum, f"{ref.key} left while it was read"


async def world(runtime: Runtime, seed: int, kind: type[FileCache], largest: int) -> Lending:
    rng = random.Random(seed)
    store = Lending()
    file_cache = kind(runtime, store)
    segments = []
    for number in range(SEGMENTS):
        files = CachedSegmentFiles(file_cache, number % 3)
        segments.append(files)
        for position in range(FILES):
            data = bytes([1 + number]) * rng.randint(1, largest)
            key = f"s{number}/f{position}"
            await store.put(key, data)
            files.add(FileRef(key, len(data), checksum(data)), opened)

    async def work() -> None:
        for _ in range(READS):
            files = rng.choice(segments)
            some = rng.sample(files.all, rng.randint(1, len(files.all)))
            await files.read(Reader(some, rng))
            file_cache.ledger.check()
            if rng.random() < 0.1:
                await files.warm(files.all)

    await asyncio.gather(*(work() for _ in range(WORKERS)))
    for files in segments:
        files.drop(files.all)
    assert store.lent == {} and file_cache.resident_bytes == 0
    return store


async def opened(data: memoryview) -> memoryview:
    return data


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(20))
def test_readers_find_what_was_written_and_the_limit_holds(seed: int) -> None:
    store = run(lambda runtime: bounded(world(runtime, seed, FileCache, LIMIT // FILES)), seed)
    assert store.most <= LIMIT


@pytest.mark.parametrize("seed", range(5))
def test_a_segment_larger_than_the_limit_is_read_alone(seed: int) -> None:
    store = run(lambda runtime: bounded(world(runtime, seed, FileCache, LIMIT)), seed)
    assert store.most <= FILES * LIMIT


class Hasty(FileCache):
    """Breaks rule 1: evicts a file while it is being read."""

    def _displace(self, victims: Iterable[FileCopy]) -> None:
        reads, self.ledger._reads = self.ledger._reads, {}
        super()._displace(victims)
        self.ledger._reads = reads


class Clinging(FileCache):
    """Breaks rule 2: a read that missed keeps its segment pinned while it waits for space."""

    def end(self, files: CachedSegmentFiles, attempt: Any) -> None:
        if all(file.value is not None for file in files.all):
            super().end(files, attempt)


class Loose(FileCache):
    """Breaks rule 3: a file may be evicted as soon as it arrives."""

    async def fetch_and_pin(self, files: CachedSegmentFiles, requested: Any, **named: Any) -> Any:
        self.end(files, await super().fetch_and_pin(files, requested, **named))
        for file in requested:
            self.evict(file)
        return self.begin(files)


class Jostling(FileCache):
    """Breaks rule 4: two reads free space concurrently."""

    async def _free_space(self, requested: Any) -> None:
        self._admission_lock.release()
        await super()._free_space(requested)
        await asyncio.sleep(0)
        await self._admission_lock.acquire()


class Refusing(FileCache):
    """Breaks rule 5: waits forever for more space than the limit."""

    async def _free_space(self, requested: Any) -> None:
        await super()._free_space(requested)
        if sum(file.size_bytes for file in requested) > self.bytes_max:
            await asyncio.Event().wait()


@pytest.mark.extended
@pytest.mark.parametrize("kind", [Hasty, Clinging, Loose, Jostling, Refusing])
def test_disabled_rule_is_detected(kind: type[FileCache]) -> None:
    def fails(seed: int) -> bool:
        try:
            store = run(lambda runtime: bounded(world(runtime, seed, kind, LIMIT // FILES)), seed)
            assert store.most <= LIMIT
            run(lambda runtime: bounded(world(runtime, seed, kind, LIMIT)), seed)
        except AssertionError, Deadlock, TimeoutError, KeyError:
            return True
        return False

    assert any(fails(seed) for seed in range(10))


async def bounded(playing: Any) -> Any:
    """Await with a timeout that any terminating run meets."""
    async with asyncio.timeout(LASTS_S_MAX):
        return await playing


def test_accessing_non_resident_file_raises() -> None:
    async def scenario(runtime: Runtime) -> None:
        files = CachedSegmentFiles(FileCache(runtime, MemoryObjectStore()), 1)
        file = files.add(FileRef("a", 1, 0), opened)
        with pytest.raises(FileNotResidentError, match="a is away"):
            file.get()

    run(scenario)


@pytest.mark.parametrize("kind", [Lending, MemoryObjectStore])
def test_opened_file_is_freed_with_its_segment(kind: type[MemoryObjectStore]) -> None:
    """It must not depend on the cycle collector, which an idle server may not run for hours."""

    class Opened:
        """Represents memory, and refers back to its segment's files as real objects do."""

        def __init__(self, files: CachedSegmentFiles) -> None:
            self.files = files

    async def come_and_gone(runtime: Runtime, store: MemoryObjectStore) -> weakref.ref[Opened]:
        files = CachedSegmentFiles(FileCache(runtime, store), 1)

        async def opened_with_files(data: memoryview) -> Opened:
            return Opened(files)

        file = files.add(FileRef("a", 3, checksum(b"abc")), opened_with_files)
        await files.warm([file])
        held = weakref.ref(file.get())
        files.drop(files.all)
        return held

    async def scenario(runtime: Runtime) -> None:
        store = kind()
        await store.put("a", b"abc")
        held = await come_and_gone(runtime, store)
        await asyncio.sleep(1)
        assert held() is None

    gc.disable()
    try:
        run(scenario)
    finally:
        gc.enable()


@pytest.mark.parametrize("kind", [Lending, MemoryObjectStore])
def test_file_fetched_during_segment_release_is_evicted(kind: type[MemoryObjectStore]) -> None:
    async def scenario(runtime: Runtime) -> None:
        store = kind()
        await store.put("a", b"abc")
        file_cache = FileCache(runtime, store)
        files = CachedSegmentFiles(file_cache, 1)
        file = files.add(FileRef("a", 3, checksum(b"abc")), opened)

        async def work() -> bytes:
            if files.all:
                files.drop(files.all)
            return bytes(file.get())

        assert await files.read(work) == b"abc"
        assert file_cache.resident_bytes == 0

    run(scenario)


def test_a_closed_file_of_a_local_store_is_opened_again() -> None:
    async def scenario(runtime: Runtime) -> None:
        store = MemoryObjectStore()
        await store.put("a", b"abc")
        file_cache = FileCache(runtime, store)
        files = CachedSegmentFiles(file_cache, 1)
        file = files.add(FileRef("a", 3, checksum(b"abc")), opened)
        attempt = await file_cache.fetch_and_pin(files, {file: None})
        file.close()
        file_cache.ledger.check()
        await files.read(Reader([file], random.Random(0)))
        file_cache.end(files, attempt)
        assert file_cache.resident_bytes == 3

    run(scenario)


def test_failed_pin_is_not_released() -> None:
    class Refusing(Lending):
        async def lend(self, file: FileRef) -> memoryview:
            raise StorageError("no answer")

    async def scenario(runtime: Runtime) -> None:
        files = CachedSegmentFiles(FileCache(runtime, Refusing()), 1)
        file = files.add(FileRef("a", 3, 0), opened)

        async def work() -> memoryview:
            return file.get()

        with pytest.raises(StorageError):
            await files.read(work)
        assert files.file_cache.resident_bytes == 0

    run(scenario)


def test_file_that_fails_to_open_fails_waiters_and_uses_no_space() -> None:
    async def scenario(runtime: Runtime) -> None:
        store = Lending()
        await store.put("a", b"abc")
        file_cache = FileCache(runtime, store)
        files = CachedSegmentFiles(file_cache, 1)

        async def refuse(data: memoryview) -> memoryview:
            raise ValueError("not such a file")

        file = files.add(FileRef("a", 3, checksum(b"abc")), refuse)

        async def work() -> memoryview:
            return file.get()

        found = await asyncio.gather(*(files.read(work) for _ in range(3)), return_exceptions=True)
        assert [type(one) for one in found] == [ValueError] * 3
        assert file_cache.resident_bytes == 0 and not store.lent
        file.open = opened
        assert bytes(await files.read(work)) == b"abc"

    run(scenario)
