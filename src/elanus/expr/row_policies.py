"""Parses the expressions of row policies, and binds a principal's condition and joins it to a request's filter.

A condition is structured data (`RowCondition`), and is joined as a bound tree. So neither a filter nor a principal's
name or tags can change what it means.
"""

from __future__ import annotations

import hashlib
import re
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np

from elanus.access.row_policies import convert_exactly
from elanus.base.limits import MIB
from elanus.base.lru import LruCache
from elanus.expr.binding.bound_tree import (
    MATCH_ALL,
    Always,
    And,
    Filter,
    Tree,
    conjunction,
    count_predicates,
    disjunction,
    negate,
)
from elanus.expr.errors import FilterError
from elanus.expr.evaluate import evaluate
from elanus.expr.filters import parse_filter, schema_digest
from elanus.expr.parsing import parse_tree as nodes
from elanus.expr.parsing.parser import parse
from elanus.model.columns import Batch, Column
from elanus.model.errors import BadParameterError, SchemaChangedError
from elanus.model.row_policies import PolicyExpression, RowCondition, RowOperator, RowPredicate
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType

CACHED_CONDITIONS_MAX: Final = 4096
CACHED_CONDITION_BYTES_MAX: Final = 8 * MIB

_TOKEN: Final = re.compile(
    r"""\$current_principal_tags\s*\[\s*(?:'(?P<tag>[^']+)'|"(?P<quoted_tag>[^"']+)")\s*\]
      | (?P<principal>\$current_principal)\b
      | \b[rR](?:"[^"]*"|'[^']*') | "(?:[^"\\]|\\.)*" | '(?:[^'\\]|\\.)*'
      | (?P<template>\{)""",
    re.VERBOSE,
)
"""Variables, and the strings in which they are just text."""
_FUNCTIONS: Final = {
    "array_contains": (RowOperator.CONTAINS_ANY, False),
    "array_contains_any": (RowOperator.CONTAINS_ANY, True),
    "array_contains_all": (RowOperator.CONTAINS_ALL, True),
    "json_contains": (RowOperator.CONTAINS_ANY, False),
    "json_contains_any": (RowOperator.CONTAINS_ANY, True),
    "json_contains_all": (RowOperator.CONTAINS_ALL, True),
}
"""Each function's operator, and whether it takes a list."""
_FORMS: Final = (
    "a policy is one predicate, optionally negated: true, false, ==, in, array_contains, array_contains_any or "
    "array_contains_all; create several policies in place of `and` and `or`"
)


# --- parsing --------------------------------------------------------------------------------------------------------
def parse_expression(text: str, schema: CollectionSchema) -> PolicyExpression:
    """Parse a policy's `using_expr` or `check_expr`. Raises BadParameterError if it is not a supported predicate."""
    tags: list[str] = []

    def to_template(found: re.Match[str]) -> str:
        if found["template"]:
            raise FilterError("the variables are $current_principal and $current_principal_tags['key']")
        if not found.lastgroup:
            return found[0]
        tags.append(found["tag"] or found["quoted_tag"] or "")
        return "{variable}"

    try:
        node, is_negated = parse(_TOKEN.sub(to_template, text)), False
        while isinstance(node, nodes.Unary) and node.operator == "not":
            node, is_negated = node.operand, not is_negated
        if isinstance(node, nodes.Literal) and isinstance(node.value, bool):
            return PolicyExpression(text=text, predicate=RowPredicate(is_negated=is_negated == node.value))
        test = _test_of(node)
        field = _field_of(test, schema)
        predicate = RowPredicate(
            field_id=field.field_id, operator=test.operator, is_negated=is_negated != test.is_negated
        )
        if not isinstance(test.value, nodes.Template):
            values = tuple(_typed(one, field) for one in _literals(test.value, takes_list=test.takes_list))
            return PolicyExpression(text=text, predicate=msgspec.structs.replace(predicate, values=values))
        (tag,) = tags
        if not tag and (test.takes_list or convert_exactly("", field) is None):
            raise FilterError(f"$current_principal is one string, and cannot be compared with {field.name} like this")
        return PolicyExpression(
            text=text, predicate=predicate, uses_principal=not tag, tag=tag, takes_list=test.takes_list
        )
    except FilterError as error:
        raise BadParameterError(f"invalid row policy expression: {text}, error: {error.message}") from None


