"""Binary search in sorted Arrow arrays."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc


def search_sorted(
    values: pa.Array, needles: pa.Array, side: Literal["left", "right"] = "left"
) -> npt.NDArray[np.int64]:
    """Return the insertion point of each needle, like `numpy.searchsorted`. Neither array may contain nulls."""
    return np.asarray(pc.search_sorted(values, needles, side=side)).astype(np.int64)


def make_string_reader(values: pa.Array) -> Callable[[int], bytes]:
    """Return a function that reads a large_string without Arrow, and stays within the buffer whatever the offsets are.

    As the key of `bisect`, it finds a few strings faster than one call of an Arrow kernel starts.
    """
    offsets, text = view_strings(values)
    return lambda position: text[offsets[position] : offsets[position + 1]].tobytes()


def view_strings(values: pa.Array) -> tuple[memoryview, memoryview]:
    """Return the offsets (int64) and the bytes of a large_string or large_binary array."""
    _, offset_buffer, text_buffer = values.buffers()
    start = 8 * values.offset
    offsets = memoryview(offset_buffer or b"")[start : start + 8 * len(values) + 8].cast("q")
    return offsets, memoryview(text_buffer or b"")


def bisect_strings(offsets: memoryview, text: memoryview, needle: bytes, start: int, stop: int) -> tuple[int, bool]:
    """Return the first of the sorted strings [start, stop) that is not below the needle, and whether it is equal.

    It stays within the buffers whatever the offsets are, and finds one string faster than an Arrow kernel starts.
    """
    bound = None
    while start < stop:
        middle = (start + stop) >> 1
        string = text[offsets[middle] : offsets[middle + 1]].tobytes()
        if string < needle:
            start = middle + 1
        else:
            stop, bound = middle, string
    return start, bound == needle
