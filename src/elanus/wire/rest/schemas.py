"""Converts collection schemas between JSON and model values."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from elanus.model.errors import BadParameterError
from elanus.model.index import NESTED, flatten_params
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema, StructSchema
from elanus.model.types import ConsistencyLevel, DataType, FunctionType
from elanus.wire.rest.bodies import (
    CreateCollectionBody,
    FieldBody,
    FunctionBody,
    IndexBody,
    SchemaBody,
    StructBody,
)

_TYPES: Final = {kind.label: kind for kind in DataType if kind is not DataType.NONE}
_LEVELS: Final = {level.name.capitalize(): level for level in ConsistencyLevel}
_FUNCTIONS: Final = {kind.label: int(kind) for kind in FunctionType}


def text(value: Any) -> str:
    """Return a parameter as the string that a `KeyValuePair` would carry."""
    if isinstance(value, str):
        return value
    return msgspec.json.encode(value).decode()


def texts(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the parameters with string values."""
    return {key: text(value) for key, value in values.items()}


def index_params(index: IndexBody) -> dict[str, str]:
    """Return an index's flattened parameters. Like Milvus's gateway, pass `params` on as one JSON string."""
    provided = {"index_type": index.index_type, "metric_type": index.metric_type}
    if index.params:
        provided[NESTED] = msgspec.json.encode(index.params, order="sorted").decode()
    return flatten_params({key: value for key, value in provided.items() if value})


def consistency_of(name: str) -> ConsistencyLevel:
    """Return the consistency level with this name."""
    level = _LEVELS.get(name)
    if level is None:
        raise BadParameterError(
            "consistencyLevel can only be [Strong, Session, Bounded, Eventually, Customized], default: Bounded",
            expected="Strong, Session, Bounded, Eventually, Customized",
            actual=name,
        )
    return level


def level_name(level: ConsistencyLevel) -> str:
    """Return a consistency level's name as clients spell it."""
    return level.name.capitalize()


def type_of(name: str) -> DataType:
    """Return the data type with this name, in Milvus's spelling."""
    kind = _TYPES.get(name)
    if kind is None:
        raise BadParameterError(f"data type {name} is invalid(case sensitive)")
    return kind


def function_of(body: FunctionBody) -> FunctionSchema:
    """Convert a schema function or a reranking function."""
    if body.type not in _FUNCTIONS:
        raise BadParameterError(f"function type {body.type} is invalid(case sensitive)")
    return FunctionSchema(
        function_id=0,
        name=body.name,
        function_type=_FUNCTIONS[body.type],
        description=body.description,
        input_field_names=tuple(body.input_field_names),
        output_field_names=tuple(body.output_field_names),
        params=texts(body.params),
    )


def field_of(body: FieldBody, *, auto_id: bool = False, outputs: Iterable[str] = ()) -> FieldSchema:
    """Convert a field. `auto_id` is the schema-level flag, which applies to the primary key."""
    kind = type_of(body.data_type)
    default = body.default_value
    if kind is DataType.TIMESTAMPTZ and default is not None:
        default = str(default)
    return FieldSchema(
        field_id=0,
        name=body.field_name,
        data_type=kind,
        description=body.description,
        element_type=type_of(body.element_data_type) if kind is DataType.ARRAY else DataType.NONE,
        is_primary=body.is_primary,
        auto_id=body.is_primary and (auto_id or body.auto_id),
        nullable=body.nullable,
        default=_default(kind, default),
        is_partition_key=body.is_partition_key,
        is_clustering_key=body.is_clustering_key,
        is_function_output=body.field_name in outputs,
        type_params=texts(body.element_type_params),
        element_nullable=body.element_nullable,
    )


def struct_of(body: StructBody) -> tuple[StructSchema, tuple[FieldSchema, ...]]:
    """Convert an array of structs and its sub-fields, which inherit its capacity."""
    struct = StructSchema(0, body.field_name, body.description, texts(body.type_params), body.nullable)
    return struct, tuple(_part(struct, part) for part in body.fields)


def _part(struct: StructSchema, body: FieldBody) -> FieldSchema:
    part = field_of(body)
    return msgspec.structs.replace(
        part,
        name=f"{struct.name}[{part.name}]",
        element_type=type_of(body.element_data_type),
        nullable=struct.nullable,
        type_params={**struct.type_params, **part.type_params},
    )


def _default(kind: DataType, value: Any) -> Any:
    if value is None:
        return None
    fits = (
        isinstance(value, bool)
        if kind is DataType.BOOL
        else type(value) is int
        if kind.is_integer
        else type(value) in (int, float) and abs(value) <= sys.float_info.max
        if kind.is_floating
        else isinstance(value, str)
    )
    if not fits:
        raise BadParameterError(f"convert defaultValue fail, err:{value!r} is no {kind.label}")
    return float(value) if kind.is_floating else value


