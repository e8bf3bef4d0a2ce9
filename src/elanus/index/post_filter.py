"""Post-filtering: the plan of every approximate index that has none of its own, such as a plug-in's.

It fetches the `width` nearest rows from the index without the filter, using calibrated search parameters that find
them, and keeps the rows that pass. If k pass, they are the k nearest passing rows, because every nearer row was seen.
Each query thus verifies its own result, and no estimate of the mask's correlation is needed. If fewer pass, their
fraction is a local selectivity estimate that sets the next width. A quantized index is asked for more candidates than
the width, again by its calibration, and these are rescored from the raw vectors.

A width that proves too small is increased step by step, but only while that is estimated to be cheaper than brute
force, so a search costs at most a small multiple of brute force. If the index returns too few rows (a graph may have
unreachable nodes), brute force is the fallback.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, cast

import numpy as np

from elanus.index.columns.whole_query_scan import ScoredVectors, best_scored_among
from elanus.index.contract import BestRows, Bools, ExactIndex, RowMask, Rows, SearchParams, VectorIndex
from elanus.index.defaults import NO_EFFORT, default_params
from elanus.index.plans import (
    ExhaustiveIndex,
    ExhaustivePlanner,
    IndexPlanner,
    PlanningIndex,
    VectorSearch,
    VectorSearchPlan,
    is_nearly_all,
)
from elanus.index.profiling import note_index_search
from elanus.index.scan.brute_force import best_among, empty_best_rows, pairs_cost_us
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

ATTEMPTS_MAX: Final = 3
"""The most index searches that a post-filtered query makes before it falls back to brute force."""
WIDENING_MAX: Final = 4
"""The largest factor by which a post-filtered search raises the number of rows that it fetches when it retries.

A handful of passing rows is a poor estimate of selectivity, and fetching too many rows costs more than another retry.
"""
WIDTH_ENTRIES_MAX: Final = 4 << 20
"""The most hits (queries times rows fetched per query) that post-filtering fetches from the index at a time.

