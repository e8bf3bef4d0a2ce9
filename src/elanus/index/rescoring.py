"""Rescoring across segments, for vectors that are on disk while their index's codes are in memory.

Rescoring each segment's candidates would read from disk in proportion to the number of segments. Instead, each segment
only estimates scores from its codes (`Estimator`), and one collector reads the candidates that can be in the overall
top k. How far an estimate may be off is measured on the rows read so far, so poor codes cost reads instead of recall.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np

from elanus.base.cache_miss import map_gathering_misses
from elanus.index.calibrate import RANKS
from elanus.index.contract import BestRows, Floats, RowMask, Rows
from elanus.index.plans import Estimator, VectorSearch, VectorSearchPlan
from elanus.index.scan.brute_force import best_of, score_all
from elanus.index.vectors import BLOCK_FLOATS, Vectors
from elanus.model.types import Metric

READ_ROW_US: Final = 20.0
"""The cost of reading one vector from a solid-state disk, among many concurrent reads."""
FIRST_ROWS_PER_HIT: Final = 2
FIRST_ROWS_MIN: Final = 32
"""Enough rows that their largest error is rarely exceeded."""
DEEPENING_ERROR_SHARE: Final = 0.5
"""A column is asked for more candidates if its last one is within this share of the largest error of the k-th best."""
NEAR_COPY_ERROR_SHARE, NEAR_COPY_BIAS_SHARE = 1 / 16, 1 / 2
"""Rows are near-copies if their scores differ by less than these shares of the largest error, or of the mean one."""
NEAR_COPY_ERROR_FACTOR: Final = 3
"""Their estimates differ only by their errors, so the unread ones are off by more than any that was measured."""
DEPTH_GROWTH: Final = 3
DEPTH_FACTOR_MAX, DEPTH_MAX = 27, 50_000
"""The codes have failed a query that needs more than this multiple of k, or than this many rows."""


class EstimatedRows(NamedTuple):
    """A column's candidates for each query's top `depth`, and its `Estimator.search_deeper` if it has more rows."""

    column: Vectors
    best: BestRows
    depth: int = 0
    search_deeper: Callable[[VectorSearch, int | None], BestRows | None] | None = None

    @classmethod
    def of(cls, estimator: Estimator, best: BestRows, request: VectorSearch, mask: RowMask | None) -> EstimatedRows:
        """Wrap the result of an estimator's plan for this search."""
        passing = len(estimator.stored) if mask is None else mask.count
        if best.rows.shape[1] >= passing:
            return cls(estimator.stored, best)

        def search_deeper(query: VectorSearch, depth: int | None) -> BestRows | None:
            return estimator.search_deeper(mask, query.with_params(request.params), depth)

        return cls(estimator.stored, best, request.k, search_deeper)


class RescoredRows(NamedTuple):
    """Rows of several columns with their exact scores, in no order. `owners` has the position of each row's column."""

    owners: Rows
    rows: Rows
    scores: Floats


