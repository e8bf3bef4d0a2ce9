"""Files that come and go while segments are read: whoever reads finds what was written, the limit holds, and all work
ends. Each rule of `segment.file_cache` is a switch whose breaking is found."""

from __future__ import annotations

import asyncio
import gc
import random
import weakref
from typing import Any

import pytest

from elanus.base.errors import StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.segment import FileRef
from elanus.objects.checksums import checksum
from elanus.objects.memory import MemoryObjectStore
from elanus.segment.cache.file_cache import AwayError, FileCache, NearFile, ShelvedFiles
from elanus.testing.fakes.virtual_time import Deadlock, run

SEGMENTS, FILES, LIMIT = 8, 3, 1000
WORKERS, READS = 6, 12
LASTS_S_MAX = 20.0


class Lending(MemoryObjectStore):
    """A disk on which nothing is left of a copy that was given back, whoever still looks at it."""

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
    """Reads some files of a segment, one after the other, and looks at all of them at the end."""

    def __init__(self, files: list[NearFile[memoryview]], chance: random.Random) -> None:
        self._files = files
        self._chance = chance

    async def __call__(self) -> None:
        seen = []
        for file in self._files:
            data = file.get()
            seen.append((file.ref, data))
            await asyncio.sleep(self._chance.random() / 50)
        for ref, data in seen:
            assert checksum(bytes(data)) == ref.checksum, f"{ref.key} left while it was read"


async def world(runtime: Runtime, seed: int, kind: type[FileCache], largest: int) -> Lending:
    chance = random.Random(seed)
    store = Lending()
    file_cache = kind(runtime, store)
    segments = []
    for number in range(SEGMENTS):
        files = ShelvedFiles(file_cache, number % 3)
        segments.append(files)
        for place in range(FILES):
            data = bytes([1 + number]) * chance.randint(1, largest)
            key = f"s{number}/f{place}"
            await store.put(key, data)
            files.add(FileRef(key, len(data), checksum(data)), opened)

    async def work() -> None:
        for _ in range(READS):
            files = chance.choice(segments)
            some = chance.sample(files.all, chance.randint(1, len(files.all)))
            await files.read(Reader(some, chance))
            if chance.random() < 0.1:
                await files.warm(files.all)

    await asyncio.gather(*(work() for _ in range(WORKERS)))
    for files in segments:
        files.drop(files.all)
    assert store.lent == {} and file_cache.near_bytes == 0
    return store


async def opened(data: memoryview) -> memoryview:
    return data


