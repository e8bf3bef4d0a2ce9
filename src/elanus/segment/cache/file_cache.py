"""Cache of memory-mapped segment files. On a miss, the file or block is fetched and the work that missed is repeated.

Search code assumes that everything is resident. A file that is not open, or an absent block of a sparse one, raises
`CacheMissError`. Repeating the work is safe because the files are immutable. A file is sparse only if it was added with
an opener that verifies what it reads; any other is fetched whole.

With a local object store nothing is evicted, files close with their segment, and large ones are verified by block. With
a size-limited disk cache (`store.PinningStore`), a file is charged for its present blocks, and evicted whole as
`eviction` chooses. `FileCache.try_fetch` serves the misses of a read that goes on viewing its segments, and never waits
for space. `CachedSegmentFiles.read` does wait, and starts its work again. The rules:

1. An evicted file is a miss for new reads at once. Its copy is removed and its space freed only when all reads that
   were in flight at that time, and may still view it, have ended.
2. A read that waits for space holds no view of any segment. So every read in flight finishes.
3. All that such a read has missed so far is fetched together and pinned until the attempt ends. Each retry adds a
   file or a block, so the retries end however many other reads compete for space.
4. Requests for space are served one at a time, in FIFO order.
5. What one read needs of one segment may exceed the limit. It is fetched once no other file is resident.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from operator import attrgetter
from typing import Any, Final, Generic, TypeAlias, TypeVar

from elanus.base.cache_miss import CacheMissError
from elanus.base.errors import CorruptedError, DiskFullError, OutcomeUnknownError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import create_detached_future, run_concurrently, settle
from elanus.model.segment import FileRef
from elanus.objects.block_checksums import BLOCK_BYTES, BlockVerifier
from elanus.objects.checksums import map_lazily, map_verified, verify_file
from elanus.objects.sparse_copy import SparseCopy, is_block_cache, tail_start
from elanus.objects.store import ObjectStore, PinningStore
from elanus.segment.cache.eviction import Usage, choose_victim

T = TypeVar("T")
R = TypeVar("R")

PREFETCH_USES_MIN: Final = 2.0
"""An optional file is fetched once its decayed use count reaches this value."""
OVERDRAFT_SHARE: Final = 1 / 20
"""Reads in flight may exceed the capacity by this share of it, which the disk cache leaves unpinned."""
FILES_AT_ONCE: Final = 64
"""Files that one read fetches concurrently."""
_CHARGED_BYTES: Final = attrgetter("charged_bytes")

Opener = Callable[[memoryview], Awaitable[T]]
LazyOpener = Callable[[memoryview, BlockVerifier], Awaitable[T]]
_Demand: TypeAlias = "Mapping[CachedFile[Any], set[int] | None]"
"""Files to open, each with the blocks to fetch, or None for all."""


class FileNotResidentError(CacheMissError):
    """Cache miss: the requested file is not resident. `CachedSegmentFiles.read` handles it."""

    def __init__(self, file: CachedFile[Any]) -> None:
        super().__init__(f"{file.ref.key} is away", {file: set()})
        self.file = file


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
        *("charged_bytes", "fetch_count", "may_be_sparse", "may_leave", "opening_blocks", "sparse"),
    )

    def __init__(self, files: CachedSegmentFiles, ref: FileRef, open: Opener[T], *, stays: bool) -> None:
        self.files = files
        self.ref = ref
        self.open = open
        self.open_lazily: LazyOpener[T] | None = None
        self.stays = stays
        self.may_leave = files.file_cache.is_limited and not stays
        """Whether the file can be evicted."""
        self.usage = Usage(0.0)
        self.is_used = False
        self.is_lent = False
        """Whether the file is pinned in the disk cache and must be unpinned on eviction."""
        self.miss_count = 0
        """Number of times that a read had to wait for the file."""
        self.holder_count = 0
        self.coming: asyncio.Future[None] | None = None
        self.value: T | None = None
        self.sparse: SparseCopy | None = None
        self.may_be_sparse = ref.size_bytes > files.file_cache.thresholds.whole_file_bytes_max
        self.opening_blocks: set[int] = set()
        """The blocks that `open_lazily` is known to read."""
        self.charged_bytes = 0
        """The cache space that the file occupies, or has reserved while `fetch_count` is above 0."""
        self.fetch_count = 0

    def close(self) -> None:
        """Have the next read open a file of a local store again. Reads in flight keep what they have."""
        self.value = None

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
    def collection_id(self) -> int:
        return self.files.collection_id

    @property
    def size_bytes(self) -> int:
        """Cache space that the file occupies once it is complete."""
        return self.ref.size_bytes

    @property
    def absent_bytes(self) -> int:
        """How much of the file a read may have to wait for."""
        sparse = self.sparse
        if self.value is None:
            return self.size_bytes
        return 0 if sparse is None else self.size_bytes - sparse.present_bytes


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

        Pass `stays` if that value does not view the bytes; it is then retained until the file is dropped. A large
        file with block checksums may go to `open_lazily` instead, unverified or sparse; that is repeated if it misses.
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
        """Return the result of `work`, rerunning it after each miss of a file or of blocks.

        `work` may read any file of the segment, but must not await another `read`. Raises CorruptedError,
        ObjectNotFoundError or StorageError if a fetch fails.
        """
        cache = self.file_cache
        missed: dict[CachedFile[Any], set[int]] = {}
        retained = []
        while True:
            attempt = await cache.bring(self, list(missed), blocks=missed) if missed else cache.begin(self)
            try:
                return await work()
            except CacheMissError as miss:
                own, foreign = _split_miss(miss, [self])
                traceback.clear_frames(miss.__traceback__)  # the frames may view evicted files
            finally:
                cache.end(self, attempt)
            for file, blocks in own.items():
                missed.setdefault(file, set()).update(blocks)
            retained += [await source.fetch(sorted(blocks)) for source, blocks in foreign.items()]

    async def warm(self, files: Sequence[CachedFile[Any]]) -> None:
        """Open and fill the files that fit without evicting others. Raises the same errors as `read`."""
        self.file_cache.end(self, await self.file_cache.bring(self, files, only_if_free=True))

    async def open_sparse(self, files: Sequence[CachedFile[Any]]) -> None:
        """Like `warm`, but fetch only what opening needs, and skip the files that would come whole."""
        cache = self.file_cache
        if blocks := {file: set[int]() for file in files if cache.opens_sparse(file)}:
            cache.end(self, await cache.bring(self, list(blocks), only_if_free=True, blocks=blocks))


def _split_miss(
    miss: CacheMissError, segments: Sequence[CachedSegmentFiles]
) -> tuple[dict[CachedFile[Any], set[int]], dict[Any, set[int]]]:
    """Return the missed blocks by cached file, and those of other sources, such as a copy that has been evicted."""
    owners = {file.sparse: file for files in segments for file in (*files.dropped, *files.all)}
    own: dict[CachedFile[Any], set[int]] = {}
    foreign = {}
    for source, blocks in miss.blocks.items():
        if isinstance(source, CachedFile):
            source.miss_count += 1
            own.setdefault(source, set())
        elif source in owners:
            own[owners[source]] = blocks
        else:
            foreign[source] = blocks
    return own, foreign


class FileCache:
    """The segment file cache of one process. Use it only on the event loop.

    `on_full` is called before a file is evicted to make room for another.
    """

    def __init__(self, runtime: Runtime, objects: ObjectStore, on_full: Callable[[], None] = lambda: None) -> None:
        self._on_full = on_full
        self.resident_bytes = 0
        """The cache space that files occupy or have reserved."""
        self.copied_bytes = 0
        """Total size of the files that are copied into process memory instead of being mapped."""
        self._runtime = runtime
        self.thresholds = runtime.thresholds
        self._objects = objects
        self._lender = objects if isinstance(objects, PinningStore) else None
        self._near: dict[CachedFile[Any], None] = {}
        """Files that occupy cache space (resident, being fetched or being evicted), in insertion order."""
        self._block_cache = objects if is_block_cache(objects) else None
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
                    self._settle_charge(file)  # Another role of this process may have filled it.
            self._changed.set()

    @contextmanager
    def reading(self, segments: Sequence[CachedSegmentFiles]) -> Iterator[None]:
        """Register a read of these segments, which may call `try_fetch`. Its overdraft is repaid when it ends."""
        attempts = [self.begin(files) for files in segments]
        before_bytes = self.resident_bytes
        try:
            yield
        finally:
            for files, attempt in zip(segments, attempts, strict=True):
                self.end(files, attempt)
            if before_bytes <= self.bytes_max < self.resident_bytes:
                self._evict_bytes(0, {})

    async def scrub(self, file: CachedFile[Any], bytes_per_s: int) -> None:
        """Verify what this machine has of an open file. Raises CorruptedError, and then removes a cached copy."""
        try:
            if file.sparse is not None and self._objects.local_path(file.ref.key) is None:
                await file.sparse.scrub(bytes_per_s)
            else:
                await verify_file(self._runtime, self._objects, file.ref, bytes_per_s)
        except CorruptedError:
            if self._block_cache is not None:
                await self._block_cache.discard(file.ref.key)
            raise

    # --- fetching ---------------------------------------------------------------------------------------------------
    async def try_fetch(self, segments: Sequence[CachedSegmentFiles], miss: CacheMissError) -> bool:
        """Fetch what a read inside `reading` has missed. Return False instead of waiting for space."""
        demand, foreign = _split_miss(miss, segments)
        if foreign or self._admission_lock.locked() or any(map(self._is_leaving, demand)):
            return False
        needed_bytes = self._total_growth(demand)
        if needed_bytes <= self.bytes_max:
            self._evict_bytes(needed_bytes, demand, spared=segments)
        if not self._can_overdraw(needed_bytes):
            return False
        await self._fetch_all(demand)
        return True

    async def bring(
        self,
        files: CachedSegmentFiles,
        needed: Sequence[CachedFile[Any]],
        *,
        only_if_free: bool = False,
        blocks: _Demand | None = None,
    ) -> _ReadAttempt:
        """Fetch and pin the files (with `only_if_free`, those that fit) and register a read of their segment.

        Of a sparse file, only its `blocks` are fetched if they are given.
        """
        demand = blocks or dict.fromkeys(needed)
        async with self._admission_lock:
            if only_if_free:
                demand = self._fitting(demand)
            else:
                await self._free_space(demand)
        attempt = _ReadAttempt(list(demand))
        files.works.add(attempt)
        for file in demand:
            file.holder_count += 1
        try:
            await self._fetch_all(demand)
        except BaseException:
            self.end(files, attempt)
            raise
        return attempt

    def opens_sparse(self, file: CachedFile[Any]) -> bool:
        """Return whether opening the file now is expected to fetch only a part of it."""
        if self._block_cache is None or file.open_lazily is None or not file.may_be_sparse:
            return False
        return self._objects.local_path(file.ref.key) is None

    async def _fetch_all(self, demand: _Demand) -> None:
        """Reserve the space before the first await, and fetch."""
        demand = {file: blocks for file, blocks in demand.items() if file.absent_bytes}
        for file, blocks in demand.items():
            self._charge(file, self._growth(file, blocks))
            file.fetch_count += 1
            if file not in file.files.all and file not in file.files.dropped:
                file.files.dropped.append(file)  # It is evicted again when the read ends.
        try:
            fetches = [partial(self._fetch, file, blocks) for file, blocks in demand.items()]
            await run_concurrently(fetches, min(len(fetches), FILES_AT_ONCE))
        finally:
            for file in demand:
                file.fetch_count -= 1
                self._settle_charge(file)

    async def _fetch(self, file: CachedFile[Any], blocks: set[int] | None) -> None:
        """Open the file and fetch its blocks. If it needs more than its reserved space, the read misses it again."""
        try:
            if file.value is None and not self._is_leaving(file):
                if file.coming is None:
                    file.coming = create_detached_future()
                    # In its own task, because this caller may be cancelled while others wait.
                    self._runtime.tasks.spawn(self._open(file, file.coming), name=f"open {file.ref.key}")
                await asyncio.shield(file.coming)
            if file.value is not None and file.sparse is not None:
                await (file.sparse.fill() if blocks is None else file.sparse.fetch(blocks))
        except DiskFullError:
            if not file.may_be_sparse and file.sparse is None:
                raise
            file.may_be_sparse = False  # The disk cache serves a whole file from memory.
            self._on_full()
            self._remove(file)

    async def _open(self, file: CachedFile[Any], outcome: asyncio.Future[None]) -> None:
        try:
            # Pass any exception on to the waiters: plug-in code opens files, too.
            (failure,) = await asyncio.gather(self._on_open(file), return_exceptions=True)
            settle(outcome, failure)
        finally:
            file.coming = None
            if file.value is None or file.stays:
                self._unpin(file)
            self._settle_charge(file)
            self.evict_dropped(file.files)
            settle(outcome, OutcomeUnknownError(f"opening {file.ref.key} was interrupted"))

    async def _on_open(self, file: CachedFile[Any]) -> None:
        if self._block_cache is not None and self.opens_sparse(file):
            file.sparse = await self._block_cache.lend_sparse(file.ref)
            if file.sparse is not None:
                file.is_lent = True
                await self._open_sparse(file, file.sparse)
                return
            file.may_be_sparse = self._objects.local_path(file.ref.key) is not None
        if self._lender is not None:
            if file.charged_bytes < file.size_bytes:
                return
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

    async def _open_sparse(self, file: CachedFile[Any], sparse: SparseCopy) -> None:
        assert file.open_lazily is not None
        while file.value is None:
            await sparse.fetch(file.opening_blocks)
            try:
                file.value = await file.open_lazily(sparse.data, sparse)
            except CacheMissError as miss:
                file.opening_blocks |= miss.blocks[sparse]
                needed_bytes = self._growth(file, miss.blocks[sparse])
                if not self._can_overdraw(needed_bytes):
                    return
                self._charge(file, needed_bytes)

    async def prefetch_hottest(self, done_without: Iterable[CachedFile[Any]]) -> bool:
        """Fill the most requested optional file if it fits or the policy prefers it. Return whether it was filled."""
        now_s = self._runtime.clock.monotonic_s()
        incomplete = [file for file in done_without if file.absent_bytes and file.size_bytes <= self.bytes_max]
        idle = [file for file in incomplete if not file.fetch_count and not self._is_leaving(file)]
        hottest = max(idle, key=lambda file: file.usage.count(now_s), default=None)
        if hottest is None or hottest.usage.count(now_s) < PREFETCH_USES_MIN:
            return False
        staying = [*(file for file in self._near if file is not hottest), hottest]
        lacking_bytes = self.resident_bytes + self._growth(hottest, None) - self.bytes_max
        while lacking_bytes > 0:
            victim = choose_victim(
                staying,
                lambda file: file is hottest or self._is_evictable(file),
                now_s,
                lambda file: file.size_bytes if file is hottest else file.charged_bytes,
            )
            if victim is None or victim is hottest:
                return False
            staying.remove(victim)
            lacking_bytes -= victim.charged_bytes
        self.end(hottest.files, await self.bring(hottest.files, [hottest]))
        return True

    # --- space ------------------------------------------------------------------------------------------------------
    def _growth(self, file: CachedFile[Any], blocks: set[int] | None) -> int:
        """Return the space that the file needs for these blocks, beyond what it is charged."""
        if blocks is not None and file.sparse is not None:
            needed_bytes = BLOCK_BYTES * file.sparse.count_absent(blocks)
        else:
            needed_bytes = self._opened_bytes(file, blocks)
        return min(needed_bytes, file.absent_bytes, file.size_bytes - file.charged_bytes)

    def _opened_bytes(self, file: CachedFile[Any], blocks: set[int] | None) -> int:
        """Return the space that the file would take if it were opened now for these blocks."""
        if blocks is None or not self.opens_sparse(file):
            return file.size_bytes
        return file.size_bytes - tail_start(file.ref) + BLOCK_BYTES * len(blocks | file.opening_blocks)

    def _total_growth(self, demand: _Demand) -> int:
        return sum(self._growth(file, blocks) for file, blocks in demand.items())

    def _can_overdraw(self, needed_bytes: int) -> bool:
        return not needed_bytes or self.resident_bytes + needed_bytes <= self.bytes_max * (1 + OVERDRAFT_SHARE)

    def _charge(self, file: CachedFile[Any], added_bytes: int) -> None:
        if file not in self._near:
            file.usage.note(self._runtime.clock.monotonic_s(), 0)
            self._near[file] = None
        file.charged_bytes += added_bytes
        self.resident_bytes += added_bytes

    def _settle_charge(self, file: CachedFile[Any]) -> None:
        """After the file's last fetch, replace its reservation by the space that it takes."""
        if file.fetch_count or file.coming is not None or file not in self._near or self._is_leaving(file):
            return
        if file.value is None or file.stays:
            self._free(file)
        else:
            self._charge(file, file.size_bytes - file.absent_bytes - file.charged_bytes)
            self._changed.set()

    def _fitting(self, demand: _Demand) -> _Demand:
        free_bytes = self.bytes_max - self.resident_bytes
        fitting = {}
        for file, blocks in demand.items():
            needed_bytes = self._growth(file, blocks)
            if needed_bytes and needed_bytes <= free_bytes and not self._is_leaving(file):
                free_bytes -= needed_bytes
                fitting[file] = blocks
        return fitting

    async def _free_space(self, demand: _Demand) -> None:
        while True:
            needed_bytes = self._total_growth(demand)
            self._evict_bytes(needed_bytes, demand)
            fits = self.resident_bytes + needed_bytes <= self.bytes_max
            is_alone = all(file in demand for file in self._near)
            if (fits or is_alone) and not any(map(self._is_leaving, demand)):
                if fits or sum(self._opened_bytes(file, blocks) for file, blocks in demand.items()) > self.bytes_max:
                    return
                # The blocks of earlier reads are in the way, and can go only with their file.
                bloated = max(self._near, key=lambda file: file.charged_bytes - self._opened_bytes(file, demand[file]))
                if self._is_evictable(bloated):
                    self._on_full()
                    self._remove(bloated)
                    continue
            self._changed.clear()
            await self._changed.wait()

    def _evict_bytes(self, needed_bytes: int, demand: _Demand, spared: Sequence[CachedSegmentFiles] = ()) -> None:
        """Evict files outside `demand` until this much will be free, or the policy chooses a `spared` segment's."""

        def may_leave(file: CachedFile[Any]) -> bool:
            return self._is_evictable(file) and file not in demand

        lacking_bytes = self.resident_bytes + needed_bytes - self.bytes_max
        if lacking_bytes > 0:
            lacking_bytes -= sum(file.charged_bytes for file in self._near if self._is_leaving(file))
        while lacking_bytes > 0:
            victim = choose_victim(list(self._near), may_leave, self._runtime.clock.monotonic_s(), _CHARGED_BYTES)
            if victim is None or victim.files in spared:
                return
            lacking_bytes -= victim.charged_bytes
            self._on_full()
            self._remove(victim)

    def _is_leaving(self, file: CachedFile[Any]) -> bool:
        return file in self._near and file in file.files.leaving

    def _is_evictable(self, file: CachedFile[Any]) -> bool:
        return file.value is not None and not file.holder_count and not file.fetch_count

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
        self.resident_bytes -= file.charged_bytes
        file.charged_bytes = 0
        self._unpin(file)

    def _unpin(self, file: CachedFile[Any]) -> None:
        file.sparse = None
        if self._lender is not None and file.is_lent:
            file.is_lent = False
            self._lender.give_back(file.ref)
        self._changed.set()
