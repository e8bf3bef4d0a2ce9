"""Cache of memory-mapped segment files. On a miss, the file or block is fetched and the work that missed is repeated.

Search code assumes that everything is resident. A file that is not open, or an absent block of a sparse one, raises
`CacheMissError`. Repeating the work is safe because the files are immutable. A file is sparse only if it was added with
an opener that verifies what it reads; any other is fetched whole.

With a local object store nothing is evicted, files close with their segment, and large ones are verified by block. With
a size-limited disk cache (`store.PinningStore`), a file is charged for its present blocks, and evicted as `eviction`
chooses. A file of which a part is worth keeping is *shrunk* instead: a sparse copy of that part replaces it.
`FileCache.try_fetch` serves the misses of a read that goes on viewing its segments, and never waits for space.
`CachedSegmentFiles.read` does wait, and starts its work again. The rules:

1. An evicted file is a miss for new reads at once. Its copy is removed and its space freed only when all reads that
   were in flight at that time, and may still view it, have ended. The same goes for the old copy of a shrunk
   file, for which a *retired* entry stands. Those reads may still fetch blocks into it.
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
from contextlib import contextmanager, suppress
from functools import partial
from operator import attrgetter
from typing import Any, Final, Generic, TypeAlias, TypeVar

from elanus.base.cache_miss import CacheMissError
from elanus.base.errors import CorruptedError, DiskFullError, ElanusError, OutcomeUnknownError
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import create_detached_future, run_concurrently, settle
from elanus.base.telemetry.profile import leave_profile
from elanus.model.segment import FileRef
from elanus.objects.block_checksums import BLOCK_BYTES, BlockVerifier, body_bytes
from elanus.objects.checksums import map_lazily, map_verified, verify_file
from elanus.objects.sparse_copy import SparseCopy, is_block_cache, retry_after_misses, tail_start
from elanus.objects.store import ObjectStore, PinningStore
from elanus.segment.cache.eviction import BLOCKS_SHARE, IDLE_S, Rank, Usage, choose_victim, is_much_colder

T = TypeVar("T")
R = TypeVar("R")

PREFETCH_USES_MIN: Final = 2.0
"""An optional file is fetched once its decayed use count reaches this value."""
PREFETCH_ROUNDS_MAX: Final = 8
"""How often a prefetch halves the cached blocks of other files to get its space, while reads fetch new ones."""
PREFETCH_USES_RATIO_MAX: Final = 2.0
"""A prefetch displaces no file of its collection that is used this many times as often.

