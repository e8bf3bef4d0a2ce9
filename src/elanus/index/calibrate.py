"""Build-time recall calibration: measures the search parameters that an index needs on its own data.

Recall at a given `ef` or `nprobe` depends on the data: clustered embeddings reach 0.99 where uniform noise reaches 0.5.
A search that guarantees recall under a filter has to know which case it is in. So every build searches sample queries
with increasing `ef` or `nprobe` (the "effort") until recall@`rank` reaches `RECALL`, and stores these calibration
points in the index file.

Real queries are not available, so two synthetic kinds are used and the harder one counts. *Leave-one-out* queries are
stored rows whose own hit is ignored. They fall among IVF lists as real queries do, but a graph leads straight to them.
*Perturbed* queries are rows moved towards other rows by nearly the distance to their nearest neighbour, so no edge
leads to them and their neighbours are no longer each other's neighbours. (With a smaller shift they stay so close to a
stored row that `ef` 10 finds nearly all their neighbours, where real queries get a recall of 0.87. Measured on 60k x
384 embeddings of Debian package descriptions.)

A quantized index ranks rows only approximately. For it the build also measures how many top candidates by quantized
score contain the true `rank` nearest rows. If even the largest of `WIDTH_FACTORS` is not enough, the point records that
the index cannot guarantee recall.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Final, TypeAlias

import numpy as np

from elanus.base.runtime.core_reservation import LONG_WORK
from elanus.base.runtime.thread_pools import run_in_threads
from elanus.index.contract import BestRows, Floats, Rows
from elanus.index.file import Effort
from elanus.index.scan.brute_force import search_exact
from elanus.index.scan.faiss_kernels import thread_limit, threads_set
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

POINTS_VERSION: Final = 2
"""The file format version (`contract.IndexType.file_version`) of all index types that store calibration points.

Increase it when the measurement changes: optimistic points in older files would break the recall guarantee, so those
files are rebuilt.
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
SAMPLE_QUERIES: Final = 128
"""Number of sample queries of each kind."""
SHIFT: Final = np.float32(0.8)
"""A sample's shift, as a fraction of the distance to its nearest neighbour.

A full shift is harder than real queries.
"""
SHIFT_MIN, SHIFT_MAX = np.float32(0.2), np.float32(0.5)
"""Bounds on the shift, as fractions of the distance to the other row."""


Search: TypeAlias = Callable[[np.ndarray, int, int], BestRows]
"""`search(queries, k, effort)`."""


@dataclass(frozen=True)
class Sample:
    """Calibration queries and their ground truth.

    `queries` has shape (q, ...). `own` (q,) is the stored row that each query equals, or -1. `truths` maps a rank to
    each query's true nearest rows excluding its own, with shape (q, rank).
    """

    queries: np.ndarray
    own: Rows
    truths: Mapping[int, Rows]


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
    left_out = (found == own[:, None]) & (own >= 0)[:, None]
    left_out[~left_out.any(axis=1), -1] = True
    rest: Rows = found[~left_out].reshape(len(found), -1)
    return rest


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


def sample_rows(count: int) -> tuple[Rows, Rows]:
    """Return evenly spaced rows, and a distant partner row for each."""
    rows = np.linspace(0, count - 1, min(SAMPLE_QUERIES, count)).astype(np.int64)
    return rows, (rows * 7919 + count // 2) % max(count, 1)


def sample_dense(vectors: Floats, metric: Metric) -> Sample:
    """Build leave-one-out and perturbed queries from vectors of shape (n, dim)."""
    rows, sampled = sample_rows(len(vectors))
    column = Vectors(vectors)
    left_out, towards = vectors[rows], vectors[sampled] - vectors[rows]
    squares = search_exact(column, left_out, 2, Metric.L2).scores[:, 1]
    ways = np.einsum("ij,ij->i", towards, towards)
    shifts = np.sqrt(np.divide(squares, ways, out=np.zeros_like(ways), where=ways > 0))
    moved = left_out + towards * np.clip(SHIFT * shifts, SHIFT_MIN, SHIFT_MAX)[:, None]
    queries = np.concatenate((left_out, moved)).astype(np.float32)

    def exactly(queries: np.ndarray, k: int) -> BestRows:
        return search_exact(column, queries, k, metric)

    return build_sample(queries, np.concatenate((rows, np.full(len(rows), -1))), exactly, len(vectors))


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
) -> tuple[Effort, ...]:
    """Measure one calibration point per rank.

    `search(queries, k, effort)` searches the index. `ladder(rank)` gives the efforts to try in ascending order; the
    last is used if none is enough. `coded_rows` is the row count of a quantized index, or 0 if scores are exact.

    If all ranks share one ladder, as with IVF, the effort is independent of the number of results. The largest rank
    then runs first and the others reuse its results.
    """
    is_shared = ladder(RANKS[0]) == ladder(RANKS[-1])
    responses: dict[int, Rows] = {}

    def run_search(k: int, effort: int) -> Rows:
        found = responses.get(effort)
        if found is None or found.shape[1] <= k or not (is_shared or found.shape[1] == k + 1):
            with threads_set(LONG_WORK.share(thread_limit())):
                responses[effort] = found = search(sample.queries, k + 1, effort).rows
        return without_own_row(found[:, : k + 1], sample.own)

    points = []
    for rank in sorted(sample.truths, reverse=True):
        truth = sample.truths[rank]
        width = _width(run_search, truth, ladder(rank), coded_rows) if coded_rows else rank
        steps = ladder(width)
        if width > coded_rows > 0:
            points.append(Effort(rank, steps[-1], width))
            continue
        effort = _lowest_sufficient_effort(steps, partial(_recall_lower_bound, run_search, width, truth, sample.own))
        points.append(Effort(rank, effort, width if coded_rows else 0))
    return tuple(reversed(points))


