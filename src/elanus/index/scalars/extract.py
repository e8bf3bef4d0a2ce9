"""Extracts the values to index from a column: drops NULLs, reads JSON paths and flattens arrays."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.expr.execution import json_shredding
from elanus.expr.operators.arrays import ListView, take_values
from elanus.index.scalars.contract import IndexedValues, Path
from elanus.model.columns import Column, Mask, Rows, Values
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType

JSON_TYPES: Final = {"BOOL": DataType.BOOL, "DOUBLE": DataType.DOUBLE, "VARCHAR": DataType.VARCHAR}
"""Maps the `json_cast_type` of an index on a JSON path to the data type of the indexed values.

The same names with the prefix ARRAY_, such as ARRAY_BOOL, stand for arrays of those types.
"""
LIST_PREFIX: Final = "ARRAY_"


class Cast(NamedTuple):
    """The values that a JSON path index covers: those at `path` of `value_type`, in arrays if `is_list`.

    With `numeric_texts`, numeric strings count as numbers.
    """

    path: Path
    value_type: DataType
    is_list: bool
    numeric_texts: bool = False


def column_values(column: Column, field: FieldSchema) -> IndexedValues:
    """Extract the values of a field, or the elements of an ARRAY field."""
    count = len(column)
    if field.data_type is DataType.ARRAY:
        view = ListView.of(column.values)
        owners = repeat_in_chunks(np.arange(count), view.lengths)
        selected = view.non_null
        if column.valid is not None:
            selected = column.valid[owners] if selected is None else selected & column.valid[owners]
        return _select(
            IndexedValues(count, field.element_type, _flat(view.flat), owners, is_list=True, valid=column.valid),
            selected,
        )
    return _select(
        IndexedValues(count, field.data_type, _flat(column.values), np.arange(count), valid=column.valid), column.valid
    )


def path_values(column: Column, cast: Cast) -> IndexedValues:
    """Extract the values to index from a JSON column: those at `cast.path` that have the type `cast.value_type`."""
    if cast.is_list:
        return _list_values(column, cast)
    shred = json_shredding.shred_column(column, cast.path)
    if cast.numeric_texts:
        shred = json_shredding.with_numbers(shred)
    solid = shred.solid if column.valid is None else shred.solid & column.valid
    selected = of_type(shred, cast.value_type)
    if column.valid is not None:
        selected &= column.valid
    owners = np.arange(len(column))
    values = shredded(shred, cast.value_type)
    indexed = IndexedValues(
        len(column), cast.value_type, values, owners, False, cast.path, cast.numeric_texts, column.valid, solid
    )
    return _select(indexed, selected)


def _list_values(column: Column, cast: Cast) -> IndexedValues:
    lists = json_shredding.shred_lists(column, cast.path)
    owners = repeat_in_chunks(np.arange(len(column)), np.diff(lists.offsets))
    selected = of_type(lists.elements, cast.value_type)
    if column.valid is not None:
        selected &= column.valid[owners]
    values = shredded(lists.elements, cast.value_type)
    indexed = IndexedValues(
        len(column), cast.value_type, values, owners, is_list=True, path=cast.path, valid=column.valid
    )
    return _select(indexed, selected)


def of_type(found: json_shredding.Shred, value_type: DataType) -> Mask:
    """Return the mask of the JSON values in `found` that have `value_type`. Integers count as DOUBLE."""
    match value_type:
        case DataType.BOOL:
            return np.asarray(found.kinds == json_shredding.BOOL)
        case DataType.DOUBLE:
            return np.asarray((found.kinds == json_shredding.INTEGER) | (found.kinds == json_shredding.FLOAT))
    return np.asarray(found.kinds == json_shredding.STRING)


def shredded(found: json_shredding.Shred, value_type: DataType) -> Values:
    """Return the JSON values in `found` as an array of `value_type`: booleans, doubles or strings.

    Where a value has another type, the array holds a meaningless placeholder.
    """
    match value_type:
        case DataType.BOOL:
            return found.integers.astype(np.uint8)
        case DataType.DOUBLE:
            return found.numbers
    return found.strings


def _flat(values: Values) -> Values:
    return values.view(np.uint8) if isinstance(values, np.ndarray) and values.dtype == np.bool_ else values


def _select(indexed: IndexedValues, selected: Mask | None) -> IndexedValues:
    """Return `indexed` with only the values that the mask `selected` marks (None: all).

    NaN is dropped too, since it fails every comparison.
    """
    values: Values = indexed.values
    if isinstance(values, np.ndarray) and values.dtype.kind == "f":
        is_number = ~np.isnan(values)
        selected = is_number if selected is None else selected & is_number
    if selected is None or selected.all():
        return indexed
    positions: Rows = np.flatnonzero(selected)
    return replace(indexed, values=take_values(values, positions), owners=indexed.owners[positions])


def pack_bits(mask: Mask) -> npt.NDArray[Any]:
    """Pack a mask into a bitmap, least significant bit first."""
    return np.packbits(mask, bitorder="little")


def unpack_bits(bits: npt.NDArray[np.uint8], count: int) -> Mask:
    """Unpack the first `count` bits of a bitmap, least significant bit first, into a mask."""
    return np.unpackbits(bits, count=count, bitorder="little").view(np.bool_)