A larger batch of queries is searched in several parts, to bound memory.
"""
FEW_SCORES: Final = 64
"""The most scores for which a Python set detects ties faster than NumPy."""


class Attempt(NamedTuple):
    """One try at a filtered search: fetch the `width` nearest rows from the index with `params`, then filter them.

    `width` includes a margin, so that k rows nearly always pass the filter. `is_calibrated` is true if `params` were
    chosen from the index's measured recall, and false if they include the user's settings. The parameters need not give
    good recall for the margin: if the index misses a row there, the next row takes its place.
    """

    width: int
    params: SearchParams
    is_calibrated: bool = True


class PostFilter(IndexPlanner):
    """A planner that searches an index without the filter and then drops failing rows. It suits any `VectorIndex`."""

    def __init__(
        self,
        index: VectorIndex,
        vectors: Vectors | ScoredVectors,
        *,
        has_parameters: bool = True,
        bounds_fetches: bool = False,
    ) -> None:
        """Create a planner for an index over `vectors`.

        Pass `has_parameters=False` for an index that ignores the user's search parameters. `bounds_fetches` limits the
        downloads of unfiltered searches. If the parameters calibrated for recall would need data from the object store,
        such a search uses Milvus's defaults instead.
        """
        self.index = index
        self.vectors = vectors
        self._has_parameters = has_parameters
        self._bounds_fetches = bounds_fetches
        self._rescores = not index.scores_exactly

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        passing = len(self.vectors) if mask is None else mask.count
        if passing <= request.k:
            return None
        attempt = self.choose_first_attempt(request, mask)
        query_count = len(request.queries)
        index_us = self._attempt_us(attempt, query_count)
        if query_count > 1 and self._has_parameters and plans_each_query(request, mask):
            scan_us = query_count * self.scan_us(request.for_queries(request.queries[:1], request.k), mask)
        else:
            scan_us = self.scan_us(request, mask)
        if index_us >= scan_us:
            return None
        if mask is None:
            return VectorSearchPlan(index_us, partial(self._search_all, attempt.params))
        return VectorSearchPlan(index_us, partial(self._search_filtered, mask, attempt))

    def prepare_unfiltered(self, request: VectorSearch) -> Callable[[VectorSearch], BestRows]:
        return partial(self.find_nearest, width=request.k, params=request.params)

    def choose_first_attempt(self, request: VectorSearch, mask: RowMask | None) -> Attempt:
        """Choose how many rows to fetch from the index at first, and with which parameters.

        The choice assumes that the rows near a query pass the filter as often as all other rows.
        """
        index = self.index
        k = request.k
        params = request.params
        share = 1.0 if mask is None else max(mask.count, 1) / mask.row_count
        width = k if mask is None else _width(k, share)
        if not is_nearly_all(mask):
            return Attempt(width, index.params_for(k, math.ceil(k / share), params))
        attempt = Attempt(width, choose_params(index, k, params), is_calibrated=params.keys() <= NO_EFFORT)
        if self._bounds_fetches and self._fetch_us(attempt, len(request.queries)):
            return Attempt(width, params, is_calibrated=False)
        return attempt

    def find_nearest(self, request: VectorSearch, width: int, params: SearchParams) -> BestRows:
        """Return the `width` nearest rows without a filter, rescored from the vectors if the index is quantized."""
        index = self.index
        vectors = self.vectors
        queries = request.queries
        if not self._rescores:
            note_index_search(index, len(queries), width, params)
            return index.search(queries, width, None, params)
        count = min(index.row_count, index.candidates(width, params))
        note_index_search(index, len(queries), count, params)
        rows = index.search(queries, count, None, params).rows
        if isinstance(vectors, Vectors):
            return best_among(vectors, queries, width, request.metric, rows)
        return best_scored_among(vectors, queries, width, request.metric, rows)

    def _search_all(self, params: SearchParams, request: VectorSearch) -> BestRows:
        best = self.find_nearest(request, request.k, {**request.params, **params})
        if not best.is_full:
            self.scan_into(best, np.flatnonzero(best.rows[:, -1] < 0), request, None)
        return _order_ties(best, request.metric)

    def _search_filtered(self, mask: RowMask, attempt: Attempt, request: VectorSearch) -> BestRows:
        step = max(1, WIDTH_ENTRIES_MAX // attempt.width)
        if len(request.queries) <= step:
            return self._filter_nearest(request, mask, attempt)
        blocks = [request.queries[start : start + step] for start in range(0, len(request.queries), step)]
        parts = [self._filter_nearest(request.for_queries(block, request.k), mask, attempt) for block in blocks]
        return BestRows(*map(np.concatenate, zip(*parts, strict=True)))

    def _filter_nearest(self, request: VectorSearch, mask: RowMask, attempt: Attempt) -> BestRows:
        """Filter each query's nearest rows. Widen the search for queries with too few, then use brute force."""
        result = empty_best_rows(len(request.queries), request.k, request.metric)
        pending_request = request
        pending = np.arange(len(request.queries))
        for _ in range(ATTEMPTS_MAX):
            nearest = self.find_nearest(pending_request, attempt.width, attempt.params)
            passing = mask.contains(nearest.rows) & (nearest.rows >= 0)
            if len(request.queries) == 1 and len(first := passing[0].nonzero()[0][: request.k]) == request.k:
                return _order_ties(BestRows(nearest.scores[:, first], nearest.rows[:, first]), request.metric)
            counts = passing.sum(axis=1)
            has_enough = counts >= request.k
            _take_first(
                result,
                pending[has_enough],
                BestRows(nearest.scores[has_enough], nearest.rows[has_enough]),
                passing[has_enough],
            )
            pending = pending[~has_enough]
            if not len(pending):
                return _order_ties(result, request.metric)
            pending_request = request.for_queries(request.queries[pending], request.k)
            attempt = self._widen(attempt, request, float(counts[~has_enough].mean()))
            costs_more = self._attempt_us(attempt, len(pending)) >= self.scan_us(pending_request, mask)
            if costs_more or len(pending) * attempt.width > 2 * WIDTH_ENTRIES_MAX:
                break
        self.scan_into(result, pending, request, mask)
        return _order_ties(result, request.metric)

    def _widen(self, attempt: Attempt, request: VectorSearch, passed: float) -> Attempt:
        """Return the settings for retrying a search with more rows, after too few fetched rows passed the filter.

        `passed` is the mean number of rows per query that passed in `attempt`. The new index parameters aim at good
        recall for all fetched rows, since the rows that pass may be the farthest ones.
        """
        needed = _width(request.k, (passed + 0.5) / attempt.width)
        width = min(max(needed, 2 * attempt.width), WIDENING_MAX * attempt.width)
        return Attempt(width, self.index.params_for(request.k, width, request.params))

    def _fetch_us(self, attempt: Attempt, query_count: int) -> float:
        """Estimate the microseconds that the index search `attempt` and its rescoring wait for the object store.

        If all vectors are local, the wait for the index file counts as 0. Otherwise brute force would always seem
        cheaper, and the index file would never be fetched.
        """
        index = self.index
        vectors = self.vectors
        if not isinstance(vectors, Vectors) or vectors.is_local:
            return 0.0
        wait_us = as_planning(index).fetch_us(attempt.width, attempt.params, query_count)
        if not index.scores_exactly:
            wait_us += vectors.fetch_us(query_count * index.candidates(attempt.width, attempt.params))
        return wait_us

    def _attempt_us(self, attempt: Attempt, query_count: int) -> float:
        """Estimate an attempt's microseconds, including rescoring.

        If the attempt relies on the index's recall calibration, its cost is infinite when it fetches more than half of
        the rows, or more rows than the index can return.
        """
        index = self.index
        vectors = self.vectors
        count = index.candidates(attempt.width, attempt.params)
        if attempt.is_calibrated and (2 * attempt.width > index.row_count or count > index.row_count):
            return math.inf
        fetch_us = self._fetch_us(attempt, query_count)
        if not self._rescores:
            return index.cost_us(attempt.width, attempt.params) * query_count + fetch_us
        rescoring_us = pairs_cost_us(vectors, count) if isinstance(vectors, Vectors) else 0.0
        return (index.cost_us(count, attempt.params) + rescoring_us) * query_count + fetch_us


