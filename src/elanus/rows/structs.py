"""Validates struct arrays, whose sub-fields are separate fields named `struct[sub]` that align row by row."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from elanus.model.columns import NUMPY_DTYPES, Column
from elanus.model.elements import NULL_VALUES, element_counts
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.schema import CollectionSchema, FieldSchema, StructSchema
from elanus.model.types import DataType
from elanus.rows.names import check_field_name

PART_TYPES: Final = (DataType.ARRAY, DataType.ARRAY_OF_VECTOR)


def check_structs(schema: CollectionSchema) -> None:
    """Validate struct names and sub-fields, which must be arrays of scalars or float vectors and not keys."""
    names = [struct.name for struct in schema.structs]
    plain = {field.name for field in schema.fields if not field.struct_name}
    if len(set(names)) < len(names) or plain & set(names):
        raise BadParameterError("duplicated field name")
    for struct in schema.structs:
        check_field_name(struct.name)
        parts = schema.fields_of(struct.name)
        if not parts:
            raise BadParameterError(f"struct array field {struct.name} has no sub-fields")
        if len({part.name for part in parts}) < len(parts):
            raise BadParameterError("duplicated field name")
        for part in parts:
            _check_subfield(part, struct)


def _check_subfield(part: FieldSchema, struct: StructSchema) -> None:
    name = part.part_name
    check_field_name(name)
    if part.data_type not in PART_TYPES:
        raise RequestError(f"Fields in StructArrayField can only be array or array of vector, but field {name} is not")
    if part.data_type is DataType.ARRAY_OF_VECTOR:
        if not (part.element_type.is_vector and part.element_type in NUMPY_DTYPES):
            raise RequestError(f"Unsupported element type of field {name}, only dense vector types are supported")
        if part.element_nullable and part.element_type not in NULL_VALUES:
            raise RequestError(f"element_nullable is not supported for {part.element_type.label}, fieldName = {name}")
    if part.nullable != struct.nullable:
        raise RequestError(f"nullable is not supported for fields in struct array now, fieldName = {name}")
    if part.is_primary or part.is_partition_key or part.is_clustering_key or part.auto_id or part.default is not None:
        raise RequestError(f"field {name} in a struct array cannot be a key, have an auto id or have a default")


def counting_subfield(schema: CollectionSchema, part: FieldSchema) -> FieldSchema | None:
    """Return an original sub-field whose element counts give the nulls of `part` in rows that predate it.

    Returns None if `part` was created with its struct or is not a sub-field.
    """
    struct = next((one for one in schema.structs if one.name == part.struct_name), None)
    if struct is None or part.field_id < struct.field_id:
        return None
    first = [one for one in schema.fields_of(struct.name) if one.field_id < struct.field_id]
    return next((one for one in first if one.data_type is DataType.ARRAY), first[0])


def check_lengths(fields: Mapping[str, FieldSchema], columns: Mapping[str, Column], structs: Sequence[str]) -> None:
    """Require all sub-fields of a struct array to have the same length in each row, or all to be null."""
    for struct in structs:
        lengths: np.ndarray | None = None
        for name, column in columns.items():
            field = fields[name]
            if field.struct_name != struct:
                continue
            counts = element_counts(field, column.values)
            if column.valid is not None:
                counts = np.where(column.valid, counts, -1)
            if lengths is not None and not np.array_equal(lengths, counts):
                raise BadParameterError(f"inconsistent array length in struct field {struct}")
            lengths = counts
