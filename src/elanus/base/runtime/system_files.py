"""`interfaces.Files` on the operating system's file system.

Invariants:

- Appended bytes are never overwritten, and names are created with O_EXCL or link, except in `rename`.
- A handle is unusable after an error. A failed sync marks dirty pages clean, so a second sync would falsely succeed.
- No plain OSError leaves this module.

Fallbacks for features that some file systems lack (containers, network shares, USB drives):

- Hard links: raise NoHardLinksError; the caller claims names another way.
- mmap: read the file into memory.
- Volume size: treat the free space as unlimited.
"""

from __future__ import annotations

import errno
import os
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import filterfalse
from typing import Final

from elanus.base.errors import DiskFullError, FileBusyError, NoHardLinksError, StorageError
from elanus.base.limits import GIB, KIB, MIB
from elanus.base.platform import SYSTEM
from elanus.base.platform.contract import UNSUPPORTED
from elanus.base.process.directory_lock import locks_unsupported_error
from elanus.base.runtime.interfaces import UNKNOWN_FREE_BYTES, AppendFile, ReadFile, SparseFile

_FULL_ERRORS: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_NO_LINKS: Final = UNSUPPORTED | {errno.EPERM, errno.EACCES, errno.EMLINK, errno.EXDEV}
_NO_MAPPING: Final = UNSUPPORTED | {errno.ENODEV}
_WRITE_PARTS_MAX: Final = 1024
"""IOV_MAX of Linux and macOS."""
_JOIN_BYTES_MAX: Final = 64 * KIB
"""Up to this size, concatenating the parts is cheaper than a vectored write."""
_PORTION_BYTES: Final = 32 * MIB
"""Chunk size of a long write. The disk writes earlier chunks while the next is copied, so the final sync is short."""
AMPLE_FREE_BYTES: Final = 4 * GIB
AMPLE_FREE_S: Final = 0.05
"""Ample free space is remembered for this long, since every write asks for it three times and no disk fills so fast."""
_STRAY: Final = re.compile(
    r"\.DS_Store|\._.*|\.AppleDouble|\.directory|desktop\.ini|(?:eh)?thumbs\.db|@eaDir|\.@__thumb", re.IGNORECASE
)
"""What file managers and the indexers of network storage leave in any directory."""


def _to_typed_error(error: OSError) -> Exception:
    if isinstance(error, FileNotFoundError | FileExistsError):
        return error
    if error.errno in _FULL_ERRORS:
        return DiskFullError(f"no space left on the disk: {error}")
    if SYSTEM.is_busy(error):
        return FileBusyError(f"a file is in use by another program, or access to it is denied: {error}")
    return StorageError(f"disk error: {error}")


