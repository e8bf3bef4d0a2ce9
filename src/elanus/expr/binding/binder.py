"""Binds a parse tree to a schema: resolves names, folds constants, substitutes templates and checks types.

Error messages that clients compare match Milvus's exactly, including its misspellings.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import tzinfo
from typing import Any, Final, NamedTuple

import numpy as np

from elanus.base.chunked_numpy import copy_to_list
from elanus.base.lru import LruCache
from elanus.base.runtime.cancellation import check_cancelled
from elanus.expr.binding import type_rules
from elanus.expr.binding.bound_tree import (
    Always,
    Between,
    Compare,
    Contains,
    Exists,
    InSet,
    IsNull,
    Not,
    Operand,
    OperandKind,
    Or,
    Tree,
    conjunction,
    disjunction,
    negate,
)
from elanus.expr.binding.constant_folding import COMPARISONS, is_number, wrap
from elanus.expr.binding.functions import call
from elanus.expr.binding.operands import (
    Constant,
    IntervalTerm,
    NameResolver,
    Predicate,
    ShiftedTerm,
    Term,
    TimeTerm,
    label,
    template_object,
    template_value,
)
from elanus.expr.errors import FilterError
from elanus.expr.operators.sets import BoolSet, NumberSet, StringSet, build_sets
from elanus.expr.operators.timestamps import TIME_FORM, iso_microseconds, parse_interval
from elanus.expr.parsing import parse_tree
from elanus.expr.parsing.literals import is_split_literal
from elanus.model.columns import NUMPY_DTYPES
from elanus.model.index import CastPath
from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType

DEPTH_MAX: Final = 180

_BLANKS: Final = re.compile(r"""("(?>[^"\\]++|\\.)*+"?|'(?>[^'\\]++|\\.)*+'?)|\s+""")

_MERGED_SET_MAX: Final = 4096
"""A larger IN list is not merged with the other terms of an OR, since that converts it to Python values."""


class Context(NamedTuple):
    """The context that a filter is bound in.

    `zone` is the time zone of ISO literals without an offset. `casts` are the JSON paths at which strings such as "12"
    are compared as numbers.
    """

    schema: CollectionSchema
    templates: Mapping[str, object]
    zone: tzinfo
    casts: tuple[CastPath, ...] = ()


def bind(node: parse_tree.Node, text: str, context: Context) -> Term:
    """Bind a whole filter. Raises FilterError with just the reason, without the filter's text."""
    return _Binder(text, context).term(node)


_RESOLVERS: Final = LruCache[tuple[int, tuple[CastPath, ...]], tuple[CollectionSchema, NameResolver]](256)
"""By a schema's id and the casts. An entry holds its schema, so the id cannot be reused."""


def _learn_names(context: Context) -> tuple[CollectionSchema, NameResolver]:
    schema, casts = context.schema, context.casts
    return _RESOLVERS.put((id(schema), casts), (schema, NameResolver(schema, casts)))


def _is_time_template(node: parse_tree.Node, other: Term) -> bool:
    """Return whether the node is a template of the user's, and is compared with a timestamp."""
    if not isinstance(node, parse_tree.Template) or is_split_literal(node.name):
        return False
    return isinstance(other, ShiftedTerm) or (isinstance(other, Operand) and other.value_type is DataType.TIMESTAMPTZ)


