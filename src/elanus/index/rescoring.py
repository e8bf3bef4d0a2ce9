"""Rescoring across segments, for vectors that are on disk or in the object store while their codes are in memory.

Rescoring each segment's candidates would read vectors in proportion to the number of segments. Instead, each segment
only estimates scores from its codes (`Estimator`), and one collector reads the candidates that can be in the overall
top k. How far an estimate may be off is measured on the rows read so far, so poor codes cost reads instead of recall.

For each query, the collector first reads the candidates with the best estimates. It then reads every candidate whose
estimate, plus the largest error seen, reaches the k-th best exact score, and repeats until none is left. If a segment's
last candidate comes close to that score, the segment is asked for more candidates. A range search's radius
stands in for the k-th best score as long as that is worse.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np

from elanus.base.cache_miss import map_gathering_misses
from elanus.base.limits import KIB, MIB
from elanus.index.calibrate import RANKS
from elanus.index.contract import BestRows, Floats, RowMask, Rows
from elanus.index.plans import Estimator, IndexPlanner, VectorSearch, VectorSearchPlan
from elanus.index.scan.brute_force import SPARSE_SHARE, best_of, score_all
from elanus.index.vectors import BLOCK_FLOATS, Vectors
from elanus.model.types import Metric

READ_ROW_US: Final = 20.0
"""The cost of reading one vector from a solid-state disk, among many concurrent reads, in microseconds."""
FIRST_ROWS_PER_HIT: Final = 2
"""The number of candidates per requested hit that the first round of rescoring reads."""
FIRST_ROWS_MIN: Final = 32
"""The fewest candidates per query that the first round of rescoring reads.

Rescoring bounds the error of quantized scores by the largest error among the rows read so far. With this many rows,
later ones rarely exceed that bound.
"""
DEEPENING_ERROR_SHARE: Final = 0.5
"""A margin that decides when rescoring fetches more candidates from a segment.

It does so if even the segment's worst candidate scores within the margin of the k-th best exact score. The margin is
this fraction of the largest difference seen so far between a quantized and an exact score.
"""
NEAR_COPY_ERROR_SHARE: Final = 1 / 16
"""A threshold by which rescoring detects that a query's best candidates are near-duplicates of each other.

They are if their exact scores differ by less than this fraction of the largest quantization error so far. That error is
the difference between a row's quantized score and its exact score.
"""
NEAR_COPY_BIAS_SHARE: Final = 1 / 2
"""A threshold by which rescoring detects that a query's best candidates are near-duplicates of each other.

They are if their exact scores differ by less than this fraction of the quantization bias. The bias is the mean amount
by which the quantized scores were worse than the exact ones.
"""
NEAR_COPY_ERROR_FACTOR: Final = 3
"""The factor by which rescoring widens its bound on quantization errors when the candidates are near-duplicates.

The quantized scores of such rows differ only by their errors. So the rows not yet rescored, which rank last, have
larger errors than any row rescored so far.
"""
DEPTH_GROWTH: Final = 3
"""The factor by which the k requested from a segment grows each time that rescoring needs more candidates."""
DEPTH_FACTOR_MAX: Final = 27
"""A top-k search asks a segment's quantized index for at most `DEPTH_FACTOR_MAX * max(k, 10)` nearest rows.

If rescoring needs more, the quantized scores are too inaccurate, and the segment is searched without them.
"""
DEPTH_MAX: Final = 50_000
"""The largest k that rescoring requests from one segment's quantized index, whatever the k of the search.

If a query needs more, the quantized scores are too inaccurate, and the segment is searched without them.
"""
DIRECT_BYTES_MAX: Final = 2 * MIB
"""The most bytes of one segment's passing vectors that are fetched directly, without estimates."""
DIRECT_BYTES_FACTOR: Final = 3
"""More are fetched directly if rescoring would fetch one in this many of their blocks, as for a large k or a batch."""
CODE_BYTES_PER_REQUEST: Final = 512 * KIB
"""Fetching this many bytes of codes counts as one request, since it takes as long as a request for one vector."""


class EstimatedRows(NamedTuple):
    """The candidates that one segment's quantized index found for each query, before they get exact scores.

    `best` has their row numbers and approximate scores. `depth` is the k that they were fetched for. `column` has the
    raw vectors. `search_deeper` fetches more candidates, and is None if every row that passes the filter is one
    already.
    """

    column: Vectors
    best: BestRows
    depth: int = 0
    search_deeper: Callable[[VectorSearch, int | None], BestRows | None] | None = None

    @classmethod
    def of(cls, estimator: Estimator, best: BestRows, request: VectorSearch, mask: RowMask | None) -> EstimatedRows:
        """Wrap `best`, the candidates that `estimator` found for `request` among the rows in `mask`."""
        passing = len(estimator.stored) if mask is None else mask.count
        if best.rows.shape[1] >= passing:
            return cls(estimator.stored, best)

        def search_deeper(query: VectorSearch, depth: int | None) -> BestRows | None:
            return estimator.search_deeper(mask, query.with_params(request.params), depth)

        return cls(estimator.stored, best, request.k, search_deeper)


