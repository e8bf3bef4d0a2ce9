"""What Linux, macOS and other POSIX systems have in common.

Locks are `flock`, not POSIX record locks, which a process loses when it closes any descriptor of the file.
"""

from __future__ import annotations

import _thread
import ctypes
import errno
import fcntl
import mmap
import os
import resource
import selectors
import signal
import stat
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from elanus.base.errors import StorageError
from elanus.base.platform.contract import UNSUPPORTED, System
from elanus.base.platform.interpreter import find_interpreter, python_command

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

DESCRIPTORS_EVERYWHERE: Final = 10_240
"""macOS reports no limit on open files but rejects more than this."""
READ_BYTES_MAX: Final = 0x7FFFF000
"""Linux cuts a longer read short to this length. macOS rejects one of 2 GiB."""
_NO_DIRECTORY_SYNC: Final = UNSUPPORTED | {errno.EBADF, errno.EISDIR, errno.EPERM, errno.EACCES}
_MAP_FIXED: Final = 0x10
"""The `mmap(2)` flag, equal on Linux and macOS, that replaces the mapping at a given address."""
_PY_BUFFER_WORDS: Final = 11
"""Enough pointers to hold a `Py_buffer` of the stable ABI."""
_SPAWN: Final = "import os, sys; os.posix_spawn(sys.argv[1], sys.argv[1:], os.environ)"
LARGE_MAPPING_BYTES: Final = 32 << 20
"""Unmapping this much takes milliseconds."""


class _LargeRegion(mmap.mmap):
    """A mapping that a thread of its own unmaps, without the GIL, since the last reference may be the event loop's."""

    def __del__(self) -> None:
        # Python calls this only once. `threading` would take locks, which the interrupted code may hold.
        with suppress(RuntimeError):  # No thread can start, so it is unmapped here.
            _thread.start_new_thread([self].clear, ())


@cache
def libc() -> Any:
    """Return the C library, for the calls that Python does not expose."""
    library = ctypes.CDLL(None, use_errno=True)
    library.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64)
    library.mmap.restype = ctypes.c_void_p
    library.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    library.mincore.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_char_p)
    return library


def last_error() -> OSError:
    """Return the error of this thread's last call into `libc`."""
    return OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def address_of(region: mmap.mmap) -> int:
    """Return the address of a read-only buffer, which `from_buffer` of ctypes refuses, from its `Py_buffer`."""
    view = (ctypes.c_void_p * _PY_BUFFER_WORDS)()
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(region), view, 0)
    address = view[0] or 0
    ctypes.pythonapi.PyBuffer_Release(view)
    return address


