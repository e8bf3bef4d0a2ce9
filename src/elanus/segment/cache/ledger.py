"""The copies of cached files, their states and the space that they take. It does no I/O: callers report what happens.

            begin_fetch             publish           begin_shrink
    (none) ────────────> OPENING ────────────> OPEN ───────────────> SHRINKING
                            │                  │  ^                      │
                            │           retire │  └─ a smaller copy ─────┤ replace
                     settle │                  v                         │ or retire
                            │               RETIRED <────────────────────┘
                            v                  │
                          FREED <──────────────┘ end_read of its last viewer

A file has at most one *current* copy. A RETIRED copy is either *evicted*, and stays current, so that the file cannot be
opened again before it is FREED; or it is *replaced* by a smaller one. `settle` frees a copy that failed to open, and
one whose value needs no cache space. `check` tests these invariants:

1. `resident_bytes` is the sum of the copies' charges, and of the space that shrinks have reserved.
2. New reads get a file's value exactly while its current copy is OPEN or SHRINKING, or if the value needs no copy.
3. A RETIRED copy has a viewer: a read of its segment that was in flight at that time, or its own shrink. No other has.
4. A file's pins are those of the reads in flight. They are the file's, so they outlast a copy that failed to open.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from elanus.base.cache_miss import CacheMissError
from elanus.base.errors import InvariantError
from elanus.objects.sparse_copy import SparseCopy
from elanus.segment.cache.files import CachedFile, CachedSegmentFiles, Usage


class CopyState(Enum):
    """Where a copy is in the module's diagram."""

    OPENING = auto()
    OPEN = auto()
    SHRINKING = auto()
    RETIRED = auto()
    FREED = auto()


@dataclass(slots=True, eq=False)
class FileCopy:
    """What the cache holds of a file, or has reserved for it."""

    file: CachedFile[Any]
    state: CopyState = CopyState.OPENING
    charged_bytes: int = 0
    """The space that the copy occupies, with what its fetches in flight have reserved."""
    fetch_count: int = 0
    freeing_bytes: int = 0
    """The space that will be free once the copy has shrunk, or its viewers have ended."""
    shrink_bytes: int | None = None
    """While a shrink runs, the space that it has reserved for the smaller copy."""
    viewer_count: int = 0
    sparse: SparseCopy | None = None
    is_lent: bool = False
    """Whether the copy holds the file's pin in the disk cache."""
    opening: asyncio.Future[None] | None = None
    """The outcome of the attempt to open the file, while it runs."""

    @property
    def collection_id(self) -> int:
        return self.file.collection_id

    @property
    def size_bytes(self) -> int:
        return self.file.size_bytes

    @property
    def usage(self) -> Usage:
        return self.file.usage


@dataclass(slots=True, eq=False)
class ReadAttempt:
    """One attempt to read a segment. Until it ends, it pins files, and may view some retired copies."""

    pinned: list[CachedFile[Any]] = field(default_factory=list)
    retired: list[FileCopy] = field(default_factory=list)
    scanned_bytes: int = 0
    """What it has been admitted for by `scans.ScanQueue`."""


class SplitMiss(NamedTuple):
    """The blocks of a cache miss by their source: open or absent files, retired copies, and any other."""

    files: dict[CachedFile[Any], set[int]]
    retired: dict[FileCopy, set[int]]
    foreign: dict[Any, set[int]]


