"""The POSIX implementation of `interfaces.Files`.

Invariants:

- Bytes are never overwritten: files are append-only, and names are created with O_EXCL or link, except in `rename`.
- A handle is unusable after an error. A failed sync marks dirty pages clean, so a second sync would falsely succeed.
- No plain OSError leaves this module.

Fallbacks for features that some file systems lack (containers, network shares, USB drives):

- Hard links: raise NoHardLinksError; the caller claims names another way.
- Directory sync: sync the whole volume (`syncfs`), which includes directory entries. If that is missing too, a name
  cannot be guaranteed to survive power loss, and the call fails.
- mmap: read the file into memory.
- F_FULLFSYNC (macOS): use fsync, which on a network share asks the file server to sync.
- Volume size: treat the free space as unlimited.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any, Final, ParamSpec, TypeVar

from elanus.base.errors import DiskFullError, NoHardLinksError, StorageError
from elanus.base.limits import KIB, MIB
from elanus.base.process.directory_lock import locks_unsupported_error
from elanus.base.runtime.interfaces import UNKNOWN_FREE_BYTES, AppendFile, ReadFile

P = ParamSpec("P")
R = TypeVar("R")

_FULL_ERRORS: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_UNSUPPORTED: Final = frozenset({errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY})
"""Errors meaning that the file system does not implement the call: nothing was attempted and nothing is lost."""
_NO_LINKS: Final = _UNSUPPORTED | {errno.EPERM, errno.EACCES, errno.EMLINK, errno.EXDEV}
_NO_FOLDER_SYNC: Final = _UNSUPPORTED | {errno.EBADF, errno.EISDIR, errno.EPERM, errno.EACCES}
_NO_MAPPING: Final = _UNSUPPORTED | {errno.ENODEV}
_VECTOR_PARTS_MAX: Final = 1024
"""IOV_MAX of Linux and macOS."""
_JOIN_BYTES_MAX: Final = 64 * KIB
"""Up to this size, concatenating the parts is cheaper than a vectored write."""
_PORTION_BYTES: Final = 32 * MIB
"""Chunk size of a long write. The disk writes earlier chunks while the next is copied, so the final sync is short."""
_SYNC_FILE_RANGE_WRITE: Final = 2
"""The `sync_file_range(2)` flag that starts writeback without waiting."""
_MAP_FIXED: Final = 0x10
"""The `mmap(2)` flag, equal on Linux and macOS, that replaces the mapping at a given address."""
_PY_BUFFER_WORDS: Final = 11
"""Enough pointers to hold a `Py_buffer` of the stable ABI."""
_FULL_SYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None) if sys.platform == "darwin" else None


def _typed(error: OSError) -> Exception:
    if isinstance(error, FileNotFoundError | FileExistsError):
        return error
    if error.errno in _FULL_ERRORS:
        return DiskFullError(f"no space left on the disk: {error}")
    return StorageError(f"disk error: {error}")


def _translated(function: Callable[P, R]) -> Callable[P, R]:
    def call(*arguments: P.args, **named: P.kwargs) -> R:
        try:
            return function(*arguments, **named)
        except OSError as error:
            raise _typed(error) from error

    return call


def _sync(descriptor: int, *, data_only: bool) -> None:
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(descriptor, _FULL_SYNC)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
            os.fsync(descriptor)
    elif data_only and sys.platform == "linux":
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


@cache
def _range_sync() -> Any:
    """Return libc's `sync_file_range` (Linux only, not exposed by Python), or None."""
    found = getattr(ctypes.CDLL(None), "sync_file_range", None) if sys.platform == "linux" else None
    if found is not None:
        found.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
    return found


def _start_writeback(descriptor: int) -> None:
    """Start writeback of the data written so far. The following sync reports any error."""
    if (call := _range_sync()) is not None:
        call(descriptor, 0, 0, _SYNC_FILE_RANGE_WRITE)


@cache
def _libc_mmap() -> Any:
    found = ctypes.CDLL(None, use_errno=True).mmap
    found.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64)
    found.restype = ctypes.c_void_p
    return found


def _address_of(region: mmap.mmap) -> int:
    """Return the address of a read-only buffer, which `from_buffer` of ctypes refuses, from its `Py_buffer`."""
    view = (ctypes.c_void_p * _PY_BUFFER_WORDS)()
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(region), view, 0)
    address = view[0] or 0
    ctypes.pythonapi.PyBuffer_Release(view)
    return address


