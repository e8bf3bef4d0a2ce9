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
"""The estimated cost of each row range into which a long scan of strings is split, in microseconds.

It is high enough to keep the work off the thread that is reserved for short work. Estimates assume a regular
expression; a substring search takes a tenth as long.
"""
STEPS_MAX: Final = 64
"""The most row ranges into which a filter's long scan of strings is split.

Each range adds work, because the predicates that use an index are evaluated again for it.
"""


def count_scan_steps(uncached: UncachedMask, filter_: Filter, cost_us: float) -> int:
    """Return into how many row ranges to split a filter's evaluation.

    `cost_us` must come from `UncachedMask.cost_us`, which also plans the index lookups.
    """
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
    """Return whether the predicate caches parsed data (JSON, text or geometry) if it is evaluated on a whole segment.

    Evaluating it on ranges of rows would not fill that cache.
    """
    return isinstance(leaf, MatchText | Spatial) or any(operand.kind is OperandKind.JSON for operand in operands(leaf))


def scan_in_steps(uncached: UncachedMask, filter_: Filter, step_count: int) -> Steps[Mask]:
    """Evaluate the filter in `step_count` ranges of rows, one step each, and return the mask of all matching rows."""
    source = uncached.source
    masks = list[Mask]()
    for start, stop in pairwise(source.row_count * step // step_count for step in range(step_count + 1)):
        mask = yield STEP_US, partial(evaluate, filter_, source, np.arange(start, stop), lookups=uncached.lookups)
        masks.append(mask)
    return np.concatenate(masks)
