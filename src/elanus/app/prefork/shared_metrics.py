"""How processes that share a port tell one another what they measure, so that one of them can show all.

Each has a page of memory that all of them see, made before they are forked. A page is left out while it is being
written, and once its process has not written for a while.
"""

from __future__ import annotations

import mmap
import struct
import zlib
from collections.abc import Mapping
from typing import Final

TELL_S: Final = 2.0
"""Between two writings."""
SILENCE_S_MAX: Final = 4 * TELL_S
PAGE_BYTES_MAX: Final = 1 << 20
"""What is more is cut off. Only what is written takes memory."""
_HEAD: Final = struct.Struct("<dII")
"""When a page was written, by the machine's own clock; its length; its checksum."""


class Seat:
    """The place of one of these processes, numbered from 1 on."""

    def __init__(self, number: int, pages: Mapping[int, mmap.mmap]) -> None:
        self.number = number
        self._pages = pages

    def write(self, metrics: bytes, now_s: float) -> None:
        """Put whole lines in place of the last ones."""
        metrics = metrics[: PAGE_BYTES_MAX - _HEAD.size].rpartition(b"\n")[0]
        page = self._pages[self.number]
        page[_HEAD.size : _HEAD.size + len(metrics)] = metrics
        page[: _HEAD.size] = _HEAD.pack(now_s, len(metrics), zlib.crc32(metrics))

    def others(self, now_s: float) -> dict[str, bytes]:
        """What each other process has written, by its number."""
        return {str(number): _read(page, now_s) for number, page in self._pages.items() if number != self.number}


def seats(count: int) -> dict[int, Seat]:
    """Those of so many processes, by number."""
    pages = {number: mmap.mmap(-1, PAGE_BYTES_MAX) for number in range(1, count + 1)}
    return {number: Seat(number, pages) for number in pages}


def _read(page: mmap.mmap, now_s: float) -> bytes:
    written_s, length, checksum = _HEAD.unpack(page[: _HEAD.size])
    metrics = page[_HEAD.size : _HEAD.size + length]
    return metrics if now_s - written_s <= SILENCE_S_MAX and zlib.crc32(metrics) == checksum else b""
