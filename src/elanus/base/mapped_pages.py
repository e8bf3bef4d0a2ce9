"""Finds the ranges of a mapped file that the page cache lacks, so that only those are prefetched.

A prefetch is a system call for each range, even if the range is cached. The page cache reports on a whole span in one
call, so a read of many cached rows costs next to nothing. To ask about a single range costs more than to prefetch it.
So few or widely scattered ranges are all prefetched, as they are wherever the page cache cannot be asked.
"""

from __future__ import annotations

from functools import cached_property
from mmap import PAGESIZE
from typing import Final

import numpy as np
import numpy.typing as npt

from elanus.base.platform import SYSTEM

FEW_RANGES: Final = 16
"""Up to this many ranges, prefetching each is cheaper than the array operations that select them."""
PAGES_PER_RANGE_MAX: Final = 64
"""A report on this many pages costs about as much as one prefetch."""


class MappedPages:
    """The pages of the mapping that holds `address`, which must outlive this. Offsets are bytes from that address."""

    def __init__(self, address: int) -> None:
        self._address = address

    @cached_property
    def _can_ask(self) -> bool:
        return SYSTEM.reports_cached_pages(self._address)

    def select_uncached(self, starts: npt.NDArray[np.int64], stops: npt.NDArray[np.int64]) -> npt.NDArray[np.intp]:
        """Return the indexes of the ranges to prefetch: all, unless one report on their span is cheap."""
        low, high = int(starts.min()), int(stops.max())
        if not self._can_ask or high - low > PAGES_PER_RANGE_MAX * PAGESIZE * len(starts):
            return np.arange(len(starts))
        states = SYSTEM.cached_pages(self._address + low, high - low)
        if 0 not in states:
            return np.arange(0)
        missing_before = np.concatenate(([0], np.cumsum(np.frombuffer(states, np.uint8) == 0)))
        shift = (self._address + low) % PAGESIZE - low
        first_pages = (starts + shift) // PAGESIZE
        end_pages = (stops + (shift + PAGESIZE - 1)) // PAGESIZE
        return np.flatnonzero(missing_before[end_pages] > missing_before[first_pages])
