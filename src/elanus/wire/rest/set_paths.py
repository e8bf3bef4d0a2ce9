"""Finds the JSON paths among the names that an update sets. They are spelled as in a filter."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from elanus.expr.errors import FilterError
from elanus.expr.parsing.lexer import tokenize
from elanus.model.errors import BadParameterError
from elanus.model.row_edits import PathValue
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema
from elanus.model.types import DataType
from elanus.rows.json_paths import STEPS_MAX, Steps

_EXAMPLE: Final = 'meta["key"][0]'
_MEANT_AS_PATH: Final = re.compile(r"""\s*[$\w.]+\[(\s*["']|[\s\d:*+-]*[:*]|\s*[+-]?\d+\s*\]|.*\]\[)""")
"""A name that is followed by a quoted key, an index, a slice or two brackets, unlike `size [cm]` and `price[usd]`."""


def split_paths(schema: CollectionSchema, values: Mapping[str, Any]) -> tuple[dict[str, Any], tuple[PathValue, ...]]:
    """Return the values of whole fields and dynamic keys, and those of paths. Raises BadParameterError."""
    whole_values = {}
    path_values = []
    for name, value in values.items():
        path = _resolve_path(schema, name) if "[" in name else None
        if path is None:
            whole_values[name] = value
        else:
            path_values.append(PathValue(*path, msgspec.json.encode(value)))
    return whole_values, tuple(path_values)


def _resolve_path(schema: CollectionSchema, name: str) -> tuple[str, Steps] | None:
    """Return the field and the steps of a path, or None for a dynamic key that merely has a bracket in it."""
    root = name.partition("[")[0].strip()
    steps = _parse_steps(name)
    types = {field.struct_name or field.name: field.data_type for field in schema.fields}
    if root not in types and steps is None and not _MEANT_AS_PATH.match(name):
        return None
    if root in types and types[root] is not DataType.JSON:
        raise BadParameterError(f"cannot set {name}: {root} is not a JSON field, so set its whole value")
    if steps is None or len(steps) >= STEPS_MAX:
        raise BadParameterError(
            f"cannot set {name}: write a path as in a filter, such as {_EXAMPLE}, with indexes from 0; for a dynamic "
            f'key with brackets in its name, write {DYNAMIC_FIELD_NAME}["name"]'
        )
    if root not in types:
        if DYNAMIC_FIELD_NAME not in types:
            raise BadParameterError(f"cannot set {name}: the collection has no field {root}, and no dynamic field")
        return DYNAMIC_FIELD_NAME, (root, *steps)
    if root == DYNAMIC_FIELD_NAME and (steps[0] in types or isinstance(steps[0], int)):
        raise BadParameterError(f"cannot set {name}: a dynamic key is a string that is not the name of a field")
    return root, steps


def _parse_steps(name: str) -> Steps | None:
    try:
        tokens = tokenize(name)
    except FilterError:
        return None
    if [token.kind for token in tokens] != ["name", "end"]:
        return None
    _, steps = tokens[0].value
    return tuple(steps)
