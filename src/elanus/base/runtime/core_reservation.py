"""Shares the CPU cores between requests and long background work.

Builds, flushes and merges make searches cheaper, so they run at normal priority. At a lower one, the searches that scan
unindexed rows would starve the build that ends those scans, and an overload would sustain itself.

On Linux a waking thread gets a core immediately if one is idle. If all are busy, it may wait for another thread's time
slice to end, up to one scheduler tick (4 ms at 250 Hz). A search wakes threads several times. Two measures reduce this
latency:

- Threads that take the GIL request short time slices, which lets them preempt other threads at once (Linux 6.12 and
  later). That includes background threads: a thread that waits for a core while holding the GIL blocks all others.
- While requests are being served, long work leaves some cores free. It is pinned to the others, or uses fewer threads
  where threads cannot be pinned.

Long work that needs the GIL also pauses (`LongWork.pause`). A request releases the GIL many times, and a thread that
always wants it takes it each time, which leaves the requests a tenth of their rate.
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
UNPAUSED_S_MIN: Final = 0.002
UNPAUSED_S_MAX: Final = 0.02
"""The CPU time of long work after which it pauses, and the most that counts: any more has run without the GIL."""
PAUSE_RATIO_MAX: Final = 4
"""A pause over the CPU time before it, if the event loop is never idle. A less busy one gets shorter pauses."""
LONG_WORK_THREAD_NAME: Final = "elanus builds"
"""The name of long-work threads, as shown by `top -H`. Child threads inherit it, so library threads are marked too."""
LOW_PRIORITY_THREAD_NAME: Final = "elanus upkeep"
"""The name of the threads whose work no search waits for. They are not pinned."""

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
    """Controls the cores of long work. `spared_cores` cores are left free while requests are being served."""

    def __init__(self, spared_cores: int = 0) -> None:
        self.spared_cores = spared_cores
        self.is_embedded = False
        """Whether the process serves an embedded store, which shares its machine with its user's programs."""
        self._threads: set[int] = set()
        """Native ids of the threads that are running a long call."""
        self._responded = 0
        self._responded_s: ctypes.c_double = ctypes.c_double(-math.inf)
        """When a request was last served, by the system's monotonic clock."""
        self._cores: set[int] | None = None
        """The cores that long work is restricted to, or None while the server is idle."""
        self._pinned_cores: set[int] | None = None
        """The value of `_cores` to which all threads of long work were last pinned."""
        self._loop_load = 0.0
        """The share of the time between the last two updates in which the serving thread computed."""
        self._updated_s = -math.inf
        self._updated_cpu_s = 0.0
        self._pinning = threading.Lock()
        self._thread_state = threading.local()

    def include_forks(self) -> None:
        """Count the responses of this process and of all that it forks from now on as those of one server."""
        self._responded_s = ctypes.c_double.from_buffer(mmap.mmap(-1, ctypes.sizeof(ctypes.c_double)))
        self._responded_s.value = -math.inf

    @property
    def is_served(self) -> bool:
        """Whether a request was served within the last `IDLE_AFTER_S`."""
        return time.monotonic() - self._responded_s.value < IDLE_AFTER_S

    @property
    def has_low_priority(self) -> bool:
        """Whether work that starts now should yield to other programs, as in an embedded store without searches."""
        return self.is_embedded and not self.is_served

    def run[T](self, call: Callable[[], T]) -> T:
        """Run a long call on this thread, which may be reused only for long work."""
        thread = threading.get_native_id()
        self._threads.add(thread)
        try:
            if getattr(self._thread_state, "is_named", False):
                self._pin_threads()
            else:
                SYSTEM.name_thread(LONG_WORK_THREAD_NAME)
                self._thread_state.is_named = True
                self._pin_threads(thread)
            return call()
        finally:
            self._threads.discard(thread)

    def pause(self) -> None:
        """Leave the GIL to reads for a time that grows with the event loop's load and with this thread's CPU time.

        Call it between the short steps of work that holds the GIL. Only long work pauses, and only beside reads.
        """
        if not self.is_served or threading.get_native_id() not in self._threads:
            return
        computed_s = time.thread_time() - getattr(self._thread_state, "paused_cpu_s", 0.0)
        if computed_s >= UNPAUSED_S_MIN:
            time.sleep(PAUSE_RATIO_MAX * self._loop_load * min(computed_s, UNPAUSED_S_MAX))
            self._thread_state.paused_cpu_s = time.thread_time()

    def share(self, threads: int) -> int:
        """Return how many of `threads` threads a short computation may use right now."""
        return threads if self._cores is None else max(1, threads - self.spared_cores)

    def limit_threads(self, threads: int) -> int:
        """Return how many of `threads` threads long work may start now: all if they can be pinned, and at least one."""
        if self._cores is None or SYSTEM.allowed_cores():
            return threads
        return max(1, min(threads, available_cores() - self.spared_cores))

    def update(self, responded: int) -> None:
        """Update the reservation from the total count of responses.

        The serving thread calls this a few times a second.
        """
        now_s, cpu_s = time.monotonic(), time.thread_time()
        if now_s > self._updated_s:
            self._loop_load = min(1.0, max(0.0, (cpu_s - self._updated_cpu_s) / (now_s - self._updated_s)))
            self._updated_s, self._updated_cpu_s = now_s, cpu_s
        if responded != self._responded:
            self._responded, self._responded_s.value = responded, now_s
        spares_cores = self.spared_cores > 0 and self.is_served
        if spares_cores != (self._cores is not None):
            self._cores = _choose_cores(available_cores() - self.spared_cores) if spares_cores else None
            if self._threads:
                self._pin_threads()

    def _pin_threads(self, new_thread: int | None = None) -> None:
        """Pin the threads of long work to the current cores. The threads that they start inherit those."""
        with self._pinning:
            cores = self._cores
            threads = [] if new_thread is None else [new_thread]
            if cores is not self._pinned_cores:
                threads += SYSTEM.threads_named(LONG_WORK_THREAD_NAME)
                self._pinned_cores = cores
            for thread in threads:
                SYSTEM.pin_thread(thread, SYSTEM.allowed_cores() if cores is None else cores)


LONG_WORK: Final = LongWork()
"""The process-wide instance."""


def _choose_cores(count: int) -> set[int]:
    """Choose `count` cores, picking the calling thread's core last. Return all cores if `count` is below 1."""
    cores = SYSTEM.allowed_cores()
    if count < 1 or not cores:
        return cores
    own = SYSTEM.current_core()
    return set(sorted(cores, key=lambda core: (core <= own, core))[:count])
