"""REST handlers for online schema changes."""

from __future__ import annotations

from typing import Any

import msgspec

from elanus.model.errors import BadParameterError
from elanus.model.schema import FieldSchema
from elanus.model.schema_changes import (
    AddFunctionField,
    AddPart,
    AddStruct,
    ChangeSchemaRequest,
    DropField,
    DropFunctionField,
    SchemaChange,
)
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import RestCaller
from elanus.wire.rest.schemas import field_of, function_of, index_params, struct_of, type_of


class DropFieldBody(b.CollectionBody, frozen=True, kw_only=True):
    """A field to drop, by name or by id."""

    field_name: str = ""
    field_id: int | None = None


class AddStructBody(b.CollectionBody, frozen=True, kw_only=True):
    """An array of structs to add."""

    schema: b.StructBody


class AddFunctionFieldBody(b.CollectionBody, frozen=True, kw_only=True):
    """A function to add, with its output field and that field's index."""

    function: b.FunctionBody
    output_field: b.FieldBody
    index_params: b.IndexBody


class FunctionFieldBody(b.CollectionBody, frozen=True, kw_only=True):
    """A function to drop together with its output field."""

    function_name: b.Text


async def _change(caller: RestCaller, body: b.CollectionBody, change: SchemaChange) -> Any:
    name = "AddCollectionStructField" if isinstance(change, AddStruct) else "AlterCollectionSchema"
    request = ChangeSchemaRequest(database=caller.database_of(body), collection=body.collection_name, change=change)
    await caller.perform(name, request)
    return {}


async def drop_field(caller: RestCaller, body: DropFieldBody) -> Any:
    if bool(body.field_name) == (body.field_id is not None):
        raise BadParameterError("exactly one of fieldName or fieldId is required")
    if body.field_id is not None and body.field_id <= 0:
        raise BadParameterError("fieldId must be greater than 0")
    return await _change(caller, body, DropField(body.field_name, body.field_id or 0))


async def add_struct(caller: RestCaller, body: AddStructBody) -> Any:
    return await _change(caller, body, AddStruct(*struct_of(body.schema)))


async def add_subfield(caller: RestCaller, body: b.AddFieldBody, field: FieldSchema) -> Any:
    """Add a sub-field, named `struct[sub]`, to an existing array of structs."""
    part = msgspec.structs.replace(field, element_type=type_of(body.schema.element_data_type))
    return await _change(caller, body, AddPart(part))


async def add_function_field(caller: RestCaller, body: AddFunctionFieldBody) -> Any:
    index, field = body.index_params, field_of(body.output_field)
    if index.field_name != field.name:
        raise BadParameterError(
            f'indexParams.fieldName "{index.field_name}" must match outputField.fieldName "{field.name}"'
        )
    params = index_params(index)
    change = AddFunctionField(
        field=field, function=function_of(body.function), index_name=index.index_name, index_params=params
    )
    return await _change(caller, body, change)


async def drop_function_field(caller: RestCaller, body: FunctionFieldBody) -> Any:
    return await _change(caller, body, DropFunctionField(body.function_name))
