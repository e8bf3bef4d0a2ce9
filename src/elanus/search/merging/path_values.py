"""The values at a JSON path as ordinary columns, which can be grouped, aggregated and sent between nodes.

A path may hold another type in each row. Its *sort keys* are byte strings that are equal for equal values, and that
sort as ORDER BY does: false, true, numbers, strings. Missing values, arrays and objects are null, and 1.0 equals 1.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.expr.execution.json_shredding import BOOL, FLOAT, INTEGER, MISSING, STRING, Shred, shred_column
from elanus.model.columns import BINARY, Column, Mask, from_arrow, to_arrow
from elanus.model.reads import JsonPath

_PREFIX: Final = np.dtype([("tag", "u1"), ("number", ">u8"), ("integer", ">u8")])
"""The fixed-size prefix of a JSON value's sort key. A string's bytes follow it.

`integer` separates integers that round to the same float.
"""
_BOOLEAN_TAG = 1
_NUMBER_TAG = 2
_STRING_TAG = 3
_SIGN: Final = np.uint64(1 << 63)

STATE_FUNCTIONS: Final = {
    "count": ("count",),
    "avg": ("sum", "count"),
    "sum": ("sum", "sum"),  # of the integers, which stays exact, and of the floats
    "min": ("min", "min"),  # of the numbers, and of all values
    "max": ("max", "max"),
}
"""The intermediate aggregates that each aggregate of JSON values is computed from, such as sum and count for avg."""


def read_keys(column: Column, path: JsonPath) -> Column:
    """Return the values at a path of a JSON column as sortable byte strings. Without a path, return the column."""
    return encode_sort_keys(shred_column(column, path)) if path else column


def read_numbers(column: Column, path: JsonPath) -> Column:
    """Return the numbers at a path of a JSON column, with null for other values. Without a path, return the column."""
    if not path:
        return column
    values = shred_column(column, path)
    return Column(values.numbers, _is_number(values))


def _is_number(values: Shred) -> Mask:
    return np.asarray((values.kinds == INTEGER) | (values.kinds == FLOAT))


def _is_whole(numbers: npt.NDArray[np.float64]) -> Mask:
    """Return which floats an INT64 can hold."""
    return np.asarray((numbers == np.floor(numbers)) & (numbers >= -(2.0**63)) & (numbers < 2.0**63))


def encode_sort_keys(values: Shred) -> Column:
    """Encode each JSON value as a byte string (its sort key) that sorts as ORDER BY does. Non-scalars become null."""
    is_boolean = values.kinds == BOOL
    is_number = _is_number(values)
    is_string = values.kinds == STRING
    tags = _BOOLEAN_TAG * is_boolean + _NUMBER_TAG * is_number + _STRING_TAG * is_string
    numbers = np.where(is_number, values.numbers, 0.0)
    keys = _encode_prefixes(tags, numbers, values.integers, is_boolean | (values.kinds == INTEGER))
    if is_string.any():
        no_bytes = pa.scalar(b"", BINARY)  # As a constant, it would import pandas into every server.
        strings = pc.if_else(pa.array(is_string), values.strings.cast(BINARY), no_bytes)
        keys = pc.binary_join_element_wise(keys, strings, no_bytes)
    return Column(keys, tags > 0)


def _encode_prefixes(tags: npt.ArrayLike, numbers: np.ndarray, integers: np.ndarray, has_integer: Mask) -> pa.Array:
    integers = np.where(has_integer, integers, np.where(_is_whole(numbers), numbers, 0).astype(np.int64))
    bits = (numbers + 0.0).view(np.uint64)  # The sum turns -0.0 into 0.0.
    prefixes = np.empty(len(numbers), _PREFIX)
    prefixes["tag"] = tags
    prefixes["number"] = np.where(bits >= _SIGN, ~bits, bits | _SIGN)
    prefixes["integer"] = integers.view(np.uint64) ^ _SIGN
    offsets = np.arange(len(prefixes) + 1, dtype=np.int64) * _PREFIX.itemsize
    return pa.Array.from_buffers(
        BINARY, len(prefixes), [None, pa.py_buffer(offsets), pa.py_buffer(prefixes.view(np.uint8))]
    )


def decode_sort_keys(keys: Column) -> Column:
    """Convert sort keys from `encode_sort_keys` back to a JSON column. Infinity, which JSON lacks, becomes null."""
    filled = to_arrow(keys).fill_null(bytes(_PREFIX.itemsize))
    prefixes = np.frombuffer(b"".join(pc.binary_slice(filled, 0, _PREFIX.itemsize).to_pylist()), _PREFIX)
    bits = prefixes["number"].astype(np.uint64)
    numbers = np.where(bits >= _SIGN, bits ^ _SIGN, ~bits).view(np.float64)
    integers = (prefixes["integer"].astype(np.uint64) ^ _SIGN).view(np.int64)
    strings = pc.binary_replace_slice(filled, 0, _PREFIX.itemsize, b"").cast(pa.large_string())
    tags = prefixes["tag"]
    values = np.full(len(keys), None, object)
    for rows, source in (
        (tags == _BOOLEAN_TAG, integers != 0),
        (tags == _NUMBER_TAG, numbers),
        ((tags == _NUMBER_TAG) & (integers == numbers), integers),
        (tags == _STRING_TAG, strings.to_numpy(zero_copy_only=False)),
    ):
        values[rows] = source[rows]
    return Column(pa.array(list(map(msgspec.json.encode, values)), BINARY), keys.valid)


def list_state_inputs(function: str, values: Shred) -> tuple[Column, ...]:
    """Return the columns from which an aggregate of JSON values is computed, such as the numbers to sum and to count.

    There is one column for each intermediate aggregate that `STATE_FUNCTIONS` lists for `function`.
    """
    match function:
        case "count":
            return (Column(values.kinds, values.kinds != MISSING),)
        case "avg":
            return (Column(values.numbers, _is_number(values)),) * 2
        case "sum":
            return Column(values.integers, values.kinds == INTEGER), Column(values.numbers, values.kinds == FLOAT)
    keys = encode_sort_keys(values)
    return Column(keys.values, _is_number(values)), keys


def combine_states(function: str, states: Sequence[Column]) -> Column:
    """Compute the final sum, min or max of JSON values from its intermediate aggregates (`states`).

    For example, a sum adds the sum of the integers to that of the floats. The results are encoded as sortable byte
    strings.
    """
    arrays = [to_arrow(state) for state in states]
    if function != "sum":
        return from_arrow(pc.coalesce(*arrays))
    has_integers, has_floats = (np.asarray(array.is_valid()) for array in arrays)
    integers, floats = (np.asarray(array.fill_null(0)) for array in arrays)
    return Column(_encode_prefixes(_NUMBER_TAG, integers + floats, integers, ~has_floats), has_integers | has_floats)
