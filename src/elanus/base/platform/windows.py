r"""Windows.

- Paths reach the system with the prefix `\\?\`, which lifts the limit of 260 characters.
- Files are opened with every kind of sharing, so that they can be renamed while open or mapped. They still cannot be
  removed or replaced; see `base.runtime.deferred_removal`.
- Locks are mandatory and would bar readers, so they cover one byte far beyond the end of the file.
"""

from __future__ import annotations

import ctypes
import errno
import io
import mmap
import msvcrt
import os
import re
import signal
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from ctypes import byref, c_uint64
from ctypes.wintypes import DWORD
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from elanus.base.platform import win32, windows_security
from elanus.base.platform.contract import System
from elanus.base.platform.interpreter import python_command

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

assert sys.platform == "win32"

_VERBATIM: Final = "\\\\?\\"
_VERBATIM_SHARE: Final = "\\\\?\\UNC\\"
_URL_DRIVE: Final = re.compile(r"/[A-Za-z]:")
_LOCKED_OFFSET: Final = 1 << 46
_CALL_BYTES_MAX: Final = 1 << 30
"""The size of one read or write is a 32-bit number."""
_PIPE_POLL_S: Final = 0.01
_LOWEST_NICENESS: Final = 19
_ACCESS: Final = {
    os.O_RDONLY: win32.GENERIC_READ,
    os.O_WRONLY: win32.GENERIC_WRITE,
    os.O_RDWR: win32.GENERIC_READ | win32.GENERIC_WRITE,
}
_DISPOSITION: Final = {0: win32.OPEN_EXISTING, os.O_CREAT: win32.OPEN_ALWAYS, os.O_CREAT | os.O_EXCL: win32.CREATE_NEW}
_BUSY: Final = frozenset(
    {
        win32.ERROR_ACCESS_DENIED,  # also the error for a mapped file, and for one whose deletion is pending
        win32.ERROR_SHARING_VIOLATION,
        win32.ERROR_LOCK_VIOLATION,
        win32.ERROR_DELETE_PENDING,
        win32.ERROR_USER_MAPPED_FILE,
    }
)
_NO_DIRECTORY_SYNC: Final = _BUSY | {
    win32.ERROR_INVALID_FUNCTION,
    win32.ERROR_NOT_SUPPORTED,
    win32.ERROR_INVALID_PARAMETER,
}


def _memory(pid: int) -> win32.MemoryCounters:
    """Return a process's memory counters, which stay zero if the process has ended."""
    counters = win32.MemoryCounters(ctypes.sizeof(win32.MemoryCounters))
    with suppress(OSError):
        process = win32.OpenProcess(win32.PROCESS_QUERY_LIMITED_INFORMATION, False, pid)
        try:
            win32.GetProcessMemoryInfo(process, counters, counters.length)
        finally:
            win32.CloseHandle(process)
    return counters


