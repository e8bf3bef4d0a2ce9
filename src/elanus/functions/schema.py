"""Validation of a schema's functions, with Milvus's error messages."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from elanus.functions.joined_text import check_extra_inputs
from elanus.functions.registry import KINDS
from elanus.model.errors import RequestError
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema


def with_outputs_marked(schema: CollectionSchema) -> CollectionSchema:
    """Validate the functions and return the schema with their output fields marked, even if the client did not."""
    used: set[str] = set()
    names: set[str] = set()
    for function in schema.functions:
        check_names(function)
        if function.name in names:
            raise RequestError(f"duplicate function name: {function.name}")
        names.add(function.name)
        check_function(schema, function)
        for name in function.output_field_names:
            if name in used:
                raise RequestError(f"duplicate function output field: function {function.name}, field {name}")
            used.add(name)
    for field in schema.fields:
        if field.is_function_output and field.name not in used:
            raise RequestError(f"field {field.name} is marked as the output of a function, but no function fills it")
    fields = tuple(
        msgspec.structs.replace(field, is_function_output=True) if field.name in used else field
        for field in schema.fields
    )
    return msgspec.structs.replace(schema, fields=fields)


def check_names(function: FunctionSchema) -> None:
    """Reject empty or duplicate names of a function and its fields."""
    name = function.name
    if not name:
        raise RequestError("function name cannot be empty")
    for role, fields in (("input", function.input_field_names), ("output", function.output_field_names)):
        if not fields:
            raise RequestError(f"function {role} field names cannot be empty, function: {name}")
        for field in fields:
            if not field:
                raise RequestError(f"function {role} field name cannot be empty string, function: {name}")
            if role == "output" and field in function.input_field_names:
                raise RequestError(
                    "a single field cannot be both input and output in the same function, "
                    f"function: {name}, field: {field}"
                )
            if fields.count(field) > 1:
                raise RequestError(
                    f"each function {role} field should be used exactly once in the same function, "
                    f"function: {name}, {role} field: {field}"
                )


def check_function(schema: CollectionSchema, function: FunctionSchema) -> None:
    """Validate a function's type and fields."""
    kind = KINDS.get(function.function_type)
    if kind is None:
        raise RequestError("check function params with unknown function type")
    inputs = _fields(schema, "input", function.input_field_names)
    outputs = _fields(schema, "output", function.output_field_names)
    for field in outputs:
        subject = f"function {function.name}, field {field.name}"
        if field.is_primary:
            raise RequestError(f"function output field cannot be primary key: {subject}")
        if field.is_partition_key or field.is_clustering_key:
            raise RequestError(f"function output field cannot be partition key or clustering key: {subject}")
        if field.nullable:
            raise RequestError(f"function output field cannot be nullable: {subject}")
    kind.check(function, inputs, outputs)
    check_extra_inputs(schema, function)


def _fields(schema: CollectionSchema, role: str, names: Sequence[str]) -> list[FieldSchema]:
    fields = []
    for name in names:
        field = schema.field(name)
        if field is None:
            raise RequestError(f"function {role} field not found: {name}")
        fields.append(field)
    return fields