class Posix(System):
    """A POSIX system."""

    has_unix_sockets = True
    removes_open_files = True
    stop_signals = (signal.SIGTERM, signal.SIGINT)
    own_process_group = {"start_new_session": True}

    # --- paths ------------------------------------------------------------------------------------------------------
    def cache_home(self, environment: Mapping[str, str]) -> str:
        return os.path.join(environment["HOME"], ".cache") if environment.get("HOME") else ""

    def runtime_home(self) -> str:
        return f"/tmp/elanus-{os.getuid()}"  # Short enough for socket paths, unlike macOS's $TMPDIR.

    def make_private_directory(self, path: str) -> None:
        os.mkdir(path, 0o700)

    def is_private_directory(self, path: str, *, others_may_read: bool = False) -> bool:
        found = os.lstat(path)
        forbidden = 0o022 if others_may_read else 0o077
        return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid() and not found.st_mode & forbidden

    # --- files ------------------------------------------------------------------------------------------------------
    def open(self, path: str, flags: int) -> int:
        return os.open(path, flags, 0o644)

    def read_at(self, descriptor: int, length: int, offset: int) -> bytes:
        return os.pread(descriptor, min(length, READ_BYTES_MAX), offset)

    def read_into(self, descriptor: int, buffer: memoryview, offset: int) -> int:
        return os.preadv(
            descriptor, [buffer if buffer.nbytes <= READ_BYTES_MAX else buffer.cast("B")[:READ_BYTES_MAX]], offset
        )

    def write_parts(self, descriptor: int, parts: Sequence[memoryview]) -> int:
        return os.writev(descriptor, parts)

    def sync(self, descriptor: int) -> None:
        self.sync_with_metadata(descriptor)

    def sync_with_metadata(self, descriptor: int) -> None:
        """Sync a file or directory completely."""
        os.fsync(descriptor)

    def sync_volume(self, descriptor: int) -> None:
        """Sync the whole volume of an open file. Raises OSError (ENOSYS) if the system cannot."""
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    def sync_directory(self, path: str) -> None:
        """Sync the directory, or its whole volume if the file system cannot, as in some containers."""
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            for sync in (self.sync_with_metadata, self.sync_volume):
                try:
                    return sync(descriptor)
                except OSError as error:
                    if error.errno not in _NO_DIRECTORY_SYNC:
                        raise
        finally:
            os.close(descriptor)
        raise StorageError(
            f"the file system of {path} cannot make the name of a file survive power loss: "
            "keep the data on a local disk"
        )

    def map(self, descriptor: int, size: int) -> memoryview:
        """Map like `trackfd=False` of Python 3.13.

        `mmap.mmap` would duplicate the descriptor. So it only reserves, owns and later unmaps the address range, and
        libc maps the file over that range."""
        kind = _LargeRegion if size >= LARGE_MAPPING_BYTES else mmap.mmap
        region = kind(-1, size, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ)
        address = address_of(region)
        if libc().mmap(address, size, mmap.PROT_READ, mmap.MAP_SHARED | _MAP_FIXED, descriptor, 0) != address:
            raise last_error()
        return memoryview(region)

    def prefetch_mapped(self, address: int, length: int) -> None:
        offset = address % mmap.PAGESIZE
        libc().madvise(address - offset, length + offset, mmap.MADV_WILLNEED)  # If it fails, the read is only slower.

    def set_mapped_read_ahead(self, address: int, length: int, *, is_enabled: bool) -> None:
        offset = address % mmap.PAGESIZE
        libc().madvise(address - offset, length + offset, mmap.MADV_NORMAL if is_enabled else mmap.MADV_RANDOM)

    def free_bytes(self, path: str) -> int | None:
        volume = os.statvfs(path)
        return volume.f_bavail * volume.f_frsize if volume.f_blocks else None

    # --- locks ------------------------------------------------------------------------------------------------------
    def lock(self, descriptor: int, *, wait: bool, shared: bool = False) -> None:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB))

    def unlock(self, descriptor: int) -> None:
        fcntl.flock(descriptor, fcntl.LOCK_UN)

    def open_directory_lock(self, path: str) -> int:
        return os.open(path, os.O_RDONLY)

    # --- processes --------------------------------------------------------------------------------------------------
    def start_daemon(self, code: str, arguments: Sequence[str], stderr: int, environment: Mapping[str, str]) -> None:
        quiet = subprocess.DEVNULL
        command = [*self.daemon_command(code), *arguments]
        subprocess.call(
            command, stdin=quiet, stdout=quiet, stderr=stderr, cwd="/", env=environment, start_new_session=True
        )

    def daemon_command(self, code: str) -> list[str]:
        """Return a command that leaves a child running `code` and exits at once.

        The child is a new interpreter, since Apple's frameworks do not work in a fork without exec."""
        return [find_interpreter(), "-I", "-S", "-c", _SPAWN, *python_command(code)]

    def request_stop(self, process: subprocess.Popen[Any]) -> None:
        process.terminate()

    def watch_stop_signals(self, loop: AbstractEventLoop, callback: Callable[[], None]) -> Callable[[], None]:
        for number in self.stop_signals:
            loop.add_signal_handler(number, callback)

        def undo() -> None:
            for number in self.stop_signals:
                loop.remove_signal_handler(number)

        return undo

    def wait_readable(self, pipe: int, seconds: float | None = None) -> bool:
        # `select.select` fails on descriptors above 1023, and eventlet and some macOS builds have no `select.poll`.
        with selectors.DefaultSelector() as selector:
            selector.register(pipe, selectors.EVENT_READ)
            return bool(selector.select(seconds))

    def after_fork(self, callback: Callable[[], None]) -> None:
        os.register_at_fork(after_in_child=callback)

    def descriptors_max(self) -> int | None:
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return None if soft == resource.RLIM_INFINITY else soft

    def raise_descriptors_max(self) -> None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        for limit in (hard, DESCRIPTORS_EVERYWHERE):
            if limit == resource.RLIM_INFINITY or limit > soft:
                with suppress(ValueError, OSError):
                    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                    return

    def monotonic_s(self) -> float:
        return time.clock_gettime(time.CLOCK_MONOTONIC)  # Unlike `time.monotonic`, it includes suspension on macOS.

    # --- memory and scheduling --------------------------------------------------------------------------------------
    def map_code(self, code: bytes) -> int:
        flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
        start = libc().mmap(None, len(code), mmap.PROT_READ | mmap.PROT_WRITE, flags, -1, 0)
        if start == ctypes.c_void_p(-1).value:
            raise last_error()
        ctypes.memmove(start, code, len(code))
        if libc().mprotect(ctypes.c_void_p(start), ctypes.c_size_t(len(code)), mmap.PROT_READ | mmap.PROT_EXEC):
            raise last_error()
        return int(start)

    def physical_memory_bytes(self) -> int:
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")

    def resident_bytes(self) -> int:
        """Return the peak, since POSIX does not report the current size."""
        return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss

    def anonymous_bytes(self, pid: int) -> int:
        return 0

    def lower_process_priority(self, niceness: int) -> None:
        os.nice(niceness)
