"""Verified copies of the files that manifests list, from one object store to another or within one."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from elanus.base.crc32 import crc32
from elanus.base.errors import CorruptedError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.model.segment import FileRef
from elanus.objects.checksums import is_intact, map_verified
from elanus.objects.store import CopyingStore, ObjectStore, put_stream
from elanus.objects.transfers import RANGE_BYTES, TransferWindow, is_local

STREAMED_BYTES_MIN: Final = 256 * MIB
"""A file of this size is copied as a stream. A smaller one is held in memory, and gets a conditional put."""
CHUNKS_AT_ONCE: Final = 16
"""The chunks that a stream reads concurrently, and holds."""

ReadChunk = Callable[[], Awaitable[bytes]]


async def stream_file(runtime: Runtime, reads: Sequence[ReadChunk], file: FileRef, target: ObjectStore) -> None:
    """Store the consecutive chunks that `reads` return under the file's key, holding only a few at a time.

    Raises CorruptedError, and stores nothing, unless they have the file's size and checksum.
    """

    async def read_chunks() -> AsyncIterator[bytes]:
        size_bytes = state = 0
        for start in range(0, len(reads), CHUNKS_AT_ONCE):
            for chunk in await TransferWindow().map(lambda read: read(), reads[start : start + CHUNKS_AT_ONCE]):
                size_bytes += len(chunk)
                state = await runtime.compute.run_io(crc32, chunk, state)
                yield chunk
        if (size_bytes, state) != (file.size_bytes, file.checksum):
            raise CorruptedError(f"{file.key} fails its checksum: the source's copy is damaged")

    await put_stream(target, file.key, file.size_bytes, read_chunks)


def list_range_reads(read: Callable[[int, int], Awaitable[bytes]], size_bytes: int) -> list[ReadChunk]:
    """Return the reads of a whole file, of which `read` returns the range with an offset and a length."""
    offsets = range(0, size_bytes, RANGE_BYTES)
    return [partial(read, offset, min(RANGE_BYTES, size_bytes - offset)) for offset in offsets]


async def copy_file(
    runtime: Runtime, source: ObjectStore, file: FileRef, target: ObjectStore, key: str, *, is_trusted: bool = False
) -> None:
    """Copy a file to `key`, verifying it on the way. Raises CorruptedError, and the errors of `ObjectStore.put`.

    Within one store, a file that `is_trusted` is linked or copied by the store itself if it can, and then not read.
    """
    if is_trusted and source is target and isinstance(target, CopyingStore) and await target.try_copy(file, key):
        return
    if file.size_bytes < STREAMED_BYTES_MIN or is_local(source):
        await target.put(key, await map_verified(runtime, source, file))
    else:
        reads = list_range_reads(partial(source.get_range, file.key), file.size_bytes)
        await stream_file(runtime, reads, msgspec.structs.replace(file, key=key), target)


async def ensure_copy(runtime: Runtime, source: ObjectStore, file: FileRef, target: ObjectStore, key: str) -> bool:
    """Like `copy_file`, for a target that no server verifies: the copy is read back, and so is one that exists.

    Returns whether the file had to be copied. Raises ObjectExistsError if the key holds other bytes.
    """
    copy = msgspec.structs.replace(file, key=key)
    if await is_intact(runtime, target, copy):
        return False
    await copy_file(runtime, source, file, target, key)
    if not await is_intact(runtime, target, copy):
        raise CorruptedError(f"{key} does not read back as it was written")
    return True
