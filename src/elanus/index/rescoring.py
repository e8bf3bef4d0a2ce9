"""Rescoring across segments, for vectors that are on disk or in the object store while their codes are in memory.

Rescoring each segment's candidates would read vectors in proportion to the number of segments. Instead, each segment
only estimates scores from its codes (`Estimator`), and one collector reads the candidates that can be in the overall
top k. How far an estimate may be off is measured on the rows read so far, so poor codes cost reads instead of recall.

For each query, the collector first reads the candidates with the best estimates. It then reads every candidate whose
estimate, plus the largest error seen, reaches the k-th best exact score, and repeats until none is left. If a segment's
last candidate comes close to that score, the segment is asked for more candidates. A range search's radius
stands in for the k-th best score as long as that is worse.

Where each vector costs a request to the object store, fewer are read. Far segments are not checked. With a
`range_filter`, the first rows are those around its boundary, and rows that are clearly too near are skipped. A grouped
search takes upper bounds instead (`QueryRescorer.bound`), and rescores only the rows that can enter its groups.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np

from elanus.base.cache_miss import map_gathering_misses
from elanus.base.limits import KIB, MIB
from elanus.index.calibrate import RANKS
from elanus.index.contract import BestRows, Bools, Floats, RowMask, Rows
from elanus.index.known_scores import KnownScores, score_rows
from elanus.index.plans import Estimator, IndexPlanner, VectorSearch, VectorSearchPlan, find_margin
from elanus.index.range_plans import RANGE_FACTORS, scan_range
from elanus.index.scan.brute_force import best_of
from elanus.index.vectors import SPARSE_SHARE, Vectors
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
CHECKED_SEGMENTS_MIN: Final = 8
"""The first round reads the best candidate of this many nearest segments, in case their codes are worse."""
USUAL_MARGIN_FACTOR: Final = 1.5
"""It does so for any segment whose codes have a margin above this multiple of the median, too."""
UNCHECKED_ERROR_FACTOR: Final = 1.5
"""Any other segment's best candidate is read if this multiple of the largest error so far could make it a hit."""
TOO_NEAR_ERROR_FACTOR: Final = 3
"""A row is not read if its estimate is better than the `range_filter` by over this multiple of the largest error."""
BEYOND_RANGE_ERROR_FACTOR: Final = 1.5
"""With a `range_filter`, a row is read if this multiple of the largest error could make it a hit.

The hits then lie close together among many rows, and a row that one page misses is in no later one.
"""
BOUND_ERROR_FACTOR: Final = 1.5
"""An upper bound exceeds its estimate by this multiple of the largest error, since that is of few rows."""
BOUNDED_ROWS_FACTOR: Final = 1.25
"""The multiple of k whose estimates set the cutoff of upper bounds. It lies below the exact k-th best score."""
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
    already. `mask` has the passing rows, and `margin` is that of the codes (`plans.find_margin`). A row's location
    in `KnownScores` is `first_location | row`.
    """

    column: Vectors
    best: BestRows
    depth: int = 0
    search_deeper: Callable[[VectorSearch, int | None], BestRows | None] | None = None
    mask: RowMask | None = None
    margin: float = math.nan
    first_location: int = 0

    @classmethod
    def of(
        cls, estimator: Estimator, best: BestRows, request: VectorSearch, mask: RowMask | None, first_location: int = 0
    ) -> EstimatedRows:
        """Wrap `best`, the candidates that `estimator` found for `request` among the rows in `mask`."""
        passing = len(estimator.stored) if mask is None else mask.count

        def search_deeper(query: VectorSearch, depth: int | None) -> BestRows | None:
            return estimator.search_deeper(mask, query.with_params(request.params), depth)

        margin = find_margin(estimator)
        if best.rows.shape[1] >= passing:
            return cls(estimator.stored, best, margin=margin, first_location=first_location)
        return cls(estimator.stored, best, request.k, search_deeper, mask, margin, first_location)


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
    estimates: Sequence[EstimatedRows],
    queries: Floats,
    k: int,
    metric: Metric,
    radius: float | None = None,
    range_filter: float | None = None,
    known: KnownScores | None = None,
) -> list[RescoredRows]:
    """Rescore the candidates of several segments, and return each query's overall top k, including any ties.

    `estimates` has one entry per segment. Rows whose score is worse than `radius`, or better than `range_filter`,
    are left out. Pass `known` if vectors must be fetched: it has the read's scores so far, and gets the new ones.
    """

    def rescore(line: int) -> RescoredRows:
        return QueryRescorer(estimates, line, queries[line], k, metric, radius, range_filter, known).run()

    return map_gathering_misses(rescore, range(len(queries)))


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


class QueryRescorer:
    """Rescores one query's candidates from all segments. Use an instance once.

    The query has the number `line` in the `estimates`. See `rescore_queries` for the other arguments. Scores are
    multiplied by `_sign`, so that larger is better.
    """

    def __init__(
        self,
        estimates: Sequence[EstimatedRows],
        line: int,
        query: Floats,
        k: int,
        metric: Metric,
        radius: float | None = None,
        range_filter: float | None = None,
        known: KnownScores | None = None,
    ) -> None:
        self._estimates = estimates
        self._query = query
        self._k = k
        self._metric = metric
        self._known = known
        self._sign = np.float32(1 if metric.larger_is_better else -1)
        self._floor = np.float32(-np.inf if radius is None else self._sign * radius)
        """The worst score that a hit may have."""
        self._ceiling = None if range_filter is None else np.float32(self._sign * range_filter)
        """The best score that a hit may have."""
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
        self._read = np.empty(0, np.int64)
        """The positions of the candidates that have `_exact` scores."""
        self._exact = np.empty(0, np.float32)
        self.error = np.float32(0)
        """The bound on the difference between an estimate and its exact score."""

    def run(self) -> RescoredRows:
        """Return the top k with exact scores, and the rows that tie with the k-th."""
        if self._ceiling is not None:
            return self._run_below(self._ceiling)
        k = self._k
        self._deepen(self._find_cutoff(np.sort(self._guesses)))
        first_count = _count_first_rows(min(k, int(np.count_nonzero(~(self._guesses < self._floor)))))
        is_due = np.zeros(len(self._rows), np.bool_)
        is_due[np.argsort(-self._guesses)[:first_count]] = True
        # Each column's best candidate is read too, in case its codes are worse than the others'.
        is_checked = self._mark_checked()
        is_due[self._firsts[is_checked]] = True
        cutoff = np.float32(0)
        while self._read_due(is_due):
            ascending = np.sort(self._exact)
            cutoff = self._find_cutoff(ascending)
            with np.errstate(invalid="ignore"):  # Scores that overflowed rule nothing out.
                bias = self._measure_errors(ascending)
                has_copies = bool(np.count_nonzero(self._exact == cutoff) > FIRST_ROWS_MIN)
                self._deepen(cutoff - bias - DEEPENING_ERROR_SHARE * self.error, has_copies=has_copies)
                is_due = ~(self._guesses + self.error < cutoff)
                if not is_checked.all():
                    is_due[self._firsts] = ~(self._guesses[self._firsts] + self._bound_unchecked() < cutoff)
        return self._take(self._exact >= cutoff)

    def bound(self, error: np.float32) -> RescoredRows:
        """Return every row that may be among the best `BOUNDED_ROWS_FACTOR * k`, without reading a vector.

        A row without a known score gets an upper bound: its estimate plus a multiple of `self.error`, which is at least
        `error`.
        """
        assert self._known is not None
        while True:
            is_known, exact = self._known.find(self._query, self._locate(self._owners, self._rows))
            exact *= self._sign
            with np.errstate(invalid="ignore"):
                self.error = np.abs(exact - self._guesses)[is_known].max(initial=error)
            if not np.isfinite(self.error):  # Scores that overflowed rule nothing out.
                rescored = self.run()
                self.error = np.float32(np.inf)
                return rescored
            likely = np.sort(np.where(is_known, exact, self._guesses))
            cutoff = likely[-math.ceil(BOUNDED_ROWS_FACTOR * self._k) :][0]
            if not self._deepen(cutoff - DEEPENING_ERROR_SHARE * self.error):
                break
        bounds = np.where(is_known, exact, self._guesses + BOUND_ERROR_FACTOR * self.error)
        is_kept = ~(bounds < cutoff) & (self._rows >= 0)
        return RescoredRows(self._owners[is_kept], self._rows[is_kept], self._sign * bounds[is_kept])

    def _run_below(self, ceiling: np.float32) -> RescoredRows:
        """Return the top k of the rows that score at most `ceiling`. The errors are measured around that score."""
        while self._deepen_below(ceiling, self._guess_cutoff(ceiling)):
            pass
        distances = np.abs(self._guesses - ceiling)
        order = np.argsort(distances)
        is_due = np.zeros(len(self._rows), np.bool_)
        is_due[order[:FIRST_ROWS_MIN]] = True
        for owner, is_coarse in enumerate(self._margins > self._usual_margin):
            is_due[order[self._owners[order] == owner][: FIRST_ROWS_MIN if is_coarse else 1]] = True
        while self._read_due(is_due):
            with np.errstate(invalid="ignore"):
                self._measure_errors(np.sort(self._exact))
                margin = BEYOND_RANGE_ERROR_FACTOR * self.error
                while self._deepen_below(ceiling, self._guess_cutoff(ceiling) - margin):
                    pass
                is_too_far = self._guesses + margin < self._guess_cutoff(ceiling)
                is_too_near = self._guesses - TOO_NEAR_ERROR_FACTOR * self.error > ceiling
                is_due = ~(is_too_far | is_too_near)
        return self._take((self._exact >= self._guess_cutoff(ceiling)) & (self._exact <= ceiling))

    def _guess_cutoff(self, ceiling: np.float32) -> np.float32:
        """Return the k-th best score up to `ceiling`, by the estimates of the rows that are not read yet."""
        scores = np.concatenate((self._exact, self._guesses[self._is_unread]))
        ascending = np.sort(scores[scores <= ceiling])
        return self._floor if len(ascending) < self._k else self._find_cutoff(ascending)

    def _mark_checked(self) -> Bools:
        """Return the segments whose best candidate the first round reads.

        It skips those that are far from the query, if that saves a request and their codes are not unusually poor.
        """
        if len(self._estimates) <= CHECKED_SEGMENTS_MIN or self._known is None:
            return np.ones(len(self._estimates), np.bool_)
        is_local = np.array([estimated.column.is_local for estimated in self._estimates])
        is_checked: Bools = is_local | ~(self._margins <= self._usual_margin)
        is_checked[np.argsort(-self._guesses[self._firsts])[:CHECKED_SEGMENTS_MIN]] = True
        return is_checked

    def _bound_unchecked(self) -> Floats:
        """Return a bound on the error of each segment's best candidate, for the segments of which no row was read.

        It is larger for codes that are coarser than all whose errors were measured.
        """
        margins = self._margins
        measured = margins[self._owners[self._read]]
        largest = measured.max(initial=0, where=np.isfinite(measured))
        with np.errstate(divide="ignore"):
            return np.asarray(UNCHECKED_ERROR_FACTOR * self.error * np.fmax(1, margins / largest), np.float32)

    @cached_property
    def _margins(self) -> Floats:
        return np.array([estimated.margin for estimated in self._estimates], np.float32)

    @property
    def _usual_margin(self) -> float:
        """The margin above which a segment's codes are unusually poor."""
        measured = self._margins[np.isfinite(self._margins)]
        return USUAL_MARGIN_FACTOR * float(np.median(measured)) if len(measured) else 0.0

    def _measure_errors(self, ascending: Floats) -> np.float32:
        """Update `error` from the rows read so far, whose sorted scores are `ascending`. Return the estimates' bias."""
        errors = self._exact - self._guesses[self._read]
        self.error = np.abs(errors).max()
        bias = np.float32(max(errors.sum() / len(errors), 0))
        if _measure_spread(ascending, self._k) < max(NEAR_COPY_ERROR_SHARE * self.error, NEAR_COPY_BIAS_SHARE * bias):
            self.error *= NEAR_COPY_ERROR_FACTOR
        return bias

    def _find_cutoff(self, ascending: Floats) -> np.float32:
        """Return the score that a further row must reach to be among the best k of these."""
        if len(ascending) < self._k and self._floor > -np.inf:
            return self._floor
        return np.float32(np.maximum(ascending[-self._k :][0], self._floor))

    def _read_due(self, is_due: Bools) -> bool:
        """Compute the exact scores of those of these candidates that have none. Return whether there were any."""
        due = np.flatnonzero(is_due & self._is_unread)
        if not len(due):
            return False
        due = due[self._owners[due].argsort(kind="stable")]
        self._is_unread[due] = False
        columns = [estimated.column for estimated in self._estimates]
        owners, rows = self._owners[due], self._rows[due]
        if self._known is None:
            scores = score_rows(columns, owners, rows, self._query, self._metric)
        else:
            scores = self._known.score(columns, owners, rows, self._locate(owners, rows), self._query, self._metric)
        self._read = np.concatenate((self._read, due))
        self._exact = np.concatenate((self._exact, self._sign * scores))
        return True

    def _locate(self, owners: Rows, rows: Rows) -> Rows:
        return np.asarray(np.array([estimated.first_location for estimated in self._estimates])[owners] | rows)

    def _take(self, is_hit: Bools) -> RescoredRows:
        hits = self._read[is_hit]
        return RescoredRows(self._owners[hits], self._rows[hits], self._sign * self._exact[is_hit])

    def _deepen(self, threshold: np.float32, *, has_copies: bool = False) -> bool:
        """Fetch more candidates from each segment whose unseen rows may have a quantized score >= `threshold`.

        There is a limit on the candidates per segment. A segment that reaches it is normally searched without
        quantization. That is skipped with `has_copies`, which means that many rows tie with the k-th best: duplicates
        have then filled the candidates, and the quantized scores are not at fault. Return whether any was searched.
        """
        k = self._k
        owners = np.flatnonzero(self._frontiers >= threshold).tolist()
        for owner in owners:
            depth = self._depths[owner]
            depth = self._depths[owner] = k if depth < k else DEPTH_GROWTH * max(depth, RANKS[0])
            have_codes_failed = depth > min(DEPTH_FACTOR_MAX * max(k, RANKS[0]), DEPTH_MAX)
            self._frontiers[owner] = np.nan
            if not (have_codes_failed and has_copies):
                request = VectorSearch(self._query[None], k, self._metric)
                self._add_candidates(owner, request, None if have_codes_failed else depth)
        return bool(owners)

    def _deepen_below(self, ceiling: np.float32, threshold: np.float32) -> bool:
        """Like `_deepen`, if the rows above `ceiling` are no hits.

        A walk misses rows mostly near the end of its result, where these hits are. So once many rows are too near, the
        codes are scanned instead. A segment that reaches the limit has its vectors scanned for the range.
        """
        k = self._k
        rank = k + int(np.count_nonzero(self._guesses > ceiling))
        is_scan = rank > RANGE_FACTORS[0] * k
        is_open = self._frontiers >= threshold
        if rank > k:
            is_open |= ~np.isnan(self._frontiers) & (np.array(self._depths) < rank)
        owners = np.flatnonzero(is_open).tolist()
        for owner in owners:
            depth = self._depths[owner] = max(RANGE_FACTORS[0] * rank, DEPTH_GROWTH * self._depths[owner])
            self._frontiers[owner] = np.nan
            if depth <= min(DEPTH_FACTOR_MAX * max(rank, RANKS[0]), DEPTH_MAX):
                self._add_candidates(owner, VectorSearch(self._query[None], k, self._metric, is_exact=is_scan), depth)
            elif self._estimates[owner].search_deeper is not None:
                bounds = {"radius": float(self._sign * self._floor), "range_filter": float(self._sign * ceiling)}
                estimated = self._estimates[owner]
                request = VectorSearch(self._query[None], k, self._metric, bounds)
                self._append(owner, scan_range(IndexPlanner(estimated.column), estimated.mask, request))
        return bool(owners)

    def _add_candidates(self, owner: int, request: VectorSearch, depth: int | None) -> None:
        search_deeper = self._estimates[owner].search_deeper
        deeper = None if search_deeper is None else search_deeper(request, depth)
        if deeper is not None and self._append(owner, deeper) and depth is not None:
            self._frontiers[owner] = self._sign * deeper.scores[0, -1]

    def _append(self, owner: int, found: BestRows) -> bool:
        """Add a segment's new rows to the candidates. Return whether there were any."""
        (scores,), (rows,) = found
        is_new = (rows >= 0) & ~np.isin(rows, self._rows[self._owners == owner])
        self._owners = np.append(self._owners, np.full(is_new.sum(), owner))
        self._rows = np.append(self._rows, rows[is_new])
        self._guesses = np.append(self._guesses, self._sign * scores[is_new])
        self._is_unread = np.append(self._is_unread, is_new[is_new])
        return bool(is_new.any())
