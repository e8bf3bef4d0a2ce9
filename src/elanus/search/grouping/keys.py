"""Group keys of a grouped search: a field, several fields or JSON paths, or a JSON path cast to one type.

Computing the groups of all rows of a segment is slow, because it compares all values. Sealed segments are immutable, so
they cache the result.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.runtime.offload import HIT_US
from elanus.expr.column_source import Scope
from elanus.expr.execution import json_shredding
from elanus.index.contract import RowMask
from elanus.model.columns import NUMPY_DTYPES, Column, Mask, Rows
from elanus.model.errors import RequestError
from elanus.model.reads import Grouping, JsonPath
from elanus.model.types import DataType
from elanus.search.grouping.reduce import Codes, group_codes, is_among
from elanus.search.merging.path_values import encode_sort_keys
from elanus.segment.reader import SegmentReader
from elanus.segment.sealed import SealedSegment

KNOWN_ROW_US: Final = 0.003
"""The cost per row of selecting rows by their cached group numbers, in microseconds."""


def group_values(reader: SegmentReader, grouping: Grouping, rows: Rows) -> Column:
    """Return the group key of each row; null if the row has no value of the requested type."""
    if keys := grouping.joined_keys:
        return Column(joined_values([_key_values(reader, field_id, path, rows) for field_id, path in keys]))
    if not grouping.path:
        return reader.column(grouping.field_id).take(rows)
    scalars = json_shredding.scalars(Scope(reader, rows), grouping.field_id, grouping.path, texts=True)
    kinds = scalars.kinds
    if grouping.data_type is DataType.NONE:
        return _texts(scalars)
    if grouping.data_type.is_string:
        column = Column(scalars.strings, kinds == json_shredding.STRING)
    else:
        value_kind = json_shredding.BOOL if grouping.data_type is DataType.BOOL else json_shredding.INTEGER
        column = _numbers(scalars.integers, kinds == value_kind, grouping.data_type)
    if grouping.is_strict_cast and column.valid is not None and not column.valid.all():
        raise RequestError(f"failed to cast json value to {grouping.data_type.label}, wrong json data inner type")
    return column


def _key_values(reader: SegmentReader, field_id: int, path: JsonPath, rows: Rows) -> Column:
    if not path:
        return reader.column(field_id).take(rows)
    return encode_sort_keys(json_shredding.scalars(Scope(reader, rows), field_id, path, texts=True))


def joined_values(columns: Sequence[Column]) -> pa.Array:
    """Encode each row's values as one byte string, such that two strings are equal iff all values are."""
    count = len(columns[0])
    parts: list[pa.Array] = []
    for column in columns:
        has_value = np.ones(count, np.int64) if column.valid is None else column.valid.astype(np.int64)
        if isinstance(column.values, np.ndarray):
            parts += [_fixed(has_value), _fixed(column.values.astype(np.int64) * has_value)]
        else:
            texts = column.values.cast(pa.large_binary())
            if column.valid is not None:
                texts = pc.if_else(pa.array(column.valid), texts, pa.scalar(b"", pa.large_binary()))
            # The length prefix delimits the string.
            parts += [_fixed(has_value), _fixed(np.asarray(pc.binary_length(texts)).astype(np.int64)), texts]
    return pc.binary_join_element_wise(*parts, pa.scalar(b"", pa.large_binary()))


def _fixed(numbers: npt.NDArray[np.int64]) -> pa.Array:
    """Return each integer as an 8-byte binary value."""
    offsets = np.arange(len(numbers) + 1) * numbers.itemsize
    buffers = [None, pa.py_buffer(offsets), pa.py_buffer(np.ascontiguousarray(numbers))]
    return pa.Array.from_buffers(pa.large_binary(), len(numbers), buffers)


def _numbers(integers: npt.NDArray[np.int64], valid: npt.NDArray[np.bool_], data_type: DataType) -> Column:
    values = np.where(valid, integers, 0).astype(NUMPY_DTYPES[data_type])
    return Column(values, valid)