def plan_rescored(estimator: Estimator, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
    """Plan a top-k search of one column alone: its estimates, and then their rescoring."""
    estimate = estimator.plan(request, mask)

    def run(search: VectorSearch) -> BestRows:
        estimated = EstimatedRows.of(estimator, estimate.run(search), search, mask)
        rescored = rescore_queries([estimated], search.queries, search.k, search.metric)
        lines = [best_of(line.scores, line.rows, search.k, search.metric) for line in rescored]
        return BestRows(*map(np.concatenate, zip(*lines, strict=True)))

    return VectorSearchPlan(estimate.cost_us + READ_ROW_US * _count_first_rows(request.k) * len(request.queries), run)


def rescore_queries(estimates: Sequence[EstimatedRows], queries: Floats, k: int, metric: Metric) -> list[RescoredRows]:
    """Return, for each query, the rows that are among the top k of all columns or tie with them."""
    return map_gathering_misses(
        lambda line: _QueryRescorer(estimates, line, queries[line], k, metric).run(), range(len(queries))
    )


def _count_first_rows(k: int) -> int:
    return max(FIRST_ROWS_MIN, math.ceil(FIRST_ROWS_PER_HIT * k))


def _measure_spread(ascending: Floats, k: int) -> float:
    """Return the range of the scores that follow the best ones; infinite if they are too few to tell."""
    best_count = max(k, RANKS[0])
    following = ascending[-_count_first_rows(k) : 1 - best_count]
    return float(following[-1] - following[0]) if 2 * len(following) > best_count else math.inf


class _QueryRescorer:
    """The candidates of one query. All scores are multiplied by `_sign`, so that larger is better."""

    def __init__(self, estimates: Sequence[EstimatedRows], line: int, query: Floats, k: int, metric: Metric) -> None:
        self._estimates, self._query, self._k, self._metric = estimates, query, k, metric
        self._sign = np.float32(1 if metric.larger_is_better else -1)
        widths = np.array([estimated.best.rows.shape[1] for estimated in estimates])
        ends = widths.cumsum()
        self._owners = np.arange(len(estimates)).repeat(widths)
        self._rows = np.concatenate([estimated.best.rows[line] for estimated in estimates])
        self._guesses = self._sign * np.concatenate([estimated.best.scores[line] for estimated in estimates])
        self._is_unread = self._rows >= 0
        self._guesses[~self._is_unread] = -np.inf
        self._firsts = ends - widths
        self._frontiers = self._guesses[ends - 1]
        """By column, the best estimate that a row which is no candidate may have."""
        self._depths = [estimated.depth for estimated in estimates]

    def run(self) -> RescoredRows:
        k, first_count = self._k, _count_first_rows(self._k)
        self._deepen(np.sort(self._guesses)[-k:][0])
        # Each column's best candidate is read too, in case its codes are worse than the others'.
        is_due = np.zeros(len(self._rows), np.bool_)
        is_due[np.argsort(-self._guesses)[:first_count]] = is_due[self._firsts] = True
        read, exact, cutoff = np.empty(0, np.int64), np.empty(0, np.float32), np.float32(0)
        while len(due := np.flatnonzero(is_due & self._is_unread)):
            due = due[self._owners[due].argsort(kind="stable")]
            read, exact = np.concatenate((read, due)), np.concatenate((exact, self._read(due)))
            ascending = np.sort(exact)
            cutoff = ascending[-k:][0]
            with np.errstate(invalid="ignore"):  # Scores that overflowed rule nothing out.
                errors = exact - self._guesses[read]
                error, bias = np.abs(errors).max(), max(errors.sum() / len(errors), 0)
                if _measure_spread(ascending, k) < max(NEAR_COPY_ERROR_SHARE * error, NEAR_COPY_BIAS_SHARE * bias):
                    error *= NEAR_COPY_ERROR_FACTOR
                has_copies = bool(np.count_nonzero(exact == cutoff) > FIRST_ROWS_MIN)
                self._deepen(cutoff - bias - DEEPENING_ERROR_SHARE * error, has_copies=has_copies)
                is_due = ~(self._guesses + error < cutoff)
        is_best = exact >= cutoff
        return RescoredRows(self._owners[read[is_best]], self._rows[read[is_best]], self._sign * exact[is_best])

    def _read(self, due: Rows) -> Floats:
        """Return the exact scores of these candidates, which are in the order of their columns."""
        self._is_unread[due] = False
        columns = [estimated.column for estimated in self._estimates]
        bounds = self._owners[due].searchsorted(np.arange(len(columns) + 1))
        return self._sign * _score(columns, self._rows[due], bounds, self._query, self._metric)

    def _deepen(self, threshold: np.float32, *, has_copies: bool = False) -> None:
        """Add candidates of the columns whose other rows may have an estimate of at least `threshold`.

        If many copies tie with the k-th best row, they and not the codes have filled the candidates.
        """
        k = self._k
        for owner in np.flatnonzero(self._frontiers >= threshold).tolist():
            search_deeper, depth = self._estimates[owner].search_deeper, self._depths[owner]
            depth = self._depths[owner] = k if depth < k else DEPTH_GROWTH * max(depth, RANKS[0])
            have_codes_failed = depth > min(DEPTH_FACTOR_MAX * max(k, RANKS[0]), DEPTH_MAX)
            self._frontiers[owner] = np.nan
            if search_deeper is None or (have_codes_failed and has_copies):
                continue
            deeper = search_deeper(
                VectorSearch(self._query[None], k, self._metric), None if have_codes_failed else depth
            )
            if deeper is None:
                continue
            (scores,), (rows,) = deeper
            is_new = (rows >= 0) & ~np.isin(rows, self._rows[self._owners == owner])
            if is_new.any() and not have_codes_failed:
                self._frontiers[owner] = self._sign * scores[-1]
            self._owners = np.append(self._owners, np.full(is_new.sum(), owner))
            self._rows = np.append(self._rows, rows[is_new])
            self._guesses = np.append(self._guesses, self._sign * scores[is_new])
            self._is_unread = np.append(self._is_unread, is_new[is_new])


def _score(columns: Sequence[Vectors], rows: Rows, bounds: Rows, query: Floats, metric: Metric) -> Floats:
    """Return the exact scores of rows, of which column i has `bounds[i]:bounds[i + 1]`. The reads overlap."""
    parts, step = [], max(1, 4 * BLOCK_FLOATS // len(query))
    for first in range(0, len(rows), step):
        spans = zip(columns, pairwise(bounds.clip(first, first + step).tolist()), strict=True)
        reads = [(column, rows[start:stop]) for column, (start, stop) in spans if start < stop]
        map_gathering_misses(lambda read: read[0].prefetch(read[1]), reads)
        vectors = Vectors(np.concatenate([column.take(some) for column, some in reads]))
        parts.append(score_all(vectors, query, metric, np.arange(len(vectors))))
    worst = -np.inf if metric.larger_is_better else np.inf
    return np.nan_to_num(np.concatenate(parts), nan=worst, posinf=np.inf, neginf=-np.inf)
