"""Measures how deeply brackets nest in strings, without parsing them.

Recursive parsers (GEOS, JSON decoders) must not see a value before its depth is known to be bounded.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

_QUOTE: Final = ord('"')
_BACKSLASH: Final = ord("\\")


def first_too_deep(values: pa.Array, depth_max: int, brackets: tuple[str, ...], *, has_strings: bool = False) -> int:
    """Return the first row whose `brackets`, given as pairs such as "()", nest deeper than `depth_max`, or -1.

    With `has_strings`, brackets inside JSON string literals do not count. Only rows with more than `depth_max` opening
    brackets are measured, which is usually none.
    """
    if (pc.max(pc.binary_length(values)).as_py() or 0) <= depth_max:
        return -1
    opened = sum(np.asarray(pc.count_substring(values, pair[0]).fill_null(0)) for pair in brackets)
    step_of = np.zeros(256, np.int8)
    for pair in brackets:
        step_of[list(pair.encode())] = 1, -1
    for row in np.flatnonzero(opened > depth_max).tolist():
        text = np.frombuffer(values[row].as_buffer(), np.uint8)
        steps = step_of[text[~in_strings(text)] if has_strings else text]
        if np.cumsum(steps[steps != 0], dtype=np.int32).max(initial=0) > depth_max:
            return int(row)
    return -1


def in_strings(json: npt.NDArray[np.uint8]) -> npt.NDArray[np.bool_]:
    """Return a mask of the bytes inside string literals, including each opening quote but not the closing one."""
    quotes = json == _QUOTE
    escapes = json == _BACKSLASH
    if escapes.any():
        # A quote after an odd number of backslashes is part of the string.
        positions = np.flatnonzero(quotes)
        others = np.maximum.accumulate(np.where(escapes, -1, np.arange(len(json))))
        before = positions - 1
        runs = np.where(before >= 0, before - others[before], 0)
        quotes[positions[runs % 2 == 1]] = False
    return np.logical_xor.accumulate(quotes)