class RescoredRows(NamedTuple):
    """One query's hits from several segments, with exact scores, in no order.

    `owners` gives, for each hit, the position of its segment in the list of segments that were rescored.
    """

    owners: Rows
    rows: Rows
    scores: Floats


class RescoringPlanner(IndexPlanner):
    """Plans searches that estimate scores from codes, and then read the vectors of a few rows.

    `absent_code_bytes` is how much of the codes the first estimate must fetch.
    """

    vectors: Vectors
    needs_estimates = True

    def __init__(self, vectors: Vectors, estimator: Estimator, absent_code_bytes: int = 0) -> None:
        self.vectors = vectors
        self._estimator = estimator
        self._absent_code_bytes = absent_code_bytes

    def estimator(self) -> Estimator | None:
        return self._estimator

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        passing = len(self.vectors) if mask is None else mask.count
        if passing <= request.k or self.prefers_direct_fetch(request, mask, 1):
            return None
        return plan_rescored(self._estimator, request, mask)

    def prefers_direct_fetch(self, request: VectorSearch, mask: RowMask | None, segment_count: int) -> bool:
        vectors = self.vectors
        if vectors.is_local:
            return False
        listed = mask if mask is not None and mask.count < SPARSE_SHARE * mask.row_count else None  # Else all are read.
        scanned_count = len(vectors) if listed is None else listed.count
        rescored_count = len(request.queries) * _count_first_rows(request.k) / segment_count
        is_comparable = vectors.fetch_us(scanned_count) <= DIRECT_BYTES_FACTOR * vectors.fetch_us(rescored_count)
        may_be_small = listed is not None and scanned_count * vectors.dimension <= DIRECT_BYTES_MAX
        if not (is_comparable or may_be_small):
            return False
        direct = vectors.measure_fetch(np.arange(scanned_count) if listed is None else listed.rows)
        estimated_requests = rescored_count + self._absent_code_bytes / CODE_BYTES_PER_REQUEST
        return direct.request_count <= estimated_requests and (is_comparable or direct.size_bytes <= DIRECT_BYTES_MAX)


