"""The per-field operations of a partial upsert, validated before any row is read."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple, NoReturn

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.model.columns import Column
from elanus.model.elements import element_counts
from elanus.model.errors import BadParameterError
from elanus.model.requests import FieldOperation, FieldUpdate, IncomingField, InsertRequest
from elanus.model.schema import FieldSchema
from elanus.model.schema_limits import DEFAULT_LIMITS, SchemaLimits
from elanus.model.types import DataType
from elanus.rows.array_operations import apply_array_operation, replace_elements
from elanus.rows.json_paths import INDEX, Steps, json_steps, with_values
from elanus.rows.rules import RowRules

_LABELS: Final = {
    FieldOperation.APPEND: "ARRAY_APPEND",
    FieldOperation.REMOVE: "ARRAY_REMOVE",
    FieldOperation.REPLACE_AT: "PATH_REPLACE",
}
_NARROW: Final = frozenset((DataType.INT8, DataType.INT16, DataType.INT32))
"""Element types that share one wire type. Their ranges are checked with the values."""
_ELEMENT: Final = re.compile(rf"\[({INDEX})\](?:\[([^\[\]\s]+)\])?")


class Change(NamedTuple):
    """The operation on one field. `steps` is the path for REPLACE_AT."""

    operation: FieldOperation
    steps: Steps = ()


def validate_updates(rules: RowRules, request: InsertRequest) -> Mapping[str, Change]:
    """Validate the request's operations and return them by field name, or by sub-field for a struct array.

    Fields that are simply replaced are omitted.
    """
    sent = {incoming.name: incoming for incoming in request.fields}
    structs = {struct.name for struct in rules.schema.structs}
    seen: set[str] = set()
    found: dict[str, Change] = {}
    for update in request.updates:
        name, operation = update.field, update.operation
        if not name:
            raise BadParameterError("FieldPartialUpdateOp.field_name is required")
        if name in seen:
            raise BadParameterError(f'duplicate partial-update op for field "{name}"')
        seen.add(name)
        if update.path and operation is not FieldOperation.REPLACE_AT:
            raise BadParameterError(f'the op for field "{name}" takes no path: only PATH_REPLACE does')
        if operation is FieldOperation.REPLACE:
            continue
        if operation is FieldOperation.REPLACE_AT and name in structs:
            found.update(_in_struct(rules, update, sent))
            continue
        field = rules.fields.get(name)
        if field is None or field.struct_name:
            raise BadParameterError(f'partial-update op targets unknown field "{name}"')
        if field.is_primary:
            raise BadParameterError(f'field "{name}" is the primary key and cannot carry a partial-update op')
        found[name] = _in_field(field, update)
        if name not in sent:
            raise BadParameterError(f'partial-update op targets field "{name}" not present in fields_data')
        if operation is not FieldOperation.REPLACE_AT:
            _check_payload(field, operation, sent[name])
    return found


def _in_field(field: FieldSchema, update: FieldUpdate) -> Change:
    operation = update.operation
    is_path = operation is FieldOperation.REPLACE_AT
    if is_path and field.data_type is DataType.JSON and not field.is_dynamic:
        return Change(operation, json_steps(update.path))
    if field.data_type is not DataType.ARRAY:
        expected = "Array, Array of Struct or JSON" if is_path else "Array"
        raise BadParameterError(
            f'op {_LABELS[operation]} requires {expected} field, but field "{field.name}" is {field.data_type.label}'
        )
    if not is_path:
        return Change(operation)
    index, part = _element(update)
    if part:
        _refuse_path(update)
    return Change(operation, (index,))


def _in_struct(rules: RowRules, update: FieldUpdate, sent: Mapping[str, IncomingField]) -> dict[str, Change]:
    """Validate replacing a struct element or one of its sub-fields. A whole element may omit nullable ones."""
    index, part = _element(update)
    parts = {field.name: field.part_name for field in rules.schema.fields_of(update.field)}
    expected = {name for name, own in parts.items() if part in ("", own)}
    if not expected:
        raise BadParameterError(f'field "{update.field}" has no sub-field "{part}"')
    provided = parts.keys() & sent.keys()
    if (
        not provided
        or provided - expected
        or any(not rules.fields[name].element_nullable for name in expected - provided)
    ):
        listed = ", ".join(sorted(parts[name] for name in expected))
        raise BadParameterError(f'PATH_REPLACE at {update.path} of field "{update.field}" takes exactly: {listed}')
    return {name: Change(update.operation, (index,)) for name in expected}


def _element(update: FieldUpdate) -> tuple[int, str]:
    """Parse an element path into its index and sub-field name, which is empty for the whole element."""
    found = _ELEMENT.fullmatch(update.path)
    if found is None:
        _refuse_path(update)
    return int(found[1]), found[2] or ""


def _refuse_path(update: FieldUpdate) -> NoReturn:
    raise BadParameterError(
        f'path {update.path!r} is not a valid path in field "{update.field}"',
        expected="[0] for an element, [0][name] for a sub-field of a struct",
    )


def _check_payload(field: FieldSchema, operation: FieldOperation, sent: IncomingField) -> None:
    values = sent.column.values
    if not isinstance(values, pa.Array) or not pa.types.is_large_list(values.type):
        return  # rejected later by column validation
    narrow = {sent.element_type, field.element_type} <= _NARROW
    if sent.element_type is not field.element_type and not narrow and len(values.flatten()):
        raise BadParameterError(
            f'field "{field.name}" expects element type {field.element_type.label} '
            f"but request provides {sent.element_type.label}"
        )
    lengths = np.asarray(pc.list_value_length(values))
    if operation is FieldOperation.APPEND and int(lengths.max(initial=0)) > field.max_capacity:
        row = int(np.argmax(lengths > field.max_capacity))
        raise BadParameterError(
            f'ARRAY_APPEND payload for field "{field.name}" row {row} has length {lengths[row]} '
            f"exceeding max_capacity {field.max_capacity}"
        )


def check_replacements(rules: RowRules, changes: Mapping[str, Change], sent: Mapping[str, Column]) -> None:
    """Require exactly one non-null value per row for every REPLACE_AT operation."""
    for name, change in changes.items():
        if change.operation is not FieldOperation.REPLACE_AT or name not in sent:
            continue
        field, column = rules.fields[name], sent[name]
        is_one = column.valid is None or bool(column.valid.all())
        if is_one and field.data_type is not DataType.JSON:
            is_one = bool((element_counts(field, column.values) == 1).all())
        if not is_one:
            raise BadParameterError(
                f'PATH_REPLACE takes exactly one value for field "{name}" in every row, and no null'
            )


def apply_field_change(
    field: FieldSchema,
    change: Change,
    keys: Column,
    current: Column,
    payload: Column,
    limits: SchemaLimits = DEFAULT_LIMITS,
) -> Column:
    """Apply a change to a field. The rows of `keys`, `current` and `payload` correspond."""
    if change.operation is not FieldOperation.REPLACE_AT:
        return apply_array_operation(field, change.operation, current, payload)
    if current.valid is not None and not current.valid.all():
        key = key_at(keys, int(np.argmin(current.valid)))
        raise BadParameterError(f'PATH_REPLACE needs a value to change: field "{field.name}" of row {key!r} is null')
    if field.data_type is DataType.JSON:
        return with_values(field, change.steps, keys, current, payload, limits=limits)
    (index,) = change.steps
    assert isinstance(index, int)
    lengths = element_counts(field, current.values)
    if (lengths <= index).any():
        row = int(np.argmax(lengths <= index))
        raise BadParameterError(
            f'field "{field.name}" of row {key_at(keys, row)!r} has {lengths[row]} elements, and none at [{index}]'
        )
    return replace_elements(field, index, current, payload)


def key_at(keys: Column, row: int) -> Any:
    """Return a row's primary key as a Python value."""
    return keys.values[row : row + 1].tolist()[0]