def _texts(found: json_shredding.Shred) -> Column:
    """Convert JSON scalars to strings: strings unchanged, numbers and booleans in JSON notation."""
    kinds = found.kinds
    booleans = pa.array(["false", "true"], pa.large_string())
    texts = pc.if_else(pa.array(kinds == json_shredding.STRING), found.strings, pa.scalar("", pa.large_string()))
    texts = pc.if_else(pa.array(kinds == json_shredding.BOOL), booleans.take(pa.array(found.integers & 1)), texts)
    texts = pc.if_else(
        pa.array(kinds == json_shredding.INTEGER), pa.array(found.integers).cast(pa.large_string()), texts
    )
    texts = pc.if_else(pa.array(kinds == json_shredding.FLOAT), pa.array(found.numbers).cast(pa.large_string()), texts)
    if found.lists is not None:
        return Column(
            texts, (kinds != json_shredding.MISSING) & (kinds != json_shredding.OBJECT) & (kinds != json_shredding.LIST)
        )
    return Column(texts, (kinds != json_shredding.MISSING) & (kinds < json_shredding.LIST))


# --- groups of a whole segment --------------------------------------------------------------------------------------
class RowGroups(NamedTuple):
    """The groups of a segment: each row's group number (`codes`) and one row of each group (`examples`)."""

    codes: Codes
    examples: Rows

    @property
    def nbytes(self) -> int:
        return self.codes.nbytes + self.examples.nbytes


def cached_groups(reader: SegmentReader, grouping: Grouping) -> RowGroups | None:
    """Return the groups cached by an earlier search of this sealed segment, if any."""
    return reader.shreds.get(_key(grouping), RowGroups) if isinstance(reader, SealedSegment) else None


def row_groups(reader: SegmentReader, grouping: Grouping) -> RowGroups:
    """Return the group-by group of every row of a segment, and cache the result if the segment is sealed.

    A JSON value of the wrong type counts as null. Even if the search asks for an error instead, it gets one only for a
    row that is a hit.
    """
    cached = cached_groups(reader, grouping)
    if cached is not None:
        return cached
    codes = group_codes(group_values(reader, make_lenient(grouping), np.arange(reader.row_count))) + 1  # null is 0
    examples = np.zeros(int(codes.max(initial=-1)) + 1, np.int64)
    examples[codes] = np.arange(len(codes))
    groups = RowGroups(codes, examples)
    if isinstance(reader, SealedSegment):
        reader.shreds.put(_key(grouping), groups)
    return groups


def row_groups_us(reader: SegmentReader, grouping: Grouping) -> float:
    """Estimate the cost of computing the groups of a segment's rows and selecting rows by them, in microseconds."""
    return reader.row_count * (HIT_US if cached_groups(reader, grouping) is None else KNOWN_ROW_US)


def rows_among(reader: SegmentReader, grouping: Grouping, requested: Column, mask: RowMask | None) -> RowMask:
    """Return the rows in `mask` (None: all) whose group key is in `requested`."""
    groups = row_groups(reader, grouping)
    keep = find_groups(reader, grouping, groups, requested)[groups.codes]
    return RowMask.of(keep if mask is None else keep & mask.keep)


def find_groups(reader: SegmentReader, grouping: Grouping, groups: RowGroups, requested: Column) -> Mask:
    """Return, by group number, whether the group's key is in `requested`."""
    return is_among(group_values(reader, make_lenient(grouping), groups.examples), requested)


def make_lenient(grouping: Grouping) -> Grouping:
    """Return a copy of the grouping that treats a JSON value of the wrong type as null instead of raising an error."""
    return msgspec.structs.replace(grouping, is_strict_cast=False)


def _key(one: Grouping) -> tuple[object, ...]:
    return ("groups", one.field_id, one.further_field_ids, one.path, one.key_paths, one.data_type)