def _map_untracked(descriptor: int, size: int) -> mmap.mmap:
    """Map a file read-only without keeping a descriptor, like `trackfd=False` of Python 3.13.

    `mmap.mmap` would duplicate the descriptor. So it only reserves, owns and later unmaps the address range, and libc
    maps the file over that range."""
    region = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ)
    address = _address_of(region)
    if _libc_mmap()(address, size, mmap.PROT_READ, mmap.MAP_SHARED | _MAP_FIXED, descriptor, 0) != address:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return region


def _sync_volume(descriptor: int) -> None:
    """Sync the whole volume of an open file with `syncfs`. Raises OSError (ENOSYS) if libc lacks it."""
    syncfs = getattr(ctypes.CDLL(None, use_errno=True), "syncfs", None)
    if syncfs is None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    if syncfs(descriptor) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _sync_directory(descriptor: int, path: str) -> None:
    try:
        _sync(descriptor, data_only=False)
    except OSError as error:
        if error.errno not in _NO_FOLDER_SYNC:
            raise
        try:
            _sync_volume(descriptor)
        except OSError as second:
            if second.errno not in _NO_FOLDER_SYNC:
                raise
            raise StorageError(
                f"the file system of {path} cannot make the name of a file survive power loss ({error.strerror}):"
                " keep the data on a local disk"
            ) from error


class PosixAppendFile:
    """An append-only file. Not thread-safe: use it from one thread at a time."""

    __slots__ = ("_descriptor", "_failed", "_path")

    def __init__(self, descriptor: int, path: str) -> None:
        self._descriptor = descriptor
        self._path = path
        self._failed = False

    def append(self, data: bytes | memoryview) -> None:
        self._guarded(self._write, memoryview(data).cast("B"))

    def gather(self, parts: Sequence[bytes | memoryview]) -> None:
        views = [memoryview(part).cast("B") for part in parts]
        if sum(map(len, views)) <= _JOIN_BYTES_MAX:
            self._guarded(self._write, memoryview(b"".join(views)))
        else:
            self._guarded(self._write_vector, views)

    def sync(self) -> None:
        self._guarded(self._sync)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _guarded(self, work: Callable[P, None], *arguments: P.args, **named: P.kwargs) -> None:
        if self._failed or self._descriptor < 0:
            raise StorageError(f"{self._path}: the handle is closed or failed earlier")
        try:
            work(*arguments, **named)
        except OSError as error:
            self._failed = True
            raise _typed(error) from error
        except BaseException:
            self._failed = True
            raise

    def _sync(self) -> None:
        _sync(self._descriptor, data_only=True)

    def _write(self, view: memoryview) -> None:
        while view:
            view = view[os.write(self._descriptor, view) :]

    def _write_vector(self, views: list[memoryview]) -> None:
        for number, portion in enumerate(_portions(views)):
            if number:
                _start_writeback(self._descriptor)
            self._write_portion(portion)

    def _write_portion(self, views: list[memoryview]) -> None:
        start = 0
        while start < len(views):
            written = os.writev(self._descriptor, views[start : start + _VECTOR_PARTS_MAX])
            while start < len(views) and written >= len(views[start]):
                written -= len(views[start])
                start += 1
            if written:
                views[start] = views[start][written:]


def _portions(views: Sequence[memoryview]) -> Iterator[list[memoryview]]:
    """Split the bytes into lists of `_PORTION_BYTES` each; the last list holds the remainder."""
    portion: list[memoryview] = []
    room = _PORTION_BYTES
    for view in views:
        rest = view
        while len(rest) >= room:
            yield [*portion, rest[:room]]
            portion, rest, room = [], rest[room:], _PORTION_BYTES
        portion.append(rest)
        room -= len(rest)
    yield portion


