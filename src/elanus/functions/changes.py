"""Adds, alters and drops the functions of a collection that already has rows.

An added function gets a new field id for each output, under the same name, so the old values are discarded. Existing
rows are null in that field, and searches of it miss them, until data nodes backfill it segment by segment. A dropped
function's outputs remain as ordinary nullable fields.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from elanus.functions.schema import check_names, with_outputs_marked
from elanus.model.errors import RequestError
from elanus.model.requests import ChangeFunctionRequest
from elanus.model.schema import EXTRA_INPUTS, FIRST_USER_FIELD_ID, CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.types import FunctionType


def with_changed_function(
    schema: CollectionSchema, request: ChangeFunctionRequest, indexed: Collection[int]
) -> CollectionSchema:
    """Return the schema after the request, or raise RequestError. `indexed` are the ids of indexed fields."""
    if request.function is None:
        return _without(schema, request.name or "", indexed)
    if request.name is None:
        return _with(schema, request.function, indexed)
    return _alter(schema, request.name, request.function)


def _with(schema: CollectionSchema, function: FunctionSchema, indexed: Collection[int]) -> CollectionSchema:
    check_names(function)
    _refuse_indexed(schema, function, indexed)
    next_id = schema.next_field_id
    fields: list[FieldSchema] = []
    for field in schema.fields:
        if field.name in function.output_field_names and not field.is_function_output:
            field = msgspec.structs.replace(field, field_id=next_id, nullable=False, default=None)
            next_id += 1
        fields.append(field)
    number = 1 + max((one.function_id for one in schema.functions), default=FIRST_USER_FIELD_ID - 1)
    added = msgspec.structs.replace(function, function_id=number)
    return with_outputs_marked(
        msgspec.structs.replace(schema, fields=tuple(fields), functions=(*schema.functions, added))
    )


def _without(schema: CollectionSchema, name: str, indexed: Collection[int]) -> CollectionSchema:
    function = function_named(schema, name)
    if function.function_type == FunctionType.BM25:  # its index depends on the function
        _refuse_indexed(schema, function, indexed)
    fields = tuple(
        msgspec.structs.replace(field, is_function_output=False, nullable=True)
        if field.name in function.output_field_names
        else field
        for field in schema.fields
    )
    functions = tuple(one for one in schema.functions if one is not function)
    return msgspec.structs.replace(schema, fields=fields, functions=functions)


def _alter(schema: CollectionSchema, name: str, function: FunctionSchema) -> CollectionSchema:
    """Alter a function's description and parameters. Its fields cannot change, and rows are not recomputed."""
    old = function_named(schema, name)
    new = msgspec.structs.replace(function, function_id=old.function_id, dropped_input_count=old.dropped_input_count)
    if new.extra_input_names != old.extra_input_names:
        raise RequestError(
            f"{EXTRA_INPUTS} of function {name} cannot be altered: drop the function and add another one"
        )
    unchanged = msgspec.structs.replace(new, description=old.description, params=old.params)
    if unchanged != old:
        raise RequestError(
            f"only the description and the params of function {name} can be altered: drop it and add another one"
        )
    functions = tuple(new if one is old else one for one in schema.functions)
    return with_outputs_marked(msgspec.structs.replace(schema, functions=functions))


def function_named(schema: CollectionSchema, name: str) -> FunctionSchema:
    """Return the function with this name. Raises RequestError if there is none."""
    for function in schema.functions:
        if function.name == name:
            return function
    raise RequestError(f"function not found: {name}")


def _refuse_indexed(schema: CollectionSchema, function: FunctionSchema, indexed: Collection[int]) -> None:
    """Raise RequestError if an output field has an index, which was built for the old values."""
    for field in schema.fields:
        if field.name in function.output_field_names and field.field_id in indexed:
            raise RequestError(f"field {field.name} has an index: drop it before function {function.name} changes")