def schema_of(body: CreateCollectionBody) -> CollectionSchema:
    """Return the body's schema, or the quick-setup schema with a primary key and a vector."""
    if body.schema is None or not body.schema.fields:
        return _quick(body)
    schema: SchemaBody = body.schema
    outputs = {name for function in schema.functions for name in function.output_field_names}
    auto_id = text(schema.auto_id).lower() == "true"
    fields = [field_of(field, auto_id=auto_id, outputs=outputs) for field in schema.fields]
    structs = [struct_of(one) for one in schema.struct_fields]
    return CollectionSchema(
        name=body.collection_name,
        fields=(*fields, *(part for _, parts in structs for part in parts)),
        structs=tuple(struct for struct, _ in structs),
        description=body.description or schema.description,
        enable_dynamic_field=schema.enable_dynamic_field,
        functions=tuple(map(function_of, schema.functions)),
    )


def _quick(body: CreateCollectionBody) -> CollectionSchema:
    kind = type_of(body.vector_field_type or DataType.FLOAT_VECTOR.label)
    if not kind.is_vector:
        raise BadParameterError(f"vectorFieldType {body.vector_field_type} is not a vector type")
    is_sparse = kind is DataType.SPARSE_FLOAT_VECTOR
    if not body.dimension and not is_sparse:
        raise BadParameterError(
            "dimension is required for quickly create collection(default metric type: COSINE)",
            expected="collectionName & dimension",
            actual="collectionName",
        )
    if body.id_type.lower() not in ("", "int64", "varchar"):
        raise BadParameterError(
            "idType can only be [Int64, VarChar], default: Int64", expected="Int64, Varchar", actual=body.id_type
        )
    is_text = body.id_type.lower() == "varchar"
    key = FieldSchema(
        field_id=0,
        name=body.primary_field_name or "id",
        data_type=DataType.VARCHAR if is_text else DataType.INT64,
        is_primary=True,
        auto_id=body.auto_id,
        type_params={"max_length": text(body.params.get("max_length", ""))} if is_text else {},
    )
    vector = FieldSchema(
        field_id=0,
        name=body.vector_field_name or "vector",
        data_type=kind,
        type_params={} if is_sparse and not body.dimension else {"dim": str(body.dimension)},
    )
    return CollectionSchema(
        name=body.collection_name,
        fields=(key, vector),
        description=body.description,
        enable_dynamic_field=text(body.params.get("enableDynamicField", True)).lower() == "true",
    )


# --- into JSON ------------------------------------------------------------------------------------------------------
def pairs(values: Mapping[str, str]) -> list[dict[str, str]]:
    """Return a mapping in the JSON form of Milvus's `KeyValuePair`s."""
    return [{"key": key, "value": value} for key, value in values.items()]


def field_object(field: FieldSchema) -> dict[str, Any]:
    """Return a field as `collections/describe` shows it."""
    shown: dict[str, Any] = {
        "name": field.name,
        "id": field.field_id,
        "type": field.data_type.label,
        "primaryKey": field.is_primary,
        "partitionKey": field.is_partition_key,
        "clusteringKey": field.is_clustering_key,
        "autoId": field.auto_id,
        "nullable": field.nullable,
        "description": field.description,
    }
    if field.type_params:
        shown["params"] = pairs(field.declared_type_params)
    if field.default is not None:
        shown["defaultValue"] = {"Data": {_default_member(field.data_type): field.default}}
    if field.element_type is not DataType.NONE:
        shown["elementType"] = field.element_type.label
    if field.element_nullable:
        shown["elementNullable"] = True
    if field.is_function_output:
        shown["isFunctionOutput"] = True
    return shown


def struct_object(struct: StructSchema, parts: Iterable[FieldSchema]) -> dict[str, Any]:
    """Return an array of structs as `collections/describe` shows it, with unqualified sub-field names."""
    shown: dict[str, Any] = {
        "name": struct.name,
        "id": struct.field_id,
        "type": DataType.ARRAY.label,
        "elementType": DataType.STRUCT.label,
        "nullable": struct.nullable,
        "description": struct.description,
        "fields": [field_object(msgspec.structs.replace(part, name=part.part_name)) for part in parts],
    }
    if struct.type_params:
        shown["params"] = pairs(struct.type_params)
    return shown


def _default_member(kind: DataType) -> str:
    if kind in (DataType.INT8, DataType.INT16, DataType.INT32):
        return "IntData"
    named = {DataType.BOOL: "BoolData", DataType.INT64: "LongData", DataType.FLOAT: "FloatData"}
    return named.get(kind, "DoubleData" if kind is DataType.DOUBLE else "StringData")


def function_object(function: FunctionSchema) -> dict[str, Any]:
    """Return a function as `collections/describe` shows it, with a numeric type."""
    return {
        "name": function.name,
        "id": function.function_id,
        "type": function.function_type,
        "description": function.description,
        "inputFieldNames": list(function.input_field_names),
        "outputFieldNames": list(function.output_field_names),
        "params": pairs(function.params),
    }