class _Binder:
    __slots__ = ("_depth", "_struct", "_templates", "_text", "_zone", "names")

    def __init__(self, text: str, context: Context) -> None:
        self._text = text
        known = _RESOLVERS.peek((id(context.schema), context.casts)) or _learn_names(context)
        self.names = known[1]
        self._templates = context.templates
        self._zone = context.zone
        self._depth = 0
        self._struct = ""

    def term(self, node: parse_tree.Node) -> Term:
        """Bind one node."""
        check_cancelled()
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise FilterError(f"expression nests deeper than {DEPTH_MAX} levels")
        result = self._term(node)
        self._depth -= 1
        return result

    def packed(self, node: parse_tree.Node) -> bytes | None:
        """Return the value of a template that holds bytes, or None for any other node."""
        value = template_object(node.name, self._templates) if isinstance(node, parse_tree.Template) else None
        return value if isinstance(value, bytes) else None

    def _term(self, node: parse_tree.Node) -> Term:
        match node:
            case parse_tree.Literal():
                return Constant(node.value)
            case parse_tree.ListLiteral():
                return Constant(copy_to_list(node.values) if isinstance(node.values, np.ndarray) else node.values)
            case parse_tree.ListNode():
                return Constant([self._list_item(item) for item in node.items])
            case parse_tree.Template():
                return Constant(template_value(node.name, self._templates), is_template=True)
            case parse_tree.TimeLiteral():
                return TimeTerm(iso_microseconds(node.text, self._zone))
            case parse_tree.IntervalLiteral():
                return IntervalTerm(parse_interval(node.text))
            case parse_tree.Name():
                return self._name(node)
            case parse_tree.Unary():
                return self._unary(node)
            case parse_tree.Logical():
                return self._logical(node)
            case parse_tree.Chain():
                return self._chain(node)
            case parse_tree.Binary():
                return self._binary(node)
            case parse_tree.Between():
                return self._between(node)
            case parse_tree.Membership():
                return self._membership(node)
            case parse_tree.LikeNode():
                return self._like(node)
            case parse_tree.ExistsNode():
                return self._exists(node)
            case parse_tree.NullTest():
                return self._null_test(node)
            case parse_tree.RegexNode():
                return self._regex(node)
            case parse_tree.Part():
                return self._part(node)
            case parse_tree.StructPart():
                self._refuse_names(node)
                return self.names.struct_part(node, self._text)
            case parse_tree.Call():
                return call(self, node)
        raise FilterError(f"invalid expression: {self.source(node)}")

    def source(self, node: parse_tree.Node) -> str:
        """Return the node's text as ANTLR reports it: without whitespace outside strings."""
        return _BLANKS.sub(r"\1", self._text[node.start : node.end])

    def _list_item(self, node: parse_tree.Node) -> object:
        if isinstance(node, parse_tree.Template):
            raise FilterError("expression elements can only be scalars")
        term = self.term(node)
        if not isinstance(term, Constant):
            raise FilterError(f"array element type must be generic value, but got: {self.source(node)}")
        return term.value

    def _unary(self, node: parse_tree.Unary) -> Term:
        term = self.term(node.operand)
        if node.operator == "not":
            return self._not(term)
        if node.operator == "~":
            return type_rules.arithmetic(term, "^", Constant(-1), self.source(node))
        if not isinstance(term, Constant) or term.is_template or not is_number(term.value):
            raise FilterError(f"unary operator {node.operator} can only be applied on numbers: {self.source(node)}")
        if node.operator == "+":
            return term
        value = -term.value
        return Constant(wrap(value) if isinstance(value, int) else value)

    def _not(self, term: Term) -> Term:
        if isinstance(term, Constant) and isinstance(term.value, bool):
            return Constant(not term.value)
        if isinstance(term, Constant):
            raise FilterError("not can only apply on boolean")
        if not isinstance(term, Predicate):
            raise FilterError("not op can only be applied on boolean expression")
        if term.sample is not None or term.tree is None:
            raise FilterError("random sample expression cannot be used in unary expression")
        if term.elements is not None:
            raise FilterError("element filter expression cannot be used in unary expression")
        return Predicate(negate(term.tree))

    def _logical(self, node: parse_tree.Logical) -> Term:
        terms = [self.term(term) for term in node.terms]
        if all(isinstance(term, Constant) and isinstance(term.value, bool) for term in terms):
            values = [term.value for term in terms if isinstance(term, Constant)]
            return Constant(all(values) if node.operator == "and" else any(values))
        parts = [self._operand_of_logic(term, node.operator) for term in terms]
        for part in parts[:-1] if node.operator == "and" else parts:
            _refuse_limiters(part, node.operator)
        trees = [part.tree for part in parts if part.tree is not None]
        if node.operator == "and":
            return Predicate(conjunction(_merge_bounds(trees)), parts[-1].sample, parts[-1].elements)
        return Predicate(disjunction(_merge_equalities(trees)))

    def _chain(self, node: parse_tree.Chain) -> Term:
        operand = self._name(node.target)
        if _is_mergeable(operand) and type_rules.all_fit(node.values, operand.value_type):
            return Predicate(type_rules.membership(operand, node.values))
        terms = [type_rules.compare(operand, "==", Constant(value), "") for value in node.values]
        return Predicate(disjunction([term.tree for term in terms if isinstance(term, Predicate) and term.tree]))

    def _operand_of_logic(self, term: Term, operator: str) -> Predicate:
        match term:
            case Predicate():
                return term
            case Constant(bool() as value):
                return Predicate(Always(value))
        raise FilterError(f"'{operator}' can only be used between boolean expressions")

    def _binary(self, node: parse_tree.Binary) -> Term:
        left, right = self.term(node.left), self.term(node.right)
        if node.operator in COMPARISONS:
            left, right = self._as_time(node.left, left, right), self._as_time(node.right, right, left)
        # Messages show the text of constants only.
        shown = self.source(node) if isinstance(left, Constant) or node.operator not in COMPARISONS else ""
        if node.operator in COMPARISONS:
            return type_rules.compare(left, node.operator, right, shown)
        return type_rules.arithmetic(left, node.operator, right, shown)

    def _as_time(self, node: parse_tree.Node, term: Term, other: Term) -> Term:
        """Return a template that is compared with a timestamp as an ISO literal, and any other term as it is."""
        if isinstance(term, Constant) and _is_time_template(node, other):
            return TimeTerm(self._parse_time(term.value))
        return term

    def _parse_time(self, value: object) -> int:
        if not isinstance(value, str):
            raise FilterError("a template for a timestamptz field must be a string", f"; {TIME_FORM}")
        return iso_microseconds(value, self._zone)

    def _between(self, node: parse_tree.Between) -> Term:
        operand = self._part(node.target) if isinstance(node.target, parse_tree.Part) else self._name(node.target)
        lower = self._as_time(node.lower, self.term(node.lower), operand)
        upper = self._as_time(node.upper, self.term(node.upper), operand)
        return type_rules.between(operand, lower, upper, node.lower_inclusive, node.upper_inclusive)

    def _membership(self, node: parse_tree.Membership) -> Term:
        target = self.term(node.target)
        if isinstance(target, Constant):
            raise FilterError(f"'term' can only be used on non-const expression, but got: {self.source(node.target)}")
        if not isinstance(target, Operand):
            raise FilterError(f"'term' can only be used on single field, but got: {self.source(node.target)}")
        if isinstance(node.values, parse_tree.ListLiteral):
            tree = type_rules.membership(target, node.values.values)
            return Predicate(negate(tree) if node.negated else tree)
        values = self.term(node.values)
        if isinstance(node.values, parse_tree.Template) and isinstance(values, Constant):
            if not isinstance(values.value, list):
                raise FilterError(f"the value of term expression template variable {{{node.values.name}}} is not array")
        elif not isinstance(values, Constant):
            shown = self.source(node.values)
            shown = f"({shown})" if self._text[: node.values.start].rstrip().endswith("(") else shown
            raise FilterError(f"value '{shown}' in list cannot be a non-const expression")
        elif not isinstance(values.value, list):
            raise FilterError(f"the right-hand side of 'in' must be a list, but got: {self.source(node.values)}")
        if _is_time_template(node.values, target):
            tree = InSet(target, NumberSet.of(np.array(list(map(self._parse_time, values.value)), np.int64), "<i8"))
        else:
            tree = type_rules.membership(target, values.value)
        return Predicate(negate(tree) if node.negated else tree)

    def _like(self, node: parse_tree.LikeNode) -> Term:
        target, pattern = self.term(node.target), self.term(node.pattern)
        if not isinstance(pattern, Constant) or not isinstance(pattern.value, str):
            source = self.source(node.pattern)
            raise FilterError(f"like pattern should be a string literal or template variable, got: {source}")
        return Predicate(type_rules.like(target, pattern.value))

    def _regex(self, node: parse_tree.RegexNode) -> Term:
        target, pattern = self.term(node.target), self.term(node.pattern)
        if not isinstance(pattern, Constant) or not isinstance(pattern.value, str):
            source = self.source(node.pattern)
            raise FilterError(f"regex pattern should be a string literal or template variable, got: {source}")
        tree = type_rules.regex(target, pattern.value)
        return Predicate(negate(tree) if node.negated else tree)

    def bind_text_target(self, node: parse_tree.Node) -> Term:
        """Bind the target of a text match, the only context in which a TEXT field is allowed."""
        if not isinstance(node, parse_tree.Name):
            return self.term(node)
        self._refuse_names(node)
        return self.names.resolve(node, self._text)

    def _name(self, node: parse_tree.Name) -> Operand:
        if self._struct:
            self._refuse_names(node)
        operand = self.names.resolve(node, self._text)
        if operand.data_type is DataType.TEXT:
            raise FilterError(f"filter on text field ({node.name}) is not supported yet")
        return operand

    def _part(self, node: parse_tree.Part) -> Operand:
        if not self._struct:
            raise FilterError(f"$[{node.name}] syntax can only be used inside ElementFilter or MATCH_*")
        return self.names.element(self._struct, node.name)

    def _refuse_names(self, node: parse_tree.Node) -> None:
        if self._struct:
            raise FilterError(f"only $[...] of struct {self._struct} can be used here, got: {self.source(node)}")

    def _exists(self, node: parse_tree.ExistsNode) -> Term:
        operand = self.term(node.target)
        if not isinstance(operand, Operand) or operand.kind is not OperandKind.JSON:
            raise FilterError(f"exists operations are only supportted on json field, got:{label(operand)}")
        return Predicate(Exists(operand))

    def _nullable(self, node: parse_tree.Name | parse_tree.Part | parse_tree.StructPart) -> Operand:
        """Bind the operand of IS NULL. A struct array is null exactly where its sub-fields are."""
        if isinstance(node, parse_tree.Name) and not node.path and not self._struct and self.names.is_struct(node.name):
            return self.names.counted(node.name)[0]
        operand = self.term(node)
        assert isinstance(operand, Operand)
        if operand.data_type.is_vector:
            raise FilterError("IsNull/IsNotNull operations are not supported on vector fields")
        field = self.names.field(operand.name)
        if operand.kind is OperandKind.ELEMENT and (field is None or not field.element_nullable):
            source = self.source(node)
            raise FilterError(f"IsNull/IsNotNull operations are not supported on array element access, got: {source}")
        return operand

    def _null_test(self, node: parse_tree.NullTest) -> Term:
        operand = self._nullable(node.target)
        if operand.path:
            present = Exists(operand)
            return Predicate(present if node.negated else Not(present))
        absent = IsNull(operand)
        return Predicate(Not(absent) if node.negated else absent)

    @contextmanager
    def elements_of(self, struct: str) -> Iterator[None]:
        """Bind `$[part]` to this struct array's sub-fields within the block, and reject field names there."""
        if self._struct:
            raise FilterError("nested ElementFilter is not supported, and neither is nested MATCH_*")
        self._struct = struct
        yield
        self._struct = ""


