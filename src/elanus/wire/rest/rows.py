"""Converts JSON rows to columns (through `rows.from_json`), and result columns to JSON rows."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.model.columns import Column
from elanus.model.elements import element_vectors, fill_null_elements, non_null_mask, non_null_vector_mask
from elanus.model.name_clashes import refuse_name_clash
from elanus.model.requests import IncomingField, OutgoingField
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.rows import from_json
from elanus.rows.rules import computed_names
from elanus.wire.rest.caller import UnwritableRowsError

_ELEMENTS: Final = {
    DataType.BOOL: "BoolData",
    DataType.INT8: "IntData",
    DataType.INT16: "IntData",
    DataType.INT32: "IntData",
    DataType.INT64: "LongData",
    DataType.FLOAT: "FloatData",
    DataType.DOUBLE: "DoubleData",
    DataType.VARCHAR: "StringData",
}
"""The member under which Milvus's REST API returns the elements of an array, by element type."""


# --- into columns ---------------------------------------------------------------------------------------------------
def columns_of(
    schema: CollectionSchema,
    rows: Sequence[Mapping[str, Any]],
    *,
    partial: bool,
    properties: Mapping[str, str] | None = None,
) -> tuple[IncomingField, ...]:
    """Convert JSON rows to columns. Raises UnwritableRowsError (1804) if a row does not fit the schema."""
    try:
        columns = from_json.columns_of(schema, rows, partial=partial)
    except from_json.WrittenValueError as error:
        raise UnwritableRowsError(error.message) from error
    sent = {one.name: one.column for one in columns}
    computed = computed_names(schema, properties or {})
    for field in schema.fields:
        if field.name in computed and field.name in sent:
            raise UnwritableRowsError(f"field {field.name} is filled by a function: leave it out")
        fault = _fault(field, sent.get(field.name), partial=partial)
        if fault:
            raise UnwritableRowsError(fault)
    return columns


def _fault(field: FieldSchema, column: Column | None, *, partial: bool) -> str:
    """Return why the column does not fit its field, for the faults that Milvus's REST layer finds itself."""
    is_optional = field.nullable or field.default is not None or field.is_dynamic
    if column is None:
        is_generated = field.auto_id or field.is_function_output
        if is_optional or is_generated or field.element_nullable or partial:
            return ""
        return f"the rows have no field {field.struct_name or field.name}"
    if column.valid is not None and not is_optional:
        return f"field {field.name} is not nullable, and row {int(np.argmin(column.valid))} has null"
    if isinstance(column.values, np.ndarray) and column.values.ndim == 2 and column.values.shape[1] != field.width:
        dimension = column.values.shape[1] * field.dimension // field.width
        return f"the dim ({dimension}) of field data({field.name}) is not equal to schema dim ({field.dimension})"
    return ""


# --- into rows ------------------------------------------------------------------------------------------------------
def rows_of(
    fields: Iterable[OutgoingField], requested: Sequence[str], *, takes_int64: bool, row_count: int
) -> list[dict[str, Any]]:
    """Return one JSON object per row.

    `requested` are the output fields, which select the keys of the dynamic field. The sub-fields of a struct array are
    combined into a list of objects, as they were written.
    """
    rows: list[dict[str, Any]] = [{} for _ in range(row_count)]
    columns = tuple(fields)
    static = {one.field.name for one in columns if not one.field.is_dynamic}
    structs: dict[str, dict[str, Sequence[list[Any] | None]]] = {}
    for one in columns:
        if one.field.struct_name and not one.is_computed:
            lists = _element_lists(one, takes_int64=takes_int64)
            structs.setdefault(one.field.struct_name, {})[one.field.part_name] = lists
            continue
        values = values_of(one, takes_int64=takes_int64)
        if one.field.is_dynamic:
            keys = None if {one.field.name, "$meta"} & set(requested) else set(requested)
            for row, value in zip(rows, values, strict=True):
                document = msgspec.json.decode(value or b"{}", type=dict[str, Any])
                # A field hides the dynamic key of its name, which rows may have from before the field was added.
                row.update(
                    {key: document[key] for key in document if key not in static and (keys is None or key in keys)}
                )
        else:
            for row, value in zip(rows, values, strict=True):
                row[one.field.name] = value
    for name, parts in structs.items():
        for row, own in zip(rows, zip(*parts.values(), strict=True), strict=True):
            is_null = any(part is None for part in own)
            row[name] = None if is_null else [dict(zip(parts, one, strict=True)) for one in zip(*own, strict=True)]
    return rows


