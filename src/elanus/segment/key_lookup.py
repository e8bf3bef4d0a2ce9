"""Answers filter predicates on primary keys from a sealed segment's key index."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import numpy as np

from elanus.expr import Lookup
from elanus.expr.binding.bound_tree import Between, Compare, InSet, RowLeaf
from elanus.expr.operators.sets import BoolSet
from elanus.index.scalars.base import MASK_COST
from elanus.model.columns import Mask, Rows
from elanus.segment.formats.key_index import KeyIndex
from elanus.segment.pk_index import KeyBound

INDEX_TYPE: Final = "PRIMARY_KEY"
"""The method that EXPLAIN names."""
_NUMBER_COST: Final = 100
_STRING_COST: Final = 400
"""Cost of finding one key, in numeric comparisons."""


def plan_key_lookup(index: KeyIndex, leaf: RowLeaf) -> Lookup | None:
    """Return the lookup for a predicate on the primary key, or None unless it names keys or a range of them."""
    if isinstance(leaf, Between):
        bounds = KeyBound(leaf.lower, leaf.lower_inclusive), KeyBound(leaf.upper, leaf.upper_inclusive)
        return _plan_range(index, *bounds) if _is_key(leaf.lower) and _is_key(leaf.upper) else None
    if isinstance(leaf, Compare) and _is_key(leaf.value):
        bound = KeyBound(leaf.value, "=" in leaf.operator)
        return _plan_range(index, None if "<" in leaf.operator else bound, None if ">" in leaf.operator else bound)
    if not isinstance(leaf, InSet) or isinstance(leaf.values, BoolSet):
        return None
    keys = leaf.values.values
    row_count = len(index.column)

    def list_rows() -> Rows:
        return np.sort(index.find(keys)[1])

    def build_mask() -> Mask:
        mask = np.zeros(row_count, np.bool_)
        mask[index.find(keys)[1]] = True
        return mask

    key_cost = _NUMBER_COST if isinstance(keys, np.ndarray) else _STRING_COST
    cost = MASK_COST * row_count + key_cost * len(keys)
    return Lookup(INDEX_TYPE, cost, min(len(keys), row_count), build_mask, lambda: None, rows=list_rows)


def _is_key(constant: Any) -> bool:
    return type(constant) is str or (type(constant) is int and -(1 << 63) <= constant < 1 << 63)


def _plan_range(index: KeyIndex, start: KeyBound | None, stop: KeyBound | None) -> Lookup:
    rows, row_count = index.rows_between(start, stop), len(index.column)

    def build_mask() -> Mask:
        mask = np.zeros(row_count, np.bool_)
        mask[rows.start : rows.stop] = True
        return mask

    list_rows = partial(np.arange, rows.start, rows.stop)
    return Lookup(INDEX_TYPE, MASK_COST * row_count, len(rows), build_mask, lambda: None, rows=list_rows)
