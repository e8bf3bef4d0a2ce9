"""Build-time recall calibration: measures the search parameters that an index needs on its own data.

Recall at a given `ef` or `nprobe` depends on the data: clustered embeddings reach 0.99 where uniform noise reaches 0.5.
A search that guarantees recall under a filter has to know which case it is in. So every build searches sample queries
with increasing `ef` or `nprobe` (the "effort") until recall@`rank` reaches `RECALL`, and stores these calibration
points in the index file.

Real queries are not available, so several synthetic kinds are used and the hardest counts:

- *Leave-one-out* queries are stored rows whose own hit is ignored. They fall among IVF lists as real queries do, but a
  graph leads straight to them.
- *Perturbed* queries are rows moved by the distance to their nearest neighbour, in a random direction with the data's
  covariance, so that no edge leads to them. On Gaussian data they are as hard as real queries, and on embeddings
  somewhat harder. Near-duplicates do not count as neighbours, since a real query is not one of them.
- *Centred* queries are perturbed ones without the rows' common offset (`offset_of`), as signed weights of positive
  features are. Only an inner product has them.

Queries that are unlike all of these are left to a walk's slack (`graphs.slack`) and to `nodes.proxy.recall`, which
measures real ones.

A quantized index ranks rows only approximately. For it the build also measures how many top candidates by quantized
score contain the true `rank` nearest rows. If even the largest of `WIDTH_FACTORS` is not enough, the point records that
the index cannot guarantee recall.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Final, TypeAlias

import numpy as np

from elanus.base.runtime.core_reservation import LONG_WORK
from elanus.base.runtime.thread_pools import run_in_threads
from elanus.index.contract import BestRows, Bools, Effort, Floats, RowMask, Rows
from elanus.index.duplicates import find_originals
from elanus.index.scan.brute_force import score_all, search_exact
from elanus.index.scan.faiss_kernels import thread_limit, threads_set
from elanus.index.vectors import Vectors, normalize, prepare
from elanus.model.types import Metric

POINTS_VERSION: Final = 2
"""The file format version (`contract.IndexType.file_version`) of all index types that store calibration points.

Increasing it has every index rebuilt. A better measurement needs no new version: older files keep their points.
"""
RECALL: Final = 0.95
"""The recall guaranteed for filtered searches."""
WIDTH_RECALL: Final = 0.99
"""The recall that the candidates must have at full effort, so that a lower effort can still reach `RECALL`."""
WIDTH_RECALL_MIN: Final = 0.98
"""The minimum acceptable recall at the largest candidate count."""
RANKS: Final = (10, 30, 100)
WIDTH_FACTORS: Final = (1, 1.5, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64)
WIDTHS_TRIED: Final = (3, 6, 12)
"""Indexes into `WIDTH_FACTORS`: the largest factor of the first attempt and of each retry."""
SCAN_EFFORT_SHARE: Final = 0.25
"""A graph search whose candidate list holds more than this share of the rows is slower than a scan, and not tried."""
REACHED_SHARE: Final = 0.99
"""The share of the true rows whose lists are searched to measure an IVF index's candidates."""
SAMPLE_QUERIES: Final = 128
"""Number of sample queries of each kind."""
SPOT_CHECK_QUERIES: Final = 16
SPOT_CHECK_RATIO_MAX: Final = 1.5
"""How far a spot check may differ from the points that it confirms. So few queries overestimate them by about 1.2."""
SPREAD_ROWS: Final = 1024
"""The rows that estimate the data's mean and covariance."""
SAMPLE_SEED: Final = 1905
DUPLICATE_SQUARE_SHARE: Final = 0.1
"""A neighbour is a near-duplicate if its squared distance is below this share of that of the last of `RANKS`."""
OFFSET_SQUARE_SHARE: Final = 0.05
"""An offset matters if its square exceeds this share of the rows' total variance."""
NORM_SQUARE_RATIO: Final = 1.05
"""Rows count as normalized if the outer deciles of their squared norms are within this ratio."""
TIE_TOLERANCE: Final = 2e-6
"""Scores that differ by less than this share are tied: two kernels may round them in either order."""


Search: TypeAlias = Callable[[np.ndarray, int, int], BestRows]
"""`search(queries, k, effort)`."""


