"""Packs dense vectors and search inputs, without a Python loop over rows or dimensions."""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import lru_cache
from itertools import starmap
from operator import attrgetter
from typing import Any, Final

import numpy as np

from elanus.base.protobuf import varint

CACHED_SIZES_MAX: Final = 64
FLOAT32: Final = np.dtype("<f4")
_FLOATS: Final = {FLOAT32, np.dtype("<f8")}
_dtype_of = attrgetter("dtype")

BAD_VALUE: Final = (TypeError, ValueError, LookupError, AttributeError, OverflowError, struct.error)
"""What packing raises for values that are left to pymilvus, which accepts them or raises its own error."""


def length_prefix(number: int, size_bytes: int) -> bytes:
    """Return the bytes before the content of a message, string or packed field."""
    return varint(number << 3 | 2) + varint(size_bytes)


@lru_cache(maxsize=CACHED_SIZES_MAX)
def _packer(dimension: int) -> Callable[..., bytes]:
    return struct.Struct(f"<{dimension}f").pack


def float_bytes(rows: Any, dimension: int) -> bytes:
    """Return rows, which are all lists or all float arrays, as float32. Raises one of BAD_VALUE otherwise."""
    kinds = set(map(type, rows))
    if kinds == {list}:
        return b"".join(starmap(_packer(dimension), rows))
    if kinds != {np.ndarray} or not set(map(_dtype_of, rows)) <= _FLOATS:
        raise TypeError("not float vectors")
    return array_bytes(rows, FLOAT32, dimension)


def array_bytes(rows: Any, dtype: np.dtype[Any], width: int) -> bytes:
    """Return arrays of `width` elements as consecutive values of `dtype`. Raises ValueError for other shapes."""
    matrix = np.asarray(rows, dtype)
    if matrix.shape != (len(rows), width):
        raise ValueError("not vectors of this dimension")
    return matrix.tobytes()


def search_inputs(data: Any) -> tuple[Any, ...]:
    """Return the last fields of `Arguments` for float vectors or texts. Raises one of BAD_VALUE for other data."""
    if type(data) is not list and type(data) is not np.ndarray:
        raise TypeError("not a list or an array")
    first = data[0]
    if len(data) == 1 and type(first) is np.ndarray and first.dtype == FLOAT32 and first.ndim == 1 and len(first):
        return first.tobytes(), 1
    if set(map(type, data)) == {str}:
        return b"", 0, tuple(data)
    if not len(first):
        raise ValueError("pymilvus takes an empty row for a sparse vector")
    return float_bytes(data, len(first)), len(data)
