"""Packs dense vectors and search inputs as protobuf, without a Python loop over rows or dimensions."""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import lru_cache
from itertools import starmap
from operator import attrgetter
from typing import Any, Final

import numpy as np

from elanus.base.protobuf import chunk, integer, varint

CACHED_SIZES_MAX: Final = 64
FLOAT32: Final = np.dtype("<f4")
_FLOATS: Final = {FLOAT32, np.dtype("<f8")}
_GROUP, _PLACEHOLDER, _TAG, _TYPE, _VALUE = 6, 1, 1, 2, 3
_FLOAT_VECTOR, _TEXT = 101, 21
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


def placeholder_group(data: Any) -> bytes:
    """Return the `placeholder_group` field for float vectors or texts. Raises one of BAD_VALUE for other data."""
    if type(data) is not list and type(data) is not np.ndarray:
        raise TypeError("not a list or an array")
    first = data[0]
    if len(data) == 1 and type(first) is np.ndarray and first.dtype == FLOAT32 and first.ndim == 1:
        return _single_prefix(first.nbytes) + first.tobytes()
    if type(first) is str:
        values = b"".join([chunk(_VALUE, str.encode(text)) for text in data])
        return _prefix(_TEXT, len(values)) + values
    if not len(first):
        raise ValueError("pymilvus takes an empty row for a sparse vector")
    packed = float_bytes(data, len(first))
    if len(data) == 1:
        return _single_prefix(len(packed)) + packed
    matrix = np.frombuffer(packed, np.uint8).reshape(len(data), -1)
    tags = np.tile(np.frombuffer(length_prefix(_VALUE, matrix.shape[1]), np.uint8), (len(data), 1))
    values = np.hstack((tags, matrix)).tobytes()
    return _prefix(_FLOAT_VECTOR, len(values)) + values


def _prefix(kind: int, values_bytes: int) -> bytes:
    """Return the field's bytes up to its values."""
    prefix = chunk(_TAG, b"$0") + integer(_TYPE, kind)
    for number in (_PLACEHOLDER, _GROUP):
        prefix = length_prefix(number, len(prefix) + values_bytes) + prefix
    return prefix


@lru_cache(maxsize=CACHED_SIZES_MAX)
def _single_prefix(vector_bytes: int) -> bytes:
    tag = length_prefix(_VALUE, vector_bytes)
    return _prefix(_FLOAT_VECTOR, len(tag) + vector_bytes) + tag
