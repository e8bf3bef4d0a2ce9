"""The handles through which readers get a segment's cached files.

A `CachedFile` describes a file, and holds the opened value that new reads get. The space of its copies is in `ledger`,
and `file_cache` fetches them.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Protocol

from elanus.base.cache_miss import CacheMissError
from elanus.base.thresholds import Thresholds
from elanus.model.segment import FileRef
from elanus.objects.block_checksums import BlockVerifier, body_bytes
from elanus.objects.sparse_copy import SparseCopy

HALF_LIFE_S: Final = 600.0
"""Half-life of a file's use count."""

type Opener[T] = Callable[[memoryview], Awaitable[T]]
type LazyOpener[T] = Callable[[memoryview, BlockVerifier], Awaitable[T]]
type Demand = Mapping[CachedFile[Any], set[int] | None]
"""Files to open, each with the blocks to fetch, or None for all."""


class FileNotResidentError(CacheMissError):
    """Cache miss: the requested file is not resident. `CachedSegmentFiles.read` handles it."""

    def __init__(self, file: CachedFile[Any]) -> None:
        super().__init__(f"{file.ref.key} is away", {file: set()})
        self.file = file


class Usage:
    """Exponentially decaying use count of a file. It survives eviction."""

    __slots__ = ("_count", "last_s")

    def __init__(self, now_s: float) -> None:
        self._count = 0.0
        self.last_s = now_s

    def note(self, now_s: float, uses: int = 1) -> None:
        """Record `uses` at `now_s`. A prefetch passes 0."""
        self._count = self.count(now_s) + uses
        self.last_s = now_s

    def count(self, now_s: float) -> float:
        """Return the decayed use count at `now_s`."""
        return self._count * math.exp2((self.last_s - now_s) / HALF_LIFE_S)


class CachedFile[T]:
    """One file of a segment. Threads may use `get`, `request`, `value` and `absent_bytes`."""

    __slots__ = (
        "code_bytes",
        "data",
        "files",
        "is_postings",
        "is_read_by_row",
        "is_used",
        "is_viewed",
        "may_be_sparse",
        "may_leave",
        "miss_count",
        "open",
        "open_lazily",
        "opening_blocks",
        "ref",
        "sparse",
        "stays",
        "tail_bytes",
        "usage",
        "value",
    )

    def __init__(self, files: CachedSegmentFiles, ref: FileRef, open: Opener[T], *, stays: bool) -> None:
        self.files = files
        self.ref = ref
        self.open = open
        self.open_lazily: LazyOpener[T] | None = None
        self.stays = stays
        """Whether `value` is a copy in process memory, which needs no cache space."""
        self.is_viewed = not stays
        """Whether `value` views the mapped file. Otherwise nothing may keep the mapping."""
        self.may_leave = files.file_cache.is_limited and not stays
        """Whether the file can be evicted."""
        self.may_be_sparse = ref.size_bytes > files.file_cache.thresholds.whole_file_bytes_max
        self.is_read_by_row = False
        """Whether searches read only a few rows of the file."""
        self.is_postings = False
        """Whether those rows are the posting lists of an index, of which each search reads several."""
        self.code_bytes = 0
        """The size of the part before a graph's footer that can serve its searches alone; 0 if there is none."""
        self.opening_blocks: set[int] = set()
        """The blocks that `open_lazily` is known to read."""
        self.tail_bytes = 0
        """The size of the block checksums and the footer, or of all of a file that has no block checksums."""

        self.usage = Usage(0.0)
        self.is_used = False
        self.miss_count = 0
        """Number of times that a read had to wait for the file."""

        self.value: T | None = None
        self.data: memoryview | None = None
        """The bytes that `value` views."""
        self.sparse: SparseCopy | None = None
        """Which blocks of `data` are present; None if all are."""

    def publish(self, value: T, data: memoryview, sparse: SparseCopy | None = None) -> None:
        """Give new reads the opened file, which was made from `data`."""
        self.sparse = sparse
        self.value = value
        self.data = data if self.is_viewed else None
        if self.may_leave and self.open_lazily is not None:
            self.tail_bytes = self.size_bytes - body_bytes(data)

    def withdraw(self) -> None:
        """Make the file a miss for new reads. Reads in flight keep what they have."""
        self.value = self.data = self.sparse = None

    def close(self) -> None:
        """Have the next read open a file of a local store again. Reads in flight keep what they have."""
        self.files.file_cache.retire(self)
        self.withdraw()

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


class SegmentFileCache(Protocol):
    """What the handles need of `file_cache.FileCache`, which documents it."""

    copied_bytes: int
    thresholds: Thresholds

    @property
    def is_limited(self) -> bool: ...
    def opens_sparse(self, file: CachedFile[Any]) -> bool: ...
    async def read[R](self, files: CachedSegmentFiles, work: Callable[[], Awaitable[R]]) -> R: ...
    async def warm(self, files: CachedSegmentFiles, demand: Demand) -> None: ...
    def evict(self, file: CachedFile[Any]) -> None: ...
    def retire(self, file: CachedFile[Any]) -> None: ...
    def evict_dropped(self, files: CachedSegmentFiles) -> None: ...


class CachedSegmentFiles:
    """The cached files of one segment."""

    def __init__(self, file_cache: SegmentFileCache, collection_id: int) -> None:
        self.file_cache = file_cache
        self.collection_id = collection_id
        self.all: list[CachedFile[Any]] = []
        self.dropped: list[CachedFile[Any]] = []
        """The files that have left the segment, and may still take space."""
        self.was_read = False
        """Whether a client's read has started with this segment."""

    def add[T](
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

    async def read[R](self, work: Callable[[], Awaitable[R]]) -> R:
        """Return the result of `work`, rerunning it after each miss of a file or of blocks.

        `work` may read any file of the segment, but must not await another `read`. Raises CorruptedError,
        ObjectNotFoundError or StorageError if a fetch fails.
        """
        return await self.file_cache.read(self, work)

    async def warm(self, files: Sequence[CachedFile[Any]]) -> None:
        """Open and fill the files that fit without evicting others. Raises the same errors as `read`."""
        await self.file_cache.warm(self, dict.fromkeys(files))

    async def open_sparse(self, files: Sequence[CachedFile[Any]]) -> None:
        """Like `warm`, but fetch only what opening needs, and skip the files that would come whole."""
        if demand := {file: set[int]() for file in files if self.file_cache.opens_sparse(file)}:
            await self.file_cache.warm(self, demand)
