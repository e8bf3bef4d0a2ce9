"""Range searches: the top k rows between a `radius` and a `range_filter`, on top of any index's top-k plans.

A search for duplicates has a generous limit and few hits. So a search fetches a few of the nearest rows first, and more
only for the queries that are not yet *settled*. A query is settled once it has k hits, or once its results extend
beyond the radius. Brute force answers the queries that no attempt settles.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from elanus.base.runtime.cancellation import check_cancelled
from elanus.index.columns.whole_query_scan import search_scored
from elanus.index.contract import BestRows, RowMask
from elanus.index.defaults import NO_EFFORT
from elanus.index.plans import IndexPlanner, Scan, VectorSearch, VectorSearchPlan
from elanus.index.profiling import SCAN, note_scan
from elanus.index.scan.brute_force import best_of, empty_best_rows, pairs_cost_us, score_all
from elanus.index.scan.range_search import in_range
from elanus.index.vectors import Vectors

SHALLOW_DEPTHS: Final = (64, 1024)
"""The numbers of nearest rows that a range search with a large limit tries first, before it fetches the top k."""
SHALLOW_COST_SHARE_MAX: Final = 0.25
"""The most that a range search may spend on a trial with a small k, as a share of the full top-k search's cost.

The limit is low because a query with many rows in its range pays for both searches.
"""
SHALLOW_HIT_SHARE: Final = 0.25
"""A range search accepts a trial search for a few nearest rows if less than this share of them lie within the radius.

Otherwise it searches again for more rows. The margin is needed because an approximate index mostly misses rows that
would rank near the end of its result.
"""
RANGE_FACTORS: Final = (4, 32)
"""The multiples of k that a search with `range_filter` fetches from the index before it falls back to brute force."""


class _Attempt(NamedTuple):
    """One try at a range search: a plan that fetches the `depth` nearest rows, to which the range is then applied."""

    depth: int
    plan: VectorSearchPlan


def plan_range_search(
    planner: IndexPlanner, unbounded: VectorSearchPlan, request: VectorSearch, mask: RowMask | None
) -> VectorSearchPlan:
    """Plan a search that has a `radius`, given `unbounded`, the plan of the same search without the range."""
    attempts = [] if request.is_exact else _plan_shallow_attempts(planner, unbounded, request, mask)
    if "range_filter" not in request.params:
        attempts.append(_Attempt(request.k, unbounded))
    elif not request.is_exact:
        for depth in (factor * request.k for factor in RANGE_FACTORS):
            if plan := planner.plan(request.for_queries(request.queries, depth), mask):
                attempts.append(_Attempt(depth, plan))
    if len(attempts) == 1 and "range_filter" not in request.params:
        search = partial(_search_radius, unbounded)
    else:
        search = partial(_search_range, attempts, planner, mask)
    if attempts and isinstance(first := attempts[0].plan.run, Scan):
        return VectorSearchPlan(unbounded.cost_us, replace(first, search=search, search_part=None))
    return VectorSearchPlan(unbounded.cost_us, search)


def _plan_shallow_attempts(
    planner: IndexPlanner, unbounded: VectorSearchPlan, request: VectorSearch, mask: RowMask | None
) -> list[_Attempt]:
    vectors = planner.vectors
    attempts = []
    # The estimate of a scan leaves out the exact scores of its results.
    if isinstance(vectors, Vectors):
        result_us = pairs_cost_us(vectors, len(request.queries))
    else:
        result_us = 0.0
    allowed_us = SHALLOW_COST_SHARE_MAX * (unbounded.cost_us + result_us * request.k)
    # A walk's slack adapts to queries that the calibration did not foresee. IVF would miss most of their hits.
    may_walk = planner.is_cheaper_for_fewer and request.params.keys() <= NO_EFFORT
    for depth in SHALLOW_DEPTHS:
        if depth <= SHALLOW_COST_SHARE_MAX * request.k:
            shallow = request.for_queries(request.queries, depth)
            walk = planner.plan(shallow, mask) if may_walk else None
            plan = walk or planner.plan_scan(shallow, mask)
            if plan.cost_us + result_us * depth <= allowed_us:
                attempts.append(_Attempt(depth, plan))
    return attempts


def _search_radius(unbounded: VectorSearchPlan, request: VectorSearch) -> BestRows:
    """Run the top-k plan `unbounded`, and replace the rows outside the radius by padding.

    The general `_search_range` gives the same rows, but its overhead is noticeable in a small search.
    """
    nearest = unbounded.run(request)
    is_outside = ~in_range(nearest.scores, request.metric, request.params)
    nearest.rows[is_outside] = -1
    nearest.scores[is_outside] = empty_best_rows(1, 1, request.metric).scores[0, 0]
    return nearest


def _search_range(
    attempts: Sequence[_Attempt], planner: IndexPlanner, mask: RowMask | None, request: VectorSearch
) -> BestRows:
    """Run a range search by trying the top-k plans in `attempts` in turn, and finally brute force.

    Each of these searches runs only the queries that may still have more hits within the range.
    """
    k = request.k
    metric = request.metric
    radius = {"radius": request.params["radius"]}
    result = empty_best_rows(len(request.queries), k, metric)
    pending = np.arange(len(request.queries))
    for depth, plan in attempts:
        scores, rows = plan.run(request.for_queries(request.queries[pending], depth))
        is_hit = in_range(scores, metric, request.params) & (rows >= 0)
        ranks = is_hit.cumsum(axis=1)  # From 1.
        last_rank = depth if depth >= k else int(SHALLOW_HIT_SHARE * depth)
        is_settled = (ranks[:, -1] >= k) | ~in_range(scores[:, last_rank - 1], metric, radius)
        is_hit &= (ranks <= k) & is_settled[:, None]
        slots = pending[is_hit.nonzero()[0]], ranks[is_hit] - 1
        result.scores[slots], result.rows[slots] = scores[is_hit], rows[is_hit]
        pending = pending[~is_settled]
        if not len(pending):
            return result
    rest = request.for_queries(request.queries[pending], k)
    result.scores[pending], result.rows[pending] = scan_range(planner, mask, rest)
    return result


def scan_range(planner: IndexPlanner, mask: RowMask | None, request: VectorSearch) -> BestRows:
    """Return the top k passing rows within the request's range, by brute force."""
    vectors = planner.vectors
    note_scan(SCAN, len(request.queries), vectors, mask)
    if not isinstance(vectors, Vectors):
        return search_scored(vectors, request.queries, request.k, request.metric, mask, request.params)
    rows = np.arange(len(vectors)) if mask is None else mask.rows
    result = empty_best_rows(len(request.queries), request.k, request.metric)
    for position, query in enumerate(request.queries):
        if position:
            check_cancelled()
        scores = score_all(vectors, query, request.metric, rows)
        inside = np.flatnonzero(in_range(scores, request.metric, request.params))
        best = best_of(scores[inside], rows[inside], request.k, request.metric)
        result.scores[position], result.rows[position] = best.scores[0], best.rows[0]
    return result
