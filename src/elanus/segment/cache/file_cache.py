"""Cache of memory-mapped segment files. On a miss, the file is fetched from the object store and the read is retried.

Search code assumes that every file is resident. If one is not, `CachedFile.get` raises `FileNotResidentError`.
`CachedSegmentFiles.read`, which wraps every read of a segment, then fetches the file and reruns the read. This is safe
because the files are immutable, and costs nothing when all files are resident.

With a local object store nothing is evicted, files close with their segment, and large ones are verified by block. With
a size-limited disk cache (`store.PinningStore`), whole files are verified as they arrive, and evicted as `eviction`
chooses. The rules:

1. An evicted file is a miss for new reads at once. Its copy is removed and its space freed only when all reads that
   were in flight at that time, and may still view it, have ended.
2. A read that waits for space or for a download holds no view of its segment. So every read in flight finishes.
3. All files that a read has missed so far are fetched together and pinned until the attempt ends. Each retry adds a
   file, so the retries end however many other reads compete for space.
4. Requests for space are served one at a time, in FIFO order.
5. The files that one read needs may exceed the limit. They are fetched once no other file is resident.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final, Generic, TypeVar

from elanus.base.errors import Action, ElanusError, OutcomeUnknownError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import create_detached_future, settle
from elanus.model.segment import FileRef
from elanus.objects.block_checksums import BlockVerifier
from elanus.objects.checksums import map_lazily, map_verified
from elanus.objects.store import ObjectStore, PinningStore
from elanus.segment.cache.eviction import Usage, choose_victim
from elanus.segment.cache.remote_rows import RemoteRows, RowsNotResidentError, VectorChunk, VectorChunkCache

T = TypeVar("T")
R = TypeVar("R")

PREFETCH_USES_MIN: Final = 2.0
"""An optional file is fetched once its decayed use count reaches this value."""

Opener = Callable[[memoryview], Awaitable[T]]
LazyOpener = Callable[[memoryview, BlockVerifier], Awaitable[T]]


class FileNotResidentError(ElanusError):
    """Cache miss: the requested file is not resident. `CachedSegmentFiles.read` handles it."""

    code = 2
    action = Action.RETRY

    def __init__(self, file: CachedFile[Any]) -> None:
        super().__init__(f"{file.ref.key} is away")
        self.file = file


NOT_RESIDENT: Final = (FileNotResidentError, RowsNotResidentError)
"""What a read outside `CachedSegmentFiles.read` must expect."""


class _ReadAttempt:
    """One attempt to read a segment. The files in `held` are pinned until it ends."""

    __slots__ = ("held",)

    def __init__(self, held: Sequence[CachedFile[Any]] = ()) -> None:
        self.held = held


class CachedFile(Generic[T]):
    """Cache entry for one opened segment file. `get` is thread-safe; only the `FileCache` uses the rest."""

    __slots__ = (
        *("coming", "files", "holder_count", "is_lent", "is_used", "miss_count"),
        *("open", "open_lazily", "ref", "stays", "usage", "value"),
    )

    def __init__(self, files: CachedSegmentFiles, ref: FileRef, open: Opener[T], *, stays: bool) -> None:
        self.files = files
        self.ref = ref
        self.open = open
        self.open_lazily: LazyOpener[T] | None = None
        self.stays = stays
        self.usage = Usage(0.0)
        self.is_used = False
        self.is_lent = False
        """Whether the file is pinned in the disk cache and must be unpinned on eviction."""
        self.miss_count = 0
        """Number of times that a read had to wait for the file."""
        self.holder_count = 0
        self.coming: asyncio.Future[None] | None = None
        self.value: T | None = None

    def request(self) -> None:
        """Count a use by a reader that can proceed without the file if it is not resident."""
        self.is_used = True

    def get(self) -> T:
        """Return the opened file. Raises FileNotResidentError if it is not resident."""
        value = self.value
        if value is None:
            raise FileNotResidentError(self)
        self.is_used = True
        return value

    @property
    def may_leave(self) -> bool:
        """Whether the file can be evicted."""
        return self.files.file_cache.is_limited and not self.stays

    @property
    def collection_id(self) -> int:
        return self.files.collection_id

    @property
    def size_bytes(self) -> int:
        """Cache space that the file occupies while it is resident."""
        return self.ref.size_bytes


class CachedSegmentFiles:
    """The cached files of one segment, and its reads in flight."""

    def __init__(self, file_cache: FileCache, collection_id: int) -> None:
        self.collection_id = collection_id
        self.all: list[CachedFile[Any]] = []
        self.dropped: list[CachedFile[Any]] = []
        self.works: set[_ReadAttempt] = set()
        self.leaving: dict[CachedFile[Any], set[_ReadAttempt]] = {}
        """For each evicted file that still occupies space, the reads that may view it."""
        self.file_cache = file_cache
        self.was_read = False
        """Whether a client's read has started with this segment."""

    def add(
        self, ref: FileRef, open: Opener[T], *, stays: bool = False, open_lazily: LazyOpener[T] | None = None
    ) -> CachedFile[T]:
        """Register a file, to be fetched on first use. `open` turns its bytes into the value that readers get.

        Pass `stays` if that value does not view the bytes; it is then retained until the file is dropped. A local
        file with block checksums goes to `open_lazily` instead, unverified.
        """
        file = CachedFile(self, ref, open, stays=stays)
        file.open_lazily = open_lazily
        self.all.append(file)
        self.file_cache.copied_bytes += file.size_bytes if stays else 0
        return file

    def drop(self, files: Iterable[CachedFile[Any]]) -> None:
        """Remove files from the segment. They are evicted once no read is in flight."""
        gone = tuple(files)
        self.file_cache.copied_bytes -= sum(file.size_bytes for file in self.all if file.stays and file in gone)
        self.all = [file for file in self.all if file not in gone]
        self.dropped += gone
        self.file_cache.evict_dropped(self)

    def discard(self, ref: FileRef) -> None:
        """Evict a file that is no longer needed, unless it is pinned."""
        for file in self.all:
            if file.ref == ref:
                self.file_cache.evict(file)

    async def read(self, work: Callable[[], Awaitable[R]]) -> R:
        """Return the result of `work`, rerunning it after each miss of a file or of remote rows.

        `work` may read any file of the segment, but must not await another `read`. Raises CorruptedError,
        ObjectNotFoundError or StorageError if a fetch fails.
        """
        missed: tuple[CachedFile[Any], ...] = ()
        chunks: list[Sequence[VectorChunk]] = []
        while True:
            going = await self.file_cache.bring(self, missed) if missed else self.file_cache.begin(self)
            remote: tuple[RemoteRows, Sequence[int]] | None = None
            try:
                return await work()
            except RowsNotResidentError as away:
                remote = away.rows, away.numbers
                traceback.clear_frames(away.__traceback__)
            except FileNotResidentError as away:
                missed = (*(file for file in missed if file is not away.file), away.file)
                traceback.clear_frames(away.__traceback__)  # the frames may view evicted files
            finally:
                self.file_cache.end(self, going)
            if remote is not None:
                chunks.append(await remote[0].fetch(remote[1]))

    async def warm(self, files: Sequence[CachedFile[Any]]) -> None:
        """Prefetch the files that fit without evicting others. Raises the same errors as `read`."""
        self.file_cache.end(self, await self.file_cache.bring(self, files, only_if_free=True))