It is below `eviction.COLDNESS_RATIO`, so that two files do not keep displacing each other.
"""
OVERDRAFT_SHARE: Final = 1 / 20
"""Reads in flight may exceed the capacity by this share of it, which the disk cache leaves unpinned."""
HEADROOM_SHARE: Final = 1 / 20
"""Files are shrunk once less than this share of the capacity is free, unless all open files fit."""
RESERVED_SHARE: Final = BLOCKS_SHARE + HEADROOM_SHARE
"""The share of the capacity that whole files leave free while the files in use do not fit."""
FILES_AT_ONCE: Final = 64
"""Files that one read fetches concurrently."""
_CHARGED_BYTES: Final = attrgetter("charged_bytes")
_RANK: Final = attrgetter("rank")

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
        *("_tail_bytes", "code_bytes", "data", "is_read_by_row", "is_viewed", "successor"),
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
        self.is_read_by_row = False
        """Whether searches read only a few rows of the file."""
        self.code_bytes = 0
        """The size of the part before a graph's footer that can serve its searches alone; 0 if there is none."""
        self.is_viewed = not stays
        """Whether `value` views the mapped file. Otherwise nothing may keep the mapping."""
        self.data: memoryview | None = None
        """The bytes that `value` views."""
        self._tail_bytes = 0
        """The size of the block checksums and the footer, or of all of a file that has no block checksums."""
        self.successor: CachedFile[T] | None = None
        """If this is the retired entry of a shrunk file's old copy, the file's own entry."""

    def publish(self, value: T, data: memoryview) -> None:
        """Give readers the opened file, which was made from `data`."""
        self.value = value
        self.data = data if self.is_viewed else None
        if self.may_leave and self.open_lazily is not None:
            self._tail_bytes = self.size_bytes - body_bytes(data)

    def close(self) -> None:
        """Have the next read open a file of a local store again. Reads in flight keep what they have."""
        self.value = self.data = None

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

    @property
    def has_useful_part(self) -> bool:
        """Whether searches can do with a part of the file."""
        return self.may_be_sparse and self.open_lazily is not None and bool(self.is_read_by_row or self.code_bytes)

    @property
    def whole_rank(self) -> Rank:
        """The file's rank once it is complete."""
        if not self.has_useful_part or self.code_bytes >= self.size_bytes:
            return Rank.SCANNED
        return Rank.VECTORS if self.is_read_by_row else Rank.GRAPH

    @property
    def rank(self) -> Rank:
        """The rank of what the cache holds of the file."""
        whole_rank = self.whole_rank
        if whole_rank is Rank.VECTORS and self.charged_bytes < self.size_bytes:
            return Rank.BLOCKS
        if whole_rank is Rank.GRAPH and not self.spare_bytes:
            return Rank.CODES
        return whole_rank

    @property
    def spare_bytes(self) -> int:
        """About how much space shrinking the file would free; 0 if it can only leave whole."""
        if not self.has_useful_part:
            return 0
        if not self.is_read_by_row:
            return max(0, self.charged_bytes - self._overhead_bytes - self.code_bytes)
        spare_bytes = self.charged_bytes - self._overhead_bytes
        return max(0, spare_bytes if self.charged_bytes == self.size_bytes else spare_bytes // 2)

    @property
    def _overhead_bytes(self) -> int:
        """An upper bound on what a sparse copy needs besides its codes or rows."""
        return self._tail_bytes + BLOCK_BYTES * (len(self.opening_blocks) + 2)

    def choose_kept_blocks(self, room_bytes: float) -> set[int]:
        """Return the blocks that stay if the file is shrunk: its codes, or the more recently read half.

        They are fewer if their copy would take more than `room_bytes`.
        """
        sparse = self.sparse
        bytes_max = max(0, int(room_bytes) - self._overhead_bytes)
        if self.is_read_by_row:
            is_partial = sparse is not None and not sparse.is_complete
            count = min(self.spare_bytes, bytes_max) // BLOCK_BYTES
            return self.opening_blocks.union(sparse.list_recent(count) if sparse is not None and is_partial else ())
        end = self.size_bytes - self._tail_bytes
        start = max(0, end - min(self.code_bytes, bytes_max))
        return self.opening_blocks.union(range(start // BLOCK_BYTES, end // BLOCK_BYTES))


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
        used: list[CachedFile[Any]] = []
        retained = []
        while True:
            demand = _widen_scans(missed, used)
            attempt = await cache.bring(self, list(demand), blocks=demand) if demand else cache.begin(self)
            try:
                while True:
                    try:
                        return await work()
                    except CacheMissError as miss:
                        own, foreign = _split_miss(miss, [self])
                        traceback.clear_frames(miss.__traceback__)  # the frames may view evicted files
                    used += [file for file in self.all if file.is_used and file.value is not None and file.may_leave]
                    for file, blocks in own.items():
                        missed.setdefault(file.successor or file, set()).update(blocks)
                    if foreign or not await cache.try_extend(attempt, own):
                        break
            finally:
                cache.end(self, attempt)
            retained += [await source.fetch(sorted(blocks)) for source, blocks in foreign.items()]

    async def warm(self, files: Sequence[CachedFile[Any]]) -> None:
        """Open and fill the files that fit without evicting others. Raises the same errors as `read`."""
        self.file_cache.end(self, await self.file_cache.bring(self, files, only_if_free=True))

    async def open_sparse(self, files: Sequence[CachedFile[Any]]) -> None:
        """Like `warm`, but fetch only what opening needs, and skip the files that would come whole."""
        cache = self.file_cache
        if blocks := {file: set[int]() for file in files if cache.opens_sparse(file)}:
            cache.end(self, await cache.bring(self, list(blocks), only_if_free=True, blocks=blocks))


def _widen_scans(missed: Mapping[CachedFile[Any], set[int]], used: Iterable[CachedFile[Any]]) -> _Demand:
    """Return what a read is to fetch and pin. One that has missed most of a column gets all of it, and keeps `used`.

    Making space for the column evicts the rest, and each further miss would fetch the column again.
    """
    scanned = [file for file in missed if file.is_read_by_row and 2 * BLOCK_BYTES * len(missed[file]) > file.size_bytes]
    if not scanned:
        return missed
    return {file: set[int]() for file in used} | dict(missed) | dict.fromkeys(scanned)


def _split_miss(
    miss: CacheMissError, segments: Sequence[CachedSegmentFiles]
) -> tuple[dict[CachedFile[Any], set[int]], dict[Any, set[int]]]:
    """Return the missed blocks by cached file, and those of other sources, such as a copy that has been evicted."""
    owners = {file.sparse: file for files in segments for file in (*files.leaving, *files.dropped, *files.all)}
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
        self._shrinking: dict[CachedFile[Any], int] = {}
        """The files that are being shrunk, and their retired entries, each with the space that it is about to free."""
        self._fetch_count = 0
        """How often `try_fetch` has fetched."""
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
        fetches_before = self._fetch_count
        try:
            yield
        finally:
            for files, attempt in zip(segments, attempts, strict=True):
                self.end(files, attempt)
            if self.resident_bytes > max(self.bytes_max, before_bytes):
                self._evict_bytes(0, {})
            if self._fetch_count > fetches_before:
                self._trim()

    def _trim(self) -> None:
        """Shrink files ahead of need, since a shrink takes space for its new copy before it frees any."""
        headroom_bytes = HEADROOM_SHARE * self.bytes_max
        is_nearly_full = self.is_limited and self.resident_bytes + headroom_bytes > self.bytes_max
        if is_nearly_full and sum(file.size_bytes for file in self._near) > self.bytes_max:
            self._evict_bytes(int(headroom_bytes), {}, only_shrinks=True)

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
        if foreign or self._admission_lock.locked() or any(map(self._is_evicted, demand)):
            return False
        needed_bytes = self._total_growth(demand)
        if needed_bytes <= self.bytes_max:
            self._evict_bytes(needed_bytes, demand, spared=segments)
        if not self._can_overdraw(needed_bytes):
            return False
        self._fetch_count += 1
        await self._fetch_all(demand)
        return True

    async def wait_for_shrinks(self) -> bool:
        """Wait until the files that are being shrunk now have freed their space. Return False if there are none.

        The caller must not be inside `reading`.
        """
        awaited = set(self._shrinking)
        if not awaited:
            return False
        while any(file in awaited or file.successor in awaited for file in self._shrinking):
            await self._wait_for_change()
        return True

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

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

    async def try_extend(self, attempt: _ReadAttempt, demand: _Demand) -> bool:
        """Fetch and pin a little more at once for a read that has pinned a whole column. Return False for any other.

        If it waited for space instead, another read would evict the column meanwhile.
        """
        scanned_bytes = sum(file.size_bytes for file in attempt.held if file.rank is Rank.VECTORS)
        if any(map(self._is_leaving, demand)) or not 0 < self._total_growth(demand) <= OVERDRAFT_SHARE * scanned_bytes:
            return False
        attempt.held = [*attempt.held, *demand]
        for file in demand:
            file.holder_count += 1
        await self._fetch_all(demand)
        return True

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
            if file.successor is None and file not in file.files.all and file not in file.files.dropped:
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
            file = file.successor or file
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
                file.publish(await file.open_lazily(data, verifier), data)
                return
        file.publish(await file.open(data), data)

    async def _open_sparse(self, file: CachedFile[Any], sparse: SparseCopy) -> None:
        assert file.open_lazily is not None
        while file.value is None:
            await sparse.fetch(file.opening_blocks)
            try:
                file.publish(await file.open_lazily(sparse.data, sparse), sparse.data)
            except CacheMissError as miss:
                file.opening_blocks |= miss.blocks[sparse]
                needed_bytes = self._growth(file, miss.blocks[sparse])
                if not self._can_overdraw(needed_bytes):
                    return
                self._charge(file, needed_bytes)

    async def prefetch_hottest(self, done_without: Iterable[CachedFile[Any]]) -> bool:
        """Fill one optional file that fits, or that the policy prefers. Return whether one was filled.

        The most requested file of each rank is tried, from the highest rank down.
        """
        now_s = self._runtime.clock.monotonic_s()
        incomplete = [file for file in done_without if file.absent_bytes and file.size_bytes <= self.bytes_max]
        due = [file for file in incomplete if file.usage.count(now_s) >= PREFETCH_USES_MIN]
        due = [file for file in due if not self._is_leaving(file) and file not in self._shrinking]
        for rank in sorted({file.whole_rank for file in due}, reverse=True):
            ranked = (file for file in due if file.whole_rank is rank)
            hottest = max(ranked, key=lambda file: file.usage.count(now_s))
            victims = self._choose_displaced(hottest, incomplete, now_s)
            if victims is not None:
                return await self._prefetch(hottest, victims)
        return False

    def _choose_displaced(
        self, hottest: CachedFile[Any], incomplete: Sequence[CachedFile[Any]], now_s: float
    ) -> list[CachedFile[Any]] | None:
        """Return the files that must leave if `hottest` is filled, or None if the policy prefers them.

        Recently read blocks keep their share of the cache, unless all files in use fit.
        """
        others = [file for file in self._near if file is not hottest and file.rank is not Rank.BLOCKS]
        others = [file for file in others if not self._is_leaving(file)]
        in_use = {file for file in (*self._near, *incomplete) if file.successor is None}
        in_use = {file for file in in_use if now_s - file.usage.last_s <= IDLE_S}
        used_bytes = sum(file.size_bytes for file in in_use if not is_much_colder(file.usage, hottest.usage, now_s))
        reserved_bytes = RESERVED_SHARE * self.bytes_max if used_bytes > self.bytes_max else 0
        lacking_bytes = sum(map(_CHARGED_BYTES, others)) + hottest.size_bytes + reserved_bytes - self.bytes_max
        staying = [*others, hottest]
        victims = []
        while lacking_bytes > 0:
            victim = choose_victim(
                staying,
                lambda file: file is hottest or self._is_evictable(file),
                now_s,
                lambda file: file.size_bytes if file is hottest else file.charged_bytes,
                lambda file: file.whole_rank if file is hottest else file.rank,
            )
            if victim is None or victim is hottest:
                return None
            is_hotter = victim.usage.count(now_s) > PREFETCH_USES_RATIO_MAX * hottest.usage.count(now_s)
            if is_hotter and victim.collection_id == hottest.collection_id and now_s - victim.usage.last_s <= IDLE_S:
                return None
            staying.remove(victim)
            victims.append(victim)
            lacking_bytes -= victim.spare_bytes or victim.charged_bytes
        return victims

    async def _prefetch(self, file: CachedFile[Any], victims: Sequence[CachedFile[Any]]) -> bool:
        """Evict the victims and some blocks, and fill the file. No read waits or fails for lack of space meanwhile."""
        for victim in victims:
            self._displace(victim)
        for _ in range(PREFETCH_ROUNDS_MAX):
            self._evict_bytes(self._growth(file, None), {file: None}, only_blocks=True)
            awaited = {one for one in self._near if self._is_leaving(one)}
            await self.wait_for_shrinks()
            while any(map(self._is_leaving, awaited)):
                await self._wait_for_change()
            if self._fitting({file: None}):
                self.end(file.files, await self.bring(file.files, [file], only_if_free=True))
                break
        return not file.absent_bytes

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
        return not needed_bytes or needed_bytes <= self._room_bytes

    @property
    def _room_bytes(self) -> float:
        """The free space, with the overdraft."""
        return self.bytes_max * (1 + OVERDRAFT_SHARE) - self.resident_bytes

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
            # Waiting for another read's scan of a column costs less than losing the files that all reads need.
            pinned = [file for file in self._near if file.holder_count and file not in demand]
            scanned_bytes = sum(file.spare_bytes for file in pinned if file.rank is Rank.VECTORS)
            self._evict_bytes(needed_bytes - scanned_bytes, demand)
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
            await self._wait_for_change()

    def _evict_bytes(
        self,
        needed_bytes: int,
        demand: _Demand,
        spared: Sequence[CachedSegmentFiles] = (),
        *,
        only_blocks: bool = False,
        only_shrinks: bool = False,
    ) -> None:
        """Evict or shrink files until this much will be free. A file in `demand` at most loses its older blocks.

        Stop if the policy chooses a file of a `spared` segment, which its read would hold on to. That file is shrunk
        only if the read cannot overdraw the space, and so has to start again. With `only_shrinks`, also stop at a file
        that would leave whole.
        """

        def may_leave(file: CachedFile[Any]) -> bool:
            if file.rank is Rank.BLOCKS and demand.get(file, ()) is not None and self._may_shrink(file):
                return True
            return self._is_evictable(file) and file not in demand and not only_blocks

        lacking_bytes = self.resident_bytes + needed_bytes - self.bytes_max
        if lacking_bytes > 0:
            lacking_bytes -= sum(file.charged_bytes for file in self._near if self._is_evicted(file))
            lacking_bytes -= sum(self._shrinking.values())
        now_s = self._runtime.clock.monotonic_s()
        while lacking_bytes > 0:
            victim = choose_victim(list(self._near), may_leave, now_s, _CHARGED_BYTES, _RANK, self.bytes_max)
            if victim is None or (only_shrinks and not self._may_shrink(victim)):
                return
            if victim.rank is not Rank.BLOCKS and any(file.rank is Rank.BLOCKS for file in self._shrinking):
                return  # More blocks can go once these have.
            if victim.files in spared and (self._can_overdraw(needed_bytes) or not self._may_shrink(victim)):
                return
            lacking_bytes -= self._displace(victim)

    def _is_leaving(self, file: CachedFile[Any]) -> bool:
        return file in self._near and file in file.files.leaving

    def _is_evicted(self, file: CachedFile[Any]) -> bool:
        """Return whether the file cannot be opened again before its readers have ended."""
        return self._is_leaving(file) and file.successor is None

    def _is_open(self, file: CachedFile[Any]) -> bool:
        """Return whether new reads get the file's present copy, and none has pinned it."""
        return file.value is not None and not file.holder_count and file not in self._shrinking

    def _is_evictable(self, file: CachedFile[Any]) -> bool:
        return self._is_open(file) and not file.fetch_count

    def _may_shrink(self, file: CachedFile[Any]) -> bool:
        is_filling = file.fetch_count and file.charged_bytes == file.size_bytes
        return self._block_cache is not None and self._is_open(file) and not is_filling and file.spare_bytes > 0

    # --- shrinking --------------------------------------------------------------------------------------------------
    def _displace(self, file: CachedFile[Any]) -> int:
        """Start to shrink a file, or else evict it. Return how much space that will free."""
        self._on_full()
        is_idle = self._runtime.clock.monotonic_s() - file.usage.last_s > IDLE_S
        if not self._may_shrink(file) or (is_idle and not file.fetch_count):
            freed_bytes = file.charged_bytes
            self._remove(file)
            return freed_bytes
        self._shrinking[file] = file.spare_bytes
        self._runtime.tasks.spawn(self._shrink_or_evict(file), name=f"shrink {file.ref.key}")
        return self._shrinking[file]

    async def _shrink_or_evict(self, file: CachedFile[Any]) -> None:
        leave_profile()
        old_value = file.value
        kept_blocks = file.choose_kept_blocks(self._room_bytes)
        copied_bytes = BLOCK_BYTES * len(kept_blocks)  # Both copies exist until the end.
        self.resident_bytes += copied_bytes
        self._shrinking[file] += copied_bytes
        try:
            # A read that needs the file reports what is wrong with it.
            with suppress(ElanusError), isolate_errors(self._runtime.tasks, f"shrinking {file.ref.key}"):
                await self._shrink(file, kept_blocks)
        finally:
            self.resident_bytes -= copied_bytes
            del self._shrinking[file]
            if file.value is old_value:
                self._remove(file)
            self._changed.set()

    async def _shrink(self, file: CachedFile[Any], kept_blocks: set[int]) -> None:
        """Give new reads a copy with only `kept_blocks` if possible, and retire the old one."""
        assert self._block_cache is not None and file.open_lazily is not None
        old_value = file.value
        sparse = None if old_value is None else await self._block_cache.shrink(file.ref, kept_blocks)
        if sparse is None:
            return
        value = await retry_after_misses(partial(file.open_lazily, sparse.data, sparse))
        while file.holder_count:  # Rule 3.
            await self._wait_for_change()
        if file.value is not old_value or sparse.present_bytes >= file.charged_bytes:  # It was dropped, or must be.
            return
        self._on_full()
        retired = CachedFile(file.files, file.ref, file.open, stays=False)
        retired.successor, retired.value, retired.sparse = file, file.value, file.sparse
        retired.open_lazily, retired.is_read_by_row = file.open_lazily, file.is_read_by_row
        file.publish(value, sparse.data)
        file.sparse = sparse
        old_bytes = file.charged_bytes
        self._charge(file, sparse.present_bytes - old_bytes)
        if file.files.works:
            self._charge(retired, old_bytes)
            self._shrinking[retired] = old_bytes
            file.files.leaving[retired] = set(file.files.works)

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
            file.value = file.data = None
            if file.files.works:
                file.files.leaving[file] = set(file.files.works)
                return
        self._free(file)

    def _free(self, file: CachedFile[Any]) -> None:
        del self._near[file]
        if file.successor is not None:
            del self._shrinking[file]
            file.value = None
        self.resident_bytes -= file.charged_bytes
        file.charged_bytes = 0
        self._unpin(file)

    def _unpin(self, file: CachedFile[Any]) -> None:
        file.sparse = None
        if self._lender is not None and file.is_lent:
            file.is_lent = False
            self._lender.give_back(file.ref)
        self._changed.set()
