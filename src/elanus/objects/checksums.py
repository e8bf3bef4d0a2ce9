"""Checksummed writes and reads of the files that manifests list by key, length and CRC-32 (zlib's polynomial).

Bytes are verified before they are used, so corruption raises an error and never causes a wrong result: a whole file
here, or a large one block by block (`block_checksums`). Checksums of all but small files are computed
off the event loop.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

import numpy as np
import numpy.typing as npt

from elanus.base.crc32 import crc32
from elanus.base.errors import CorruptedError, DiskFullError
from elanus.base.limits import KIB, MIB
from elanus.base.runtime.interfaces import ReadFile, Runtime
from elanus.base.thresholds import DEFAULT_THRESHOLDS
from elanus.model.segment import FileRef
from elanus.objects.block_checksums import BlockVerifier, add_block_checksums
from elanus.objects.sparse_copy import is_block_cache, retry_after_misses
from elanus.objects.store import Content, ObjectNotFoundError, ObjectStore, buffers, size_of

T = TypeVar("T")

INLINE_BYTES_MAX: Final = 64 * KIB
"""Up to this size, computing a checksum is cheaper than switching threads."""
READ_BYTES: Final = 8 * MIB
LOCAL_READ_BYTES: Final = MIB
"""Below malloc's threshold for `mmap`, so that each chunk reuses the pages of the one before."""
WHOLE_BYTES_MAX: Final = DEFAULT_THRESHOLDS.whole_file_bytes_max


def checksum(data: Content) -> int:
    """Return the CRC-32 of the concatenated buffers. Runs at several GB/s."""
    if isinstance(data, bytes | memoryview):
        return crc32(data)
    state = 0
    for view in buffers(data):
        state = crc32(view, state)
    return state


async def write_file(runtime: Runtime, store: ObjectStore, key: str, data: Content) -> FileRef:
    """Store the object and return its reference for a manifest. Raises the same errors as `ObjectStore.put`."""
    ref = FileRef(key, size_of(data), await _checksum(runtime, data))
    await store.put(key, data)
    return ref


async def write_with_block_checksums(runtime: Runtime, store: ObjectStore, key: str, data: Content) -> FileRef:
    """Like `write_file`, for a Parquet, Arrow or index file that is to be verified by block."""
    parts, whole = await runtime.compute.run_io(add_block_checksums, data)
    await store.put(key, parts)
    return FileRef(key, size_of(parts), whole)


async def write_mappable(runtime: Runtime, store: ObjectStore, key: str, data: Content) -> FileRef:
    """Store a Parquet, Arrow or index file, with block checksums if it is large."""
    write = write_with_block_checksums if size_of(data) > runtime.thresholds.whole_file_bytes_max else write_file
    return await write(runtime, store, key, data)


async def map_lazily(runtime: Runtime, store: ObjectStore, ref: FileRef) -> tuple[memoryview, BlockVerifier | None]:
    """Return the object as read-only memory, and the verifier that must precede every use; None if all is verified.

    Raises CorruptedError or ObjectNotFoundError.
    """
    if ref.size_bytes > runtime.thresholds.whole_file_bytes_max:
        data = await store.map(ref.key)
        if (verifier := await runtime.compute.run_io(BlockVerifier.open, ref, data)) is not None:
            return data, verifier
    return await map_verified(runtime, store, ref), None


async def read_by_block(
    runtime: Runtime,
    store: ObjectStore,
    ref: FileRef,
    read: Callable[[memoryview, BlockVerifier | None], Awaitable[T]],
) -> T:
    """Return the result of `read`, which gets what `map_lazily` returns and is repeated after each cache miss.

    Of a remote object, only the blocks that it verifies are fetched.
    """
    if not is_block_cache(store):
        return await read(*await map_lazily(runtime, store, ref))
    with suppress(DiskFullError):  # The whole object can still be served from memory.
        if (
            ref.size_bytes > runtime.thresholds.whole_file_bytes_max
            and (copy := await store.lend_sparse(ref)) is not None
        ):
            try:
                return await retry_after_misses(partial(read, copy.data, copy))
            finally:
                store.give_back(ref)
    return await read(await map_verified(runtime, store, ref), None)


async def read_verified(runtime: Runtime, store: ObjectStore, ref: FileRef) -> bytes:
    """Return the object's bytes. Raises CorruptedError on a checksum mismatch, or ObjectNotFoundError."""
    data = await (store.get_file(ref) if is_block_cache(store) else store.get(ref.key))
    await _verify(runtime, ref, data)
    return data


