"""Resolves the names by which a read orders, groups, aggregates and decays: fields, dynamic keys and JSON paths."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from itertools import islice
from typing import Final, NamedTuple

from elanus.base.limits import PATH_COUNT_MAX, SORT_KEY_COUNT_MAX
from elanus.expr.binding.bound_tree import Exists
from elanus.expr.errors import FilterError
from elanus.expr.filters import parse_filter
from elanus.expr.parsing.lexer import tokenize
from elanus.expr.parsing.parser import NESTING_MAX
from elanus.model.errors import BadParameterError
from elanus.model.read_limits import check_count
from elanus.model.reads import JsonPath
from elanus.model.schema import CollectionSchema, FieldSchema

_LISTED_NAME: Final = re.compile(r"""(?>\["(?>[^"\\]|\\.)*+"\]|\['(?>[^'\\]|\\.)*+'\]|[^,])++""")
_NAME_TOKENS_MAX: Final = 2 * NESTING_MAX + 2
"""A name or path is one token, apart from any parentheses around it."""


class FieldPath(NamedTuple):
    """A field, or the value at `path` in a JSON field."""

    field: FieldSchema
    path: JsonPath = ()

    @property
    def identity(self) -> tuple[int, JsonPath]:
        """What all spellings of a name share."""
        return self.field.field_id, self.path

    @property
    def name(self) -> str:
        """The shortest spelling."""
        base, *steps = self.path if self.field.is_dynamic and self.path else (self.field.name, *self.path)
        return str(base) + "".join(f"[{json.dumps(step, ensure_ascii=False)}]" for step in steps)


def resolve_name(schema: CollectionSchema, name: str, *, any_key: bool = False) -> FieldPath | None:
    """Return what a name means in a filter, or None if that is neither a field nor a value in a JSON field.

    With `any_key`, an undeclared name without brackets is a dynamic key even if a filter would have to quote it.
    """
    field = schema.field(name)
    if field is not None:
        return FieldPath(field)
    if any_key and name and "[" not in name:
        field = schema.field(name.strip())
        if field is not None:
            return FieldPath(field)
        return None if schema.dynamic is None else FieldPath(schema.dynamic, (name,))
    try:
        if len(name) > _NAME_TOKENS_MAX and len(tokenize(name, _NAME_TOKENS_MAX)) > _NAME_TOKENS_MAX:
            return None
        root = parse_filter(f"exists {name}", schema).root
    except FilterError:
        return None
    if not isinstance(root, Exists):
        return None
    field = schema.field_by_id(root.operand.field_id)
    assert field is not None
    return FieldPath(field, root.operand.path)


def require_name(schema: CollectionSchema, name: str, use: str, *, any_key: bool = False) -> FieldPath:
    """Like `resolve_name`, but raise BadParameterError with Milvus's text for this `use`, such as "order_by"."""
    target = resolve_name(schema, name, any_key=any_key)
    if target is None:
        raise BadParameterError(f"{use} field '{name}' does not exist in collection schema")
    return target


def split_names(text: str) -> list[str]:
    """Split a list of names at the commas outside quoted keys."""
    names = (match[0].strip() for match in _LISTED_NAME.finditer(text))
    listed = list(islice(filter(None, names), SORT_KEY_COUNT_MAX + 1))
    check_count(len(listed), SORT_KEY_COUNT_MAX, "names to group by")
    return listed


def check_path_count(schema: CollectionSchema, names: Iterable[str]) -> None:
    """Raise BadParameterError if too many of the names are no fields."""
    if len(set(names) - {"*", *(field.name for field in schema.fields)}) > PATH_COUNT_MAX:
        raise BadParameterError(f"a read can group and aggregate by {PATH_COUNT_MAX} keys and paths; name fewer")
