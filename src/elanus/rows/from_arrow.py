"""Converts Arrow tables, as read from Parquet files and NumPy arrays, to request columns.

The accepted column types depend on the field: numbers of any width that represent the value exactly, any kind of list
for arrays and vectors, and otherwise the text that JSON would use.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.model.columns import NUMPY_DTYPES, Column, arrow_type, as_stored, from_arrow
from elanus.model.elements import null_vectors
from elanus.model.requests import IncomingField
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.rows.defaults import filler
from elanus.rows.engine_types import (
    convert_decimals,
    encode_json,
    is_json,
    is_list,
    to_json_values,
    unwrap_column,
    unwrap_scalars,
    with_elements,
)
from elanus.rows.from_json import (
    SPARSE_ENTRY,
    WrittenValueError,
    build_dynamic_field,
    dynamic_field,
    incoming_field_of,
    reject_undeclared_keys,
)

SPARSE_TYPE: Final = pa.struct([("indices", pa.large_list(pa.uint32())), ("values", pa.large_list(pa.float32()))])
"""The Arrow type for exchanging sparse vectors with other libraries."""
_PANDAS_INDEX: Final = re.compile(r"__index_level_\d+__")
_HALF_FLOATS: Final = (DataType.FLOAT16_VECTOR, DataType.BFLOAT16_VECTOR)


def table_columns(schema: CollectionSchema, table: pa.RecordBatch) -> tuple[IncomingField, ...]:
    """Convert a table's columns by name; undeclared ones go to the dynamic field.

    Raises WrittenValueError if a column does not fit the schema.
    """
    fields = {field.name: field for field in schema.fields if not field.is_dynamic}
    structs = {struct.name for struct in schema.structs}
    columns: list[IncomingField] = []
    others: dict[str, pa.Array] = {}
    for arrow_field, array in zip(table.schema, table.columns, strict=True):
        name = arrow_field.name
        with _naming_column(name):
            array = _unwrap(arrow_field, array, fields.get(name, schema.dynamic))
            values = array.storage if is_json(array) else array
            if name in fields:
                columns.append(table_column(fields[name], values))
            elif name in structs:
                columns += [_subfield(field, values) for field in schema.fields_of(name)]
            elif not _PANDAS_INDEX.fullmatch(name):
                others[name] = values if name == DYNAMIC_FIELD_NAME else array
    if schema.dynamic is None:
        reject_undeclared_keys(others)
    else:
        columns.append(_dynamic(others, table.num_rows))
    return tuple(columns)


def _unwrap(arrow_field: pa.Field, array: pa.Array, target: FieldSchema | None) -> pa.Array:
    """Like `unwrap_column`. A map from integers to numbers becomes sparse vectors without the detour through JSON."""
    is_sparse = target is not None and target.data_type is DataType.SPARSE_FLOAT_VECTOR
    if is_sparse and pa.types.is_map(array.type) and pa.types.is_integer(array.type.key_type):
        parts = [pa.ListArray.from_arrays(array.offsets, part) for part in array.values.flatten()]
        return pa.StructArray.from_arrays(parts, SPARSE_TYPE.names, mask=array.is_null())
    return unwrap_column(arrow_field, array, target)


@contextmanager
def _naming_column(name: str) -> Iterator[None]:
    """Report the errors of `engine_types` as WrittenValueError."""
    try:
        yield
    except (ValueError, TypeError, OverflowError) as error:
        raise WrittenValueError(f"column {name} cannot be written: {error}") from None


def _dynamic(others: dict[str, pa.Array], row_count: int) -> IncomingField:
    documents = others.get(DYNAMIC_FIELD_NAME)
    if len(others) == 1 and documents is not None and _is_text(documents.type):
        return dynamic_field(from_arrow(documents.cast(pa.large_string()).cast(pa.large_binary())))
    values = {}
    for name, array in others.items():
        with _naming_column(name):
            values[name] = to_json_values(array, bytes_are_text=False)
    rows = [dict(zip(values, row, strict=True)) for row in zip(*values.values(), strict=True)] or [{}] * row_count
    return build_dynamic_field(rows, others.keys(), takes_meta=True)


def table_column(field: FieldSchema, array: pa.Array) -> IncomingField:
    """Convert one column to the field's type. Raises WrittenValueError if it does not fit."""
    array = unwrap_scalars(array)
    try:
        column = _column(field, array)
    except pa.ArrowException as error:
        raise WrittenValueError(f"field {field.name} takes {field.data_type.label}: {error}") from error
    if column is None:
        if not _is_text(array.type) and not pa.types.is_nested(array.type):
            raise WrittenValueError(f"field {field.name} takes {field.data_type.label}, and the file has {array.type}")
        return incoming_field_of(field, array.to_pylist())
    return IncomingField(
        name=field.name,
        data_type=field.data_type,
        column=column,
        element_type=field.element_type,
        dimension=field.dimension,
    )


