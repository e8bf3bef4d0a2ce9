"""Applies alter requests to properties and schemas."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from elanus.functions.schema_changes import without_field
from elanus.model.properties import CAPACITY_PROPERTY, FIELD_DESCRIPTION_PROPERTY
from elanus.model.requests import AlterPropertiesRequest
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema, FieldSchema, StructSchema
from elanus.model.types import DataType


def alter_properties(
    old: Mapping[str, str], properties: Mapping[str, str], delete_keys: tuple[str, ...]
) -> dict[str, str]:
    """Return the properties after an alter request."""
    return {key: value for key, value in {**old, **properties}.items() if key not in delete_keys}


def with_altered_field(schema: CollectionSchema, request: AlterPropertiesRequest) -> CollectionSchema:
    """Return the schema after altering a field or a struct array."""
    fields = tuple(_alter_field(field, request) for field in schema.fields)
    structs = tuple(_alter(struct, request) if struct.name == request.field else struct for struct in schema.structs)
    return msgspec.structs.replace(schema, fields=fields, structs=structs)


def _alter_field(field: FieldSchema, request: AlterPropertiesRequest) -> FieldSchema:
    """Alter a field. Sub-fields of a struct array share its capacity."""
    if field.name == request.field:
        return _alter(field, request)
    if field.struct_name == request.field and CAPACITY_PROPERTY in request.properties:
        capacity = {CAPACITY_PROPERTY: request.properties[CAPACITY_PROPERTY]}
        return msgspec.structs.replace(field, type_params={**field.type_params, **capacity})
    return field


def _alter[FieldOrStruct: (FieldSchema, StructSchema)](
    one: FieldOrStruct, request: AlterPropertiesRequest
) -> FieldOrStruct:
    """Alter a field's or struct's parameters. The description arrives as one of the properties."""
    params = alter_properties(one.type_params, request.properties, request.delete_keys)
    description = params.pop(FIELD_DESCRIPTION_PROPERTY, one.description)
    return msgspec.structs.replace(one, type_params=params, description=description)


def with_dynamic_field(schema: CollectionSchema) -> CollectionSchema:
    """Return the schema with the dynamic field enabled."""
    dynamic = FieldSchema(
        field_id=schema.next_field_id, name=DYNAMIC_FIELD_NAME, data_type=DataType.JSON, is_dynamic=True
    )
    return msgspec.structs.replace(schema, fields=(*schema.fields, dynamic), enable_dynamic_field=True)


def without_dynamic_field(schema: CollectionSchema) -> CollectionSchema:
    """Return the schema with the dynamic field disabled. Its data is lost: re-enabling creates a new field."""
    if schema.dynamic is not None:
        schema = without_field(schema, schema.dynamic)
    return msgspec.structs.replace(schema, enable_dynamic_field=False)
