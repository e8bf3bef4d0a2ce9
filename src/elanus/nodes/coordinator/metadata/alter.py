"""Properties and schemas after a definition has changed them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, TypeVar

import msgspec

from elanus.model.requests import AlterPropertiesRequest
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema, FieldSchema, StructSchema
from elanus.model.types import DataType

FIELD_DESCRIPTION_PROPERTY: Final = "field.description"
CAPACITY_PROPERTY: Final = "max_capacity"
FieldOrStruct = TypeVar("FieldOrStruct", FieldSchema, StructSchema)


def altered(old: Mapping[str, str], properties: Mapping[str, str], delete_keys: tuple[str, ...]) -> dict[str, str]:
    """Properties after an alter call."""
    return {key: value for key, value in {**old, **properties}.items() if key not in delete_keys}


def with_altered_field(schema: CollectionSchema, request: AlterPropertiesRequest) -> CollectionSchema:
    """The schema after an alter call of a field or of an array of structs."""
    fields = tuple(_altered_field(field, request) for field in schema.fields)
    structs = tuple(_altered(struct, request) if struct.name == request.field else struct for struct in schema.structs)
    return msgspec.structs.replace(schema, fields=fields, structs=structs)


def _altered_field(field: FieldSchema, request: AlterPropertiesRequest) -> FieldSchema:
    """Parts of an array of structs share its capacity."""
    if field.name == request.field:
        return _altered(field, request)
    if field.struct_name == request.field and CAPACITY_PROPERTY in request.properties:
        capacity = {CAPACITY_PROPERTY: request.properties[CAPACITY_PROPERTY]}
        return msgspec.structs.replace(field, type_params={**field.type_params, **capacity})
    return field


def _altered(one: FieldOrStruct, request: AlterPropertiesRequest) -> FieldOrStruct:
    """The description is one of the properties there."""
    params = altered(one.type_params, request.properties, request.delete_keys)
    description = params.pop(FIELD_DESCRIPTION_PROPERTY, one.description)
    return msgspec.structs.replace(one, type_params=params, description=description)


def with_dynamic_field(schema: CollectionSchema) -> CollectionSchema:
    """The schema with the dynamic field switched on."""
    dynamic = FieldSchema(
        field_id=schema.next_field_id, name=DYNAMIC_FIELD_NAME, data_type=DataType.JSON, is_dynamic=True
    )
    return msgspec.structs.replace(schema, fields=(*schema.fields, dynamic), enable_dynamic_field=True)


def without_dynamic_field(schema: CollectionSchema) -> CollectionSchema:
    """The schema with it switched off. What it held is gone: switched on again, it is another field."""
    gone = {field.field_id for field in schema.fields if field.is_dynamic}
    return msgspec.structs.replace(schema.without(gone), enable_dynamic_field=False)
