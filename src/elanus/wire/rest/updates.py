"""Converts the field operations and write condition of REST upserts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from elanus.model.errors import BadParameterError
from elanus.model.requests import Comparison, FieldOperation, FieldUpdate, MissingRow, WriteCondition
from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType
from elanus.wire.rest import bodies as b

_OPERATIONS: Final = {
    "REPLACE": FieldOperation.REPLACE,
    "ARRAY_APPEND": FieldOperation.APPEND,
    "ARRAY_REMOVE": FieldOperation.REMOVE,
    "PATH_REPLACE": FieldOperation.REPLACE_AT,
}
_COMPARISONS: Final = {"gt": Comparison.GREATER, "gte": Comparison.GREATER_OR_EQUAL}
_MISSING_ROWS: Final = {"insert": MissingRow.INSERT, "skip": MissingRow.SKIP, "error": MissingRow.REFUSE}


def updates_of(body: b.UpsertBody) -> tuple[FieldUpdate, ...]:
    """Return the body's field operations. Raises BadParameterError for an unknown operation."""
    return tuple(
        FieldUpdate(one.field_name, _named(_OPERATIONS, "op of fieldOps", one.op), one.path) for one in body.field_ops
    )


def condition_of(body: b.UpsertBody) -> WriteCondition | None:
    """Return the body's write condition, if any. Raises BadParameterError for an unknown option."""
    sent = body.write_condition
    if sent is None:
        return None
    comparison = _named(_COMPARISONS, "op of writeCondition", sent.op.lower())
    return WriteCondition(
        sent.field, comparison, _named(_MISSING_ROWS, "onMissing of writeCondition", sent.on_missing.lower())
    )


def _named[T](known: Mapping[str, T], what: str, name: str) -> T:
    if name not in known:
        raise BadParameterError(f"unknown {what}", expected=", ".join(known), actual=name)
    return known[name]


def prepare_path_updates(
    schema: CollectionSchema, updates: Sequence[FieldUpdate], rows: Sequence[Mapping[str, Any]]
) -> Sequence[Mapping[str, Any]]:
    """Prepare rows for PATH_REPLACE: serialize values for JSON fields, and split struct values by sub-field.

    A string that looks like JSON stays a string here, unlike in a JSON field that is replaced whole.
    """
    path_fields = {one.field for one in updates if one.operation is FieldOperation.REPLACE_AT}
    documents = path_fields & {field.name for field in schema.fields if field.data_type is DataType.JSON}
    if documents:
        rows = [
            {name: msgspec.json.encode(value).decode() if name in documents else value for name, value in row.items()}
            for row in rows
        ]
    for struct in path_fields & {struct.name for struct in schema.structs}:
        rows = [_by_parts(row, struct, [field.part_name for field in schema.fields_of(struct)]) for row in rows]
    return rows


def _by_parts(row: Mapping[str, Any], struct: str, parts: Sequence[str]) -> Mapping[str, Any]:
    """Split a row's structs, which may have only some sub-fields. Invalid input is left for `columns_of` to report."""
    elements = row.get(struct)
    known = set(parts)
    if not isinstance(elements, list) or not all(isinstance(one, dict) and one.keys() <= known for one in elements):
        return row
    named = [part for part in parts if any(part in one for one in elements)]
    others = {name: value for name, value in row.items() if name != struct}
    return {**others, **{f"{struct}[{part}]": [one.get(part) for one in elements] for part in named}}
