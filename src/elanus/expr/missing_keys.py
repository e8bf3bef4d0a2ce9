"""Analyzes what a filter makes of rows that lack a dynamic key. `key != 1` is true for them, as in Milvus."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator
from itertools import accumulate

from elanus.expr.binding.bound_tree import (
    And,
    Arithmetic,
    Compare,
    Contains,
    Exists,
    Filter,
    LengthCompare,
    Not,
    Or,
    Tree,
    operands,
)
from elanus.expr.parsing.lexer import tokenize
from elanus.expr.parsing.parse_tree import Logical, Node, Unary
from elanus.expr.parsing.parser import parse
from elanus.model.schema import DYNAMIC_FIELD_NAME


def list_untested_keys(bound: Filter, dynamic_id: int) -> list[str]:
    """Return the dynamic keys whose absence may make the filter true, but for those that it tests for presence."""
    matching: dict[str, None] = {}
    tested: set[str] = set()
    for leaf in _list_leaves(bound.root) if bound.root is not None else ():
        if isinstance(leaf.leaf if isinstance(leaf, Not) else leaf, Exists):
            tested.update(_list_keys(leaf, dynamic_id))
        elif _may_match_missing(leaf):
            matching |= dict.fromkeys(_list_keys(leaf, dynamic_id))
    return [key for key in matching if key not in tested]


def spell_key(key: str) -> str:
    """Return a name for this dynamic key that is valid in every filter."""
    return f"{DYNAMIC_FIELD_NAME}[{json.dumps(key, ensure_ascii=False)}]"


def build_presence_filter(key: str) -> str:
    """Return the filter for the rows that have this key. `exists` alone is false for an empty list or object."""
    return f"exists {spell_key(key)} or {spell_key(key)} != [0]"


def disable_conditions(text: str, keys: Collection[str], dynamic_id: int, bind: Callable[[str], Filter]) -> str:
    """Return a valid filter without its `random_sample`, and such that no condition on these keys selects a row."""
    root = parse(text)
    assert root is not None
    parts, position = [], 0
    for node, is_negated in _list_conditions(root, is_negated=False):
        start, end = _find_span(text, node)
        condition = bind(text[start:end])
        if condition.sample is not None:
            value = True
        elif condition.root is not None and any(key in keys for key in _list_keys(condition.root, dynamic_id)):
            value = is_negated
        else:
            continue
        parts += [text[position:start], f"(1 == {int(value)})"]
        position = end
    return "".join((*parts, text[position:]))


def _list_leaves(tree: Tree) -> Iterator[Tree]:
    if isinstance(tree, And | Or):
        for child in tree.children:
            yield from _list_leaves(child)
    else:
        yield tree


def _list_keys(tree: Tree, dynamic_id: int) -> list[str]:
    paths = (operand.path for operand in operands(tree) if operand.field_id == dynamic_id)
    return [path[0] for path in paths if path and isinstance(path[0], str)]


def _may_match_missing(leaf: Tree) -> bool:
    if isinstance(leaf, Compare | Arithmetic):
        return leaf.operator == "!="
    return isinstance(leaf, Not | LengthCompare) or (isinstance(leaf, Contains) and not leaf.values)


def _list_conditions(node: Node, *, is_negated: bool) -> Iterator[tuple[Node, bool]]:
    """Yield the operands of `and`, `or` and `not` from left to right, each with whether it is negated."""
    if isinstance(node, Logical):
        for term in node.terms:
            yield from _list_conditions(term, is_negated=is_negated)
    elif isinstance(node, Unary) and node.operator == "not":
        yield from _list_conditions(node.operand, is_negated=not is_negated)
    else:
        yield node, is_negated


def _find_span(text: str, node: Node) -> tuple[int, int]:
    """Return a node's characters with balanced parentheses. Its own range omits those at its edges."""
    start, end = node.start, node.end
    depths = list(accumulate((token.kind == "(") - (token.kind == ")") for token in tokenize(text[start:end])))
    unopened = -min(0, *depths)
    for _ in range(unopened):
        start = text.rindex("(", 0, start)
    for _ in range(depths[-1] + unopened):
        end = text.index(")", end) + 1
    return start, end
