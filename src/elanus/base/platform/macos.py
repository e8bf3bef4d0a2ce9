"""macOS: syncs that reach the medium, file names in any case, and memory figures from libproc.

Constants are spelled out, so that tests on other systems can load this module.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
from contextlib import suppress
from typing import Final

from elanus.base.platform.contract import UNSUPPORTED
from elanus.base.platform.posix import Posix, libc

F_RDAHEAD: Final = 45
F_GETPATH: Final = 50
F_FULLFSYNC: Final = 51
_MAXPATHLEN: Final = 1024
_RUSAGE_INFO_V0: Final = 0
_QOS_CLASS_UTILITY: Final = 0x11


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
