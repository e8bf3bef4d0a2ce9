"""An index file whose bytes are garbage until a read names them."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np


class AbsentBytes:
    """Implements `cache_miss.FileBlocks` by the byte. Only the trailer of `data` is there at first."""

    def __init__(self, parts: Sequence[memoryview]) -> None:
        self._stored = np.frombuffer(b"".join(parts), np.uint8)
        self._is_present = np.arange(len(self._stored)) >= len(self._stored) - len(parts[-1])
        self._cached = np.where(self._is_present, self._stored, ~self._stored)
        self.data = self._cached.data
        self.trip_count = self.fetched_bytes = 0

    def absent_bytes(self, start: int, stop: int) -> int:
        return int(np.count_nonzero(~self._is_present[start:stop]))

    def offset_of(self, array: np.ndarray) -> int:
        return int(array.ctypes.data - self._cached.ctypes.data)

    def verify(self, start: int, stop: int) -> None:
        self.verify_ranges(np.array([start]), np.array([stop]))

    def is_verified(self, start: int, stop: int) -> bool:
        return bool(self._is_present[start:stop].all())

    def verify_ranges(self, starts: np.ndarray, stops: np.ndarray) -> None:
        before = self.fetched_bytes
        for span in map(slice, starts, stops):
            self.fetched_bytes += int(np.count_nonzero(~self._is_present[span]))
            self._cached[span], self._is_present[span] = self._stored[span], True
        self.trip_count += self.fetched_bytes > before