class _PlainIndex(PlanningIndex):
    """Supplies the default planner for an index that implements only the plug-in contract, or for a missing index."""

    def __init__(self, index: VectorIndex | None) -> None:
        self._index = index

    def planner(self, vectors: Vectors | ScoredVectors) -> IndexPlanner:
        if self._index is None:
            return IndexPlanner(vectors)
        if isinstance(self._index, ExactIndex):
            return ExhaustivePlanner(cast("ExhaustiveIndex", self._index), vectors)
        return PostFilter(self._index, vectors)


def as_planning(index: object) -> PlanningIndex:
    """Return `index` if it plans its own searches, or else a wrapper that supplies the default planner.

    For None, the default planner uses brute force.
    """
    if isinstance(index, PlanningIndex):
        return index
    return _PlainIndex(cast("VectorIndex | None", index))


def choose_params(index: VectorIndex, k: int, params: SearchParams) -> SearchParams:
    """Return the parameters of a top-k search without a filter: the user's, and the calibrated ones for the rest."""
    if params.keys() <= NO_EFFORT:
        return default_params(index, k, params)
    return as_planning(index).complete_params(k, params)


def plans_each_query(request: VectorSearch, mask: RowMask | None) -> bool:
    """Return whether the choice between the index and brute force must ignore how many queries are in the batch.

    It must if the user has set search parameters such as `ef`, and nearly all rows pass the filter. Brute force is far
    cheaper per query in a batch. But such a user has usually measured recall with large batches, and should get the
    same rows from single queries.
    """
    return not request.params.keys() <= NO_EFFORT and is_nearly_all(mask)


def _width(k: int, share: float) -> int:
    """Return how many rows to fetch so that k nearly always pass a filter that passes the fraction `share` of rows.

    The count is the mean number needed, plus about 1.5 standard deviations.
    """
    return math.ceil((k + 1.5 * math.sqrt(k) + 1) / share)


def _take_first(result: BestRows, positions: Rows, near: BestRows, passing: Bools) -> None:
    """Copy each query's first k hits that pass the filter from `near` into `result`.

    `passing` has a flag for each hit in `near`. The hits of query i are written to row `positions[i]` of `result`.
    """
    k = result.rows.shape[1]
    chosen = passing & (np.cumsum(passing, axis=1) <= k)
    result.scores[positions] = near.scores[chosen].reshape(-1, k)
    result.rows[positions] = near.rows[chosen].reshape(-1, k)


def _order_ties(best: BestRows, metric: Metric) -> BestRows:
    """Order equal scores by row; indexes return them in visit order."""
    if best.scores.size <= FEW_SCORES and len(set(best.scores.ravel().tolist())) == best.scores.size:
        return best
    tied = best.scores[:, 1:] == best.scores[:, :-1]
    if not (tied & (best.rows[:, 1:] < best.rows[:, :-1])).any():
        return best
    badness = -best.scores if metric.larger_is_better else best.scores
    rows = np.where(best.rows < 0, np.iinfo(np.int64).max, best.rows)
    order = np.lexsort((rows, badness), axis=-1)
    return BestRows(np.take_along_axis(best.scores, order, axis=1), np.take_along_axis(best.rows, order, axis=1))