class CacheLedger:
    """Owns all charges of one file cache. `on_free` is called with each copy that has become FREED.

    Unless the cache `is_limited`, its files are mapped from a local store, and stay readable without a copy.
    """

    def __init__(self, *, is_limited: bool, on_free: Callable[[FileCopy], None]) -> None:
        self._is_limited = is_limited
        self._on_free = on_free
        self.resident_bytes = 0
        """The cache space that copies occupy or have reserved."""
        self.current: dict[CachedFile[Any], FileCopy] = {}
        """Each file's current copy, in the order in which the files arrived."""
        self._replaced: dict[FileCopy, None] = {}
        self._reads: dict[CachedSegmentFiles, set[ReadAttempt]] = {}
        self._pins = Counter[CachedFile[Any]]()

    # --- questions --------------------------------------------------------------------------------------------------
    @property
    def copies(self) -> list[FileCopy]:
        """All copies that take space: the current ones, and then the replaced ones."""
        return [*self.current.values(), *self._replaced]

    def list_shrinking(self) -> list[FileCopy]:
        """Return the copies whose shrink has not freed its space yet."""
        return [*(copy for copy in self.current.values() if copy.state is CopyState.SHRINKING), *self._replaced]

    def charge_of(self, file: CachedFile[Any]) -> int:
        """Return the charge of the file's current copy."""
        copy = self.current.get(file)
        return 0 if copy is None else copy.charged_bytes

    def state_of(self, file: CachedFile[Any]) -> CopyState:
        """Return the state of the file's current copy; FREED if it has none."""
        copy = self.current.get(file)
        return CopyState.FREED if copy is None else copy.state

    def is_evicted(self, file: CachedFile[Any]) -> bool:
        """Return whether the file cannot be opened again before some reads have ended."""
        return self.state_of(file) is CopyState.RETIRED

    def is_pinned(self, file: CachedFile[Any]) -> bool:
        return file in self._pins

    def is_read(self, files: CachedSegmentFiles) -> bool:
        """Return whether a read of the segment is in flight."""
        return files in self._reads

    def split_miss(self, miss: CacheMissError, segments: Iterable[CachedSegmentFiles]) -> SplitMiss:
        """Sort the blocks that a read of these segments has missed by their source, and count the files' misses."""
        files = (file for own in segments for file in (*own.dropped, *own.all))
        owners = {copy.sparse: copy for copy in (*filter(None, map(self.current.get, files)), *self._replaced)}
        split = SplitMiss({}, {}, {})
        for source, blocks in miss.blocks.items():
            if isinstance(source, CachedFile):
                source.miss_count += 1
                split.files.setdefault(source, set())
            elif (copy := owners.get(source)) is None:
                split.foreign[source] = blocks
            elif copy.state is CopyState.RETIRED:
                split.retired[copy] = blocks
            else:
                split.files[copy.file] = blocks
        return split

    # --- reads ------------------------------------------------------------------------------------------------------
    def begin_read(self, files: CachedSegmentFiles) -> ReadAttempt:
        """Register a read, which may view every copy that the segment has until the read ends."""
        attempt = ReadAttempt()
        self._reads.setdefault(files, set()).add(attempt)
        return attempt

    def pin(self, attempt: ReadAttempt, files: Collection[CachedFile[Any]]) -> None:
        """Keep these files from being evicted or shrunk until the read ends."""
        attempt.pinned += files
        self._pins.update(iter(files))

    def end_read(self, files: CachedSegmentFiles, attempt: ReadAttempt) -> None:
        """Release the read's pins, and free the retired copies that only it could view."""
        reads = self._reads[files]
        reads.remove(attempt)
        if not reads:
            del self._reads[files]
        for file in attempt.pinned:
            self._pins[file] -= 1
            if not self._pins[file]:
                del self._pins[file]
        for copy in attempt.retired:
            self._end_view(copy)

    # --- fetches ----------------------------------------------------------------------------------------------------
    def find_or_add(self, file: CachedFile[Any], now_s: float) -> FileCopy:
        """Return the file's current copy. A new one needs a `begin_fetch` at once."""
        if file not in self.current:
            file.usage.note(now_s, 0)
            self.current[file] = FileCopy(file)
        return self.current[file]

    def begin_fetch(self, copy: FileCopy, reserved_bytes: int) -> None:
        """Reserve the space of a fetch, and keep the copy from being evicted until `end_fetch`."""
        copy.fetch_count += 1
        self.charge(copy, reserved_bytes)

    def end_fetch(self, copy: FileCopy) -> None:
        copy.fetch_count -= 1
        self.settle(copy)

    def charge(self, copy: FileCopy, added_bytes: int) -> None:
        copy.charged_bytes += added_bytes
        self.resident_bytes += added_bytes

    def publish(self, copy: FileCopy, value: object, data: memoryview) -> None:
        """Give new reads the `value` that was opened from the copy's `data`."""
        copy.file.publish(value, data, copy.sparse)
        copy.state = CopyState.OPEN

    def settle(self, copy: FileCopy) -> None:
        """Unless a fetch is in flight, replace the copy's reservations by the space that it takes."""
        if copy.fetch_count or copy.opening is not None or copy.state in (CopyState.RETIRED, CopyState.FREED):
            return
        file = copy.file
        if file.value is None or file.stays:
            self._free(copy)
        else:
            self.charge(copy, file.size_bytes - file.absent_bytes - copy.charged_bytes)

    # --- shrinks and evictions --------------------------------------------------------------------------------------
    def begin_shrink(self, copy: FileCopy, freeing_bytes: int) -> None:
        """Note that a shrink, which lasts until `end_shrink`, will free about this much."""
        copy.state = CopyState.SHRINKING
        copy.freeing_bytes = freeing_bytes
        copy.shrink_bytes = 0

    def reserve_shrink(self, copy: FileCopy, size_bytes: int) -> None:
        """Reserve the space of the smaller copy, which exists beside the old one."""
        copy.shrink_bytes = size_bytes
        copy.freeing_bytes += size_bytes
        self.resident_bytes += size_bytes

    def replace(self, copy: FileCopy, value: object, sparse: SparseCopy) -> None:
        """Retire a SHRINKING copy, and give new reads the `value` that was opened from the smaller copy `sparse`."""
        smaller = self.current[copy.file] = FileCopy(copy.file, sparse=sparse, is_lent=copy.is_lent)
        self.charge(smaller, sparse.present_bytes)
        self.publish(smaller, value, sparse.data)
        copy.is_lent = False
        self._replaced[copy] = None
        self._await_viewers(copy)

    def end_shrink(self, copy: FileCopy) -> None:
        """Release the shrink's reservation. A copy that was not replaced is evicted."""
        self.retire(copy)
        assert copy.shrink_bytes is not None
        self.resident_bytes -= copy.shrink_bytes
        copy.shrink_bytes = None
        self._end_view(copy)

    def retire(self, copy: FileCopy) -> None:
        """Evict the copy if it is OPEN or SHRINKING."""
        if copy.state not in (CopyState.OPEN, CopyState.SHRINKING):
            return
        if self._is_limited:
            copy.file.withdraw()
            self._await_viewers(copy)
        else:
            self._free(copy)

    def _await_viewers(self, copy: FileCopy) -> None:
        reads = self._reads.get(copy.file.files, ())
        for attempt in reads:
            attempt.retired.append(copy)
        copy.state = CopyState.RETIRED
        copy.freeing_bytes = copy.charged_bytes
        copy.viewer_count = len(reads) + (copy.shrink_bytes is not None)
        if not copy.viewer_count:
            self._free(copy)

    def _end_view(self, copy: FileCopy) -> None:
        copy.viewer_count -= 1
        if not copy.viewer_count:
            self._free(copy)

    def _free(self, copy: FileCopy) -> None:
        if copy in self._replaced:
            del self._replaced[copy]
        else:
            del self.current[copy.file]
        self.charge(copy, -copy.charged_bytes)
        copy.state = CopyState.FREED
        copy.sparse = None
        self._on_free(copy)

    def check(self) -> None:
        """Raise InvariantError if one of the module's invariants is broken."""
        copies = self.copies
        attempts = [attempt for reads in self._reads.values() for attempt in reads]
        charged_bytes = sum(copy.charged_bytes + (copy.shrink_bytes or 0) for copy in copies)
        _require(self.resident_bytes == charged_bytes, "the charges do not add up")
        for file, copy in self.current.items():
            is_open = copy.state in (CopyState.OPEN, CopyState.SHRINKING)
            _require(is_open == (file.value is not None), f"{file.ref.key} is {copy.state.name}, unlike its value")
            _require(not is_open or file.sparse is copy.sparse, f"reads get another copy of {file.ref.key}")
        views = Counter(copy for attempt in attempts for copy in attempt.retired)
        views.update(copy for copy in copies if copy.state is CopyState.RETIRED and copy.shrink_bytes is not None)
        retired = {copy: copy.viewer_count for copy in copies if copy.state is CopyState.RETIRED}
        _require(dict(views) == retired, "the retired copies are not those that have viewers")
        _require(self._pins == Counter(file for attempt in attempts for file in attempt.pinned), "a pin has leaked")


def _require(holds: bool, fault: str) -> None:
    if not holds:
        raise InvariantError(f"file cache: {fault}")
