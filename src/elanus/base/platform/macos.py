"""macOS: syncs that reach the medium, file names in any case, children without a fork, and memory figures from libproc.

Constants are spelled out, so that tests on other systems can load this module.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from elanus.base.platform.contract import UNSUPPORTED
from elanus.base.platform.interpreter import find_interpreter, python_command
from elanus.base.platform.posix import Posix, libc

F_RDAHEAD: Final = 45
F_GETPATH: Final = 50
F_FULLFSYNC: Final = 51
_MAXPATHLEN: Final = 1024
_RUSAGE_INFO_V0: Final = 0
_QOS_CLASS_UTILITY: Final = 0x11
_DETACH: Final = """import os
os.setsid()
for _descriptor in map(int, os.listdir("/dev/fd")):
    try:
        if _descriptor > 2 and os.get_inheritable(_descriptor):
            os.close(_descriptor)
    except OSError:  # It was the listing's own.
        pass
"""
"""Does in the child what `start_new_session` and `close_fds` would. With either, CPython on macOS forks instead of
calling `posix_spawn`. A fork runs every library's fork handlers, and gRPC's print warnings in the child."""
_SPAWN_DETACHED: Final = f"{_DETACH}import sys; os.chdir('/'); os.posix_spawn(sys.argv[1], sys.argv[1:], os.environ)"


class _ResourceUsage(ctypes.Structure):
    """`rusage_info_v0` of <sys/resource.h>. Sizes are in bytes."""

    _fields_ = (
        ("uuid", ctypes.c_uint8 * 16),
        ("user_time", ctypes.c_uint64),
        ("system_time", ctypes.c_uint64),
        ("pkg_idle_wkups", ctypes.c_uint64),
        ("interrupt_wkups", ctypes.c_uint64),
        ("pageins", ctypes.c_uint64),
        ("wired_size", ctypes.c_uint64),
        ("resident_size", ctypes.c_uint64),
        ("phys_footprint", ctypes.c_uint64),
        ("proc_start_abstime", ctypes.c_uint64),
        ("proc_exit_abstime", ctypes.c_uint64),
    )


def _usage(pid: int) -> _ResourceUsage:
    """Return a process's resource usage, which stays zero if the process has ended."""
    usage = _ResourceUsage()
    libc().proc_pid_rusage(pid, _RUSAGE_INFO_V0, ctypes.byref(usage))
    return usage


class MacOS(Posix):
    """macOS."""

    def canonical_path(self, path: str) -> str:
        """Ask the kernel, since `realpath` keeps the caller's case and Unicode normalization."""
        with suppress(OSError):
            descriptor = os.open(path, os.O_RDONLY)
            try:
                return os.fsdecode(fcntl.fcntl(descriptor, F_GETPATH, bytes(_MAXPATHLEN)).partition(b"\0")[0])
            finally:
                os.close(descriptor)
        return super().canonical_path(path)

    def sync_with_metadata(self, descriptor: int) -> None:
        """Also flush the drive's cache, which `fsync` does not. On a network share, ask the file server to sync."""
        try:
            fcntl.fcntl(descriptor, F_FULLFSYNC)
        except OSError as error:
            if error.errno not in UNSUPPORTED:
                raise
            os.fsync(descriptor)

    def disable_read_ahead(self, descriptor: int) -> None:
        with suppress(OSError):
            fcntl.fcntl(descriptor, F_RDAHEAD, 0)

    def start_python(self, code: str, *arguments: str, **options: Any) -> subprocess.Popen[Any]:
        return subprocess.Popen(python_command(_DETACH + code, *arguments), close_fds=False, **options)

    def start_daemon(self, code: str, arguments: Sequence[str], stderr: int, environment: Mapping[str, str]) -> None:
        quiet = subprocess.DEVNULL
        command = [*self.daemon_command(code), *arguments]
        subprocess.call(command, stdin=quiet, stdout=quiet, stderr=stderr, env=environment, close_fds=False)

    def daemon_command(self, code: str) -> list[str]:
        return [find_interpreter(), "-I", "-S", "-c", _SPAWN_DETACHED, *python_command(code)]

    def map_code(self, code: bytes) -> int:
        """Also invalidate the instruction cache, which on Apple silicon does not see writes to memory."""
        start = super().map_code(code)
        libc().sys_icache_invalidate(ctypes.c_void_p(start), ctypes.c_size_t(len(code)))
        return start

    def resident_bytes(self) -> int:
        return int(_usage(os.getpid()).resident_size)

    def anonymous_bytes(self, pid: int) -> int:
        """Return the footprint that Activity Monitor shows: dirty pages, whether resident or compressed."""
        return int(_usage(pid).phys_footprint)

    def lower_thread_priority(self, niceness: int) -> None:
        """Use the class for long work. The one below it would also throttle the thread's disk writes severely."""
        libc().pthread_set_qos_class_self_np(_QOS_CLASS_UTILITY, 0)
