"""Who has the cores while long work is done beside calls that somebody waits for.

On Linux a thread that wakes has a core at once where one is idle. Where all compute, it may have to wait for the end of
another thread's turn, up to a tick of the clock (4 ms at 250 Hz), however nice that one is; and a search wakes several
times. Two things help:

- Threads that serve take short turns: whoever is used to them may interrupt others at once (Linux 6.12 and later).
- Long work leaves some cores alone for as long as somebody is served.

Only what does without the interpreter's lock is long work: whoever waits for a core and has the lock holds up all the
others.
"""

from __future__ import annotations

import ctypes
import math
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from elanus.base.process.cgroups import group_files

CALM_S: Final = 1.0
"""So long after the last answer nobody is served any more."""
SHORT_TURN_S: Final = 0.0003
"""The usual turn is 0.7 to 2.8 ms, by the number of cores."""
MARK: Final = "elanus builds"
"""The name of threads that do long work, as `top -H` shows it. Threads have that of the one that starts them, so that
those of a library are known, too."""

_QUOTAS: Final = {"": "/sys/fs/cgroup/{}/cpu.max", "cpu": "/sys/fs/cgroup/cpu/{}/cpu.cfs_quota_us"}
_PERIOD: Final = "cpu.cfs_period_us"
_THREADS: Final = Path("/proc/self/task")
_SET_ATTRIBUTES: Final = {"x86_64": 314, "aarch64": 274}
"""The number of sched_setattr(2), which few C libraries offer, by machine."""


def available_cores() -> int:
    """Cores this process may use: those that its affinity names, or fewer where its control group has less time than
    they give."""
    named = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
    return max(1, math.floor(min(named, _quota())))


def _quota() -> float:
    """Seconds of processor time that the process's control groups have in a second."""
    found = math.inf
    for path in group_files(_QUOTAS):
        with suppress(OSError):  # What is not there, or not for us to read, is no limit.
            words = path.read_text(encoding="ascii").split()
            if len(words) == 1:
                words += path.with_name(_PERIOD).read_text(encoding="ascii").split()
            if words[0] not in ("max", "-1"):
                found = min(found, int(words[0]) / int(words[1]))
    return found


class _Attributes(ctypes.Structure):
    """What sched_setattr(2) takes."""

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


def take_turns(turn_s: float) -> None:
    """Let the calling thread, and those it starts, compute for so long at once where others wait for its core; 0 for as
    long as is usual. Systems that know no such turns, and containers that let nobody choose, go on as before."""
    number = _SET_ATTRIBUTES.get(os.uname().machine) if sys.platform == "linux" else None
    if number is None:
        return
    with suppress(OSError):
        if os.sched_getscheduler(0) == os.SCHED_OTHER:
            nice, size = os.getpriority(os.PRIO_PROCESS, 0), ctypes.sizeof(_Attributes)
            wanted = _Attributes(size=size, nice=nice, runtime=round(1e9 * turn_s))
            ctypes.CDLL(None).syscall(number, 0, ctypes.byref(wanted), 0)


class LongWork:
    """The long work of this process. `spared_cores`: how many it leaves alone while somebody is served."""

    def __init__(self, spared_cores: int = 0) -> None:
        self.spared_cores = spared_cores
        self._threads: set[int] = set()
        """Those that make a long call."""
        self._answered = 0
        self._answered_s = -math.inf
        self._cores: set[int] | None = None
        """While somebody is served: where long work is done."""

    def run(self, call: Callable[[], object]) -> None:
        """Make a long call on this thread, which does nothing else afterwards."""
        thread = threading.get_native_id()
        with suppress(OSError):  # Where threads cannot be named they keep to no cores.
            (_THREADS / str(thread) / "comm").write_text(MARK, encoding="ascii")
        self._threads.add(thread)
        try:
            kept = None
            while kept is not self._cores:  # They may change meanwhile.
                kept = self._cores
                _keep_to(thread, _all_cores() if kept is None else kept)
            call()
        finally:
            self._threads.discard(thread)

    def share(self, threads: int) -> int:
        """How many of so many threads may compute now, where that is not for long."""
        return threads if self._cores is None else max(1, threads - self.spared_cores)

    def look(self, answered: int) -> None:
        """Told a few times a second, by the thread that serves, how many calls were answered so far."""
        now_s = time.monotonic()
        if answered != self._answered:
            self._answered, self._answered_s = answered, now_s
        is_served = self.spared_cores > 0 and now_s - self._answered_s < CALM_S
        if is_served != (self._cores is not None):
            self._cores = _others(available_cores() - self.spared_cores) if is_served else None
            if self._threads:
                _keep_all_to(_all_cores() if self._cores is None else self._cores)


LONG_WORK: Final = LongWork()
"""That of this process."""


def _all_cores() -> set[int]:
    """Those that the process may run on."""
    return os.sched_getaffinity(os.getpid()) if sys.platform == "linux" else set()


def _others(count: int) -> set[int]:
    """So many cores, of which that of the calling thread is the last; all where none would be left."""
    cores = _all_cores()
    if count < 1 or not cores:
        return cores
    own = ctypes.CDLL(None).sched_getcpu()
    return set(sorted(cores, key=lambda core: (core <= own, core))[:count])


def _keep_all_to(cores: set[int]) -> None:
    """Have all threads that bear the mark run on these cores alone."""
    for thread in _THREADS.iterdir() if _THREADS.is_dir() else ():
        with suppress(FileNotFoundError, ProcessLookupError):  # It has ended.
            if (thread / "comm").read_text(encoding="ascii", errors="replace").strip() == MARK:
                _keep_to(int(thread.name), cores)


def _keep_to(thread: int, cores: set[int]) -> None:
    if sys.platform == "linux":
        with suppress(OSError):  # It has ended, or the system allows nobody to choose.
            os.sched_setaffinity(thread, cores)
