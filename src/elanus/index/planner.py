"""The search planner: chooses between an index and a scan, and guarantees recall under a filter.

*The guarantee.* A search returns min(k, passing) rows, all of which pass the mask, at any selectivity and however the
mask correlates with the query. If at most `NEARLY_ALL` of the rows pass, mean recall over queries that resemble the
data is at least 0.95, however low the search parameters are, and no lower than with the same parameters and no mask.
`testing.conformance.filtered_search` checks the guarantee for every index type, including plug-ins.

A mask that passes more rows, such as a few deletes, is searched like no mask: with the parameters that the user has
set, and calibrated values for the rest (`defaults`). Only an IVF search that would wait for the object store uses
Milvus's defaults instead.

An HNSW search that just drops failing rows loses both the count and the recall: at 2 % selectivity half of the results
are missing, and if the failing rows surround the query, all of them are. So each index plans a search that keeps the
guarantee (`plans`): the graph kernel in `graphs.kernel_plans`, and most others by `post_filter`. As fewer rows pass,
such a search gets more expensive and brute force cheaper. A cost model with measured constants picks the cheaper.

The model also counts the bytes that must be fetched from the object store, which outweigh all other costs. So a
selective filter on a cold segment fetches the blocks of its rows instead of much of the index.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from elanus.base.errors import InvariantError, check
from elanus.index.columns.whole_query_scan import ScoredVectors, scored_cost_us, search_scored
from elanus.index.contract import BestRows, RowMask, SearchParams, VectorIndex
from elanus.index.defaults import EXACT as EXACT
from elanus.index.inverted_index.sparse_index import as_scored
from elanus.index.plans import IndexPlanner, PlanCache
from elanus.index.plans import VectorSearch as VectorSearch
from elanus.index.plans import VectorSearchPlan as VectorSearchPlan
from elanus.index.post_filter import PostFilter, as_planning
from elanus.index.profiling import SCAN, note_scan
from elanus.index.range_plans import plan_range_search
from elanus.index.scan.brute_force import are_apart, best_among, pairs_cost_us
from elanus.index.vectors import Vectors

SPARE_CANDIDATES: Final = 8
"""The fewest candidates beyond k that an exact search rescores when it selects them by a scan of quantized codes.

That scan rounds scores differently from brute force, so its top k alone could miss a row.
"""


def search_planned(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None = None
) -> BestRows:
    """Return each query's top k rows within the mask, with exact scores.

    If `index` is None the search uses brute force; otherwise the index must cover all of `vectors`. With a `radius`
    parameter only rows within the range are hits, so results may be short.
    """
    return plan_vector_search(index, vectors, request, mask).run(request)


def plan_vector_search(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None = None
) -> VectorSearchPlan:
    """Plan a top-k search of the rows in `mask` without running it, so the caller can choose a thread by its cost."""
    return Scorer(index, vectors).plan(request, mask)


class Scorer:
    """Plans searches of one vector column, all with the same metric and parameters. Threads may share a scorer.

    Whatever does not depend on the queries or the mask is prepared once, so a new mask costs only the choice of a plan.
    """

    __slots__ = ("_plans", "index", "index_planner", "row_count", "vectors")

    def __init__(self, index: VectorIndex | None, vectors: Vectors | ScoredVectors) -> None:
        self.index = index
        self.vectors = vectors
        self.row_count = len(vectors)
        if index is not None:
            check(index.row_count == self.row_count, "the index does not match the vectors or the metric")
        self.index_planner = as_planning(index).planner(vectors)
        self._plans = PlanCache()

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        """Plan the search of the rows in `mask` (None: all)."""
        index = self.index
        vectors = self.vectors
        if mask is not None and mask.row_count != self.row_count:
            raise InvariantError("the mask and the vectors differ in length")
        if index is not None and index.metric is not request.metric:
            raise InvariantError("the index does not match the vectors or the metric")
        if mask is not None and mask.count == self.row_count:
            mask = None
        if self.index_planner.is_provisional:
            self.index_planner = as_planning(index).planner(vectors)
        if self.index_planner.is_exhaustive and (exhaustive := self.index_planner.plan(request, mask)):
            return exhaustive
        if not isinstance(vectors, Vectors):
            if index is None or request.is_exact:
                cost_us = scored_cost_us(vectors, request.queries)
                return VectorSearchPlan(cost_us, partial(_search_column, vectors, mask))
            return self._plan_uncached(request, mask)
        plan = self._plans.find(request, mask)
        if plan is None:
            plan = self._plan_uncached(request, mask)
            if not self.index_planner.is_provisional:
                self._plans.add(request, mask, plan)
        return plan

    def _plan_uncached(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        planner = self.index_planner
        if request.is_exact:
            index_plan = self._plan_exact(request, mask)
        else:
            index_plan = planner.plan(request, mask)
        top_k_plan = index_plan or planner.plan_scan(request, mask)
        if "radius" in request.params:
            return plan_range_search(planner, top_k_plan, request, mask)
        return top_k_plan

    def _plan_exact(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        """Plan an exact search that selects candidates by the index's quantized codes; None if brute force is cheaper.

        The hits and scores equal those of brute force bit for bit, because a search iterator compares the scores of
        separate searches.
        """
        planner = self.index_planner
        vectors = self.vectors
        if self.index is None or not isinstance(vectors, Vectors):
            return None
        if request.is_measurement:  # The kernel's own scores are good enough, and do not page in the vectors.
            if "radius" in request.params:
                return None
            return planner.plan_code_scan(request, mask)
        count = request.k + request.k // 16 + SPARE_CANDIDATES
        scan = planner.plan_code_scan(request.for_queries(request.queries, count), mask)
        if scan is None:
            return None
        total_us = scan.cost_us + len(request.queries) * pairs_cost_us(vectors, count)
        if total_us >= planner.scan_us(request, mask):
            return None
        return VectorSearchPlan(total_us, partial(_search_exactly_by_codes, scan, count, vectors, mask))


def estimate_us(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None = None
) -> float:
    """Estimate the microseconds on one core of the cheapest plan for searching the rows in `mask` (None: all)."""
    return plan_vector_search(index, vectors, request, mask).cost_us


def nearest(
    index: VectorIndex, vectors: Vectors | ScoredVectors, request: VectorSearch, width: int, params: SearchParams
) -> BestRows:
    """Return the `width` nearest rows without a filter, rescored from `vectors` if the index is quantized."""
    return PostFilter(index, vectors).find_nearest(request, width, params)


def _search_column(vectors: ScoredVectors, mask: RowMask | None, request: VectorSearch) -> BestRows:
    """Scan a column that scores one query at a time."""
    note_scan(SCAN, len(request.queries), vectors, mask)
    scored = as_scored(vectors, request.metric, request.params)
    return search_scored(scored, request.queries, request.k, request.metric, mask, request.params)


def _search_exactly_by_codes(
    scan: VectorSearchPlan, count: int, vectors: Vectors, mask: RowMask | None, request: VectorSearch
) -> BestRows:
    """Return the exact top k by rescoring the `count` candidates that the plan `scan` finds.

    A query is repeated by brute force if its k-th best score is within rounding error of its worst candidate's score.
    """
    candidates = scan.run(replace(request, k=count))
    best = best_among(vectors, request.queries, request.k, request.metric, candidates.rows)
    is_settled = are_apart(vectors, request.queries, request.metric, best.scores[:, -1], candidates.scores[:, -1])
    if not is_settled.all():
        IndexPlanner(vectors).scan_into(best, np.flatnonzero(~is_settled), request, mask)
    return best
