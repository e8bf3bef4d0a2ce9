"""The range reads of release 0.2.0, as a source of blocks for `CachedSegmentFiles.read`.

A chunk is a run of consecutive rows. Chunk checksums are computed while the whole, verified file is resident, and every
range read is checked against them. A chunk lives as long as a reader holds it; a bounded LRU cache retains recently
used chunks beyond that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final
from weakref import WeakValueDictionary

import numpy as np
import numpy.typing as npt

from elanus.base.cache_miss import CacheMissError
from elanus.base.crc32 import crc32
from elanus.base.errors import CorruptedError
from elanus.base.limits import KIB, MIB
from elanus.base.lru import LruCache
from elanus.base.process.memory_budget import MemoryBudget
from elanus.index.vectors import Stored
from elanus.model.columns import Rows
from elanus.model.segment import FileRef
from elanus.objects.store import ObjectStore
from elanus.segment.cache.files import FileNotResidentError

CHUNK_BYTES: Final = 16 * KIB
"""Chunk size. Nearest neighbours are rarely adjacent in a file, so larger chunks would waste reads."""
CHUNK_CACHE_BYTES_MAX: Final = 32 * MIB
ROWS_SHARE_MAX: Final = 1 / 16
"""Largest fraction of a file's rows to read by range. Beyond it, fetching the whole file is faster."""


class VectorChunk:
    """A chunk of consecutive vectors in their stored type."""

    __slots__ = ("__weakref__", "values")

    def __init__(self, values: Stored) -> None:
        self.values = values


class VectorChunkCache(LruCache[VectorChunk, VectorChunk]):
    """LRU cache of vector chunks, shared by all files."""

    def __init__(self, bytes_max: int = CHUNK_CACHE_BYTES_MAX, budget: MemoryBudget | None = None) -> None:
        super().__init__(bytes_max=bytes_max, budget=budget)

    def keep(self, chunks: Sequence[VectorChunk]) -> None:
        """Mark the chunks as recently used and evict down to the limit."""
        for chunk in chunks:
            if self.get(chunk) is None:
                self.put(chunk, chunk, chunk.values.nbytes)


class RowsNotResidentError(CacheMissError):
    """Cache miss: the requested rows are not in memory. `file_cache.CachedSegmentFiles.read` handles it."""

    def __init__(self, rows: RemoteRows, numbers: Sequence[int]) -> None:
        super().__init__(f"{len(numbers)} chunks of {rows.file.key} are not cached", {rows: set(numbers)})
        self.rows = rows
        self.numbers = numbers


class RemoteRows:
    """Range reader for one vector file, created from the resident file `data` and its dense column `values`."""

    def __init__(
        self, objects: ObjectStore, cached: VectorChunkCache, file: FileRef, data: memoryview, values: Stored
    ) -> None:
        self.file = file
        self._objects = objects
        self._cache = cached
        self._dtype, self._shape = values.dtype, values.shape
        self._start = values.ctypes.data - np.frombuffer(data, np.uint8).ctypes.data
        self._row_bytes = int(values.dtype.itemsize * values.shape[1])
        self._chunk_rows = max(1, CHUNK_BYTES // self._row_bytes)
        chunks = (values[start : start + self._chunk_rows] for start in range(0, len(values), self._chunk_rows))
        self._checksums = np.fromiter((crc32(chunk.data) for chunk in chunks), np.uint32)
        self._chunks: WeakValueDictionary[int, VectorChunk] = WeakValueDictionary()

    def are_few(self, rows: Rows) -> bool:
        """Return whether range reads of these rows are faster than fetching the file."""
        return bool(len(rows) <= ROWS_SHARE_MAX * self._shape[0])

    def take(self, rows: Rows) -> Stored:
        """Return the vectors of these rows. Thread-safe. Raises RowsNotResidentError if a chunk is not fetched yet."""
        numbers, positions = np.unique(rows // self._chunk_rows, return_inverse=True)
        chunks = [self._chunks.get(number) for number in numbers.tolist()]
        found = [chunk for chunk in chunks if chunk is not None]
        if len(found) < len(chunks):
            raise RowsNotResidentError(self, numbers.tolist())
        out: npt.NDArray[Any] = np.empty((len(rows), self._shape[1]), self._dtype)
        order = np.argsort(positions, kind="stable")
        bounds = np.searchsorted(positions[order], np.arange(len(found) + 1))
        for chunk, first, last in zip(found, bounds[:-1], bounds[1:], strict=True):
            at = order[first:last]
            out[at] = chunk.values[rows[at] % self._chunk_rows]
        return out

    async def fetch(self, numbers: Sequence[int]) -> Sequence[VectorChunk]:
        """Fetch and return these chunks; the caller must hold them while it needs them.

        Raises CorruptedError on a checksum mismatch, and the object store's errors.
        """
        found = [self._chunks.get(number) for number in numbers]
        missing = [number for number, chunk in zip(numbers, found, strict=True) if chunk is None]
        fetched = await asyncio.gather(*(self._fetch(number) for number in missing))
        chunks = [*(chunk for chunk in found if chunk is not None), *fetched]
        self._cache.keep(chunks)
        return chunks

    async def _fetch(self, number: int) -> VectorChunk:
        first = number * self._chunk_rows
        count = min(self._chunk_rows, self._shape[0] - first)
        start = self._start + first * self._row_bytes
        data = await self._objects.get_range(self.file.key, start, count * self._row_bytes)
        if len(data) != count * self._row_bytes or crc32(data) != self._checksums[number]:
            raise CorruptedError(f"{self.file.key} is damaged at byte {start}")
        # A concurrent read may have fetched the chunk meanwhile and hold that instance.
        return self._chunks.setdefault(number, VectorChunk(np.frombuffer(data, self._dtype).reshape(count, -1)))


NO_ROWS: Final[dict[int, RemoteRows]] = {}
NOT_RESIDENT: Final = (FileNotResidentError, RowsNotResidentError)
chunk_cache = property(lambda self: vars(self).setdefault("_chunk_cache", VectorChunkCache()))
