"""Shares metrics between the processes of one port, so that one of them can report all.

Each process has a shared memory page, created before forking. A page is ignored while it is being written, and once its
process has not written it for a while.
"""

from __future__ import annotations

import mmap
import struct
import zlib
from collections.abc import Mapping
from typing import Final

PUBLISH_INTERVAL_S: Final = 2.0
"""Interval between writes."""
STALE_S_MAX: Final = 4 * PUBLISH_INTERVAL_S
PAGE_BYTES_MAX: Final = 1 << 20
"""Longer metrics are truncated. Only the written part uses memory."""
_HEAD: Final = struct.Struct("<dII")
"""A page's header: write time (monotonic clock), length and checksum."""


class MetricsSlot:
    """One process's access to the shared pages. Processes are numbered from 1."""

    def __init__(self, number: int, pages: Mapping[int, mmap.mmap]) -> None:
        self.number = number
        self._pages = pages

    def write(self, metrics: bytes, now_s: float) -> None:
        """Replace this process's page, truncating to whole lines."""
        metrics = metrics[: PAGE_BYTES_MAX - _HEAD.size].rpartition(b"\n")[0]
        page = self._pages[self.number]
        page[_HEAD.size : _HEAD.size + len(metrics)] = metrics
        page[: _HEAD.size] = _HEAD.pack(now_s, len(metrics), zlib.crc32(metrics))

    def others(self, now_s: float) -> dict[str, bytes]:
        """Return the other processes' metrics, by process number."""
        return {str(number): _read(page, now_s) for number, page in self._pages.items() if number != self.number}


def create_slots(count: int) -> dict[int, MetricsSlot]:
    """Create the pages for `count` processes, and return their seats by number."""
    pages = {number: mmap.mmap(-1, PAGE_BYTES_MAX) for number in range(1, count + 1)}
    return {number: MetricsSlot(number, pages) for number in pages}


def _read(page: mmap.mmap, now_s: float) -> bytes:
    written_s, length, checksum = _HEAD.unpack(page[: _HEAD.size])
    metrics = page[_HEAD.size : _HEAD.size + length]
    return metrics if now_s - written_s <= STALE_S_MAX and zlib.crc32(metrics) == checksum else b""
