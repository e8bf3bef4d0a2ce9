"""Linux: finer syncs and read hints, /proc, glibc's malloc, and control over each thread's scheduling."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import re
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path
from typing import Final, cast

from elanus.base.platform.cgroups import read_counter, read_words
from elanus.base.platform.interpreter import python_command
from elanus.base.platform.posix import Posix, address_of, last_error, libc

assert sys.platform == "linux"

_SYNC_FILE_RANGE_WRITE: Final = 2
"""The `sync_file_range(2)` flag that starts writeback without waiting."""
_MFD_CLOEXEC: Final = 1
_MREMAP_MAYMOVE: Final = 1
_PR_SET_PDEATHSIG: Final = 1
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_AUTOGROUP: Final = "/proc/self/autogroup"
_SCHED_SETATTR: Final = {"x86_64": 314, "aarch64": 274}
"""The syscall number of sched_setattr(2) by architecture; few C libraries have a wrapper."""
_THREADS: Final = Path("/proc/self/task")
_ANONYMOUS_KIB: Final = re.compile(rb"\nAnonymous: +(\d+)")
_BEYOND_END_BYTES: Final = 1 << 30
"""No page this far beyond a file's end is cached, not even as part of a huge page."""
_OPAQUE_MAPPINGS: Final[dict[int, range]] = {}
"""The addresses of each live mapping for which `mincore(2)` reports every page as cached, by the id of its owner."""


class _SchedulingAttributes(ctypes.Structure):
    """The `sched_attr` argument of sched_setattr(2)."""

    _fields_ = (
        ("size", ctypes.c_uint32),
        ("policy", ctypes.c_uint32),
        ("flags", ctypes.c_uint64),
        ("nice", ctypes.c_int32),
        ("priority", ctypes.c_uint32),
        ("runtime", ctypes.c_uint64),
        ("deadline", ctypes.c_uint64),
        ("period", ctypes.c_uint64),
    )


def _memory_bytes(pid: int | str) -> tuple[int, int]:
    """Return a process's resident memory and the part of it that files back; zeros if it has ended."""
    try:
        _, resident, file_backed, *_ = Path(f"/proc/{pid}/statm").read_bytes().split()
    except OSError, ValueError:
        return 0, 0
    return int(resident) * mmap.PAGESIZE, int(file_backed) * mmap.PAGESIZE


def _sum_anonymous_bytes(pid: int) -> int:
    """Return the anonymous memory of all of a process's mappings; 0 if it has ended."""
    try:
        mappings = Path(f"/proc/{pid}/smaps").read_bytes()
    except OSError:
        return 0
    return 1024 * sum(map(int, _ANONYMOUS_KIB.findall(mappings)))


