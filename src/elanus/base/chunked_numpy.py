"""NumPy calls that hold the interpreter's lock for as long as they run, in pieces short enough for serving threads.

`np.repeat` takes about 10 ms for a million entries, during which no other Python thread runs. Sorting, indexing and
arithmetic let the lock go and need nothing of this.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import numpy.typing as npt

REPEATED_ENTRIES: Final = 1 << 15
"""Entries that are written while no other thread runs; one value's own are never split."""
REPEATED_VALUES: Final = 1 << 12
"""Values that are read meanwhile."""


def repeated(values: npt.NDArray[Any], counts: npt.NDArray[np.integer[Any]]) -> npt.NDArray[Any]:
    """`np.repeat(values, counts)`: each value (n,) as often as its count (n,) says."""
    if len(values) <= REPEATED_VALUES and (not len(counts) or int(counts.sum()) <= REPEATED_ENTRIES):
        return np.repeat(values, counts)
    ends = np.cumsum(counts)
    out = np.empty(int(ends[-1]), values.dtype)
    first = 0
    while first < len(values):
        done = int(ends[first - 1]) if first else 0
        last = int(np.searchsorted(ends, done + REPEATED_ENTRIES, side="right"))
        last = min(max(last, first + 1), first + REPEATED_VALUES, len(values))
        out[done : int(ends[last - 1])] = np.repeat(values[first:last], counts[first:last])
        first = last
    return out


def distinct(values: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """The different values (n,), ascending. `np.unique` fills a hash table first, which takes 50 times as long for half
    a million integers."""
    ordered = np.sort(values)
    is_new = np.ones(len(ordered), np.bool_)
    np.not_equal(ordered[1:], ordered[:-1], out=is_new[1:])
    return ordered[is_new]


def stable_order(labels: npt.NDArray[Any]) -> npt.NDArray[np.int64]:
    """What sorts integers of at least zero, equal ones in their given order: a radix sort, least significant digits
    first (Knuth, volume 3, 5.2.5). Digits have 16 bits, which NumPy itself sorts by radix, several times faster than
    what it does with wider numbers."""
    width = labels.dtype.itemsize // 2
    digits = np.ascontiguousarray(labels).view(np.uint16).reshape(len(labels), width)
    order: npt.NDArray[np.int64] = np.arange(len(labels))
    for place in range(width):
        digit = digits[:, place]
        if digit.any():
            order = order[np.argsort(digit[order], kind="stable")]
    return order


def copied(data: memoryview) -> memoryview:
    """The same bytes in memory of this process, so that no file is mapped for them; other threads run meanwhile."""
    return np.frombuffer(data, np.uint8).copy().data