def plan_rescored(estimator: Estimator, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
    """Plan a top-k search of a single column that finds candidates by quantized scores and then rescores them."""
    estimate = estimator.plan(request, mask)

    def run(search: VectorSearch) -> BestRows:
        estimated = EstimatedRows.of(estimator, estimate.run(search), search, mask)
        rescored = rescore_queries([estimated], search.queries, search.k, search.metric)
        results = [best_of(query_rows.scores, query_rows.rows, search.k, search.metric) for query_rows in rescored]
        return BestRows(*map(np.concatenate, zip(*results, strict=True)))

    return VectorSearchPlan(estimate.cost_us + READ_ROW_US * _count_first_rows(request.k) * len(request.queries), run)


def rescore_queries(
    estimates: Sequence[EstimatedRows], queries: Floats, k: int, metric: Metric, radius: float | None = None
) -> list[RescoredRows]:
    """Rescore the candidates of several segments, and return each query's overall top k, including any ties.

    `estimates` has one entry per segment. Rows whose score is worse than `radius` are left out.
    """
    return map_gathering_misses(
        lambda line: _QueryRescorer(estimates, line, queries[line], k, metric, radius).run(), range(len(queries))
    )


def _count_first_rows(k: int) -> int:
    return max(FIRST_ROWS_MIN, math.ceil(FIRST_ROWS_PER_HIT * k))


def _measure_spread(ascending: Floats, k: int) -> float:
    """Return how far apart a query's best exact scores lie. A small value means that the rows are near-duplicates.

    `ascending` has the scores, best last. The result is infinite if there are too few of them.
    """
    # Compare the k-th best score with the n-th best, where n is the number of candidates that the first round of
    # rescoring reads. A k below 10 counts as 10.
    best_count = max(k, RANKS[0])
    following = ascending[-_count_first_rows(k) : 1 - best_count]
    if 2 * len(following) > best_count:
        return float(following[-1] - following[0])
    return math.inf


class _QueryRescorer:
    """Rescores one query's candidates from all segments. Scores are multiplied by `_sign`, so that larger is better."""

    def __init__(
        self, estimates: Sequence[EstimatedRows], line: int, query: Floats, k: int, metric: Metric, radius: float | None
    ) -> None:
        self._estimates = estimates
        self._query = query
        self._k = k
        self._metric = metric
        self._sign = np.float32(1 if metric.larger_is_better else -1)
        self._floor = np.float32(-np.inf if radius is None else self._sign * radius)
        """The worst score that a hit may have."""
        widths = np.array([estimated.best.rows.shape[1] for estimated in estimates])
        ends = widths.cumsum()
        self._owners = np.arange(len(estimates)).repeat(widths)
        self._rows = np.concatenate([estimated.best.rows[line] for estimated in estimates])
        self._guesses = self._sign * np.concatenate([estimated.best.scores[line] for estimated in estimates])
        self._is_unread = self._rows >= 0
        self._guesses[~self._is_unread] = -np.inf
        self._firsts = ends - widths
        self._frontiers = self._guesses[ends - 1]
        """For each segment, the best quantized score that a row outside its candidates can have."""
        self._depths = [estimated.depth for estimated in estimates]

    def run(self) -> RescoredRows:
        k = self._k
        self._deepen(self._find_cutoff(np.sort(self._guesses)))
        first_count = _count_first_rows(min(k, int(np.count_nonzero(~(self._guesses < self._floor)))))
        # Each column's best candidate is read too, in case its codes are worse than the others'.
        is_due = np.zeros(len(self._rows), np.bool_)
        is_due[np.argsort(-self._guesses)[:first_count]] = is_due[self._firsts] = True
        read = np.empty(0, np.int64)
        exact = np.empty(0, np.float32)
        cutoff = np.float32(0)
        while len(due := np.flatnonzero(is_due & self._is_unread)):
            due = due[self._owners[due].argsort(kind="stable")]
            read = np.concatenate((read, due))
            exact = np.concatenate((exact, self._read(due)))
            ascending = np.sort(exact)
            cutoff = self._find_cutoff(ascending)
            with np.errstate(invalid="ignore"):  # Scores that overflowed rule nothing out.
                errors = exact - self._guesses[read]
                error = np.abs(errors).max()
                bias = max(errors.sum() / len(errors), 0)
                if _measure_spread(ascending, k) < max(NEAR_COPY_ERROR_SHARE * error, NEAR_COPY_BIAS_SHARE * bias):
                    error *= NEAR_COPY_ERROR_FACTOR
                has_copies = bool(np.count_nonzero(exact == cutoff) > FIRST_ROWS_MIN)
                self._deepen(cutoff - bias - DEEPENING_ERROR_SHARE * error, has_copies=has_copies)
                is_due = ~(self._guesses + error < cutoff)
        is_best = exact >= cutoff
        return RescoredRows(self._owners[read[is_best]], self._rows[read[is_best]], self._sign * exact[is_best])

    def _find_cutoff(self, ascending: Floats) -> np.float32:
        """Return the score that a further row must reach to be among the best k of these."""
        if len(ascending) < self._k and self._floor > -np.inf:
            return self._floor
        return np.float32(np.maximum(ascending[-self._k :][0], self._floor))

    def _read(self, due: Rows) -> Floats:
        """Return the exact scores of the candidates at the positions `due`, which must be sorted by segment."""
        self._is_unread[due] = False
        columns = [estimated.column for estimated in self._estimates]
        bounds = self._owners[due].searchsorted(np.arange(len(columns) + 1))
        return self._sign * _score(columns, self._rows[due], bounds, self._query, self._metric)

    def _deepen(self, threshold: np.float32, *, has_copies: bool = False) -> None:
        """Fetch more candidates from each segment whose unseen rows may have a quantized score >= `threshold`.

        There is a limit on the candidates per segment. A segment that reaches it is normally searched without
        quantization. That is skipped with `has_copies`, which means that many rows tie with the k-th best: duplicates
        have then filled the candidates, and the quantized scores are not at fault.
        """
        k = self._k
        for owner in np.flatnonzero(self._frontiers >= threshold).tolist():
            search_deeper = self._estimates[owner].search_deeper
            depth = self._depths[owner]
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
    """Return the exact scores of `rows`, where `rows[bounds[i]:bounds[i + 1]]` belong to `columns[i]`.

    The rows are prefetched together, so that their disk reads run concurrently.
    """
    parts = []
    step = max(1, 4 * BLOCK_FLOATS // len(query))
    for first in range(0, len(rows), step):
        spans = zip(columns, pairwise(bounds.clip(first, first + step).tolist()), strict=True)
        reads = [(column, rows[start:stop]) for column, (start, stop) in spans if start < stop]
        map_gathering_misses(lambda read: read[0].prefetch(read[1]), reads)
        vectors = Vectors(np.concatenate([column.take(column_rows) for column, column_rows in reads]))
        parts.append(score_all(vectors, query, metric, np.arange(len(vectors))))
    worst = -np.inf if metric.larger_is_better else np.inf
    return np.nan_to_num(np.concatenate(parts), nan=worst, posinf=np.inf, neginf=-np.inf)