@pytest.mark.parametrize("seed", range(20))
def test_readers_find_what_was_written_and_the_limit_holds(seed: int) -> None:
    store = run(lambda runtime: bounded(world(runtime, seed, FileCache, LIMIT // FILES)), seed)
    assert store.most <= LIMIT


@pytest.mark.parametrize("seed", range(5))
def test_a_segment_larger_than_the_limit_is_read_alone(seed: int) -> None:
    store = run(lambda runtime: bounded(world(runtime, seed, FileCache, LIMIT)), seed)
    assert store.most <= FILES * LIMIT


class Hasty(FileCache):
    """Rule 1: takes a file's room while it is read."""

    def _remove(self, file: NearFile[Any]) -> None:
        works, file.files.works = file.files.works, set()
        super()._remove(file)
        file.files.works = works


class Clinging(FileCache):
    """Rule 2: what has missed a file keeps its segment while it waits for room."""

    def end(self, files: ShelvedFiles, going: Any) -> None:
        if all(file.value is not None for file in files.all):
            super().end(files, going)


class Loose(FileCache):
    """Rule 3: a file may leave as soon as it is here."""

    async def bring(self, files: ShelvedFiles, wanted: Any, **named: Any) -> Any:
        going = await super().bring(files, wanted, **named)
        for file in going.held:
            file.holder_count -= 1
        going.held = ()
        for file in wanted:
            self._remove(file)
        return going


class Jostling(FileCache):
    """Rule 4: two make room at once, each for itself."""

    async def _make_room(self, wanted: Any) -> None:
        self._line.release()
        await super()._make_room(wanted)
        await asyncio.sleep(0)
        await self._line.acquire()


class Refusing(FileCache):
    """Rule 5: waits for ever for what is more than the limit."""

    async def _make_room(self, wanted: Any) -> None:
        await super()._make_room(wanted)
        if sum(file.size_bytes for file in wanted) > self.bytes_max:
            await asyncio.Event().wait()


@pytest.mark.parametrize("kind", [Hasty, Clinging, Loose, Jostling, Refusing])
def test_a_rule_switched_off_is_found(kind: type[FileCache]) -> None:
    def fails(seed: int) -> bool:
        try:
            store = run(lambda runtime: bounded(world(runtime, seed, kind, LIMIT // FILES)), seed)
            assert store.most <= LIMIT
            run(lambda runtime: bounded(world(runtime, seed, kind, LIMIT)), seed)
        except (AssertionError, Deadlock, TimeoutError, KeyError):
            return True
        return False

    assert any(fails(seed) for seed in range(10))


async def bounded(playing: Any) -> Any:
    """Work that ends at all has ended by then."""
    async with asyncio.timeout(LASTS_S_MAX):
        return await playing


def test_what_was_asked_for_and_is_away_says_so() -> None:
    async def scenario(runtime: Runtime) -> None:
        files = ShelvedFiles(FileCache(runtime, MemoryObjectStore()), 1)
        file = files.add(FileRef("a", 1, 0), opened)
        with pytest.raises(AwayError, match="a is away"):
            file.get()

    run(scenario)


@pytest.mark.parametrize("kind", [Lending, MemoryObjectStore])
def test_what_a_file_was_opened_as_ends_with_its_segment(kind: type[MemoryObjectStore]) -> None:
    """At once: a server at rest may not look for cycles for hours."""

    class Opened:
        """Stands for memory. Refers to its segment's files, as what real segments have does."""

        def __init__(self, files: ShelvedFiles) -> None:
            self.files = files

    async def come_and_gone(runtime: Runtime, store: MemoryObjectStore) -> weakref.ref[Opened]:
        files = ShelvedFiles(FileCache(runtime, store), 1)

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
def test_a_file_that_is_asked_for_while_its_segment_goes_leaves_again(kind: type[MemoryObjectStore]) -> None:
    async def scenario(runtime: Runtime) -> None:
        store = kind()
        await store.put("a", b"abc")
        file_cache = FileCache(runtime, store)
        files = ShelvedFiles(file_cache, 1)
        file = files.add(FileRef("a", 3, checksum(b"abc")), opened)

        async def work() -> bytes:
            if files.all:
                files.drop(files.all)
            return bytes(file.get())

        assert await files.read(work) == b"abc"
        assert file_cache.near_bytes == 0

    run(scenario)


def test_a_loan_that_fails_is_not_given_back() -> None:
    class Refusing(Lending):
        async def lend(self, file: FileRef) -> memoryview:
            raise StorageError("no answer")

    async def scenario(runtime: Runtime) -> None:
        files = ShelvedFiles(FileCache(runtime, Refusing()), 1)
        file = files.add(FileRef("a", 3, 0), opened)

        async def work() -> memoryview:
            return file.get()

        with pytest.raises(StorageError):
            await files.read(work)
        assert files.file_cache.near_bytes == 0

    run(scenario)


def test_a_file_that_cannot_be_opened_fails_whoever_waits_and_takes_no_room() -> None:
    async def scenario(runtime: Runtime) -> None:
        store = Lending()
        await store.put("a", b"abc")
        file_cache = FileCache(runtime, store)
        files = ShelvedFiles(file_cache, 1)

        async def refuse(data: memoryview) -> memoryview:
            raise ValueError("not such a file")

        file = files.add(FileRef("a", 3, checksum(b"abc")), refuse)

        async def work() -> memoryview:
            return file.get()

        found = await asyncio.gather(*(files.read(work) for _ in range(3)), return_exceptions=True)
        assert [type(one) for one in found] == [ValueError] * 3
        assert file_cache.near_bytes == 0 and not store.lent
        file.open = opened
        assert bytes(await files.read(work)) == b"abc"

    run(scenario)