class _Test(NamedTuple):
    target: nodes.Node
    operator: RowOperator
    value: nodes.Node
    takes_list: bool
    is_negated: bool = False


def _test_of(node: nodes.Node | None) -> _Test:
    match node:
        case nodes.Binary(operator="==" | "!=", left=left, right=right):
            target, value = (left, right) if isinstance(left, nodes.Name) else (right, left)
            return _Test(target, RowOperator.IN, value, False, node.operator == "!=")
        case nodes.Membership():
            return _Test(node.target, RowOperator.IN, node.values, True, node.negated)
        case nodes.Call(arguments=(target, value), option=None) if node.name.lower() in _FUNCTIONS:
            operator, takes_list = _FUNCTIONS[node.name.lower()]
            return _Test(target, operator, value, takes_list)
    raise FilterError(_FORMS)


def _field_of(test: _Test, schema: CollectionSchema) -> FieldSchema:
    target = test.target
    field = schema.field(target.name) if isinstance(target, nodes.Name) and not target.path else None
    if field is None or field.struct_name:
        raise FilterError("a policy tests a top-level field of the schema, not a dynamic field, path or expression")
    is_array = field.data_type is DataType.ARRAY
    kind = field.element_type if is_array else field.data_type
    if not (kind.is_number or kind in (DataType.VARCHAR, DataType.BOOL, DataType.TIMESTAMPTZ)):
        raise FilterError(f"a policy cannot test the {field.data_type.label} field {field.name}")
    if is_array == (test.operator is RowOperator.IN):
        raise FilterError(f"{field.name} is {'an array: use array_contains' if is_array else 'no array: use == or in'}")
    return field


def _literals(node: nodes.Node, *, takes_list: bool) -> list[Any]:
    match node:
        case nodes.Literal() if not takes_list:
            return [node.value]
        case nodes.TimeLiteral() if not takes_list:
            return [node.text]
        case nodes.Unary(operator="-", operand=nodes.Literal(value=int() | float() as value)) if not takes_list:
            return [-value]
        case nodes.ListLiteral() if takes_list:
            return list(node.values.tolist() if isinstance(node.values, np.ndarray) else node.values)
        case nodes.ListNode() if takes_list:
            return [value for item in node.items for value in _literals(item, takes_list=False)]
    raise FilterError(f"expected {'a list of literals' if takes_list else 'a literal'} or a variable")


def _typed(literal: Any, field: FieldSchema) -> Any:
    """Return a literal as the field's type. As in a filter, a decimal is rounded to a floating-point field."""
    if type(literal) is float and DataType.FLOAT in (field.data_type, field.element_type):
        with np.errstate(over="ignore"):
            literal = float(np.float32(literal))
    value = convert_exactly(literal, field)
    if value is None and field.data_type is DataType.TIMESTAMPTZ:
        raise FilterError(f"{literal!r} is not a time with an offset, such as ISO '2026-01-31T12:00:00Z'")
    if value is None:
        raise FilterError(f"{literal!r} is not a value of the field {field.name}")
    return value


# --- binding --------------------------------------------------------------------------------------------------------
class BoundCondition(NamedTuple):
    """A condition as a filter."""

    filter: Filter
    is_inverted: bool


_BOUND: Final = LruCache[tuple[bytes, bytes], BoundCondition](
    CACHED_CONDITIONS_MAX, bytes_max=CACHED_CONDITION_BYTES_MAX
)