def _refuse_limiters(part: Predicate, operator: str) -> None:
    """Reject a misplaced `random_sample` or `element_filter`.

    They apply to the rows that pass the rest of the filter, so they must be the last operand of an `and`.
    """
    for is_there, name in ((part.sample is not None, "random sample"), (part.elements is not None, "element filter")):
        if is_there and operator == "or":
            raise FilterError(f"{name} expression cannot be used in logical and expression")
        if is_there:
            raise FilterError(f"{name} expression can only be the last expression in the logical and expression")


def _merge_bounds(trees: list[Tree]) -> list[Tree]:
    """Rewrite `f >= 1 and f < 5` on numbers as one range, for which an index may list few rows."""
    merged: list[Tree] = []
    for upper in trees:
        lower = merged[-1] if merged else None
        if (
            isinstance(lower, Compare)
            and isinstance(upper, Compare)
            and lower.operator in (">", ">=")
            and upper.operator in ("<", "<=")
            and lower.operand == upper.operand
            and _compares_numbers(lower)
            and _compares_numbers(upper)
            and lower.value < upper.value
        ):
            merged[-1] = Between(
                lower.operand, lower.value, lower.operator == ">=", upper.value, upper.operator == "<="
            )
        else:
            merged.append(upper)
    return merged


def _compares_numbers(leaf: Compare) -> bool:
    if leaf.operand.kind is OperandKind.JSON:
        return type(leaf.value) in (int, float)
    return leaf.operand.kind is OperandKind.FIELD and leaf.operand.data_type.is_number


