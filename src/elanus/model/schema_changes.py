"""Online schema changes as clients request them. The coordinator assigns the ids."""

from __future__ import annotations

import msgspec

from elanus.model.requests import CollectionRequest
from elanus.model.schema import FieldSchema, FunctionSchema, StructSchema


class AddFunctionField(msgspec.Struct, frozen=True, kw_only=True):
    """Adds a function with its output field and that field's index."""

    field: FieldSchema
    function: FunctionSchema
    index_name: str = ""
    index_params: dict[str, str] = {}


class AddStruct(msgspec.Struct, frozen=True):
    """Adds a struct array. Its sub-fields, `parts`, are named `struct[sub]`."""

    struct: StructSchema
    parts: tuple[FieldSchema, ...]


class AddPart(msgspec.Struct, frozen=True):
    """Adds a sub-field, named `struct[sub]`, to a struct array."""

    part: FieldSchema


class DropField(msgspec.Struct, frozen=True):
    """Drops a field, struct array or sub-field, with its indexes. Selected by id if `name` is empty."""

    name: str = ""
    field_id: int = 0


class DropFunctionField(msgspec.Struct, frozen=True):
    """Drops a function with its output fields and their indexes."""

    name: str


class AddIndexedField(msgspec.Struct, frozen=True, kw_only=True):
    """Adds a field that is not a function output, together with its index."""

    field: FieldSchema
    index_name: str = ""
    index_params: dict[str, str] = {}


type SchemaChange = AddFunctionField | AddStruct | DropField | DropFunctionField | AddPart | AddIndexedField


class ChangeSchemaRequest(CollectionRequest, frozen=True, kw_only=True):
    """Applies one schema change to a collection."""

    change: SchemaChange
