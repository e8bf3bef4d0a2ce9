"""Range searches: the top k rows between a `radius` and a `range_filter`, on top of any index's top-k plans."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from elanus.index.columns.whole_query_scan import search_scored
from elanus.index.contract import BestRows, Bools, RowMask
from elanus.index.plans import IndexPlanner, VectorSearch, VectorSearchPlan
from elanus.index.profiling import SCAN, note_scan
from elanus.index.scan.brute_force import best_of, empty_best_rows, score_all
from elanus.index.scan.range_search import in_range
from elanus.index.vectors import Vectors

RANGE_FACTORS: Final = (4, 32)
"""The multiples of k that a search with `range_filter` fetches from the index before it falls back to brute force."""


def plan_range_search(
    planner: IndexPlanner, unbounded: VectorSearchPlan, request: VectorSearch, mask: RowMask | None
) -> VectorSearchPlan:
    """Plan a search that has a radius, given the plan that ignores it."""
    if "range_filter" not in request.params:
        return VectorSearchPlan(unbounded.cost_us, partial(_search_radius, unbounded))
    return VectorSearchPlan(unbounded.cost_us, partial(_search_ring, planner, mask))


def _search_radius(best: VectorSearchPlan, request: VectorSearch) -> BestRows:
    """Return the top k rows that are within the radius."""
    found = best.run(request)
    outside = ~in_range(found.scores, request.metric, request.params)
    found.rows[outside] = -1
    found.scores[outside] = empty_best_rows(1, 1, request.metric).scores[0, 0]
    return found


def _search_ring(planner: IndexPlanner, mask: RowMask | None, request: VectorSearch) -> BestRows:
    """Return the top k rows between `range_filter` and `radius`."""
    found_nearby = None if request.is_exact else _ring_nearby(planner, request, mask)
    if found_nearby is not None:
        return found_nearby
    vectors = planner.vectors
    note_scan(SCAN, len(request.queries), vectors, mask)
    if not isinstance(vectors, Vectors):
        return search_scored(vectors, request.queries, request.k, request.metric, mask, request.params)
    rows = np.arange(len(vectors)) if mask is None else mask.rows
    result = empty_best_rows(len(request.queries), request.k, request.metric)
    for position, query in enumerate(request.queries):
        scores = score_all(vectors, query, request.metric, rows)
        inside = np.flatnonzero(in_range(scores, request.metric, request.params))
        best = best_of(scores[inside], rows[inside], request.k, request.metric)
        result.scores[position], result.rows[position] = best.scores[0], best.rows[0]
    return result


def _ring_nearby(planner: IndexPlanner, request: VectorSearch, mask: RowMask | None) -> BestRows | None:
    """Try to answer a `range_filter` search from the index's nearest few multiples of k; otherwise return None.

    This succeeds if they include k rows within the range or a row beyond the radius, and the index is cheaper than a
    scan.
    """
    radius_only = {name: value for name, value in request.params.items() if name != "range_filter"}
    for factor in RANGE_FACTORS:
        wider = replace(request, k=factor * request.k)
        best = planner.plan(wider, mask)
        if best is None:
            return None
        found = best.run(wider)
        inside = in_range(found.scores, request.metric, request.params) & (found.rows >= 0)
        beyond = ~in_range(found.scores[:, -1], request.metric, radius_only)
        if (beyond | (inside.sum(axis=1) >= request.k)).all():
            return _first_inside(found, inside, request)
    return None


def _first_inside(found: BestRows, inside: Bools, request: VectorSearch) -> BestRows:
    result = empty_best_rows(len(found.rows), request.k, request.metric)
    rank = np.cumsum(inside, axis=1) - 1
    chosen = inside & (rank < request.k)
    position = np.nonzero(chosen)[0]
    result.scores[position, rank[chosen]] = found.scores[chosen]
    result.rows[position, rank[chosen]] = found.rows[chosen]
    return result
