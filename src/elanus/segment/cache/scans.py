"""The queue in which scans wait for their turn. They hold neither a view nor a place in the queue for space meanwhile.

A *scan* is a read that fetches most of a large file, as an exact search does with each segment's vectors. Alone, scans
may fill the cache, so that their transfers overlap. Beside other reads that would evict what all of those need.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Final

SCANS_SHARE: Final = 1 / 4
"""While other reads use the cache, scans together pin at most this share of its capacity, or else one scan's files."""
SHARED_S: Final = 1.0
"""Other reads count as using the cache for this long, and then until scans have paused for this long."""


class ScanQueue:
    """Admits the scans of one file cache in FIFO order."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self.pinned_bytes = 0
        """The size of the files of the admitted scans."""
        self._shared_until_s = -math.inf
        self._turn = asyncio.Lock()
        self._left = asyncio.Event()

    @property
    def is_shared(self) -> bool:
        """Whether other reads use the cache."""
        return self._now_s() < self._shared_until_s

    def note_other_read(self) -> None:
        """Note that a read that is no scan has used the cache, or has tried to."""
        self._shared_until_s = math.inf if self.pinned_bytes else self._now_s() + SHARED_S

    def try_enter(self, size_bytes: int, bytes_max: float, *, is_free: bool) -> bool:
        """Admit a scan of any number of files, unless it would overtake another or exceed the share.

        One whose space `is_free` displaces nothing, and is always admitted.
        """
        if not is_free and (self._turn.locked() or self._exceeds_share(size_bytes, bytes_max)):
            return False
        self._admit(size_bytes)
        return True

    async def enter(self, size_bytes: int, bytes_max: float) -> None:
        """Wait until a scan of one segment may pin this much of a cache of `bytes_max`."""
        async with self._turn:
            while self.pinned_bytes and self._exceeds_share(size_bytes, bytes_max):
                self._left.clear()
                await self._left.wait()
            self._admit(size_bytes)

    def leave(self, size_bytes: int) -> None:
        """End an admitted scan. A size of 0 stands for none."""
        if not size_bytes:
            return
        self.pinned_bytes -= size_bytes
        if not self.pinned_bytes and self.is_shared:
            self._shared_until_s = self._now_s() + SHARED_S
        self._left.set()

    def _exceeds_share(self, size_bytes: int, bytes_max: float) -> bool:
        return self.is_shared and self.pinned_bytes + size_bytes > SCANS_SHARE * bytes_max

    def _admit(self, size_bytes: int) -> None:
        self.pinned_bytes += size_bytes
        if self.is_shared:
            self._shared_until_s = math.inf
