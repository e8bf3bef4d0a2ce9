"""Decodes requests that change a collection's schema.

Milvus uses one call, AlterCollectionSchema, for most additions and drops.
"""

from __future__ import annotations

from typing import Any

from elanus.model.errors import BadParameterError, UnsupportedError
from elanus.model.requests import AddFieldRequest, ChangeFunctionRequest
from elanus.model.schema_changes import (
    AddFunctionField,
    AddIndexedField,
    AddPart,
    AddStruct,
    ChangeSchemaRequest,
    DropField,
    DropFunctionField,
)
from elanus.nodes.protocols.contracts import Frontend
from elanus.wire.convert.schemas import (
    decode_field_schema,
    decode_function,
    decode_struct,
    decode_subfields,
    flat_params,
)
from elanus.wire.proto.parse import parse

type Changes = AddFieldRequest | ChangeFunctionRequest | ChangeSchemaRequest


def decode_alter_schema(data: bytes, database: str) -> Changes:
    """Decode an `AlterCollectionSchemaRequest`."""
    message = parse("AlterCollectionSchemaRequest", data)
    where = {
        "database": message.db_name or database,
        "collection": message.collection_name,
        "collection_id": message.collectionID,
    }
    match message.action.WhichOneof("op"):
        case "add_request":
            return _added(message.action.add_request, where)
        case "drop_request":
            return _dropped(message.action.drop_request, where)
    raise BadParameterError("the request neither adds nor drops anything")


def _added(message: Any, where: dict[str, Any]) -> Changes:
    if len(message.field_infos) != 1 or len(message.func_schema) > 1:
        raise BadParameterError("one field can be added at a time, and with it the function that fills it")
    (info,) = message.field_infos
    field = decode_field_schema(info.field_schema)
    index: dict[str, Any] = {"index_name": info.index_name, "index_params": flat_params(info.extra_params)}
    if message.func_schema:
        function = decode_function(message.func_schema[0])
        return ChangeSchemaRequest(**where, change=AddFunctionField(field=field, function=function, **index))
    has_index = any(index.values())
    if has_index and field.struct_name:
        raise UnsupportedError("an index that comes with a part of an array of structs: create it afterwards")
    if has_index:
        return ChangeSchemaRequest(**where, change=AddIndexedField(field=field, **index))
    if field.struct_name:
        return ChangeSchemaRequest(**where, change=AddPart(field))
    return AddFieldRequest(**where, field=field)


def _dropped(message: Any, where: dict[str, Any]) -> Changes:
    match message.WhichOneof("identifier"):
        case "field_name":
            return ChangeSchemaRequest(**where, change=DropField(name=message.field_name))
        case "field_id":
            return ChangeSchemaRequest(**where, change=DropField(field_id=message.field_id))
        case "function_name" if message.drop_function_output_fields:
            return ChangeSchemaRequest(**where, change=DropFunctionField(message.function_name))
        case "function_name":
            return ChangeFunctionRequest(**where, name=message.function_name)
    raise BadParameterError("field name is empty")


def decode_add_struct(data: bytes, database: str) -> ChangeSchemaRequest:
    """Decode an `AddCollectionStructFieldRequest`."""
    message = parse("AddCollectionStructFieldRequest", data)
    struct = message.struct_array_field_schema
    return ChangeSchemaRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        collection_id=message.collectionID,
        change=AddStruct(decode_struct(struct), decode_subfields(struct)),
    )


async def apply_change(frontend: Frontend, request: Changes) -> None:
    """Pass the change to the matching `Frontend` method."""
    if isinstance(request, AddFieldRequest):
        await frontend.add_field(request)
    elif isinstance(request, ChangeFunctionRequest):
        await frontend.change_function(request)
    else:
        await frontend.change_schema(request)