class FileCache:
    """The segment file cache of one process. Use it only on the event loop.

    `on_full` is called before a file is evicted to make room for another.
    """

    def __init__(self, runtime: Runtime, objects: ObjectStore, on_full: Callable[[], None] = lambda: None) -> None:
        self._on_full = on_full
        self.resident_bytes = 0
        """Total size of the files that occupy cache space."""
        self.copied_bytes = 0
        """Total size of the files that are copied into process memory instead of being mapped."""
        self._runtime = runtime
        self._objects = objects
        self._lender = objects if isinstance(objects, PinningStore) else None
        self._near: dict[CachedFile[Any], None] = {}
        """Files that occupy cache space (resident, being fetched or being evicted), in insertion order."""
        self.chunk_cache = VectorChunkCache(budget=runtime.memory)
        self._admission_lock = asyncio.Lock()
        self._changed = asyncio.Event()

    @property
    def is_limited(self) -> bool:
        """Whether the cache evicts files."""
        return self._lender is not None

    @property
    def bytes_max(self) -> float:
        """Capacity of the cache; infinite with a local object store."""
        return float("inf") if self._lender is None else self._lender.lent_bytes_max

    # --- reads ------------------------------------------------------------------------------------------------------
    def begin(self, files: CachedSegmentFiles) -> _ReadAttempt:
        """Register a read of the segment without fetching anything."""
        going = _ReadAttempt()
        files.works.add(going)
        return going

    def end(self, files: CachedSegmentFiles, going: _ReadAttempt) -> None:
        """Unregister a read, which must no longer view any file, and release its pins."""
        files.works.discard(going)
        for file in going.held:
            file.holder_count -= 1
        if files.leaving:
            for file, viewers in list(files.leaving.items()):
                viewers.discard(going)
                if not viewers:
                    del files.leaving[file]
                    self._free(file)
        if files.dropped:
            self.evict_dropped(files)
        if self._lender is not None:
            now_s = self._runtime.clock.monotonic_s()
            for file in files.all:
                if file.is_used:
                    file.is_used = False
                    file.usage.note(now_s)
            self._changed.set()

    # --- fetching ---------------------------------------------------------------------------------------------------
    async def bring(
        self, files: CachedSegmentFiles, needed: Sequence[CachedFile[Any]], *, only_if_free: bool = False
    ) -> _ReadAttempt:
        """Fetch and pin the files (with `only_if_free`, those that fit) and register a read of their segment."""
        async with self._admission_lock:
            if only_if_free:
                needed = self._fitting(needed)
            else:
                await self._free_space(needed)
                needed[-1].miss_count += 1
            going = _ReadAttempt(needed)
            files.works.add(going)
            # Files that were dropped from the segment but that this read needs are evicted again when it ends.
            files.dropped += [file for file in needed if file not in files.all and file not in files.dropped]
            for file in needed:
                file.holder_count += 1
            coming = [self._fetch(file) for file in needed if file.value is None]
        try:
            for outcome in coming:
                await asyncio.shield(outcome)
        except BaseException:
            self.end(files, going)
            raise
        return going

    def _fitting(self, needed: Sequence[CachedFile[Any]]) -> Sequence[CachedFile[Any]]:
        free, found = self.bytes_max - self.resident_bytes, []
        for file in needed:
            if file not in self._near and file.value is None and file.size_bytes <= free:
                free -= file.size_bytes
                found.append(file)
        return found

    async def _free_space(self, requested: Sequence[CachedFile[Any]]) -> None:
        while True:
            needed = sum(file.size_bytes for file in requested if file not in self._near and file.value is None)
            lacking = self.resident_bytes + needed - self.bytes_max
            others = any(file not in requested for file in self._near)
            if not any(map(self._is_leaving, requested)) and (lacking <= 0 or not others):
                return
            leaving_bytes = sum(file.size_bytes for file in self._near if self._is_leaving(file))
            if lacking > leaving_bytes and self._evict_one(requested):
                continue
            self._changed.clear()
            await self._changed.wait()

    def _is_leaving(self, file: CachedFile[Any]) -> bool:
        return file in self._near and file in file.files.leaving

    def _evict_one(self, needed: Sequence[CachedFile[Any]]) -> bool:
        """Evict one file that is not in `needed`. Return False if none is evictable."""

        def may_leave(file: CachedFile[Any]) -> bool:
            return self._is_evictable(file) and file not in needed

        found = choose_victim(list(self._near), may_leave, self._runtime.clock.monotonic_s())
        if found is not None:
            self._on_full()
            self._remove(found)
        return found is not None

    def _is_evictable(self, file: CachedFile[Any]) -> bool:
        return file.value is not None and not file.holder_count

    def _fetch(self, file: CachedFile[Any]) -> asyncio.Future[None]:
        """Start or join the download. It has its own task because the first requester may be cancelled."""
        if file.coming is None:
            file.coming = create_detached_future()
            file.usage.note(self._runtime.clock.monotonic_s(), 0)
            self._near[file] = None
            self.resident_bytes += file.size_bytes
            self._runtime.tasks.spawn(self._open(file, file.coming), name=f"open {file.ref.key}")
        return file.coming

    async def _open(self, file: CachedFile[Any], outcome: asyncio.Future[None]) -> None:
        try:
            # Pass any exception on to the waiters: plug-in code opens files, too.
            (failure,) = await asyncio.gather(self._on_open(file), return_exceptions=True)
            settle(outcome, failure)
        finally:
            file.coming = None
            if file.value is None or file.stays:
                self._free(file)
            self.evict_dropped(file.files)
            self._changed.set()
            settle(outcome, OutcomeUnknownError(f"opening {file.ref.key} was interrupted"))

    async def _on_open(self, file: CachedFile[Any]) -> None:
        if self._lender is not None:
            data = await self._lender.lend(file.ref)
            file.is_lent = True
        elif file.open_lazily is None:
            data = await map_verified(self._runtime, self._objects, file.ref)
        else:
            data, verifier = await map_lazily(self._runtime, self._objects, file.ref)
            if verifier is not None:
                file.value = await file.open_lazily(data, verifier)
                return
        file.value = await file.open(data)

    async def prefetch_hottest(self, done_without: Iterable[CachedFile[Any]]) -> bool:
        """Fetch the most requested optional file if it fits or the policy prefers it. Return whether it was fetched."""
        now_s = self._runtime.clock.monotonic_s()
        non_resident = [file for file in done_without if file.value is None and file not in self._near]
        wished = max(non_resident, key=lambda file: file.usage.count(now_s), default=None)
        if wished is None or wished.usage.count(now_s) < PREFETCH_USES_MIN:
            return False
        if self.resident_bytes + wished.size_bytes > self.bytes_max:
            tenants = [*self._near, wished]
            leaving = choose_victim(tenants, lambda file: file is wished or self._is_evictable(file), now_s)
            if leaving is wished:
                return False
        self.end(wished.files, await self.bring(wished.files, [wished]))
        return True

    # --- eviction ---------------------------------------------------------------------------------------------------
    def evict(self, file: CachedFile[Any]) -> None:
        """Evict a file if it is resident and not pinned."""
        if self._is_evictable(file):
            self._remove(file)

    def evict_dropped(self, files: CachedSegmentFiles) -> None:
        """Evict the segment's dropped files unless a read is in flight.

        This removes the cache's references, so an opened file is freed with its last reader and not by the cyclic
        garbage collector.
        """
        if files.works:
            return
        for file in files.dropped:
            self._remove(file)
        files.dropped = [file for file in files.dropped if file in self._near]

    def _remove(self, file: CachedFile[Any]) -> None:
        """Evict a resident file. A local file stays open until its segment closes, as it may still be read."""
        if file.value is None or file not in self._near:
            return
        if self._lender is not None:
            file.value = None
            if file.files.works:
                file.files.leaving[file] = set(file.files.works)
                return
        self._free(file)

    def _free(self, file: CachedFile[Any]) -> None:
        del self._near[file]
        self.resident_bytes -= file.size_bytes
        if self._lender is not None and file.is_lent:
            file.is_lent = False
            self._lender.give_back(file.ref)
        self._changed.set()