class Windows(System):
    """Windows 10 and later."""

    has_unix_sockets = False
    code_triple = "pc-windows-msvc-elf"
    removes_open_files = False
    wait_s_min = 0.001
    stop_signals = (signal.SIGTERM, signal.SIGINT, signal.SIGBREAK)
    own_process_group = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}

    # --- paths ------------------------------------------------------------------------------------------------------
    def absolute_path(self, path: str | os.PathLike[str]) -> str:
        text = os.fspath(path).replace(_VERBATIM_SHARE, "\\\\").removeprefix(_VERBATIM)
        return os.path.abspath(text[1:] if _URL_DRIVE.match(text) else text).replace("\\", "/")

    def native_path(self, path: str) -> str:
        if path.startswith(_VERBATIM):
            return path
        full = os.path.abspath(f"{path}/" if path.endswith(":") else path)  # "C:" alone is a working directory.
        return _VERBATIM_SHARE + full[2:] if full.startswith("\\\\") else _VERBATIM + full

    def canonical_path(self, path: str) -> str:
        try:
            return self.absolute_path(os.path.realpath(self.native_path(path)))
        except OSError:  # Some drivers cannot report a final path, nor can Wine a long one.
            parent, name = os.path.split(self.absolute_path(path))
            return f"{self.canonical_path(parent).rstrip('/')}/{name}" if name else parent

    def cache_home(self, environment: Mapping[str, str]) -> str:
        return environment.get("LOCALAPPDATA", "")

    def runtime_home(self) -> str:
        return self.absolute_path(f"{self.cache_home(os.environ) or os.path.expanduser('~')}/elanus-runtime")

    def make_private_directory(self, path: str) -> None:
        windows_security.make_private_directory(self.native_path(path))

    def is_private_directory(self, path: str, *, others_may_read: bool = False) -> bool:
        native = self.native_path(path)
        return stat.S_ISDIR(os.lstat(native).st_mode) and windows_security.is_private(native)

    # --- files ------------------------------------------------------------------------------------------------------
    def open(self, path: str, flags: int) -> int:
        access, disposition = _ACCESS[flags & (os.O_WRONLY | os.O_RDWR)], _DISPOSITION[flags & (os.O_CREAT | os.O_EXCL)]
        handle = self._handle(path, access, disposition, win32.FILE_ATTRIBUTE_NORMAL)
        try:
            return msvcrt.open_osfhandle(handle, os.O_NOINHERIT | flags & os.O_APPEND)
        except OSError:
            win32.CloseHandle(handle)
            raise

    def _handle(self, path: str, access: int, disposition: int, attributes: int) -> int:
        native = self.native_path(path)
        try:
            return int(win32.CreateFile(native, access, win32.FILE_SHARE_ALL, None, disposition, attributes, None))
        except OSError as error:
            error.filename = path
            raise

    def read_at(self, descriptor: int, length: int, offset: int) -> bytes:
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.read(descriptor, min(length, _CALL_BYTES_MAX))

    def read_into(self, descriptor: int, buffer: memoryview, offset: int) -> int:
        if not buffer.nbytes:
            return 0
        start, length, done = byref(ctypes.c_char.from_buffer(buffer)), min(buffer.nbytes, _CALL_BYTES_MAX), DWORD()
        try:
            win32.ReadFile(
                msvcrt.get_osfhandle(descriptor), start, length, byref(done), win32.Overlapped(offset=offset)
            )
        except OSError as error:
            if error.winerror != win32.ERROR_HANDLE_EOF:
                raise
        return done.value

    def write_parts(self, descriptor: int, parts: Sequence[memoryview]) -> int:
        return os.write(descriptor, next(filter(None, parts), parts[0])[:_CALL_BYTES_MAX])

    def sync(self, descriptor: int) -> None:
        win32.FlushFileBuffers(msvcrt.get_osfhandle(descriptor))

    def sync_directory(self, path: str) -> None:
        """Flush the directory, if its file system can and this user may write to it."""
        try:
            handle = self._handle(path, win32.GENERIC_WRITE, win32.OPEN_EXISTING, win32.FILE_FLAG_BACKUP_SEMANTICS)
            try:
                win32.FlushFileBuffers(handle)
            finally:
                win32.CloseHandle(handle)
        except OSError as error:
            if error.winerror not in _NO_DIRECTORY_SYNC:
                raise

    def map(self, descriptor: int, size: int) -> memoryview:
        return memoryview(mmap.mmap(descriptor, size, access=mmap.ACCESS_READ))

    def remove(self, path: str) -> None:
        """Also remove a read-only file, as POSIX does. Copies from some media are read-only."""
        native = self.native_path(path)
        try:
            os.unlink(native)
        except PermissionError:
            if os.access(native, os.W_OK):
                raise
            os.chmod(native, stat.S_IWRITE)
            os.unlink(native)

    def is_busy(self, error: OSError) -> bool:
        return error.winerror in _BUSY

    def free_bytes(self, path: str) -> int | None:
        native, free, total = self.native_path(path), c_uint64(), c_uint64()
        directory = native if stat.S_ISDIR(os.stat(native).st_mode) else os.path.dirname(native)
        win32.GetDiskFreeSpace(os.path.join(directory, ""), byref(free), byref(total), None)
        return free.value if total.value else None

    # --- locks ------------------------------------------------------------------------------------------------------
    def lock(self, descriptor: int, *, wait: bool, shared: bool = False) -> None:
        flags = (0 if shared else win32.LOCKFILE_EXCLUSIVE_LOCK) | (0 if wait else win32.LOCKFILE_FAIL_IMMEDIATELY)
        try:
            win32.LockFile(msvcrt.get_osfhandle(descriptor), flags, 0, 1, 0, win32.Overlapped(offset=_LOCKED_OFFSET))
        except OSError as error:
            if error.winerror != win32.ERROR_LOCK_VIOLATION:
                raise
            raise BlockingIOError(errno.EAGAIN, error.strerror) from None

    def unlock(self, descriptor: int) -> None:
        win32.UnlockFile(msvcrt.get_osfhandle(descriptor), 0, 1, 0, win32.Overlapped(offset=_LOCKED_OFFSET))

    def open_directory_lock(self, path: str) -> int:
        """Open a file beside the directory, since Windows locks only files."""
        parent, name = os.path.split(path)
        return self.open(f"{parent}/.{name}.lock", os.O_RDWR | os.O_CREAT)

    # --- processes --------------------------------------------------------------------------------------------------
    def start_daemon(self, code: str, arguments: Sequence[str], stderr: int, environment: Mapping[str, str]) -> None:
        """Give the process a hidden console. Without any, each of its children would open a window."""
        start = partial(
            subprocess.Popen,
            python_command(code, *arguments),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=stderr,
            cwd=os.environ.get("SYSTEMROOT"),  # A working directory cannot be removed.
            env=environment,
        )
        flags = subprocess.CREATE_NO_WINDOW | subprocess.CREATE_NEW_PROCESS_GROUP
        try:
            process = start(creationflags=flags | subprocess.CREATE_BREAKAWAY_FROM_JOB)
        except PermissionError:  # The job forbids leaving it. If it ends the process, another client starts a new one.
            process = start(creationflags=flags)
        process.returncode = 0  # Windows has no zombies, so `Popen` need not track the process.

    def request_stop(self, process: subprocess.Popen[Any]) -> None:
        """Send Ctrl-Break. Without a console there is no such thing, and the child is killed."""
        try:
            process.send_signal(signal.CTRL_BREAK_EVENT)
        except OSError:
            process.kill()

    def watch_stop_signals(self, loop: AbstractEventLoop, callback: Callable[[], None]) -> Callable[[], None]:
        def handle(*_: object) -> None:
            loop.call_soon_threadsafe(callback)

        earlier = {number: signal.signal(number, handle) for number in self.stop_signals}

        def undo() -> None:
            for number, handler in earlier.items():
                signal.signal(number, handler)

        return undo

    def wait_readable(self, pipe: int, seconds: float | None = None) -> bool:
        """Poll. An anonymous pipe cannot be waited for, and a blocked read of standard input stalls DLL loading."""
        began, available = time.monotonic(), DWORD()
        with suppress(BrokenPipeError):
            while win32.PeekNamedPipe(msvcrt.get_osfhandle(pipe), None, 0, None, byref(available), None):
                if available.value:
                    break
                if seconds is not None and time.monotonic() - began >= seconds:
                    return False
                time.sleep(_PIPE_POLL_S)
        return True

    def use_utf8_output(self) -> None:
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper) and "PYTHONIOENCODING" not in os.environ:
                stream.reconfigure(encoding="utf-8", errors=stream.errors)

    def descriptors_max(self) -> int | None:
        return None

    def monotonic_s(self) -> float:
        return time.monotonic()

    # --- memory and scheduling --------------------------------------------------------------------------------------
    def map_code(self, code: bytes) -> int:
        start = win32.VirtualAlloc(None, len(code), win32.MEM_COMMIT_AND_RESERVE, win32.PAGE_READWRITE)
        ctypes.memmove(start, code, len(code))
        win32.VirtualProtect(start, len(code), win32.PAGE_EXECUTE_READ, byref(DWORD()))
        win32.FlushInstructionCache(win32.GetCurrentProcess(), start, len(code))
        return int(start)

    def physical_memory_bytes(self) -> int:
        status = win32.MemoryStatus(ctypes.sizeof(win32.MemoryStatus))
        win32.GlobalMemoryStatus(status)
        return int(status.total_physical)

    def resident_bytes(self) -> int:
        return int(_memory(os.getpid()).working_set)

    def anonymous_bytes(self, pid: int) -> int:
        """Return the lower of two upper bounds: one includes mapped files, the other pages that were never touched."""
        counters = _memory(pid)
        return int(min(counters.working_set, counters.private_commit))

    def lower_process_priority(self, niceness: int) -> None:
        win32.SetPriorityClass(win32.GetCurrentProcess(), subprocess.BELOW_NORMAL_PRIORITY_CLASS)

    def lower_thread_priority(self, niceness: int) -> None:
        priority = win32.THREAD_PRIORITY_LOWEST if niceness >= _LOWEST_NICENESS else win32.THREAD_PRIORITY_BELOW_NORMAL
        win32.SetThreadPriority(win32.GetCurrentThread(), priority)
