"""Reads sqlite's write-ahead file: detects commits that its recovery would silently drop, and recovers in memory.

Recovery of sqlite's write-ahead file stops at the first frame with a wrong checksum, whatever follows. That is correct
for a commit torn by a crash. Only the last commit can be torn, because the next one starts after its sync. Two or more
commits past the recovered end mean that synced, acknowledged commits are damaged.

The format (sqlite.org/fileformat2.html, "The Write-Ahead Log"): a header of 8 big-endian words {magic, version, page
size, checkpoint number, salt 1, salt 2, checksum 1, checksum 2}; then frames of {page number, pages after commit or 0,
salt 1, salt 2, checksum 1, checksum 2} and a page. Frames with other salts predate the file's last reset.
"""

from __future__ import annotations

import struct
from typing import Final

_HEADER_BYTES: Final = 32
_FRAME_HEADER_BYTES: Final = 24
_LITTLE_ENDIAN_MAGIC: Final = 0x377F0682
_PAGE_BYTES_MIN: Final = 512
_PAGE_BYTES_MAX: Final = 65536


def commit_frames(content: bytes) -> list[int]:
    """Return the 1-based numbers of the commit frames with the current salts, whether valid or not."""
    if len(content) <= _HEADER_BYTES + _FRAME_HEADER_BYTES:
        return []
    page_bytes = struct.unpack_from(">I", content, 8)[0]
    if not _PAGE_BYTES_MIN <= page_bytes <= _PAGE_BYTES_MAX:
        page_bytes = 4096
    whole = _header_is_whole(content)
    salts = content[16:24] if whole else content[_HEADER_BYTES + 8 : _HEADER_BYTES + 16]
    if not any(salts):
        return []
    found = []
    starts = range(_HEADER_BYTES, len(content) - _FRAME_HEADER_BYTES + 1, _FRAME_HEADER_BYTES + page_bytes)
    for number, start in enumerate(starts, 1):
        if content[start + 8 : start + 16] == salts and any(content[start + 4 : start + 8]):
            found.append(number)
    return found


def recover(database: bytearray, content: bytes) -> int:
    """Apply the valid commits of a write-ahead file to the database's image, and return the last one's frame number."""
    if len(content) <= _HEADER_BYTES or not _header_is_whole(content):
        return 0
    page_bytes, order = struct.unpack_from(">I", content, 8)[0], _byte_order(content)
    sums, recovered = struct.unpack_from(">2I", content, 24), 0
    frame_bytes = _FRAME_HEADER_BYTES + page_bytes
    pending: dict[int, bytes] = {}
    for number, start in enumerate(range(_HEADER_BYTES, len(content) - frame_bytes + 1, frame_bytes), 1):
        page_number, page_count, salts, *stored = struct.unpack_from(">2I8s2I", content, start)
        page = content[start + _FRAME_HEADER_BYTES : start + frame_bytes]
        sums = _checksum(order, content[start : start + 8] + page, *sums)
        if salts != content[16:24] or not page_number or sums != tuple(stored):
            break
        pending[page_number] = page
        if page_count:
            database += bytes(max(0, page_count * page_bytes - len(database)))
            for page_number, page in pending.items():
                database[(page_number - 1) * page_bytes : page_number * page_bytes] = page
            del database[page_count * page_bytes :]
            pending, recovered = {}, number
    return recovered


def _header_is_whole(content: bytes) -> bool:
    """Verify the header checksum as sqlite does."""
    return _checksum(_byte_order(content), content[:24], 0, 0) == struct.unpack_from(">2I", content, 24)


def _byte_order(content: bytes) -> str:
    return "<" if struct.unpack_from(">I", content)[0] == _LITTLE_ENDIAN_MAGIC else ">"


def _checksum(order: str, data: bytes, first: int, second: int) -> tuple[int, int]:
    """Continue sqlite's running checksum over `data`."""
    for even, odd in struct.iter_unpack(f"{order}2I", data):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return first, second
