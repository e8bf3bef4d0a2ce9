"""Array operations of a partial upsert: append elements, remove equal elements, or replace one element.

They work on whole columns. An array column is its flat elements plus the row of each, so every operation is a
rearrangement of elements. For append and remove, a null array counts as empty.
"""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.model.columns import Column, Mask, Rows
from elanus.model.elements import element_counts, vector_bytes
from elanus.model.errors import RequestError
from elanus.model.requests import FieldOperation
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType


def apply_array_operation(field: FieldSchema, operation: FieldOperation, current: Column, payload: Column) -> Column:
    """Apply APPEND or REMOVE row by row. `current` and `payload` are ARRAY columns of equal length."""
    if operation is FieldOperation.APPEND:
        result = _append(current.values, payload.values)
        longest = int(np.asarray(pc.list_value_length(result)).max(initial=0))
        if longest > field.max_capacity:
            raise RequestError(f"array length {longest} exceeds max_capacity {field.max_capacity}")
    else:
        result = _remove(current.values, payload.values)
    return Column(result, _either(current.valid, payload.valid))


def replace_elements(field: FieldSchema, index: int, current: Column, payload: Column) -> Column:
    """Replace element `index` of each array or vector array with that row's single `payload` element.

    Every row must have an element at `index`.
    """
    lengths = element_counts(field, current.values).astype(np.int64)
    positions = np.cumsum(lengths) - lengths + index
    values: pa.Array = current.values
    if field.data_type is DataType.ARRAY:
        elements = values.flatten()
        order = np.arange(len(elements))
        order[positions] = len(elements) + np.arange(len(positions))
        joined = pa.concat_arrays([elements, payload.values.flatten()])
        return Column(_lists(joined.take(pa.array(order)), lengths, values.type))
    width = vector_bytes(field)
    vectors = _vectors(values, width).copy()
    vectors[positions] = _vectors(payload.values, width)
    buffers = [None, pa.py_buffer(_offsets(lengths) * width), pa.py_buffer(vectors)]
    return Column(pa.Array.from_buffers(pa.large_binary(), len(lengths), buffers))


def _vectors(values: pa.Array, width: int) -> np.ndarray:
    """Return the vectors of all rows, with shape (vectors, bytes)."""
    _, offsets, data = values.buffers()
    if data is None:
        return np.empty((0, width), np.uint8)
    start, stop = np.frombuffer(offsets, np.int64, len(values) + 1, values.offset * 8)[[0, -1]]
    return np.frombuffer(data, np.uint8)[start:stop].reshape(-1, width)


def _either(first: Mask | None, second: Mask | None) -> Mask | None:
    return None if first is None or second is None or (first | second).all() else first | second


def _parts(values: pa.Array) -> tuple[pa.Array, Rows, Rows]:
    """Return the flat elements, the length of each row, and the row of each element."""
    lengths = np.asarray(pc.list_value_length(values)).astype(np.int64)
    return values.flatten(), lengths, np.repeat(np.arange(len(values)), lengths)


def _offsets(lengths: Rows) -> Rows:
    offsets = np.zeros(len(lengths) + 1, np.int64)
    np.cumsum(lengths, out=offsets[1:])
    return offsets


def _lists(elements: pa.Array, lengths: Rows, kind: pa.DataType) -> pa.Array:
    return pa.LargeListArray.from_arrays(pa.array(_offsets(lengths)), elements, type=kind)


def _append(current: pa.Array, payload: pa.Array) -> pa.Array:
    elements, lengths, rows = _parts(current)
    more, more_lengths, more_rows = _parts(payload)
    # A stable sort by row keeps each row's own elements before the appended ones.
    order = np.argsort(np.concatenate([rows, more_rows]), kind="stable")
    joined = pa.concat_arrays([elements, more]).take(pa.array(order))
    return _lists(joined, lengths + more_lengths, current.type)


def _remove(current: pa.Array, payload: pa.Array) -> pa.Array:
    elements, lengths, rows = _parts(current)
    unwanted, _, unwanted_rows = _parts(payload)
    joined = pa.concat_arrays([elements, unwanted])
    # Nulls get a code too, so that removing null removes null elements.
    codes = np.asarray(pc.dictionary_encode(joined, null_encoding="encode").indices).astype(np.int64)
    width = int(codes.max(initial=0)) + 1
    pairs = np.concatenate([rows, unwanted_rows]) * width + codes
    retained = ~np.isin(pairs[: len(rows)], pairs[len(rows) :])
    remaining = np.bincount(rows[retained], minlength=len(lengths)).astype(np.int64)
    return _lists(elements.filter(pa.array(retained)), remaining, current.type)