def _recall_lower_bound(search: Callable[[int, int], Rows], width: int, truth: Rows, own: Rows, effort: int) -> float:
    """Return the recall of the harder kind of query, minus one standard error.

    If a few queries miss everything, as with IVF, the sample is less certain than if all queries miss a little.
    """
    found = search(width, effort)
    worst = 1.0
    for kind in (own >= 0, own < 0):
        if kind.any():
            shares = (_ranks_of_truth(found[kind], truth[kind]) < found.shape[1]).mean(axis=1)
            worst = min(worst, float(shares.mean() - shares.std() / math.sqrt(len(shares))))
    return worst


def _lowest_sufficient_effort(steps: Sequence[int], measured: Callable[[int], float]) -> int:
    """Return the lowest effort that reaches `RECALL`, interpolated between steps, or the last step if none does."""
    before, reached_before = steps[0], 0.0
    for step in steps:
        reached = measured(step)
        if reached >= RECALL:
            share = (RECALL - reached_before) / (reached - reached_before)
            return math.ceil(before * math.pow(step / before, share))
        before, reached_before = step, reached
    return steps[-1]


def _width(search: Callable[[int, int], Rows], truth: Rows, efforts: Sequence[int], row_count: int) -> int:
    """Return how many top candidates by quantized score contain the true rows; above `row_count` if none suffices.

    A graph's effort is the size of its candidate list. So low efforts can test the small widths in a fraction of the
    time, and are usually conclusive.
    """
    widths = [min(row_count, math.ceil(int(truth.shape[1]) * factor)) for factor in WIDTH_FACTORS]
    last = len(widths) - 1
    for at in WIDTHS_TRIED:
        widest, effort = widths[at], min(row_count, efforts[at * (len(efforts) - 1) // last])
        if effort < widest and at < last:
            continue
        positions = _ranks_of_truth(search(widest, effort), truth)
        enough = (width for width in widths if width <= widest and float((positions < width).mean()) >= WIDTH_RECALL)
        if (found := next(enough, None)) is not None:
            return found
    return widths[-1] if float((positions < widths[-1]).mean()) >= WIDTH_RECALL_MIN else row_count + 1


def effort_for(points: Sequence[Effort], rank: int, fallback: float) -> float:
    """Interpolate the effort for `rank` by a power law through the points; without points use `fallback * rank`."""
    return _interpolate([(point.rank, point.value) for point in points], rank) if points else fallback * rank


def candidates_for(points: Sequence[Effort], rank: int, row_count: int) -> int:
    """Interpolate the candidate count for `rank`, like `effort_for`.

    Returns `row_count` if there are no points, and more than that if the relevant point says that no count is enough.
    """
    if not points:
        return row_count
    around = next((point for point in points if rank <= point.rank), points[-1])
    if around.candidates > row_count:
        return row_count + 1
    target = _interpolate([(point.rank, point.candidates) for point in points], rank)
    return min(row_count, max(rank, math.ceil(target)))


def _interpolate(points: Sequence[tuple[int, int]], rank: int) -> float:
    """Interpolate by a power law between the two points around `rank`, or extrapolate from the nearest two."""
    if len(points) == 1 or rank <= points[0][0]:
        return points[0][1] * max(1.0, rank / points[0][0])
    (first_rank, first), (last_rank, last) = next(
        (pair for pair in pairwise(points) if rank <= pair[1][0]), (points[-2], points[-1])
    )
    slope = max(0.0, math.log(last / first) / math.log(last_rank / first_rank))
    return float(first * (rank / first_rank) ** slope)