def _column(field: FieldSchema, array: pa.Array) -> Column | None:
    """Convert a column with vectorized operations; return None if it needs per-value conversion."""
    kind = field.data_type
    if pa.types.is_decimal(array.type) and (kind.is_number or kind.is_string):
        array = convert_decimals(array, kind)
    provided = array.type
    if pa.types.is_null(provided):
        return Column(filler(field, len(array)), np.zeros(len(array), np.bool_))
    if kind.is_integer and (pa.types.is_integer(provided) or pa.types.is_floating(provided)):
        return from_arrow(array.cast(pa.int64()))
    if kind.is_floating and (pa.types.is_integer(provided) or pa.types.is_floating(provided)):
        return from_arrow(array.cast(arrow_type(kind), safe=False))
    if kind is DataType.BOOL and pa.types.is_boolean(provided):
        return from_arrow(array)
    if (kind.is_string or kind in (DataType.GEOMETRY, DataType.TIMESTAMPTZ)) and _is_text(provided):
        return from_arrow(array.cast(pa.large_string()))
    if kind is DataType.GEOMETRY and _is_bytes(provided):
        return from_arrow(array.cast(pa.large_binary()))
    if kind is DataType.TIMESTAMPTZ:
        return _timestamps(array)
    if kind is DataType.JSON:
        return _documents(array)
    if kind is DataType.ARRAY and is_list(provided):
        return _arrays(field, array)
    if kind in NUMPY_DTYPES and kind.is_vector and (is_list(provided) or _is_bytes(provided)):
        return _vectors(field, array)
    if kind is DataType.SPARSE_FLOAT_VECTOR and pa.types.is_struct(provided):
        return _sparse_vectors(field, array)
    if kind is DataType.ARRAY_OF_VECTOR and is_list(provided) and is_list(provided.value_type):
        return _vector_lists(field, array)
    return None


def _is_text(arrow_type: pa.DataType) -> bool:
    return bool(
        pa.types.is_string(arrow_type) or pa.types.is_large_string(arrow_type) or pa.types.is_string_view(arrow_type)
    )


def _is_bytes(arrow_type: pa.DataType) -> bool:
    return bool(
        pa.types.is_binary(arrow_type)
        or pa.types.is_large_binary(arrow_type)
        or pa.types.is_fixed_size_binary(arrow_type)
    )


def _timestamps(array: pa.Array) -> Column | None:
    """Convert to microseconds, or to text if there is no time zone, so that the collection's zone applies."""
    arrow_type = array.type
    if pa.types.is_integer(arrow_type):
        return from_arrow(array.cast(pa.int64()))
    if pa.types.is_date(arrow_type):
        array = array.cast(pa.timestamp("us"))
    if not pa.types.is_timestamp(array.type):
        return None
    exact = array.cast(pa.timestamp("us", array.type.tz))
    if exact.type.tz is None:
        # A cast, since `strftime` needs a time zone database, which Arrow lacks on Windows.
        return from_arrow(pc.replace_substring(exact.cast(pa.large_string()), " ", "T"))
    return from_arrow(exact.cast(pa.int64()))


def _documents(array: pa.Array) -> Column:
    """Convert to JSON documents. Strings are taken as JSON text; other values are encoded."""
    if _is_text(array.type):
        return from_arrow(array.cast(pa.large_string()).cast(pa.large_binary()))
    return from_arrow(encode_json(array, bytes_are_text=False))


def _arrays(field: FieldSchema, lists: pa.Array) -> Column:
    elements = lists.flatten()
    if not pa.types.is_timestamp(elements.type):  # As integers or texts, times keep all their digits.
        elements = unwrap_scalars(elements)
    if pa.types.is_decimal(elements.type):
        elements = convert_decimals(elements, field.element_type)
    return from_arrow(with_elements(lists, elements.cast(arrow_type(field.element_type))))


def _subfield(field: FieldSchema, array: pa.Array) -> IncomingField:
    """Extract one sub-field from a list-of-structs column."""
    name = field.part_name
    if not is_list(array.type) or not pa.types.is_struct(array.type.value_type):
        if not _is_text(array.type):
            raise WrittenValueError(f"field {field.struct_name} takes a list of structs, and the file has {array.type}")
        rows = [None if text is None else msgspec.json.decode(text) for text in array.to_pylist()]
        return incoming_field_of(field, [None if row is None else [one.get(name) for one in row] for row in rows])
    elements = array.flatten()
    is_there = array.type.value_type.get_field_index(name) >= 0
    if (array.null_count and not field.nullable) or elements.null_count or not (is_there or field.element_nullable):
        raise WrittenValueError(f"every row of field {field.struct_name} needs a list of structs with {name}")
    values = pc.struct_field(elements, name) if is_there else pa.nulls(len(elements), _element_type(field))
    return table_column(field, with_elements(array, values))


def _element_type(field: FieldSchema) -> pa.DataType:
    is_vector = field.data_type is DataType.ARRAY_OF_VECTOR
    return pa.list_(pa.float32(), field.dimension) if is_vector else arrow_type(field.element_type)