@dataclass(frozen=True)
class Sample:
    """Calibration queries and their ground truth.

    `queries` has shape (q, ...). `own` (q,) is the stored row that each query equals, or -1. `truths` maps a rank to
    each query's true nearest rows excluding its own, with shape (q, rank). `kinds` (q,) numbers the kinds of queries;
    None: those with and those without a row of their own.
    """

    queries: np.ndarray
    own: Rows
    truths: Mapping[int, Rows]
    kinds: Rows | None = None

    def locate_truth(self, found: Rows, rank: int) -> Rows:
        """Return the positions (q, rank) of the true rows within `found` (q, width); `width` for a missing row."""
        return _ranks_of_truth(found, self.truths[rank])

    def bound_recall(self, is_found: Bools, ignored_share: float = 0.0, errors: int = 1) -> float:
        """Return the recall of the hardest kind of query, minus `errors` standard errors. `is_found` is (q, rank).

        If a few queries miss everything, as with IVF, the sample is less certain than if all queries miss a little.
        The `ignored_share` of each kind's queries with the lowest recall are left out.
        """
        kinds, recalls = self.own < 0 if self.kinds is None else self.kinds, is_found.mean(axis=1)
        groups = [np.sort(recalls[kinds == kind]) for kind in np.unique(kinds)]
        groups = [group[int(ignored_share * len(group)) :] for group in groups]
        return min(float(group.mean() - errors * group.std() / math.sqrt(len(group))) for group in groups)


@dataclass(frozen=True, kw_only=True)
class _DenseSample(Sample):
    """A sample in which a row counts as true if it ties with one. `scores` are those of the nearest rows."""

    column: Vectors
    metric: Metric
    scores: Floats

    def locate_truth(self, found: Rows, rank: int) -> Rows:
        positions, sign = super().locate_truth(found, rank), 1 if self.metric.larger_is_better else -1
        last = sign * self.scores[:, rank - 1]
        least = last - TIE_TOLERANCE * np.abs(last)
        for line in np.flatnonzero(sign * self.scores[:, rank] >= least):
            present = np.flatnonzero(found[line] >= 0)
            scores = score_all(self.column, self.queries[line], self.metric, found[line, present])
            good = present[sign * scores >= least[line]][:rank]
            positions[line] = np.pad(good, (0, rank - len(good)), constant_values=found.shape[1])
        return positions


def build_sample(
    queries: np.ndarray, own: Rows, search: Callable[[np.ndarray, int], BestRows], row_count: int
) -> Sample:
    """Compute the ground truth for these queries. `search(queries, k)` must be exact."""
    ranks = [rank for rank in RANKS if rank < row_count]
    if not ranks:
        return Sample(queries, own, {})
    truth = without_own_row(search(queries, ranks[-1] + 1).rows, own)
    return Sample(queries, own, {rank: truth[:, :rank] for rank in ranks})


def without_own_row(found: Rows, own: Rows) -> Rows:
    """Remove `own` from each line of `found` (q, n + 1), or the last entry if it is absent. Returns shape (q, n)."""
    rest: Rows = found[_is_other_row(found, own)].reshape(len(found), -1)
    return rest


def _is_other_row(found: Rows, own: Rows) -> Bools:
    is_own = (found == own[:, None]) & (own >= 0)[:, None]
    is_own[~is_own.any(axis=1), -1] = True
    return np.asarray(~is_own)


def recall(found: Rows, truth: Rows) -> float:
    """Return the fraction of the true rows (q, k) that appear in `found` (q, any), ignoring padding."""
    real = truth >= 0
    target = int(real.sum())
    return 1.0 if target == 0 else int((_ranks_of_truth(found, truth) < found.shape[1])[real].sum()) / target


def _ranks_of_truth(found: Rows, truth: Rows) -> Rows:
    """Return the rank of each true row within `found`, or the width of `found` if it is missing."""
    width = found.shape[1]
    stands = np.full(int(max(found.max(initial=0), truth.max(initial=0))) + 2, width, np.int32)
    ranks, out = np.arange(width, dtype=np.int32), np.empty_like(truth)
    for line, rows in enumerate(found):
        stands[rows] = ranks
        out[line] = stands[truth[line]]
        stands[rows] = width
    return out