def bind_condition(policy: bytes, schema: CollectionSchema) -> BoundCondition:
    """Bind an encoded `RowCondition`. Raises SchemaChangedError if the schema lacks one of its fields."""
    known = _BOUND.peek(identity := (policy, schema_digest(schema)))
    if known is not None:
        return known
    condition = msgspec.msgpack.decode(policy, type=RowCondition)
    if condition.is_inverted:
        all_fail = conjunction([_fails(one, schema) for one in condition.any_of])
        root = disjunction([all_fail, *(_fails(one, schema) for one in condition.all_of)])
    else:
        any_passes = disjunction([_passes(one, schema) for one in condition.any_of])
        root = conjunction([any_passes, *(_passes(one, schema) for one in condition.all_of)])
    field_ids = frozenset(one.field_id for one in (*condition.any_of, *condition.all_of)) - {0}
    # A filter's own key starts with a collection's or a field's name, so none can imitate this one.
    key = "\0" + hashlib.blake2b(policy, digest_size=16).hexdigest()
    bound = Filter("", root, field_ids, key, predicate_count=count_predicates(root))
    if isinstance(root, Always) and root.value:
        bound = MATCH_ALL
    return _BOUND.put(identity, BoundCondition(bound, condition.is_inverted), len(policy))


def _passes(predicate: RowPredicate, schema: CollectionSchema) -> Tree:
    """Return the tree that is TRUE where the predicate is."""
    if not predicate.field_id:
        return Always(not predicate.is_negated)
    field, values = _field_by_id(predicate.field_id, schema), list(predicate.values)
    if not values:
        holds = (predicate.operator is RowOperator.CONTAINS_ALL) != predicate.is_negated
        return negate(_is_null(field, schema)) if holds else Always(False)
    if predicate.operator is not RowOperator.IN:
        tree = _tree(f"{predicate.operator}({field.name}, {{value}})", schema, value=values)
    elif field.data_type is DataType.TIMESTAMPTZ:
        # A template cannot hold a time. `convert_exactly` has formatted these, so they contain no quote.
        tree = disjunction([_tree(f"{field.name} == ISO '{instant}'", schema) for instant in values])
    elif len(values) == 1:
        tree = _tree(f"{field.name} == {{value}}", schema, value=values[0])
    else:
        tree = _tree(f"{field.name} in {{value}}", schema, value=values)
    return negate(tree) if predicate.is_negated else tree


def _fails(predicate: RowPredicate, schema: CollectionSchema) -> Tree:
    """Return the tree that is TRUE where the predicate is FALSE or UNKNOWN."""
    is_false = negate(_passes(predicate, schema))
    if not predicate.field_id:
        return is_false
    return disjunction([is_false, _is_null(_field_by_id(predicate.field_id, schema), schema)])


def _is_null(field: FieldSchema, schema: CollectionSchema) -> Tree:
    return _tree(f"{field.name} is null", schema) if field.nullable else Always(False)


def _tree(text: str, schema: CollectionSchema, **templates: Any) -> Tree:
    return parse_filter(text, schema, templates).root or Always(True)


def _field_by_id(field_id: int, schema: CollectionSchema) -> FieldSchema:
    field = schema.field_by_id(field_id)
    if field is None:
        raise SchemaChangedError(schema.name)
    return field


def restrict(filter_: Filter, policy: bytes, schema: CollectionSchema) -> Filter:
    """Return the filter for the rows that match `filter_` and the encoded condition `policy`.

    Raises SchemaChangedError if there is no condition, which only an unprotected collection may lack: the sender does
    not know yet that the collection is protected.
    """
    if not policy:
        raise SchemaChangedError(schema.name)
    condition = bind_condition(policy, schema).filter
    if condition.root is None:
        return filter_
    if filter_.root is None and filter_.sample is None:
        return condition
    root = condition.root if filter_.root is None else conjunction([filter_.root, condition.root])
    return msgspec.structs.replace(
        filter_,
        root=root,
        field_ids=filter_.field_ids | condition.field_ids,
        cache_key=None if filter_.cache_key is None else f"{condition.cache_key}{filter_.cache_key}",
        keys=filter_.keys if isinstance(root, And) else None,  # Otherwise `keys` would stand for the whole filter.
        predicate_count=filter_.predicate_count + condition.predicate_count,
    )


class _BatchSource(NamedTuple):
    """Implements `expr.Source`."""

    row_count: int
    batch: Batch

    def column(self, field_id: int) -> Column:
        return self.batch.columns[field_id]


def first_denied_row(batch: Batch, policy: bytes, schema: CollectionSchema) -> int | None:
    """Return the position of the first row that fails the encoded condition, or None."""
    passes = evaluate(bind_condition(policy, schema).filter, _BatchSource(batch.row_count, batch))
    return None if passes.all() else int(np.argmin(passes))