class PosixReadFile:
    """A file read in chunks with `pread` on the caller's thread."""

    __slots__ = ("_descriptor", "_lock", "_path", "piece_count")

    def __init__(self, descriptor: int, path: str) -> None:
        self._descriptor = descriptor
        self._path = path
        self._lock = threading.Lock()
        self.piece_count = 0
        _advise(descriptor, 0, 0, "POSIX_FADV_RANDOM")

    def __del__(self) -> None:
        os.close(self._descriptor)

    def read_pieces(self, offsets: Sequence[int], into: Sequence[memoryview]) -> None:
        if len(offsets) > 1:
            for offset, buffer in zip(offsets, into, strict=True):
                _advise(self._descriptor, offset, len(buffer), "POSIX_FADV_WILLNEED")
        try:
            for offset, buffer in zip(offsets, into, strict=True):
                done = os.preadv(self._descriptor, [buffer], offset)
                if done < len(buffer):
                    self._read_rest(offset, buffer, done)
        except OSError as error:
            raise _typed(error) from error
        with self._lock:
            self.piece_count += len(offsets)

    def _read_rest(self, offset: int, buffer: memoryview, done: int) -> None:
        rest = _read_exactly(self._descriptor, offset + done, len(buffer) - done)
        if len(rest) < len(buffer) - done:
            raise StorageError(f"{self._path} ends before offset {offset + len(buffer)}")
        buffer[done:] = rest


def _advise(descriptor: int, offset: int, length: int, advice: str) -> None:
    """Call `posix_fadvise` if the platform has it (macOS does not)."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, offset, length, getattr(os, advice))


class PosixFiles:
    """`interfaces.Files` on the operating system's file system."""

    @_translated
    def create(self, path: str) -> AppendFile:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC
        return PosixAppendFile(os.open(path, flags, 0o644), path)

    @_translated
    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        with open(path, "rb", buffering=0) as file:
            end = os.fstat(file.fileno()).st_size
            stop = end if length is None else min(end, offset + length)
            return _read_exactly(file.fileno(), offset, max(0, stop - offset))

    @_translated
    def open(self, path: str) -> ReadFile:
        return PosixReadFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC), path)

    @_translated
    def map(self, path: str) -> memoryview:
        with open(path, "rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            if size == 0:
                return memoryview(b"")
            try:
                return memoryview(_map_untracked(file.fileno(), size))
            except OSError as error:
                if error.errno not in _NO_MAPPING:
                    raise
            return memoryview(_read_exactly(file.fileno(), 0, size))

    @_translated
    def size(self, path: str) -> int:
        return os.stat(path).st_size

    @_translated
    def exists(self, path: str) -> bool:
        return os.path.lexists(path)

    @_translated
    def link(self, source: str, target: str) -> None:
        try:
            os.link(source, target)
        except OSError as error:
            if error.errno not in _NO_LINKS:
                raise
            raise NoHardLinksError(f"the file system of {target} supports no hard links: {error.strerror}") from error

    @_translated
    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)

    @_translated
    def remove(self, path: str) -> None:
        try:
            os.unlink(path)
        except FileNotFoundError:
            return

    @_translated
    def list(self, path: str) -> list[str]:
        try:
            return sorted(os.listdir(path))
        except FileNotFoundError:
            return []

    @_translated
    def make_directory(self, path: str) -> None:
        missing = []
        while not os.path.isdir(path):
            missing.append(path)
            path = os.path.dirname(path)
        for folder in reversed(missing):
            os.makedirs(folder, exist_ok=True)
            self.sync_directory(os.path.dirname(folder))

    def remove_directory(self, path: str) -> bool:
        try:
            os.rmdir(path)
        except OSError:
            return False
        return True

    @_translated
    def sync_directory(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            _sync_directory(descriptor, path)
        finally:
            os.close(descriptor)

    @contextmanager
    def locked(self, path: str) -> Iterator[None]:
        descriptor = _open_locked(path)
        try:
            yield
        finally:
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # a forked child may have the file open, too
            os.close(descriptor)

    @_translated
    def free_bytes(self, path: str) -> int:
        volume = os.statvfs(path)
        return volume.f_bavail * volume.f_frsize if volume.f_blocks else UNKNOWN_FREE_BYTES


@_translated
def _open_locked(path: str) -> int:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
    except OSError as error:
        os.close(descriptor)
        raise locks_unsupported_error(path, error) from error
    return descriptor


def _read_exactly(descriptor: int, offset: int, length: int) -> bytes:
    """Read up to `length` bytes at `offset`, usually in one system call (Linux caps a read at 2 GiB)."""
    first = os.pread(descriptor, length, offset)
    if len(first) in (0, length):
        return first
    pieces = [first]
    done = len(first)
    while done < length:
        piece = os.pread(descriptor, length - done, offset + done)
        if not piece:
            break
        pieces.append(piece)
        done += len(piece)
    return b"".join(pieces)
