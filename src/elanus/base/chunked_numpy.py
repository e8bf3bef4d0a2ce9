"""NumPy operations that would hold the GIL throughout, split into chunks so that serving threads can run.

`np.repeat` takes about 10 ms per million entries, during which no other Python thread runs. Sorting, indexing and
arithmetic release the GIL and need no chunking.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, AnyStr, Final

import numpy as np
import numpy.typing as npt

REPEATED_ENTRIES: Final = 1 << 15
"""Output entries written per chunk. The repeats of a single value are never split."""
REPEATED_VALUES: Final = 1 << 12
"""Input values read per chunk."""
LISTED_VALUES: Final = 1 << 15
COUNTED_CHARACTERS: Final = 1 << 19
COMPARED_BYTES_MIN: Final = 1 << 13
"""From this length on, NumPy counts a byte faster than `bytes.count`, which compares one at a time."""


def repeat_in_chunks(values: npt.NDArray[Any], counts: npt.NDArray[np.integer[Any]]) -> npt.NDArray[Any]:
    """Compute `np.repeat(values, counts)` in chunks. Both arguments have shape (n,)."""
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
    """Return the distinct values of a 1-D array in ascending order.

    `np.unique` builds a hash table first, which takes 50 times as long for half a million integers.
    """
    ordered = np.array(values)
    ordered.sort()
    is_new = np.empty(len(ordered), np.bool_)
    is_new[:1] = True
    np.not_equal(ordered[1:], ordered[:-1], out=is_new[1:])
    return ordered[is_new]


def stable_order(labels: npt.NDArray[Any]) -> npt.NDArray[np.int64]:
    """Return the stable argsort of non-negative integers, using an LSD radix sort (Knuth, volume 3, 5.2.5).

    Digits have 16 bits, because NumPy radix-sorts that width, several times faster than it sorts wider integers.
    """
    width = labels.dtype.itemsize // 2
    digits = np.ascontiguousarray(labels).view(np.uint16).reshape(len(labels), width)
    order: npt.NDArray[np.int64] = np.arange(len(labels))
    for position in range(width):
        digit = digits[:, position]
        if digit.any():
            order = order[np.argsort(digit[order], kind="stable")]
    return order


def copy_to_heap(data: memoryview) -> memoryview:
    """Copy `data` to the heap, so that it no longer depends on a mapped file. Releases the GIL."""
    return np.frombuffer(data, np.uint8).copy().data


def join_buffers(parts: Sequence[memoryview]) -> memoryview:
    """Concatenate one or more contiguous buffers. Unlike joining bytes, it releases the GIL."""
    return np.concatenate([np.frombuffer(part, np.uint8) for part in parts]).data.toreadonly()


def weigh_marks[AnyStr: (bytes, str)](text: AnyStr, weights: Mapping[AnyStr, int]) -> int:
    """Return the total weight of the single characters or bytes in `text` that have one."""
    total = 0
    for start in range(0, len(text), COUNTED_CHARACTERS):
        chunk = text[start : start + COUNTED_CHARACTERS]
        for mark, weight in weights.items():
            total += weight * _count_mark(chunk, mark)
    return total


def _count_mark[AnyStr: (bytes, str)](text: AnyStr, mark: AnyStr) -> int:
    if isinstance(text, str) or len(text) < COMPARED_BYTES_MIN:
        return text.count(mark)
    return int(np.count_nonzero(np.frombuffer(text, np.uint8) == ord(mark)))


def split_list[T](values: Sequence[T]) -> Iterator[Sequence[T]]:
    """Yield consecutive slices of a sequence, each short enough for one call that holds the GIL."""
    for start in range(0, len(values), LISTED_VALUES):
        yield values[start : start + LISTED_VALUES]


def find_types(values: Sequence[object]) -> set[type]:
    """Return the types of the values."""
    if len(values) <= LISTED_VALUES:
        return set(map(type, values))
    return {kind for part in split_list(values) for kind in set(map(type, part))}


def list_to_array(values: Sequence[Any], dtype: str) -> npt.NDArray[Any]:
    """Compute `np.array(values, dtype)` in chunks."""
    if len(values) <= LISTED_VALUES:
        return np.array(values, dtype)
    return np.concatenate([np.array(part, dtype) for part in split_list(values)])


def copy_to_list(values: Any) -> list[Any]:
    """Return the items of a 1-D array, or of a protobuf's repeated field, as Python objects."""
    listed: list[Any] = []
    for part in split_list(values):
        listed += part.tolist() if isinstance(part, np.ndarray) else part
    return listed
