"""Fills in defaults and nulls for fields that were omitted or sent as null."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.limits import MIB
from elanus.model.columns import NUMPY_DTYPES, Column, arrow_type
from elanus.model.elements import all_null
from elanus.model.errors import BadParameterError
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType

EMPTY_OBJECT: Final = b"{}"
_OFFSET_BYTES: Final = 8


def complete(schema: CollectionSchema, columns: Mapping[str, Column], row_count: int) -> dict[int, Column]:
    """Return a column for every field by id, except an omitted auto id and function outputs.

    Omitted fields get their default or null. Raises BadParameterError if a required field is missing.
    """
    result: dict[int, Column] = {}
    for field in schema.fields:
        column = columns.get(field.name)
        if (
            column is None
            and field.struct_name
            and any(one.name in columns for one in schema.fields_of(field.struct_name))
        ):
            column = missing_subfield(schema, field, columns)
        if column is None:
            if (field.is_primary and field.auto_id) or field.is_function_output:
                continue
            column = omitted_column(field, row_count)
        result[field.field_id] = column
    return result


def check_filled(fields: Iterable[FieldSchema], row_count: int, bytes_max: int) -> None:
    """Raise BadParameterError if nulls or defaults in these fields of `row_count` rows would exceed `bytes_max`."""
    sizes = {field.name: row_count * filler_bytes(field) for field in fields}
    if sum(sizes.values()) > bytes_max:
        raise BadParameterError(
            f"the nulls and defaults of {row_count} rows would take {sum(sizes.values()) // MIB} MiB, most of it in "
            f"field {max(sizes, key=sizes.__getitem__)}, and the limit is {bytes_max // MIB} MiB: "
            "write fewer rows at once"
        )


def fixed_bytes(field: FieldSchema) -> int:
    """Return the size of one value of a numeric or dense vector field; 0 for types of variable size."""
    dtype = NUMPY_DTYPES.get(field.data_type)
    return 0 if dtype is None else np.dtype(dtype).itemsize * (field.width if field.data_type.is_vector else 1)


def filler_bytes(field: FieldSchema) -> int:
    """Return the size of the field's default or null in one row."""
    default = field.default.encode() if isinstance(field.default, str) else field.default
    return fixed_bytes(field) or _OFFSET_BYTES + (len(default) if isinstance(default, bytes) else 0)


def missing_subfield(schema: CollectionSchema, part: FieldSchema, columns: Mapping[str, Column]) -> Column:
    """Return null elements for an omitted sub-field. Raises BadParameterError if they are not nullable."""
    if not part.element_nullable:
        raise BadParameterError(f"fieldSchema({part.name}) has no corresponding fieldData pass in")
    like = next(one for one in schema.fields_of(part.struct_name) if one.name in columns)
    return all_null(part, like, columns[like.name])


def omitted_column(field: FieldSchema, row_count: int) -> Column:
    """Return the column for an omitted field. Raises BadParameterError if the field is required."""
    if field.is_dynamic:
        return constant(field, EMPTY_OBJECT, row_count)
    if field.default is not None:
        return constant(field, field.default, row_count)
    if field.nullable:
        return Column(filler(field, row_count), np.zeros(row_count, np.bool_))
    raise BadParameterError(f"fieldSchema({field.name}) has no corresponding fieldData pass in")


def constant(field: FieldSchema, value: Any, row_count: int) -> Column:
    """Return a column with `value` in every row."""
    dtype = NUMPY_DTYPES.get(field.data_type)
    if dtype is not None:
        return Column(np.full(row_count, value, dtype))
    return Column(pa.repeat(pa.scalar(value, arrow_type(field.data_type, field.element_type)), row_count))


def filler(field: FieldSchema, row_count: int) -> Any:
    """Return the placeholder values stored in null rows."""
    dtype = NUMPY_DTYPES.get(field.data_type)
    if dtype is not None and field.data_type.is_vector:
        return np.zeros((row_count, field.width), dtype)
    if dtype is not None:
        return np.zeros(row_count, dtype)
    empty: Any = [] if field.data_type is DataType.ARRAY else "" if field.data_type.is_string else b""
    return pa.repeat(pa.scalar(empty, arrow_type(field.data_type, field.element_type)), row_count)


def fill_nulls(field: FieldSchema, column: Column, value: Any) -> Column:
    """Replace the column's nulls with `value`."""
    if column.valid is None:
        return column
    if isinstance(column.values, np.ndarray):
        return Column(np.where(column.valid, column.values, np.asarray(value, column.values.dtype)))
    kind = arrow_type(field.data_type, field.element_type)
    return Column(pc.if_else(pa.array(column.valid), column.values, pa.scalar(value, kind)))


def as_keys(field: FieldSchema, ids: Column) -> Column:
    """Convert auto ids to the primary key's type: decimal strings for VARCHAR."""
    if field.data_type is DataType.VARCHAR:
        return Column(pa.array(ids.values).cast(pa.large_string()))
    return ids