async def map_verified(runtime: Runtime, store: ObjectStore, ref: FileRef) -> memoryview:
    """Verify the object and return it as read-only memory. Raises CorruptedError or ObjectNotFoundError.

    A large object is verified with chunked reads, not through the mapping. The bytes end up in the OS page cache, and
    only pages touched later count as this process's memory.
    """
    if is_block_cache(store):
        data = await store.lend(ref)
        store.give_back(ref)
        return data
    data = await store.map(ref.key)
    _check_size(ref, len(data))
    if ref.size_bytes <= INLINE_BYTES_MAX:
        _check_checksum(ref, checksum(data))
        return data
    state, chunk_bytes = 0, _chunk_bytes(store, ref)
    for offset in range(0, ref.size_bytes, chunk_bytes):
        chunk = await store.get_range(ref.key, offset, chunk_bytes)
        state = await runtime.compute.run_io(crc32, chunk, state)
    _check_checksum(ref, state)
    return data


async def verify_file(runtime: Runtime, store: ObjectStore, ref: FileRef, bytes_per_s: int = 0) -> None:
    """Read the object in chunks, at most at `bytes_per_s` unless that is 0.

    Raises CorruptedError if its size or checksum differs from `ref`, and ObjectNotFoundError if it is missing.
    """
    state = size_bytes = 0
    chunk_bytes = _chunk_bytes(store, ref)
    while True:
        chunk = await store.get_range(ref.key, size_bytes, chunk_bytes)
        state = await runtime.compute.run_io(crc32, chunk, state)
        size_bytes += len(chunk)
        if bytes_per_s:
            await runtime.clock.sleep(len(chunk) / bytes_per_s)
        if len(chunk) < chunk_bytes:
            break
    _check_size(ref, size_bytes)
    _check_checksum(ref, state)


async def is_intact(runtime: Runtime, store: ObjectStore, file: FileRef) -> bool:
    """Return whether the object exists with the expected size and checksum."""
    info = await store.stat(file.key)
    if info is None or info.size_bytes != file.size_bytes:
        return False
    state = 0
    for offset in range(0, file.size_bytes, READ_BYTES):
        chunk = await store.get_range(file.key, offset, READ_BYTES)
        state = await runtime.compute.run_io(crc32, chunk, state)
    return state == file.checksum


async def read_private_copy(runtime: Runtime, store: ObjectStore, ref: FileRef) -> npt.NDArray[np.uint8]:
    """Return a verified, private, writable copy of the object. Raises CorruptedError or ObjectNotFoundError."""
    if not is_block_cache(store):
        _check_size(ref, len(await store.map(ref.key)))
        return await _copy_in_chunks(runtime, store, ref)
    await store.lend(ref)
    try:
        return await _copy_in_chunks(runtime, store, ref)
    finally:
        store.give_back(ref)


async def _copy_in_chunks(runtime: Runtime, store: ObjectStore, ref: FileRef) -> npt.NDArray[np.uint8]:
    own, state = np.empty(ref.size_bytes, np.uint8), 0

    def take(chunk: bytes, offset: int, state: int) -> int:
        own[offset : offset + len(chunk)] = np.frombuffer(chunk, np.uint8)
        return crc32(chunk, state)

    chunk_bytes = _chunk_bytes(store, ref)
    for offset in range(0, ref.size_bytes, chunk_bytes):
        chunk = await store.get_range(ref.key, offset, chunk_bytes)
        state = await runtime.compute.run_io(take, chunk, offset, state)
    _check_checksum(ref, state)
    return own


async def open_local(runtime: Runtime, store: ObjectStore, ref: FileRef) -> ReadFile | None:
    """Open the object's local file, if it has one, without verifying it. Raises ObjectNotFoundError."""
    path = store.local_path(ref.key)
    if path is None:
        return None
    try:
        return await runtime.compute.run_io(runtime.files.open, path)
    except FileNotFoundError:
        raise ObjectNotFoundError(f"object {ref.key} not found") from None


def _chunk_bytes(store: ObjectStore, ref: FileRef) -> int:
    """Return how much of the object to read at a time. A cached copy may be evicted meanwhile."""
    is_local = not is_block_cache(store) and store.local_path(ref.key) is not None
    return min(READ_BYTES, LOCAL_READ_BYTES) if is_local else READ_BYTES


async def _checksum(runtime: Runtime, data: Content) -> int:
    if size_of(data) <= INLINE_BYTES_MAX:
        return checksum(data)
    return await runtime.compute.run_io(checksum, data)


async def _verify(runtime: Runtime, ref: FileRef, data: bytes | memoryview) -> None:
    _check_size(ref, size_of(data))
    _check_checksum(ref, await _checksum(runtime, data))


def _check_size(ref: FileRef, size_bytes: int) -> None:
    if size_bytes != ref.size_bytes:
        raise CorruptedError(f"{ref.key} has {size_bytes} bytes instead of {ref.size_bytes}")


def _check_checksum(ref: FileRef, found: int) -> None:
    if found != ref.checksum:
        raise CorruptedError(f"{ref.key} is damaged: its checksum is {found:08x} instead of {ref.checksum:08x}")