def _vectors(field: FieldSchema, array: pa.Array) -> Column | None:
    """Convert dense vectors from lists of numbers or from their stored bytes."""
    kind = field.data_type
    valid = None if array.null_count == 0 else np.asarray(array.is_valid())
    present = array.drop_null()
    if not len(present):
        return Column(filler(field, len(array)), valid)
    if _is_bytes(array.type):
        lengths = np.asarray(pc.binary_length(present))
        numbers: Any = np.frombuffer(b"".join(present.to_pylist()), np.uint8)
    else:
        flat = present.flatten()
        if not pa.types.is_integer(flat.type) and not pa.types.is_floating(flat.type):
            return None
        if flat.null_count:
            raise WrittenValueError(f"a vector of field {field.name} has a null among its numbers")
        lengths, numbers = np.asarray(pc.list_value_length(present)), flat.to_numpy(zero_copy_only=False)
    width = int(lengths[0])
    if (lengths != width).any():
        row = int(np.argmax(lengths != width))
        raise WrittenValueError(f"field {field.name}: vector {row} has {lengths[row]} numbers, those before {width}")
    is_stored = _is_bytes(array.type) or (kind in _HALF_FLOATS and numbers.dtype == np.uint8)
    matrix = (numbers.view(NUMPY_DTYPES[kind]) if is_stored else _stored_numbers(kind, numbers)).reshape(
        len(present), -1
    )
    if valid is None:
        return Column(matrix)
    whole = np.zeros((len(array), matrix.shape[1]), matrix.dtype)
    whole[valid] = matrix
    return Column(whole, valid)


def _vector_lists(field: FieldSchema, array: pa.Array) -> Column | None:
    """Convert lists of lists of numbers. Return None for what is unusual or wrong, which is converted by value."""
    kind, elements = field.vector_type, array.flatten()
    numbers = elements.flatten()
    is_numeric = pa.types.is_floating(numbers.type) or pa.types.is_integer(numbers.type)
    if not is_numeric or numbers.null_count or (elements.null_count and not field.element_nullable):
        return None
    if (np.asarray(pc.list_value_length(elements).drop_null()) != field.width).any():
        return None
    try:
        stored = _stored_numbers(kind, numbers.to_numpy(zero_copy_only=False)).reshape(-1, field.width)
    except WrittenValueError:
        return None
    if elements.null_count:
        present, stored = stored, null_vectors(kind, len(elements), field.width)
        stored[np.asarray(elements.is_valid())] = present
    counts = np.asarray(pc.list_value_length(array).fill_null(0), np.int64)
    offsets = np.concatenate(([0], np.cumsum(counts))) * (field.width * stored.itemsize)
    rows = pa.Array.from_buffers(pa.large_binary(), len(array), [None, pa.py_buffer(offsets), pa.py_buffer(stored)])
    return Column(rows, np.asarray(array.is_valid()) if array.null_count else None)


def _sparse_vectors(field: FieldSchema, array: pa.Array) -> Column | None:
    """Convert sparse vectors laid out as `SPARSE_TYPE`; return None for any other struct."""
    if {part.name for part in array.type} != {part.name for part in SPARSE_TYPE}:
        return None
    parts = dict(zip((part.name for part in array.type), array.flatten(), strict=True))
    indices, weights = parts["indices"], parts["values"]
    lengths = np.asarray(pc.fill_null(pc.list_value_length(indices), 0), np.int64)
    if (lengths != np.asarray(pc.fill_null(pc.list_value_length(weights), 0))).any():
        raise WrittenValueError(f"field {field.name}: a sparse vector must have as many indices as values")
    entries = np.empty(int(lengths.sum()), SPARSE_ENTRY)
    entries["index"] = indices.flatten().cast(pa.uint32())
    entries["value"] = weights.flatten().cast(pa.float32(), safe=False)
    owners = np.repeat(np.arange(len(array)), lengths)
    if (np.diff(owners * (1 << 32) + entries["index"]) < 0).any():
        entries = entries[np.lexsort((entries["index"], owners))]
    offsets = np.concatenate(([0], np.cumsum(lengths * SPARSE_ENTRY.itemsize)))
    rows = pa.Array.from_buffers(
        pa.large_binary(), len(array), [None, pa.py_buffer(offsets), pa.py_buffer(entries.tobytes())]
    )
    return Column(rows, None if array.null_count == 0 else np.asarray(array.is_valid()))


def _stored_numbers(kind: DataType, numbers: Any) -> Any:
    dtype = np.dtype(NUMPY_DTYPES[kind])
    if kind not in (DataType.INT8_VECTOR, DataType.BINARY_VECTOR):
        return as_stored(numbers.astype(np.float32, copy=False), kind)
    bounds = np.iinfo(dtype)
    whole = numbers.astype(np.int64)
    if (whole != numbers).any() or whole.min(initial=0) < bounds.min or whole.max(initial=0) > bounds.max:
        raise WrittenValueError(f"the values of a {kind.label} must be integers in [{bounds.min}, {bounds.max}]")
    return whole.astype(dtype)
