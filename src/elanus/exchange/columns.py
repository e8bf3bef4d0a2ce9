"""Converts a server's result columns to standard Arrow types, which other libraries and `write` accept.

| field | Arrow |
|---|---|
| numbers, booleans, strings, arrays | the corresponding type |
| JSON, the dynamic field | string |
| TIMESTAMPTZ | a timestamp in UTC |
| GEOMETRY | string (WKT) |
| dense vectors | a fixed-size list of numbers; BFLOAT16 as float32, which holds it exactly |
| sparse vectors | a struct of two lists, `indices` and `values` |
| arrays of structs | a list of structs |
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa

from elanus.model.columns import NUMPY_DTYPES, Column, arrow_type, to_arrow
from elanus.model.elements import element_vectors, non_null_vector_mask, vector_bytes
from elanus.model.properties import DEFAULT_TIMEZONE
from elanus.model.requests import IncomingField
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.rows.from_arrow import SPARSE_TYPE
from elanus.rows.from_json import SPARSE_ENTRY
from elanus.rows.time_and_geometry import stored_timestamps


def arrow_schema(fields: Sequence[FieldSchema]) -> pa.Schema:
    """Return the Arrow schema for these fields. The sub-fields of a struct array form one column."""
    types = {field.name: _type_of(field) for field in fields if not field.struct_name}
    for struct in dict.fromkeys(field.struct_name for field in fields if field.struct_name):
        parts = [(one.part_name, _type_of(one).value_type) for one in fields if one.struct_name == struct]
        types[struct] = pa.large_list(pa.struct(parts))
    return pa.schema(list(types.items()))


def record_batch(fields: Sequence[FieldSchema], sent: Sequence[IncomingField]) -> pa.RecordBatch:
    """Convert these fields of a reply to a record batch."""
    by_name = {one.name: one.column for one in sent}
    arrays = {field.name: _array(field, by_name[field.name]) for field in fields if not field.struct_name}
    schema = arrow_schema(fields)
    for struct in dict.fromkeys(field.struct_name for field in fields if field.struct_name):
        parts = {one.part_name: _array(one, by_name[one.name]) for one in fields if one.struct_name == struct}
        first = next(iter(parts.values()))
        elements = pa.StructArray.from_arrays([part.flatten() for part in parts.values()], names=list(parts))
        valid = by_name[f"{struct}[{next(iter(parts))}]"].valid
        nulls = None if valid is None else pa.array(~valid)
        arrays[struct] = pa.LargeListArray.from_arrays(pa.array(np.asarray(first.offsets)), elements, mask=nulls)
    return pa.RecordBatch.from_arrays([arrays[name] for name in schema.names], schema=schema)


def _type_of(field: FieldSchema) -> pa.DataType:
    kind = field.data_type
    if kind in (DataType.JSON, DataType.GEOMETRY):
        return pa.large_string()
    if kind is DataType.TIMESTAMPTZ:
        return pa.timestamp("us", "UTC")
    if kind is DataType.SPARSE_FLOAT_VECTOR:
        return SPARSE_TYPE
    if kind is DataType.ARRAY_OF_VECTOR:
        return pa.large_list(_type_of(msgspec.structs.replace(field, data_type=field.vector_type)))
    if kind is DataType.BFLOAT16_VECTOR:
        return pa.list_(pa.float32(), field.dimension)
    if kind.is_vector:
        return pa.list_(pa.from_numpy_dtype(np.dtype(NUMPY_DTYPES[kind])), field.width)
    return arrow_type(kind, field.element_type)


def _array(field: FieldSchema, column: Column) -> pa.Array:
    kind, values = field.data_type, column.values
    if kind is DataType.TIMESTAMPTZ:
        microseconds = stored_timestamps(values, column.valid, DEFAULT_TIMEZONE)
        return to_arrow(Column(microseconds, column.valid)).cast(_type_of(field))
    if kind is DataType.BFLOAT16_VECTOR:
        return to_arrow(Column((values.astype("<u4") << 16).view("<f4"), column.valid))
    if kind is DataType.SPARSE_FLOAT_VECTOR:
        return _sparse(column)
    if kind is DataType.ARRAY_OF_VECTOR:
        return _vector_lists(field, values)
    return to_arrow(column).cast(_type_of(field))


def _sparse(column: Column) -> pa.Array:
    offsets, data = _cut(column.values)
    entries = np.frombuffer(data, SPARSE_ENTRY)
    positions = pa.array(offsets // SPARSE_ENTRY.itemsize)
    lists: list[Any] = [
        pa.LargeListArray.from_arrays(positions, pa.array(np.ascontiguousarray(entries[name])))
        for name in ("index", "value")
    ]
    nulls = None if column.valid is None else pa.array(~column.valid)
    return pa.StructArray.from_arrays(lists, fields=list(SPARSE_TYPE), mask=nulls)


def _vector_lists(field: FieldSchema, values: pa.Array) -> pa.Array:
    offsets, data = _cut(values)
    stored = element_vectors(field, data)
    element = msgspec.structs.replace(field, data_type=field.vector_type)
    vectors = _array(element, Column(stored, non_null_vector_mask(stored)))
    return pa.LargeListArray.from_arrays(pa.array(offsets // vector_bytes(field)), vectors)


def _cut(values: pa.Array) -> tuple[Any, memoryview]:
    """Return the zero-based row offsets of a binary column, and its data."""
    offsets = np.frombuffer(values.buffers()[1], "<i8")[values.offset : values.offset + len(values) + 1]
    return offsets - offsets[0], memoryview(values.buffers()[2] or b"")[offsets[0] : offsets[-1]]
