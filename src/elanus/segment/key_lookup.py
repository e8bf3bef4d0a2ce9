"""Answers filter predicates that name primary keys from a sealed segment's key index."""

from __future__ import annotations

from typing import Final

import numpy as np
import pyarrow as pa

from elanus.expr import Lookup
from elanus.expr.binding.bound_tree import Compare, InSet, RowLeaf
from elanus.expr.operators.sets import BoolSet
from elanus.index.scalars.base import MASK_COST
from elanus.model.columns import STRING, Mask, Rows
from elanus.segment.formats.key_index import KeyIndex

INDEX_TYPE: Final = "PRIMARY_KEY"
"""The method that EXPLAIN names."""
_NUMBER_COST: Final = 100
_STRING_COST: Final = 400
"""Cost of finding one key, in numeric comparisons."""


def plan_key_lookup(index: KeyIndex, leaf: RowLeaf) -> Lookup | None:
    """Return the lookup for a predicate on the primary key, or None if it needs none or does not list keys."""
    if isinstance(leaf, InSet) and not isinstance(leaf.values, BoolSet):
        keys = leaf.values.values
    elif isinstance(leaf, Compare) and leaf.operator == "==" and isinstance(leaf.value, str):
        keys = pa.array([leaf.value], STRING)  # The scan of sorted integers is a binary search already.
    else:
        return None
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