class Linux(Posix):
    """Linux, with glibc or another C library."""

    socket_path_bytes_max = 107
    shares_ports = True

    # --- files ------------------------------------------------------------------------------------------------------
    def sync(self, descriptor: int) -> None:
        os.fdatasync(descriptor)

    def sync_volume(self, descriptor: int) -> None:
        if libc().syncfs(descriptor) != 0:
            raise last_error()

    def start_writeback(self, descriptor: int) -> None:
        if hasattr(libc(), "sync_file_range"):
            libc().sync_file_range(descriptor, ctypes.c_int64(0), ctypes.c_int64(0), _SYNC_FILE_RANGE_WRITE)

    def disable_read_ahead(self, descriptor: int) -> None:
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)

    def prefetch(self, descriptor: int, offset: int, length: int) -> None:
        os.posix_fadvise(descriptor, offset, length, os.POSIX_FADV_WILLNEED)

    def map(self, descriptor: int, size: int) -> memoryview:
        view = super().map(descriptor, size)
        if self._hides_cached_pages(descriptor, size):
            region = cast("mmap.mmap", view.obj)
            address = address_of(region)
            _OPAQUE_MAPPINGS[id(region)] = range(address, address + size)
            weakref.finalize(region, _OPAQUE_MAPPINGS.pop, id(region)).atexit = False
        return view

    def _hides_cached_pages(self, descriptor: int, size: int) -> bool:
        """Return whether `mincore(2)` calls a page cached that the file does not have.

        Linux does so for a file that the process neither owns nor may write, and gVisor for any file.
        """
        offset = size - size % mmap.PAGESIZE + _BEYOND_END_BYTES
        address = libc().mmap(None, mmap.PAGESIZE, mmap.PROT_READ, mmap.MAP_SHARED, descriptor, offset)
        if address == ctypes.c_void_p(-1).value:
            return True
        try:
            return any(self.cached_pages(address, mmap.PAGESIZE))
        finally:
            libc().munmap(ctypes.c_void_p(address), ctypes.c_size_t(mmap.PAGESIZE))

    def reports_cached_pages(self, address: int) -> bool:
        return not any(address in addresses for addresses in tuple(_OPAQUE_MAPPINGS.values()))

    def cached_pages(self, address: int, length: int) -> bytes:
        offset = address % mmap.PAGESIZE
        states = (ctypes.c_char * ((offset + length + mmap.PAGESIZE - 1) // mmap.PAGESIZE))()
        libc().mincore(address - offset, length + offset, states)  # If it fails, the pages count as not cached.
        return bytes(states)

    def create_shared_memory(self, size_bytes: int) -> tuple[mmap.mmap, str]:
        """It is a memfd. A Python that was built for an old libc lacks `os.memfd_create`."""
        descriptor = libc().memfd_create(b"elanus", _MFD_CLOEXEC)
        if descriptor == -1:
            raise OSError("the system refuses to create a memfd")
        with ExitStack() as closing:
            closing.callback(os.close, descriptor)
            os.ftruncate(descriptor, size_bytes)
            memory = mmap.mmap(descriptor, size_bytes)
            weakref.finalize(memory, closing.pop_all().close)
        return memory, f"/proc/{os.getpid()}/fd/{descriptor}"

    def map_again_for_random_reads(self, address: int, length: int) -> memoryview | None:
        """`mremap(2)` of no bytes duplicates a shared mapping, and fails for any other memory."""
        offset = address % mmap.PAGESIZE
        size = ctypes.c_size_t(length + offset)
        libc().mremap.restype = ctypes.c_ssize_t
        start = libc().mremap(ctypes.c_void_p(address - offset), ctypes.c_size_t(0), size, _MREMAP_MAYMOVE)
        if start == -1:
            return None
        self.set_mapped_read_ahead(start, size.value, is_enabled=False)
        owner = (ctypes.c_ubyte * length).from_address(start + offset)
        weakref.finalize(owner, libc().munmap, ctypes.c_void_p(start), size).atexit = False
        return memoryview(owner).toreadonly()

    # --- processes --------------------------------------------------------------------------------------------------
    def daemon_command(self, code: str) -> list[str]:
        """Fork, which saves starting a second interpreter."""
        return python_command(f"import os; os.fork() and os._exit(0); os.setsid(); {code}")

    def end_with_parent(self, number: signal.Signals) -> Callable[[], None]:
        prctl = libc().prctl
        return lambda: prctl(_PR_SET_PDEATHSIG, number)

    def monotonic_s(self) -> float:
        return time.clock_gettime(time.CLOCK_BOOTTIME)

    # --- memory -----------------------------------------------------------------------------------------------------
    def resident_bytes(self) -> int:
        return _memory_bytes("self")[0] or super().resident_bytes()

    def anonymous_bytes(self, pid: int) -> int:
        resident, file_backed = _memory_bytes(pid)
        if resident and not file_backed:  # gVisor: on Linux itself, files back at least the interpreter.
            return _sum_anonymous_bytes(pid)
        return resident - file_backed

    def shared_anonymous_bytes(self, pid: int) -> int:
        sizes_kib = dict(pairwise(read_words(Path(f"/proc/{pid}/smaps_rollup"))))
        if "Pss_Anon:" not in sizes_kib:  # The process has ended, or Linux is older than 5.3.
            return 0
        return 1024 * (int(sizes_kib["Anonymous:"]) - int(sizes_kib["Pss_Anon:"]))

    def total_anonymous_bytes(self) -> int:
        return 1024 * sum(read_counter(Path("/proc/meminfo"), name) for name in ("AnonPages:", "Shmem:"))

    def limit_heap(self, arenas: int, large_bytes: int) -> None:
        if hasattr(libc(), "malloc_trim"):  # glibc
            libc().mallopt(_M_ARENA_MAX, arenas)
            libc().mallopt(_M_MMAP_THRESHOLD, large_bytes)
            libc().mallopt(_M_TRIM_THRESHOLD, large_bytes)

    def trim_heap(self) -> None:
        if hasattr(libc(), "malloc_trim"):
            libc().malloc_trim(0)

    # --- scheduling -------------------------------------------------------------------------------------------------
    def lower_thread_priority(self, niceness: int) -> None:
        os.nice(niceness)  # Linux keeps a nice value for each thread.

    def try_set_session_priority(self, niceness: int) -> bool:
        """With autogroups, the scheduler first divides the time among sessions. Their priority may also rise again."""
        try:
            if os.getsid(0) != os.getsid(os.getppid()):  # Otherwise the session is its parent's too.
                Path(_AUTOGROUP).write_text(str(niceness), encoding="ascii")
        except OSError as error:  # The kernel may lack autogroups. It takes ten changes a second, from all users.
            return error.errno != errno.EAGAIN
        return True

    def set_time_slice(self, seconds: float) -> None:
        """Has no effect before Linux 6.12, or if the container forbids it."""
        number = _SCHED_SETATTR.get(os.uname().machine)
        with suppress(OSError):
            if number is not None and os.sched_getscheduler(0) == os.SCHED_OTHER:
                nice, size = os.getpriority(os.PRIO_PROCESS, 0), ctypes.sizeof(_SchedulingAttributes)
                attributes = _SchedulingAttributes(size=size, nice=nice, runtime=round(1e9 * seconds))
                libc().syscall(number, 0, ctypes.byref(attributes), 0)

    def allowed_cores(self) -> set[int]:
        return os.sched_getaffinity(os.getpid())

    def current_core(self) -> int:
        return int(libc().sched_getcpu())

    def pin_thread(self, thread: int, cores: set[int]) -> None:
        with suppress(OSError):  # The thread has exited, or setting affinity is not permitted.
            os.sched_setaffinity(thread, cores)

    def name_thread(self, name: str) -> None:
        with suppress(OSError):
            (_THREADS / str(threading.get_native_id()) / "comm").write_text(name, encoding="ascii")

    def threads_named(self, name: str) -> list[int]:
        found = []
        for thread in _THREADS.iterdir() if _THREADS.is_dir() else ():
            with suppress(FileNotFoundError, ProcessLookupError):  # The thread has exited.
                if (thread / "comm").read_text(encoding="ascii", errors="replace").strip() == name:
                    found.append(int(thread.name))
        return found
