"""Evaluates a filter that scans long strings in short steps, so that other reads get a thread in between."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import Final

import numpy as np

from elanus.expr import Filter, evaluate
from elanus.expr.binding.bound_tree import And, Like, MatchText, Not, OperandKind, Or, Spatial, Tree, operands
from elanus.model.columns import Mask
from elanus.search.masks import UncachedMask
from elanus.search.plan.drivers import LONG_STEP_US, Steps

STEP_US: Final = 1.2 * LONG_STEP_US
"""The estimated cost of one step, which keeps it off the thread that is reserved for short ones.

Estimates assume a regular expression; a substring takes a tenth of that.
"""
STEPS_MAX: Final = 64
"""Each step builds the masks of the filter's other, indexed predicates again."""


def count_scan_steps(uncached: UncachedMask, filter_: Filter, cost_us: float) -> int:
    """Return in how many ranges of rows to evaluate the filter, after `UncachedMask.cost_us` has planned it."""
    if cost_us < 2 * STEP_US or filter_.root is None:
        return 1
    lookups = uncached.lookups or {}
    scanned = [tree for tree in _list_predicates(filter_.root) if lookups.get(tree) is None]
    leaves = [tree.leaf if isinstance(tree, Not) else tree for tree in scanned]
    if not any(isinstance(leaf, Like) for leaf in leaves) or any(map(_fills_a_cache, leaves)):
        return 1
    return min(STEPS_MAX, uncached.source.row_count, int(cost_us / STEP_US))


def _list_predicates(tree: Tree) -> list[Tree]:
    if isinstance(tree, And | Or):
        return [predicate for child in tree.children for predicate in _list_predicates(child)]
    return [tree]


def _fills_a_cache(leaf: Tree) -> bool:
    """Return whether a scan of all rows caches what it parses, which scans of ranges would not."""
    return isinstance(leaf, MatchText | Spatial) or any(operand.kind is OperandKind.JSON for operand in operands(leaf))


def scan_in_steps(uncached: UncachedMask, filter_: Filter, step_count: int) -> Steps[Mask]:
    """Return what `UncachedMask.compute` does."""
    source, masks = uncached.source, list[Mask]()
    for start, stop in pairwise(source.row_count * step // step_count for step in range(step_count + 1)):
        mask = yield STEP_US, partial(evaluate, filter_, source, np.arange(start, stop), lookups=uncached.lookups)
        masks.append(mask)
    return np.concatenate(masks)