def _merge_equalities(trees: list[Tree]) -> list[Tree]:
    """Rewrite the terms of an OR that list values of one operand as one set operation."""
    groups: dict[tuple[Operand, bool], list[Compare | InSet | Contains]] = {}
    merged: list[Tree] = []
    for tree in trees:
        for term in tree.children if isinstance(tree, Or) else (tree,):
            if isinstance(term, Compare | InSet | Contains) and _lists_values(term):
                groups.setdefault((term.operand, isinstance(term, Contains)), []).append(term)
            else:
                merged.append(term)
    for (operand, is_containment), terms in groups.items():
        if len(terms) == 1:
            merged += terms
            continue
        values = [value for term in terms for value in _listed_values(term)]
        if is_containment:
            merged.append(Contains(operand, tuple(values), every=False))
        elif operand.kind is OperandKind.JSON:
            merged += [InSet(operand, members) for members in build_sets(values)]
        else:
            merged.append(_equalities(operand, values))
    return merged


def _lists_values(leaf: Compare | InSet | Contains) -> bool:
    """Return whether the leaf is TRUE exactly where its operand is, or contains, one of `_listed_values`."""
    if isinstance(leaf, Contains):
        return len(leaf.values) == 1 if leaf.every else bool(leaf.values)
    if leaf.operand.kind is not OperandKind.JSON and not _is_mergeable(leaf.operand):
        return False
    if isinstance(leaf, InSet):
        return not isinstance(leaf.values, BoolSet) and 0 < len(leaf.values.values) <= _MERGED_SET_MAX
    return leaf.operator == "==" and not isinstance(leaf.value, list)


def _listed_values(leaf: Compare | InSet | Contains) -> list[Any]:
    if isinstance(leaf, Compare):
        return [leaf.value]
    if isinstance(leaf, Contains):
        return list(leaf.values)
    assert not isinstance(leaf.values, BoolSet)
    return list(leaf.values.values.tolist())


def _is_mergeable(operand: Operand) -> bool:
    kind = operand.data_type
    return operand.kind is OperandKind.FIELD and (kind.is_number or kind is DataType.VARCHAR)


def _equalities(operand: Operand, values: list[Any]) -> Tree:
    kind = operand.data_type
    if kind.is_string:
        return InSet(operand, StringSet.of(str(value) for value in values))
    return InSet(operand, NumberSet.of(values, NUMPY_DTYPES[kind] if kind.is_floating else "<i8"))
