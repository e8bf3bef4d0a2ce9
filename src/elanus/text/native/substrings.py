"""The text kernel's search for a substring in a whole column."""

from __future__ import annotations

from typing import Final

from elanus.base.native.language import Array, data_of, entry, inline, int64s, uint8s

BLOCK_BYTES: Final = 256
"""The number of places that one vectorized test rules out."""


@inline
def are_equal(left: int, right: int, size: int) -> bool:
    """Return whether the `size` bytes at two addresses are the same."""
    at = 0
    while at < size and uint8s(left)[at] == uint8s(right)[at]:
        at += 1
    return at == size


@inline
def _may_start(address: int, needle: int, size: int) -> bool:
    """Return whether four of the needle's bytes match at any of the `BLOCK_BYTES` places from `address` on."""
    text, wanted = uint8s(address), uint8s(needle)
    second, third, last = size // 3, 2 * size // 3, size - 1
    found = False
    for at in range(BLOCK_BYTES):
        has_head = (text[at] == wanted[0]) & (text[at + second] == wanted[second])
        found |= has_head & (text[at + third] == wanted[third]) & (text[at + last] == wanted[last])
    return bool(found)


@entry
def mark_substring(data: Array, offsets: Array, count: int, needle: Array, size: int, marks: Array) -> int:
    """Set the zeroed `marks` of those of `count` texts that contain the `size` > 0 bytes of `needle`.

    It reads their joint buffer in one pass, and looks for a text's bounds (int64 `offsets`) only at a match.
    """
    text, wanted, bounds = data_of(data), data_of(needle), int64s(data_of(offsets))
    first, last = uint8s(wanted)[0], uint8s(wanted)[size - 1]
    row, at, stop = 0, bounds[0], bounds[count] - size + 1
    while at < stop:
        end = min(at + BLOCK_BYTES, stop)
        if end < stop and not _may_start(text + at, wanted, size):
            at = end
        while at < end:
            has_ends = (uint8s(text)[at] == first) & (uint8s(text)[at + size - 1] == last)
            if has_ends and are_equal(text + at, wanted, size):
                while bounds[row + 1] <= at:
                    row += 1
                uint8s(data_of(marks))[row] = at + size <= bounds[row + 1]
                at = bounds[row + 1]
            else:
                at += 1
    return 0