def add_computed(rows: Sequence[dict[str, Any]], name: str, values: Sequence[Any]) -> None:
    """Give each hit its computed value. Raises BadParameterError if one has a stored value of that name."""
    for row, value in zip(rows, values, strict=True):
        if name in row:
            raise refuse_name_clash(name, 'give the computed one a prefix, with "computedPrefix": "$" in the REST body')
        row[name] = value


def _element_lists(one: OutgoingField, *, takes_int64: bool) -> Sequence[list[Any] | None]:
    """Return each row's elements of a struct array's sub-field, or None for a null row."""
    field = one.field
    values: Any = one.column.values
    if field.data_type is DataType.ARRAY:
        lists = _lists(values, field.element_type, takes_int64=takes_int64)
    else:
        lists = [_vectors(row, field) for row in values.to_pylist()]
    if one.column.valid is None:
        return lists
    return [own if is_there else None for own, is_there in zip(lists, one.column.valid.tolist(), strict=True)]


def _vectors(row: bytes, field: FieldSchema) -> list[Any]:
    """Return the elements of one vector array row as JSON values, with None for a null element."""
    stored = element_vectors(field, row)
    is_non_null = non_null_vector_mask(stored)
    shown = _plain(field.vector_type, DataType.NONE, stored, takes_int64=True)
    return (
        shown
        if is_non_null is None
        else [one if there else None for one, there in zip(shown, is_non_null, strict=True)]
    )


def values_of(one: OutgoingField, *, takes_int64: bool) -> list[Any]:
    """Return a column's values in their JSON form, with None for nulls."""
    column, kind = one.column, one.field.data_type
    values = _plain(kind, one.field.element_type, column.values, takes_int64=takes_int64)
    if kind is DataType.JSON and one.is_computed:  # Like a dynamic key, it is a value and not a document's text.
        values = list(map(msgspec.json.decode, values))
    if column.valid is None:
        return values
    return [value if valid else None for value, valid in zip(values, column.valid, strict=True)]


def _plain(kind: DataType, element: DataType, values: Any, *, takes_int64: bool) -> list[Any]:
    if kind is DataType.ARRAY:
        name = _ELEMENTS.get(element, "StringData")
        return [{"Data": {name: {"data": one}}} for one in _lists(values, element, takes_int64=takes_int64)]
    if kind is DataType.SPARSE_FLOAT_VECTOR:
        return [_sparse_object(value) for value in values.to_pylist()]
    if kind in (DataType.FLOAT_VECTOR, DataType.FLOAT):
        return shortest(values)
    if kind.is_vector:
        return [b64encode(row.tobytes()).decode() for row in values]
    if kind is DataType.INT64 and not takes_int64:
        return [str(value) for value in values.tolist()]
    if isinstance(values, np.ndarray):
        return list(values.tolist())
    plain = values.to_pylist()
    return (
        [value.decode() if isinstance(value, bytes) else value for value in plain] if kind is DataType.JSON else plain
    )


def _lists(values: pa.LargeListArray, element: DataType, *, takes_int64: bool) -> list[list[Any]]:
    """Return each array's elements, with None for nulls."""
    elements = values.values
    flat = _plain(element, DataType.NONE, from_arrow_numbers(fill_null_elements(elements)), takes_int64=takes_int64)
    is_non_null = non_null_mask(elements)
    if is_non_null is not None:
        flat = [value if there else None for value, there in zip(flat, is_non_null, strict=True)]
    return [flat[start:stop] for start, stop in pairwise(np.asarray(values.offsets).tolist())]


def from_arrow_numbers(values: pa.Array) -> Any:
    """Convert an Arrow array to NumPy, unless it holds strings."""
    return values if pa.types.is_large_string(values.type) else values.to_numpy(zero_copy_only=False)


def shortest(values: Any) -> list[Any]:
    """Convert float32 values to their shortest round-trip decimals: 0.1, not 0.10000000149011612."""
    flat = pa.array(np.ascontiguousarray(values, np.float32).reshape(-1))
    decimal = pc.cast(pc.cast(flat, pa.string()), pa.float64()).to_numpy(zero_copy_only=False)
    return list(decimal.reshape(np.shape(values)).tolist())


def _sparse_object(row: bytes) -> dict[str, float]:
    entries = np.frombuffer(row, from_json.SPARSE_ENTRY)
    return dict(zip(map(str, entries["index"].tolist()), shortest(entries["value"]), strict=True))
