"""Reserves CPU cores for serving requests while long background work runs.

On Linux a waking thread gets a core immediately if one is idle. If all are busy, it may wait for another thread's time
slice to end, up to one scheduler tick (4 ms at 250 Hz), regardless of that thread's nice value. A search wakes threads
several times. Two measures reduce this latency:

- Serving threads request short time slices, which lets them preempt other threads at once (Linux 6.12 and later).
- Long work stays off some cores while requests are being served.

Only work that releases the GIL qualifies as long work: a thread that waits for a core while holding the GIL blocks all
the others.
"""

from __future__ import annotations

import ctypes
import math
import mmap
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from elanus.base.platform import SYSTEM
from elanus.base.platform.cgroups import cgroup_files

IDLE_AFTER_S: Final = 1.0
"""Seconds after the last response until the server counts as idle."""
SHORT_TIME_SLICE_S: Final = 0.0003
"""Time slice of serving threads. The default is 0.7 to 2.8 ms, depending on the number of cores."""
LONG_WORK_THREAD_NAME: Final = "elanus builds"
"""The name of long-work threads, as shown by `top -H`. Child threads inherit it, so library threads are marked too."""

_QUOTAS: Final = {"": "/sys/fs/cgroup/{}/cpu.max", "cpu": "/sys/fs/cgroup/cpu/{}/cpu.cfs_quota_us"}
_PERIOD: Final = "cpu.cfs_period_us"


def available_cores() -> int:
    """Return the number of usable cores: the size of the CPU affinity set, capped by the cgroup CPU quota."""
    named = len(SYSTEM.allowed_cores()) or os.cpu_count() or 1
    return max(1, math.floor(min(named, _quota())))


def _quota() -> float:
    """Return the lowest CPU quota of this process's cgroups, in CPU seconds per second."""
    found = math.inf
    for path in cgroup_files(_QUOTAS):
        with suppress(OSError):  # A missing or unreadable file means no limit.
            words = path.read_text(encoding="ascii").split()
            if len(words) == 1:
                words += path.with_name(_PERIOD).read_text(encoding="ascii").split()
            if words[0] not in ("max", "-1"):
                found = min(found, int(words[0]) / int(words[1]))
    return found


def set_time_slice(turn_s: float) -> None:
    """Set the scheduler time slice of the calling thread and the threads it starts; 0 restores the default.

    Has no effect if the kernel does not support it or the container forbids it.
    """
    SYSTEM.set_time_slice(turn_s)


class LongWork:
    """Controls the CPU affinity of long work. `spared_cores` cores are left free while requests are being served."""

    def __init__(self, spared_cores: int = 0) -> None:
        self.spared_cores = spared_cores
        self._threads: set[int] = set()
        """Native ids of the threads that are running a long call."""
        self._responded = 0
        self._responded_s: ctypes.c_double = ctypes.c_double(-math.inf)
        """When a request was last served, by the system's monotonic clock."""
        self._cores: set[int] | None = None
        """The cores that long work is restricted to, or None while the server is idle."""

    def include_forks(self) -> None:
        """Count the responses of this process and of all that it forks from now on as those of one server."""
        self._responded_s = ctypes.c_double.from_buffer(mmap.mmap(-1, ctypes.sizeof(ctypes.c_double)))
        self._responded_s.value = -math.inf

    def run(self, call: Callable[[], object]) -> None:
        """Run a long call on this thread, which must not be reused afterwards."""
        thread = threading.get_native_id()
        SYSTEM.name_thread(LONG_WORK_THREAD_NAME)
        self._threads.add(thread)
        try:
            reserved = None
            while reserved is not self._cores:  # The set may change concurrently.
                reserved = self._cores
                SYSTEM.pin_thread(thread, SYSTEM.allowed_cores() if reserved is None else reserved)
            call()
        finally:
            self._threads.discard(thread)

    def share(self, threads: int) -> int:
        """Return how many of `threads` threads a short computation may use right now."""
        return threads if self._cores is None else max(1, threads - self.spared_cores)

    def update(self, responded: int) -> None:
        """Update the reservation from the total count of responses.

        The serving thread calls this a few times a second.
        """
        now_s = time.monotonic()
        if responded != self._responded:
            self._responded, self._responded_s.value = responded, now_s
        is_served = self.spared_cores > 0 and now_s - self._responded_s.value < IDLE_AFTER_S
        if is_served != (self._cores is not None):
            self._cores = _choose_cores(available_cores() - self.spared_cores) if is_served else None
            if self._threads:
                _pin_marked_threads(SYSTEM.allowed_cores() if self._cores is None else self._cores)


LONG_WORK: Final = LongWork()
"""The process-wide instance."""


def _choose_cores(count: int) -> set[int]:
    """Choose `count` cores, picking the calling thread's core last. Return all cores if `count` is below 1."""
    cores = SYSTEM.allowed_cores()
    if count < 1 or not cores:
        return cores
    own = SYSTEM.current_core()
    return set(sorted(cores, key=lambda core: (core <= own, core))[:count])


def _pin_marked_threads(cores: set[int]) -> None:
    """Pin all threads named `LONG_WORK_THREAD_NAME` to these cores."""
    for thread in SYSTEM.threads_named(LONG_WORK_THREAD_NAME):
        SYSTEM.pin_thread(thread, cores)
