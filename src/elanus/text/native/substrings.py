"""The text kernel's search for a substring in a whole column."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import numpy as np

from elanus.base.native.language import Array, data_of, entry, inline, int64s, uint8s

BLOCK_BYTES: Final = 256
"""The number of places that one vectorized test rules out."""
_to_byte: Final[Callable[[Any], Any]] = np.uint8


@inline
def _may_start(address: int, needle: int, size: int, ignored: int) -> bool:
    """Return whether four of the needle's bytes match at any of the `BLOCK_BYTES` places from `address` on."""
    text, wanted = uint8s(address), uint8s(needle)
    second, third, last = size // 3, 2 * size // 3, size - 1
    found, compared = False, _to_byte(~ignored)
    for at in range(BLOCK_BYTES):
        differences = text[at] ^ wanted[0] | text[at + second] ^ wanted[second]
        differences |= text[at + third] ^ wanted[third] | text[at + last] ^ wanted[last]
        found |= _to_byte(differences & compared) == 0
    return found


@entry
def mark_substring(
    data: Array, offsets: Array, count: int, needle: Array, size: int, ignored: int, marks: Array
) -> int:
    """Set the zeroed `marks` of those of `count` texts that contain the `size` > 0 bytes of `needle`.

    The bits `ignored` of each byte may differ. It reads the texts' joint buffer in one pass, and looks for a text's
    bounds (int64 `offsets`) only at a match.
    """
    text, wanted, bounds = uint8s(data_of(data)), uint8s(data_of(needle)), int64s(data_of(offsets))
    text_at, needle_at, is_marked = data_of(data), data_of(needle), uint8s(data_of(marks))
    first, last, compared = wanted[0], wanted[size - 1], _to_byte(~ignored)
    row, at, stop = 0, bounds[0], bounds[count] - size + 1
    while at < stop:
        end = min(at + BLOCK_BYTES, stop)
        if end < stop and not _may_start(text_at + at, needle_at, size, ignored):
            at = end
        while at < end:
            matched = 0
            if not (text[at] ^ first | text[at + size - 1] ^ last) & compared:
                while matched < size and not (text[at + matched] ^ wanted[matched]) & compared:
                    matched += 1
            if matched < size:
                at += 1
                continue
            while bounds[row + 1] <= at:
                row += 1
            is_marked[row] = at + size <= bounds[row + 1]
            at = bounds[row + 1]
    return 0
