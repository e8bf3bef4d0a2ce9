"""Divides the cores among the reads of a server's processes, so that no process takes them all for its own."""

from __future__ import annotations

import math
import mmap
import sys
from typing import Final

_COUNT_BYTES: Final = 8


class CoreShares:
    """The number of reads on threads in each process of a server. A server of one process gets no limits from it."""

    def __init__(self) -> None:
        self.cores_per_process = sys.maxsize
        self._cores = 0
        self._counts: memoryview | None = None
        self._slot = 0

    def include_forks(self, process_count: int, cores: int) -> None:
        """Share the cores among this many processes, which are forked from now on."""
        self._counts = memoryview(mmap.mmap(-1, _COUNT_BYTES * process_count)).cast("q")
        self._cores = cores
        self.cores_per_process = math.ceil(cores / process_count)

    def take_slot(self, slot: int) -> None:
        """Count this process's reads in place of those of any process that died in this slot."""
        assert self._counts is not None
        self._slot = slot
        self._counts[slot] = 0

    def add_reads(self, change: int) -> None:
        """Count reads that start or end. Call it only on the event loop."""
        if self._counts is not None:
            self._counts[self._slot] += change

    def count_cores_per_read(self) -> int:
        if self._counts is None:
            return sys.maxsize
        return math.ceil(self._cores / max(1, sum(self._counts)))


CORE_SHARES: Final = CoreShares()
"""The process-wide instance."""