def _translate_errors[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    def call(*arguments: P.args, **named: P.kwargs) -> R:
        try:
            return function(*arguments, **named)
        except OSError as error:
            raise _to_typed_error(error) from error

    return call


class SystemAppendFile:
    """An append-only file. Not thread-safe: use it from one thread at a time."""

    __slots__ = ("_descriptor", "_failed", "_path")

    def __init__(self, descriptor: int, path: str) -> None:
        self._descriptor = descriptor
        self._path = path
        self._failed = False

    def fileno(self) -> int:
        """Return the descriptor, which is valid until `close`."""
        return self._descriptor

    def append(self, data: bytes | memoryview) -> None:
        self._guard(self._write, memoryview(data).cast("B"))

    def gather(self, parts: Sequence[bytes | memoryview]) -> None:
        if sum([memoryview(part).nbytes for part in parts]) <= _JOIN_BYTES_MAX:
            self._guard(self._write, memoryview(b"".join(parts)))
        else:
            self._guard(self._write_vector, [memoryview(part).cast("B") for part in parts])

    def preallocate(self, filler: bytes) -> None:
        self._guard(self._write_ahead, memoryview(filler))

    def sync(self) -> None:
        self._guard(SYSTEM.sync, self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _guard[**P](self, work: Callable[P, None], *arguments: P.args, **named: P.kwargs) -> None:
        if self._failed or self._descriptor < 0:
            raise StorageError(f"{self._path}: the handle is closed or failed earlier")
        try:
            work(*arguments, **named)
        except OSError as error:
            self._failed = True
            raise _to_typed_error(error) from error
        except BaseException:
            self._failed = True
            raise

    def _write(self, view: memoryview) -> None:
        while view:
            view = view[os.write(self._descriptor, view) :]

    def _write_ahead(self, view: memoryview) -> None:
        position = os.lseek(self._descriptor, 0, os.SEEK_CUR)
        os.lseek(self._descriptor, 0, os.SEEK_END)
        self._write(view)
        os.lseek(self._descriptor, position, os.SEEK_SET)

    def _write_vector(self, views: list[memoryview]) -> None:
        for number, portion in enumerate(_portions(views)):
            if number:
                SYSTEM.start_writeback(self._descriptor)
            self._write_portion(portion)

    def _write_portion(self, views: list[memoryview]) -> None:
        start = 0
        while start < len(views):
            written = SYSTEM.write_parts(self._descriptor, views[start : start + _WRITE_PARTS_MAX])
            while start < len(views) and written >= len(views[start]):
                written -= len(views[start])
                start += 1
            if written:
                views[start] = views[start][written:]


def _portions(views: Sequence[memoryview]) -> Iterator[list[memoryview]]:
    """Split the bytes into lists of `_PORTION_BYTES` each; the last list holds the remainder."""
    portion: list[memoryview] = []
    free = _PORTION_BYTES
    for view in views:
        rest = view
        while len(rest) >= free:
            yield [*portion, rest[:free]]
            portion, rest, free = [], rest[free:], _PORTION_BYTES
        portion.append(rest)
        free -= len(rest)
    yield portion


class SystemReadFile:
    """A file read in chunks on the caller's thread."""

    __slots__ = ("_descriptor", "_lock", "_path", "chunk_count")

    def __init__(self, descriptor: int, path: str) -> None:
        self._descriptor = descriptor
        self._path = path
        self._lock = threading.Lock()
        self.chunk_count = 0
        SYSTEM.disable_read_ahead(descriptor)

    def __del__(self) -> None:
        os.close(self._descriptor)

    def read_chunks(self, offsets: Sequence[int], into: Sequence[memoryview]) -> None:
        if len(offsets) > 1:
            for offset, buffer in zip(offsets, into, strict=True):
                SYSTEM.prefetch(self._descriptor, offset, len(buffer))
        try:
            for offset, buffer in zip(offsets, into, strict=True):
                done = SYSTEM.read_into(self._descriptor, buffer, offset)
                if done < len(buffer):
                    self._read_rest(offset, buffer, done)
        except OSError as error:
            raise _to_typed_error(error) from error
        with self._lock:
            self.chunk_count += len(offsets)

    def _read_rest(self, offset: int, buffer: memoryview, done: int) -> None:
        while done < len(buffer):
            count = SYSTEM.read_into(self._descriptor, buffer[done:], offset + done)
            if not count:
                raise StorageError(f"{self._path} ends before offset {offset + len(buffer)}")
            done += count


class SystemSparseFile:
    """A sparse file. It is written through its descriptor, since a full disk would crash a write to the mapping."""

    __slots__ = ("_descriptor", "_lock", "data")

    def __init__(self, descriptor: int, size_bytes: int) -> None:
        self._descriptor = descriptor
        self._lock = threading.Lock()
        os.ftruncate(descriptor, size_bytes)
        self.data = SYSTEM.map(descriptor, size_bytes)

    def __del__(self) -> None:
        os.close(self._descriptor)

    @_translate_errors
    def write_at(self, offset: int, data: bytes) -> None:
        view = memoryview(data)
        with self._lock:
            os.lseek(self._descriptor, offset, os.SEEK_SET)
            while view:
                view = view[os.write(self._descriptor, view) :]


class SystemFiles:
    """The file system as it is. Where it cannot remove open files, `system.local_files` makes up for that."""

    _ample: tuple[float, dict[str, int]] = (0.0, {})
    """Until when the free bytes of these paths are remembered."""

    @_translate_errors
    def create(self, path: str) -> AppendFile:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        return SystemAppendFile(SYSTEM.open(path, flags), path)

    @_translate_errors
    def create_sparse(self, path: str, size_bytes: int) -> SparseFile | None:
        descriptor = SYSTEM.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            return SystemSparseFile(descriptor, size_bytes)
        except OSError as error:
            if error.errno not in _NO_MAPPING:
                raise
        return None

    @_translate_errors
    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        with _reading(path) as descriptor:
            end = os.fstat(descriptor).st_size
            stop = end if length is None else min(end, offset + length)
            return _read_exactly(descriptor, offset, max(0, stop - offset))

    @_translate_errors
    def open(self, path: str) -> ReadFile:
        return SystemReadFile(SYSTEM.open(path, os.O_RDONLY), path)

    @_translate_errors
    def map(self, path: str) -> memoryview:
        with _reading(path) as descriptor:
            size = os.fstat(descriptor).st_size
            if size == 0:
                return memoryview(b"")
            try:
                return SYSTEM.map(descriptor, size)
            except OSError as error:
                if error.errno not in _NO_MAPPING:
                    raise
            return memoryview(_read_exactly(descriptor, 0, size))

    @_translate_errors
    def size(self, path: str) -> int:
        return os.stat(SYSTEM.native_path(path)).st_size

    @_translate_errors
    def modified_ns(self, path: str) -> int:
        return os.stat(SYSTEM.native_path(path)).st_mtime_ns

    @_translate_errors
    def exists(self, path: str) -> bool:
        return os.path.lexists(SYSTEM.native_path(path))

    @_translate_errors
    def link(self, source: str, target: str) -> None:
        try:
            os.link(SYSTEM.native_path(source), SYSTEM.native_path(target))
        except OSError as error:
            if error.errno not in _NO_LINKS:
                raise
            raise NoHardLinksError(f"the file system of {target} supports no hard links: {error.strerror}") from error

    @_translate_errors
    def rename(self, source: str, target: str) -> None:
        os.replace(SYSTEM.native_path(source), SYSTEM.native_path(target))

    @_translate_errors
    def remove(self, path: str) -> None:
        try:
            SYSTEM.remove(path)
        except FileNotFoundError:
            return

    @_translate_errors
    def list(self, path: str) -> list[str]:
        try:
            return sorted(filterfalse(_STRAY.fullmatch, os.listdir(SYSTEM.native_path(path))))
        except FileNotFoundError, NotADirectoryError:
            return []

    @_translate_errors
    def make_directory(self, path: str) -> None:
        missing = []
        while not os.path.isdir(SYSTEM.native_path(path)) and path not in missing:  # A drive may be missing, too.
            missing.append(path)
            path = os.path.dirname(path)
        for directory in reversed(missing):
            os.makedirs(SYSTEM.native_path(directory), exist_ok=True)
            self.sync_directory(os.path.dirname(directory))

    def remove_directory(self, path: str) -> bool:
        try:
            os.rmdir(SYSTEM.native_path(path))
        except OSError:
            return False
        return True

    @_translate_errors
    def sync_directory(self, path: str) -> None:
        SYSTEM.sync_directory(path)

    @contextmanager
    def locked(self, path: str) -> Iterator[None]:
        descriptor = _open_locked(path)
        try:
            yield
        finally:
            SYSTEM.unlock(descriptor)  # a forked child may have the file open, too
            os.close(descriptor)

    @_translate_errors
    def free_bytes(self, path: str) -> int:
        now_s, (until_s, known) = time.monotonic(), self._ample
        if now_s >= until_s:
            _, known = self._ample = now_s + AMPLE_FREE_S, {}
        if path in known:
            return known[path]
        free = SYSTEM.free_bytes(path)
        if free is not None and free >= AMPLE_FREE_BYTES:
            known[path] = free
        return UNKNOWN_FREE_BYTES if free is None else free


@contextmanager
def _reading(path: str) -> Iterator[int]:
    descriptor = SYSTEM.open(path, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@_translate_errors
def _open_locked(path: str) -> int:
    descriptor = SYSTEM.open(path, os.O_RDWR | os.O_CREAT)
    try:
        SYSTEM.lock(descriptor, wait=True)
    except OSError as error:
        os.close(descriptor)
        raise locks_unsupported_error(path, error) from error
    return descriptor


def _read_exactly(descriptor: int, offset: int, length: int) -> bytes:
    """Read up to `length` bytes at `offset`, usually in one system call (Linux caps a read at 2 GiB)."""
    first = SYSTEM.read_at(descriptor, length, offset)
    if len(first) in (0, length):
        return first
    chunks = [first]
    done = len(first)
    while done < length:
        chunk = SYSTEM.read_at(descriptor, length - done, offset + done)
        if not chunk:
            break
        chunks.append(chunk)
        done += len(chunk)
    return b"".join(chunks)
