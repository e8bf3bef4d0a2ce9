"""Measures the anonymous memory (`RssAnon`) of a server: of this process, or of all processes in its pool.

File-backed pages are not counted, because the OS can reclaim them. Pages that forked processes still share are counted
once. Finding them walks the page tables, so the pool's parent does that now and then, and publishes a correction.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Sequence
from typing import ClassVar, Final

from elanus.base.limits import MIB
from elanus.base.platform import SYSTEM

POOL_PROCESSES_MAX: Final = 256
TRIM_BYTES_MIN: Final = 16 * MIB
TRIM_INTERVAL_S: Final = 2.0
TRIM_INTERVAL_S_MAX: Final = 60.0


class ProcessTable:
    """The ids of the processes that share one memory budget. The parent creates it before it forks them and keeps it
    current; they see it through shared memory."""

    joined: ClassVar[ProcessTable | None] = None
    """The table of the pool that this process belongs to."""

    def __init__(self) -> None:
        self._pids = memoryview(mmap.mmap(-1, 4 * POOL_PROCESSES_MAX)).cast("i")
        self._overcount = memoryview(mmap.mmap(-1, 8)).cast("q")

    def publish(self, pids: Sequence[int]) -> None:
        """Record the process in each slot; 0 for a slot whose process is not running."""
        for slot, pid in enumerate(pids):
            self._pids[slot] = pid

    def pids(self) -> set[int]:
        """Return the ids of the running processes."""
        return set(self._pids.tolist()) - {0}

    @property
    def overcount_bytes(self) -> int:
        """By how much the sum of the processes' `anonymous_bytes` exceeds what they and the parent hold."""
        return self._overcount[0]

    def measure_sharing(self) -> None:
        """Update `overcount_bytes`. Only the parent calls this."""
        parent_bytes = anonymous_bytes(os.getpid())
        # A process shares more than it has inherited only for a moment, while it starts a subprocess.
        shared_bytes = sum(min(SYSTEM.shared_anonymous_bytes(pid), parent_bytes) for pid in {*self.pids(), os.getpid()})
        self._overcount[0] = max(0, shared_bytes - parent_bytes)


def anonymous_bytes(pid: int) -> int:
    """Return the anonymous memory of a process; 0 if it has ended or the OS does not report it."""
    return SYSTEM.anonymous_bytes(pid)


COUNTED_CHILDREN: set[int] = set()
"""The ids of the subprocesses whose memory counts as this process's own."""


def server_memory_bytes() -> int:
    """Return the anonymous memory of this process, its counted children and the others in its pool."""
    pids, pool = COUNTED_CHILDREN | {os.getpid()}, ProcessTable.joined
    if pool is None:
        return sum(map(anonymous_bytes, pids))
    return max(0, sum(map(anonymous_bytes, pids | pool.pids())) - pool.overcount_bytes)


class HeapGrowth:
    """Decides when to return free heap pages to the OS: when the memory that no consumer accounts for has grown since
    the last time. That covers whatever was freed, without a call from each place that frees.

    Memory that was still in use at that trim shows no growth when it is freed later. So the heap is also trimmed
    periodically, and as often as allowed under memory pressure.
    """

    def __init__(self) -> None:
        self._lowest_bytes = 0
        self._trimmed_s = float("-inf")

    def is_trim_due(self, unexplained_bytes: int, now_s: float, *, is_under_pressure: bool = False) -> bool:
        """Return whether to trim now. If so, assume that the caller does."""
        self._lowest_bytes = min(self._lowest_bytes, unexplained_bytes)
        is_urgent = is_under_pressure or unexplained_bytes >= self._lowest_bytes + TRIM_BYTES_MIN
        if now_s < self._trimmed_s + (TRIM_INTERVAL_S if is_urgent else TRIM_INTERVAL_S_MAX):
            return False
        self._lowest_bytes, self._trimmed_s = unexplained_bytes, now_s
        return True
