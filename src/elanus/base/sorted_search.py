"""Binary search in sorted Arrow arrays. pyarrow has a kernel for it from version 26; older versions use a fallback."""

from __future__ import annotations

import bisect
from collections.abc import Callable
from typing import Final, Literal

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

_HAS_KERNEL: Final = int(pa.__version__.partition(".")[0]) >= 26
_FEW_NEEDLES: Final = 16
"""Up to this many needles, a search for each is faster than the vectorized fallback."""


def search_sorted(
    values: pa.Array, needles: pa.Array, side: Literal["left", "right"] = "left"
) -> npt.NDArray[np.int64]:
    """Return the insertion point of each needle, like `numpy.searchsorted`. Neither array may contain nulls."""
    if _HAS_KERNEL:
        return np.asarray(pc.search_sorted(values, needles, side=side)).astype(np.int64)
    if len(needles) <= _FEW_NEEDLES:
        find = bisect.bisect_left if side == "left" else bisect.bisect_right
        return np.array([find(values, one, key=lambda value: value.as_py()) for one in needles.to_pylist()], np.int64)
    precedes = pc.less if side == "left" else pc.less_equal
    counts = np.zeros(len(needles), np.int64)
    for bit in reversed(range(len(values).bit_length())):
        tried = np.minimum(counts + (1 << bit), len(values))
        counts = np.where(np.asarray(precedes(values.take(tried - 1), needles)), tried, counts)
    return counts


def make_string_reader(values: pa.Array) -> Callable[[int], bytes]:
    """Return a function that reads a large_string without Arrow, and stays within the buffer whatever the offsets are.

    As the key of `bisect`, it finds a few strings faster than one call of an Arrow kernel starts.
    """
    _, offset_buffer, text_buffer = values.buffers()
    start = 8 * values.offset
    offsets = memoryview(offset_buffer or b"")[start : start + 8 * len(values) + 8].cast("q")
    text = memoryview(text_buffer or b"")
    return lambda position: text[offsets[position] : offsets[position + 1]].tobytes()