def sample_rows(count: int, query_count: int = SAMPLE_QUERIES) -> tuple[Rows, Rows]:
    """Return evenly spaced rows, and a distant partner row for each."""
    rows = np.linspace(0, count - 1, min(query_count, count)).astype(np.int64)
    return rows, (rows * 7919 + count // 2) % max(count, 1)


def sample_dense(vectors: Floats, metric: Metric, query_count: int = SAMPLE_QUERIES) -> Sample:
    """Build the synthetic queries for vectors of shape (n, dim), and find their true neighbours."""
    return sample_column(Vectors(vectors), metric, query_count)


def sample_column(
    column: Vectors, metric: Metric, query_count: int, mask: RowMask | None = None, new_start: int = 0
) -> Sample:
    """Like `sample_dense`, for the rows of a column that are in `mask` (None: all).

    With `new_start`, half of the queries derive from the rows before that row number, and half from the others.
    """
    candidates = np.arange(len(column)) if mask is None else mask.rows
    parts = [part for part in np.split(candidates, [candidates.searchsorted(new_start)]) if len(part)] or [candidates]
    rows = np.concatenate([part[sample_rows(len(part), query_count // len(parts))[0]] for part in parts])
    if len(candidates) <= RANKS[0]:
        return Sample(column.take(rows), rows, {})
    rows = rows[np.unique(find_originals(column.take(rows)))]  # A frequent vector would be a frequent, easy query.
    anchors = prepare(column.take(rows), metric)
    spread = column.take(candidates[_draw_positions(len(candidates), SPREAD_ROWS)])
    kinds = [anchors, _perturb(column, mask, anchors, spread, metric)]
    if (offset := offset_of(spread, metric)) is not None:
        kinds.append(kinds[-1] - offset)
    queries = np.concatenate(kinds).astype(np.float32)
    own = np.concatenate((rows, np.full(len(queries) - len(rows), -1)))
    nearest = search_exact(column, queries, RANKS[-1] + 2, metric, mask)
    is_other = _is_other_row(nearest.rows, own)
    scores, truth = nearest.scores[is_other].reshape(len(own), -1), nearest.rows[is_other].reshape(len(own), -1)
    truths = {rank: truth[:, :rank] for rank in RANKS if rank < len(candidates)}
    numbers = np.arange(len(queries)) // len(rows)
    return _DenseSample(queries, own, truths, numbers, column=column, metric=metric, scores=scores)


def offset_of(vectors: Floats, metric: Metric) -> Floats | None:
    """Return the rows' mean (dim,) if it decides which rows have large inner products with each other, else None.

    It does not for normalized rows, which an inner product ranks as a distance does.
    """
    if metric is not Metric.IP or not len(vectors):
        return None
    spread = draw_rows(vectors, SPREAD_ROWS).astype(np.float64)
    mean, squares = spread.mean(axis=0), np.einsum("ij,ij->i", spread, spread)
    (low, high), square = np.quantile(squares, (0.1, 0.9)), float(mean @ mean)
    matters = high > NORM_SQUARE_RATIO * low and square > OFFSET_SQUARE_SHARE * (squares.mean() - square)
    return mean.astype(np.float32) if matters else None


def draw_rows(vectors: Floats, count: int) -> Floats:
    """Return `count` random rows, or all if there are no more. Evenly spaced ones could all be copies of one."""
    return vectors if len(vectors) <= count else vectors[_draw_positions(len(vectors), count)]


def _draw_positions(total: int, count: int) -> Rows:
    if total <= count:
        return np.arange(total)
    return np.sort(np.random.default_rng(SAMPLE_SEED).choice(total, count, replace=False))


def _perturb(column: Vectors, mask: RowMask | None, anchors: Floats, drawn: Floats, metric: Metric) -> Floats:
    """Turn each prepared anchor about the mean of the `drawn` rows, until it has moved as far as its neighbour is."""
    spread = prepare(drawn, metric).astype(np.float64)
    count = min(len(column) if mask is None else mask.count, RANKS[-1] + 1)
    if metric is Metric.COSINE:
        squares = 2 - 2 * search_exact(column, anchors, count, metric, mask).scores
    else:
        squares = search_exact(column, anchors, count, Metric.L2, mask).scores
    neighbours = (squares > DUPLICATE_SQUARE_SHARE * squares[:, -1:]).argmax(axis=1)
    mean = spread.mean(axis=0)
    signs = np.random.default_rng(SAMPLE_SEED).choice(np.array([-1, 1], np.float32), (len(anchors), len(spread)))
    directions = normalize(signs @ normalize((spread - mean).astype(np.float32)))
    centred = anchors - mean
    radii = np.linalg.norm(centred, axis=1)
    moved = np.divide(squares[np.arange(len(anchors)), neighbours], radii**2, out=np.zeros_like(radii), where=radii > 0)
    cosines = np.clip(1 - moved / 2, 0, 1)
    turned = cosines[:, None] * centred + (np.sqrt(1 - cosines**2) * radii)[:, None] * directions
    return np.asarray(mean + turned, np.float32)


def in_threads(search: Search, threads: int) -> Search:
    """Wrap `search` to split its queries across threads. For our own kernels; faiss parallelizes by itself."""

    def shared(queries: np.ndarray, k: int, effort: int) -> BestRows:
        blocks = [block for block in np.array_split(queries, threads) if len(block)]
        responses: list[BestRows | None] = [None] * len(blocks)

        def result(position: int) -> None:
            responses[position] = search(blocks[position], k, effort)

        run_in_threads([partial(result, position) for position in range(len(blocks))])
        found = [one for one in responses if one is not None]
        return BestRows(np.concatenate([one.scores for one in found]), np.concatenate([one.rows for one in found]))

    return shared


def calibrate(
    search: Search,
    sample: Sample,
    ladder: Callable[[int], Sequence[int]],
    coded_rows: int = 0,
    scan_effort: int = 0,
) -> tuple[Effort, ...]:
    """Measure one calibration point per rank.

    `search(queries, k, effort)` searches the index. `ladder(rank)` gives the efforts to try in ascending order. If none
    is enough, the point gets the last one, or a graph's `scan_effort`: its row count, so that the planner scans.
    `coded_rows` is the row count of a quantized index, or 0 if scores are exact.

    If all ranks share one ladder, as with binary IVF, the effort is independent of the number of results. The
    largest rank then runs first and the others reuse its results.
    """
    is_shared = ladder(RANKS[0]) == ladder(RANKS[-1])
    responses: dict[int, Rows] = {}

    def locate(rank: int, k: int, effort: int) -> Rows:
        found = responses.get(effort)
        if found is None or found.shape[1] <= k or not (is_shared or found.shape[1] == k + 1):
            responses[effort] = found = _search_sample(search, sample, k, effort)
        return sample.locate_truth(without_own_row(found[:, : k + 1], sample.own), rank)

    def recall_at(rank: int, k: int, effort: int) -> float:
        return sample.bound_recall(locate(rank, k, effort) < k)

    points = []
    for rank in sorted(sample.truths, reverse=True):
        width = _width(partial(locate, rank), rank, ladder(rank), coded_rows) if coded_rows else rank
        steps = ladder(width)
        if width > coded_rows > 0:
            points.append(Effort(rank, steps[-1], width))
            continue
        if scan_effort:
            steps = [steps[0], *(step for step in steps[1:] if step <= SCAN_EFFORT_SHARE * scan_effort)]
        effort = lowest_sufficient_effort(steps, partial(recall_at, rank, width)) or max(steps[-1], scan_effort)
        points.append(Effort(rank, effort, width if coded_rows else 0))
    return tuple(reversed(points))


def calibrate_probes(search: Search, sample: Sample, probes: Rows, coded_rows: int) -> tuple[Effort, ...]:
    """Calibrate an IVF index like `calibrate`, but with about one search, or with none if its scores are exact.

    `probes` (q, largest rank) is the nprobe from which each query reaches the list of each of its true rows. A row is
    found if its list is reached and it is among the candidates, and fewer lists only move it up among those. The
    last few rows would make the search read nearly all lists, so they are taken to be candidates.
    """
    nprobe_max, points = int(probes.max()), []
    searched = math.ceil(np.quantile(probes, REACHED_SHARE))
    found = np.empty((len(probes), 0), np.int64)

    def locate(rank: int, k: int, _effort: int) -> Rows:
        nonlocal found
        if found.shape[1] < k:
            found = without_own_row(_search_sample(search, sample, k, searched), sample.own)
        return np.where(probes[:, :rank] > searched, 0, sample.locate_truth(found[:, :k], rank))

    def recall_at(is_candidate: Bools, nprobe: int) -> float:
        return sample.bound_recall(is_candidate & (probes[:, : is_candidate.shape[1]] <= nprobe))

    for rank in sorted(sample.truths, reverse=True):
        width = _width(partial(locate, rank), rank, [coded_rows], coded_rows) if coded_rows else 0
        is_candidate = locate(rank, width, 0) < width if 0 < width <= coded_rows else np.ones((len(probes), rank), bool)
        points.append(Effort(rank, bisect_left(range(nprobe_max), RECALL, key=partial(recall_at, is_candidate)), width))
    return tuple(reversed(points))


def reuse_or_calibrate(similar: tuple[Effort, ...], measure: Callable[[int], tuple[Effort, ...]]) -> tuple[Effort, ...]:
    """Return another segment's points if a spot check confirms them, or else measure. `measure` takes a query count."""
    if similar and len(spot := measure(SPOT_CHECK_QUERIES)) == len(similar):
        both = np.array([[(point.value, point.candidates) for point in points] for points in (spot, similar)])
        if (both.max(axis=0) <= SPOT_CHECK_RATIO_MAX * both.min(axis=0)).all():
            return similar
    return measure(SAMPLE_QUERIES)


def _search_sample(search: Search, sample: Sample, k: int, effort: int) -> Rows:
    """Return k + 1 rows for each query, of which one may be its own."""
    with threads_set(LONG_WORK.share(thread_limit())):
        return search(sample.queries, k + 1, effort).rows


def lowest_sufficient_effort(
    steps: Sequence[int], measured: Callable[[int], float], required: float = RECALL
) -> int | None:
    """Return the lowest effort with the `required` recall, interpolated between steps, or None if no step does."""
    before, reached_before = steps[0], 0.0
    for step in steps:
        reached = measured(step)
        if reached >= required:
            share = (required - reached_before) / (reached - reached_before)
            return math.ceil(before * math.pow(step / before, share))
        before, reached_before = step, reached
    return None


def _width(locate: Callable[[int, int], Rows], rank: int, efforts: Sequence[int], row_count: int) -> int:
    """Return how many top candidates by quantized score contain the true rows; above `row_count` if none suffices.

    `locate(k, effort)` gives the true rows' positions among k candidates. A graph's effort is the size of its candidate
    list. So low efforts can test the small widths in a fraction of the time, and are usually conclusive.
    """
    widths = [min(row_count, math.ceil(rank * factor)) for factor in WIDTH_FACTORS]
    last = len(widths) - 1
    for at in WIDTHS_TRIED:
        widest, effort = widths[at], min(row_count, efforts[at * (len(efforts) - 1) // last])
        if effort < widest and at < last:
            continue
        positions = locate(widest, effort)
        enough = (width for width in widths if width <= widest and float((positions < width).mean()) >= WIDTH_RECALL)
        if (found := next(enough, None)) is not None:
            return found
    return widths[-1] if float((positions < widths[-1]).mean()) >= WIDTH_RECALL_MIN else row_count + 1


def effort_for(points: Sequence[Effort], rank: int, fallback: float) -> float:
    """Interpolate the effort for `rank` by a power law through the points; without points use `fallback * rank`."""
    return interpolate([(point.rank, point.value) for point in points], rank) if points else fallback * rank


def candidates_for(points: Sequence[Effort], rank: int, row_count: int) -> int:
    """Interpolate the candidate count for `rank`, like `effort_for`.

    Returns `row_count` if there are no points, and more than that if the relevant point says that no count is enough.
    """
    if not points:
        return row_count
    around = next((point for point in points if rank <= point.rank), points[-1])
    if around.candidates > row_count:
        return row_count + 1
    target = interpolate([(point.rank, point.candidates) for point in points], rank)
    return min(row_count, max(rank, math.ceil(target)))


def interpolate(points: Sequence[tuple[int, int]], rank: int) -> float:
    """Interpolate by a power law between the two points around `rank`, or extrapolate from the nearest two."""
    if len(points) == 1 or rank <= points[0][0]:
        return points[0][1] * max(1.0, rank / points[0][0])
    (first_rank, first), (last_rank, last) = next(
        (pair for pair in pairwise(points) if rank <= pair[1][0]), (points[-2], points[-1])
    )
    slope = max(0.0, math.log(last / first) / math.log(last_rank / first_rank))
    return float(first * (rank / first_rank) ** slope)
