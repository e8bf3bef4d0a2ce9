"""Brute-force search: the exact top k, with identical rows and order on every code path.

A pair's score is defined by `faiss_kernels.score_pairs`; rows are ordered by score, then by row. Computing every pair
score would be slow, so a search computes *keys* (larger is better) by the fastest available method, keeps every row
whose key is not provably worse than the k-th best, and scores only those:

- One or a few queries stream the vectors through faiss's kernels, which are bound by memory bandwidth. If few rows pass
  the mask, only those are read, in place. If k is a large share of the rows, pair scores are computed directly.
- Many queries use a blocked matrix product. For L2 the key is 2 q·x - |x|², whose cancellation error the tolerance
  covers, and the reported distance is recomputed from the differences.

The bound comes from group maxima. Rows are divided into groups, and the k-th largest group maximum is a lower bound on
the k-th best key, because k groups each contain a row at least that good. This takes one reduction instead of a
partition.

The tolerance is the textbook error bound of an inner product of dimension d, d·u·|q|·|x|, for each side of the
comparison (Higham, Accuracy and Stability of Numerical Algorithms, section 3.1).

A float32 column is read in place. So is a narrower one by a few queries, through the graph kernel, once it is verified.
Otherwise it is converted block by block.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from math import isfinite
from typing import Final, NamedTuple

import numpy as np

from elanus.base.errors import InvariantError, check
from elanus.base.runtime.cancellation import check_cancelled, until_cancelled
from elanus.index.contract import BestRows, Bools, Floats, RowMask, Rows
from elanus.index.native.graph import can_scan_narrow, scan_narrow
from elanus.index.scan.faiss_kernels import scan, scan_rows, score_pairs
from elanus.index.scan.ordering import order_hits, order_rows
from elanus.index.vectors import BLOCK_FLOATS, SPARSE_SHARE, Vectors, prepare
from elanus.model.types import Metric


class RowPart(NamedTuple):
    """Part `number`, counted from 0, of `total` equal consecutive parts of the rows that a scan reads."""

    number: int
    total: int

    def slice_of(self, row_count: int) -> slice:
        return slice(self.number * row_count // self.total, (self.number + 1) * row_count // self.total)


WHOLE: Final = RowPart(0, 1)
"""The part that covers all rows of a scan."""


def scan_column_rows(query: Floats, vectors: Vectors, rows: Rows, squared_distance: bool) -> Floats:
    """Return the exact inner products or squared distances (m,) of one query (dim,) with a column's `rows` (m,)."""
    if (values := vectors.view_for(rows)) is not None:
        return scan_rows(query, values, rows, squared_distance)
    out = np.empty(len(rows), np.float32)
    for start, stop in _spans(len(rows), vectors.dimension):
        block = vectors.take(rows[start:stop])
        out[start:stop] = scan_rows(query, block, np.arange(stop - start), squared_distance)
    return out


def score_column_pairs(
    queries: Floats, positions: Rows, vectors: Vectors, rows: Rows, squared_distance: bool
) -> Floats:
    """Return the exact inner product or squared distance (m,) of each `queries[positions[i]]` with row `rows[i]`."""
    if (values := vectors.view_for(rows)) is not None:
        return score_pairs(queries, positions, values, rows, squared_distance)
    out = np.empty(len(rows), np.float32)
    for start, stop in _spans(len(rows), vectors.dimension):
        taken, places = rows[start:stop], np.arange(stop - start)
        if len(queries) > FEW_QUERIES:  # Many of them may have the same row, which is then converted once.
            taken, places = np.unique(taken, return_inverse=True)
        out[start:stop] = score_pairs(queries, positions[start:stop], vectors.take(taken), places, squared_distance)
    return out


def _spans(count: int, dimension: int) -> list[tuple[int, int]]:
    step = max(1, BLOCK_FLOATS // max(1, dimension))
    return [(start, min(start + step, count)) for start in range(0, count, step)]


FEW_QUERIES: Final = 5
"""The most queries for which one scan per query beats a matrix product (measured on 60k x 384; equal at 6)."""
MANY_SHARE: Final = 1 / 32
"""The ratio of k to the row count above which a scan computes every row's exact score at once.

Selecting candidates first and reading them again would cost more.
"""
SHORT_ROWS_MAX: Final = 4096
"""The most passing rows for which a search uses `scan_short`, the scan with the least overhead."""
SHORT_FLOATS_MAX: Final = 1 << 19
"""The most vector values (passing rows times dimension) for which a search uses `scan_short`."""
SORTED_ROWS_MAX: Final = 128
"""The most scores for which a full sort costs less than selecting the best ones first."""
ROW_BLOCK: Final = 8192
"""The number of rows in one matrix product."""
QUERY_BLOCK_MAX: Final = 256
"""The most queries in one matrix product."""
CANDIDATES_MAX: Final = 4 << 20
"""The most hits (queries times k) that one matrix scan collects. A larger batch of queries is split."""
GROUP_ROWS_MAX: Final = 64
"""The most rows per group when a scan splits rows into groups to get a cheap bound on the k-th best score.

The k-th best of the groups' best scores is such a bound.
"""

# The cost model, measured on 60k x 384 on one core, beyond its caches.
CALL_US: Final = 15.0
"""The fixed cost of scanning for one query, in microseconds."""
SCANNED_FLOAT_NS: Final = 0.2
"""The cost of one vector value in a sequential scan, in nanoseconds per query."""
SCANNED_ROW_NS: Final = 1.5
"""The additional cost of one row in a sequential scan, in nanoseconds per query."""
GATHERED_FLOAT_NS: Final = 0.4
"""The cost of one vector value when only listed rows are read, in nanoseconds per query."""
MATRIX_FLOAT_NS: Final = 0.03
"""The cost of one vector value in a matrix product, in nanoseconds per query."""
MATRIX_ROW_NS: Final = 1.0
"""The additional cost of one row in a matrix product, in nanoseconds per query."""
SCORED_ROW_NS: Final = 40.0
"""The additional cost of one candidate row that is scored exactly, in nanoseconds."""

UNIT_ROUNDOFF: Final = 2.0**-24
"""The largest relative rounding error of one float32 operation."""
TIED_FACTOR: Final = 4
"""The most candidates per query that a parallel scan accepts from one block of rows, as a multiple of k.

Many tied scores can exceed this limit. The thread then computes a stricter score cutoff from a sample of all rows.
"""
WORST: Final = np.float32(-np.inf)
"""The ranking value of a row that must not be a hit. Scans rank rows by values in which larger is better."""


@dataclass(frozen=True)
class _Task:
    """One exact search, with COSINE queries already normalised.

    At most one of `rows`, a list of the rows to search, and `keep`, a mask of them, is given.
    """

    vectors: Vectors
    queries: Floats
    k: int
    metric: Metric
    rows: Rows | None
    keep: Bools | None
    part: RowPart
    """The slice of the column to search, such as one thread's share. It is not used if `rows` lists the rows."""
    all_rows: Rows | None = None
    """The full list of passing rows, if `rows` is one thread's part of it."""

    @property
    def is_distance(self) -> bool:
        return self.metric is Metric.L2

    @property
    def row_count(self) -> int:
        return len(self.vectors) if self.rows is None else len(self.rows)

    @property
    def largest_square(self) -> float:
        """The largest squared norm among the rows that the search reads."""
        if self.rows is None:
            return self.vectors.largest_square
        return float(self.vectors.squares_of(self.rows).max())


def search_exact(
    vectors: Vectors, queries: Floats, k: int, metric: Metric, mask: RowMask | None = None, part: RowPart = WHOLE
) -> BestRows:
    """Return each query's exact top k among the rows in `mask` (None: all), padded with row -1 if there are fewer.

    With a `part`, only that part of the rows is searched, and rows that cannot be in the top k of all parts may be
    omitted.
    """
    return search_prepared(vectors, prepare(queries, metric), k, metric, mask, part)


def search_prepared(
    vectors: Vectors, prepared: Floats, k: int, metric: Metric, mask: RowMask | None, part: RowPart = WHOLE
) -> BestRows:
    """Like `search_exact`, for queries that are already normalized for COSINE."""
    if mask is not None and mask.count < SPARSE_SHARE * len(vectors):
        return _search_listed(_task(vectors, prepared, k, metric, rows=mask.rows), part)
    keep = None if mask is None or mask.count == len(vectors) else mask.keep
    return _search(_task(vectors, prepared, k, metric, keep=keep, part=part))


def merge_best_rows(parts: Sequence[BestRows], metric: Metric) -> BestRows:
    """Merge the top-k results that the same queries got from disjoint sets of rows into one top k."""
    scores, rows = map(np.hstack, zip(*parts, strict=True))
    is_row = rows >= 0
    return _pack(is_row.nonzero()[0], rows[is_row], scores[is_row], parts[0].rows.shape, metric)


def scan_short(vectors: Vectors, prepared: Floats, k: int, metric: Metric, rows: Rows) -> BestRows:
    """Return the exact top k among a short list of ascending `rows`, at least k, for a few queries.

    `prepared` (q, dim) are the queries, normalized for COSINE. All rows are scored exactly in a few calls, because at
    this size each NumPy call costs as much as a hundred rows.
    """
    if prepared.shape[1] != vectors.dimension:
        raise InvariantError("queries and vectors differ in dimension")
    is_distance = metric is Metric.L2
    values = vectors.view_for(rows)
    positions = rows
    if values is None:
        values = vectors.take(rows)
        positions = np.arange(len(rows))
    badness = np.empty((len(prepared), len(rows)), np.float32)
    for line, query in enumerate(prepared):
        badness[line] = scan_rows(query, values, positions, is_distance)
    if metric is Metric.COSINE:
        badness *= vectors.inverse_norms_of(rows)
        np.maximum(np.minimum(badness, 1, out=badness), -1, out=badness)
    if not is_distance:
        np.negative(badness, out=badness)
    np.fmin(badness, -WORST, out=badness)
    if len(rows) > SORTED_ROWS_MAX:
        partitioned = badness.copy()
        partitioned.partition(k - 1)
        (contenders,) = np.logical_or.reduce(badness <= partitioned[:, k - 1 : k]).nonzero()
        badness = badness.take(contenders, 1)
        rows = rows[contenders]
    best = rows[badness.argsort(kind="stable")[:, :k]]
    badness.sort()
    return BestRows(badness[:, :k].copy() if is_distance else -badness[:, :k], best)


def search_rows(vectors: Vectors, queries: Floats, k: int, metric: Metric, rows: Rows) -> BestRows:
    """Return each query's exact top k among `rows`, which must be distinct and ascending."""
    return _search_listed(_task(vectors, prepare(queries, metric), k, metric, rows=rows), WHOLE)


def score_all(vectors: Vectors, query: Floats, metric: Metric, rows: Rows) -> Floats:
    """Return the scores (m,) of one query (dim,) with `rows`."""
    query = prepare(query[None, :], metric)[0]
    return _to_scores(scan_column_rows(query, vectors, rows, metric is Metric.L2), vectors, rows, metric)


def best_of(scores: Floats, rows: Rows, k: int, metric: Metric) -> BestRows:
    """Select the top k of one query's scored rows (m,), as a (1, k) result."""
    keys = scores if metric.larger_is_better else -scores
    if len(keys) > k:
        chosen = np.flatnonzero(keys >= _bound(keys[:, None], k)[0])
        keys = keys[chosen]
        rows = rows[chosen]
        scores = scores[chosen]
    return _sort_scored(scores, rows, k, metric)


def _sort_scored(scores: Floats, rows: Rows, k: int, metric: Metric) -> BestRows:
    """Return the best k of one query's `rows` by their `scores`, sorted, with shape (1, k). `rows` may be int32."""
    scores = scores.astype(np.float32, copy=False)
    order = order_rows(-scores if metric.larger_is_better else scores, rows)[:k]
    if len(order) == k:
        return BestRows(scores[order][None], rows[order][None].astype(np.int64, copy=False))
    result = empty_best_rows(1, k, metric)
    result.scores[0, : len(order)], result.rows[0, : len(order)] = scores[order], rows[order]
    return result


def rows_near(vectors: Vectors, query: Floats, k: int, metric: Metric) -> Rows:
    """Return candidate rows (1, m) that are sure to include the top k of one query (1, dim). Requires k <= n."""
    return _rows_near(_task(vectors, prepare(query, metric), k, metric), 0)[None]


def best_among(vectors: Vectors, queries: Floats, k: int, metric: Metric, candidates: Rows) -> BestRows:
    """Return the top k of each query's candidates (q, any), which must be distinct apart from -1 padding."""
    task = _task(vectors, prepare(queries, metric), k, metric)
    present = np.flatnonzero(candidates >= 0)
    positions = present // max(1, candidates.shape[1])
    rows = candidates.reshape(-1)[present]
    scores = score_column_pairs(task.queries, positions, vectors, rows, task.is_distance)
    scores = _without_nan(_to_scores(scores, vectors, rows, metric), task)
    if len(queries) == 1:
        return _sort_scored(scores, rows, k, metric)
    return _pack(positions, rows, scores, (len(queries), k), metric)


def try_rescore(vectors: Vectors, prepared: Floats, k: int, metric: Metric, rows: Rows) -> BestRows | None:
    """Return the exact top k of one query among at least k candidate `rows` (m,), in a few NumPy calls.

    `prepared` (dim,) is the query, normalized for COSINE. Return None if the best scores tie, overflow, or exceed the
    range of a cosine; the caller then uses the slower `best_among`.
    """
    scores = scan_column_rows(prepared, vectors, rows, metric is Metric.L2)
    if metric is Metric.COSINE:
        scores *= vectors.inverse_norms_of(rows)
    ascending = scores.argsort()
    order = ascending[: k + 1] if metric is Metric.L2 else ascending[: -k - 2 : -1]
    best = scores[order]
    values = best.tolist()
    if len(set(values)) < len(values) or not isfinite(sum(values)):
        return None
    if metric is Metric.COSINE and (values[0] > 1 or values[-1] < -1):
        return None
    return BestRows(best[None, :k], rows[order][None, :k])


def are_apart(vectors: Vectors, queries: Floats, metric: Metric, scores: Floats, others: Floats) -> Bools:
    """Return, per query, whether `scores` (q,) and `others` (q,) differ by more than float32 rounding explains."""
    task = _task(vectors, prepare(queries, metric), 1, metric)
    scales = np.array([_scale(task, *pair) for pair in zip(task.queries, others.tolist(), strict=True)])
    with np.errstate(invalid="ignore"):  # Scores that overflowed are not apart.
        return np.asarray(np.abs(scores - others) > 4 * (vectors.dimension + 4) * UNIT_ROUNDOFF * scales)


def pairs_cost_us(vectors: Vectors, count: int) -> float:
    """Estimate the microseconds on one core to compute the exact scores of `count` scattered rows."""
    return count * (vectors.dimension * (GATHERED_FLOAT_NS + vectors.widening_ns) + SCORED_ROW_NS) / 1000


def cost_us(vectors: Vectors, passing: int, query_count: int) -> float:
    """Estimate the microseconds on one core of a brute-force search of `passing` rows for `query_count` queries."""
    row_count = len(vectors)
    dimension = vectors.dimension
    is_sparse = passing < SPARSE_SHARE * row_count
    rows = passing if is_sparse else row_count
    widened_us = rows * dimension * vectors.widening_ns / 1000
    if query_count > FEW_QUERIES:
        passes = -(-query_count // QUERY_BLOCK_MAX)
        return rows * (dimension * MATRIX_FLOAT_NS + MATRIX_ROW_NS) * query_count / 1000 + widened_us * passes
    gathered_ns = passing * dimension * GATHERED_FLOAT_NS
    scanned_ns = row_count * (dimension * SCANNED_FLOAT_NS + SCANNED_ROW_NS)
    return (CALL_US + (gathered_ns if is_sparse else scanned_ns) / 1000 + widened_us) * query_count


def empty_best_rows(query_count: int, k: int, metric: Metric) -> BestRows:
    """Return a result that contains only padding."""
    worst = -np.inf if metric.larger_is_better else np.inf
    return BestRows(np.full((query_count, k), worst, np.float32), np.full((query_count, k), -1, np.int64))


def _task(
    vectors: Vectors,
    prepared: Floats,
    k: int,
    metric: Metric,
    *,
    rows: Rows | None = None,
    keep: Bools | None = None,
    part: RowPart = WHOLE,
) -> _Task:
    check(prepared.shape[1] == vectors.dimension, "queries and vectors differ in dimension")
    check(keep is None or len(keep) == len(vectors), "the mask and the vectors differ in length")
    return _Task(vectors, prepared, k, metric, rows, keep, part)


def _search_listed(task: _Task, part: RowPart) -> BestRows:
    """Search one part of the task's listed rows."""
    rows = task.rows
    assert rows is not None
    if part != WHOLE:
        rows = rows[part.slice_of(len(rows))]
        task = replace(task, rows=rows, all_rows=task.rows)
    if len(task.queries) > 1:  # A matrix product reads block by block, and each would be a cache miss of its own.
        task.vectors.require(rows)
    if len(task.queries) <= QUERY_BLOCK_MAX or len(rows) > ROW_BLOCK:
        return _search(task)
    # Otherwise each block of queries would gather and verify the same rows.
    gathered = Vectors(task.vectors.take(rows), task.vectors.squares_of(rows))
    best = _search(replace(task, vectors=gathered, rows=None, all_rows=None))
    return BestRows(best.scores, np.append(rows, -1)[best.rows])


def _search(task: _Task) -> BestRows:
    query_count = len(task.queries)
    if task.row_count == 0 or query_count == 0:
        return empty_best_rows(query_count, task.k, task.metric)
    if query_count == 1:
        return _search_one(task, 0)
    if query_count <= FEW_QUERIES:
        results = [_search_one(task, position) for position in until_cancelled(range(query_count))]
        return BestRows(
            np.concatenate([result.scores for result in results]), np.concatenate([result.rows for result in results])
        )
    return _search_matrix(task)


# --- few queries ----------------------------------------------------------------------------------------------------


def _search_one(task: _Task, position: int) -> BestRows:
    query = task.queries[position]
    vectors = task.vectors
    rows = task.rows
    has_many_hits = task.k > MANY_SHARE * task.row_count
    if rows is None and task.keep is None and vectors.is_wide and has_many_hits:
        rows = np.arange(len(vectors))[task.part.slice_of(len(vectors))]
    if rows is not None and (has_many_hits or not can_scan_narrow(vectors)):
        scores = scan_column_rows(query, vectors, rows, task.is_distance)
        return best_of(_without_nan(_to_scores(scores, vectors, rows, task.metric), task), rows, task.k, task.metric)
    rows = _rows_near(task, position)
    scores = score_column_pairs(task.queries, np.full(len(rows), position, np.int64), vectors, rows, task.is_distance)
    scores = _without_nan(_to_scores(scores, vectors, rows, task.metric), task)
    return _sort_scored(scores, rows, task.k, task.metric)


def _rows_near(task: _Task, position: int) -> Rows:
    """Return every row that may be in the exact top k of the query at `position`; usually only a few more than k."""
    query = task.queries[position]
    vectors = task.vectors
    span = task.part.slice_of(task.row_count)
    keys = _scan(task, query, span)
    if task.is_distance:
        np.negative(keys, out=keys)
    elif task.metric is Metric.COSINE:
        keys *= vectors.inverse_norms[span] if task.rows is None else vectors.inverse_norms_of(task.rows)
    if task.keep is not None:
        keys[~task.keep[span]] = WORST
    bound = float(_bound(keys[:, None], task.k)[0])
    tolerance = 2 * (vectors.dimension + 4) * UNIT_ROUNDOFF * _scale(task, query, bound)
    rows = np.flatnonzero(keys >= np.float32(bound - tolerance)) if isfinite(tolerance) else np.arange(len(keys))
    if task.rows is not None:
        return task.rows[rows]
    rows += span.start
    return rows if task.keep is None else rows[task.keep[rows]]


def _scan(task: _Task, query: Floats, span: slice) -> Floats:
    """Return the inner products or squared distances of one query (dim,) with the listed rows, or else those in `span`.

    Only the kernel scans listed rows. The values may differ from the reported scores in the last bits, so they serve
    only to select candidates.
    """
    vectors = task.vectors
    if task.rows is not None:
        vectors.require(task.rows)
        return scan_narrow(query, vectors, task.rows, task.is_distance)
    if can_scan_narrow(vectors):
        return scan_narrow(query, vectors, np.arange(span.start, span.stop), task.is_distance)
    parts = [scan(query, block, task.is_distance) for block in vectors.blocks(span.start, span.stop)]
    if len(parts) == 1:
        return parts[0]
    return np.concatenate([np.empty(0, np.float32), *parts])


def _scale(task: _Task, query: Floats, bound: float) -> float:
    """Return the magnitude to which the rounding error of the query's scores is proportional.

    It is 1 for COSINE, |`bound`| for L2 distances near `bound`, and |query| times the largest row norm for IP.
    """
    if task.metric is Metric.COSINE:
        return 1.0
    if task.metric is Metric.L2:
        return abs(bound)
    return float(np.sqrt(float(np.dot(query, query)) * task.largest_square))


# --- many queries ---------------------------------------------------------------------------------------------------


def _search_matrix(task: _Task) -> BestRows:
    step = max(1, min(QUERY_BLOCK_MAX, CANDIDATES_MAX // max(task.k, 1)))
    parts = [_search_block(task, start, start + step) for start in range(0, len(task.queries), step)]
    if len(parts) == 1:
        return parts[0]
    return BestRows(np.concatenate([part.scores for part in parts]), np.concatenate([part.rows for part in parts]))


def _search_block(task: _Task, start: int, stop: int) -> BestRows:
    """Return the exact top k of the queries [start, stop).

    A matrix product over each block of rows selects candidates. Those that may still be in the top k after the last
    block are then scored exactly.
    """
    queries = task.queries[start:stop]
    transposed = queries.T
    largest_square = task.largest_square
    tolerance = _tolerance(task, queries, largest_square)
    best: Floats | None = None
    bound = np.full(len(queries), WORST)
    may_sample = task.part != WHOLE or task.all_rows is not None
    collected: list[tuple[Rows, Rows, Floats]] = []
    for rows, keys in _key_blocks(task, transposed, may_overflow=not isfinite(largest_square)):
        best = _best_maxima(best, _maxima(keys, task.k), task.k)
        if len(best) == task.k:
            bound = np.fmax(bound, best.min(axis=0) - tolerance)  # An overflow makes the difference NaN.
        hits = np.flatnonzero(keys >= bound)
        if may_sample and len(hits) > TIED_FACTOR * task.k * len(queries):
            bound = np.fmax(bound, _sample_bound(task, transposed, tolerance))
            may_sample = False
            hits = np.flatnonzero(keys >= bound)
        offsets, position = np.divmod(hits, len(queries))
        collected.append((position, rows[offsets], keys.reshape(-1)[hits]))
    if not collected:
        return empty_best_rows(len(queries), task.k, task.metric)
    position, row, key = (np.concatenate(column) for column in zip(*collected, strict=True))
    survives = key >= bound[position]
    if task.keep is not None:
        survives &= task.keep[row]
    position = position[survives]
    row = row[survives]
    scores = score_column_pairs(queries, position, task.vectors, row, task.is_distance)
    scores = _without_nan(_to_scores(scores, task.vectors, row, task.metric), task)
    return _pack(position, row, scores, (len(queries), task.k), task.metric)


def _sample_bound(task: _Task, transposed: Floats, tolerance: Floats) -> Floats:
    """Return a cutoff (q,) that each query's top k rows are sure to reach, computed from a sample of the rows.

    The cutoff applies to the values of `_key_blocks`, in which larger is better. `transposed` (dim, q) holds the
    queries.

    The sample covers the rows of all threads of a parallel scan. A cutoff from one thread's own rows would exclude
    nothing if they were copies of one vector, or if fewer than k of them passed the filter.
    """
    rows = task.all_rows
    if rows is None:
        rows = np.arange(len(task.vectors)) if task.keep is None else np.flatnonzero(task.keep)
    sample = replace(task, rows=rows[:: len(rows) // ROW_BLOCK + 1].copy(), keep=None, part=WHOLE)
    ((_, keys),) = _key_blocks(sample, transposed, may_overflow=True)
    return _bound(keys, task.k) - np.maximum(tolerance, _tolerance(sample, transposed.T, sample.largest_square))


def _key_blocks(task: _Task, transposed: Floats, *, may_overflow: bool) -> Iterator[tuple[Rows, Floats]]:
    """Yield the row numbers and the ranking values (rows, q) of each block of rows in which some row passes the mask.

    A ranking value (key) orders the rows as their score for the query does, except that larger is always better. Rows
    that fail the mask get -inf. `transposed` (dim, q) holds the queries.
    """
    vectors = task.vectors
    span = task.part.slice_of(task.row_count)
    for start in range(span.start, span.stop, ROW_BLOCK):
        check_cancelled()
        stop = min(start + ROW_BLOCK, span.stop)
        if task.keep is not None and not task.keep[start:stop].any():
            continue
        rows = np.arange(start, stop) if task.rows is None else task.rows[start:stop]
        values = vectors.block(start, stop) if task.rows is None else vectors.take(rows)
        keys = values @ transposed
        if task.is_distance:
            keys *= 2
            keys -= vectors.squares_of(rows)[:, None]
        elif task.metric is Metric.COSINE:
            keys *= vectors.inverse_norms_of(rows)[:, None]
        if may_overflow:
            keys[np.isnan(keys)] = WORST
        if task.keep is not None:
            keys[~task.keep[start:stop]] = WORST
        yield rows, keys


def _tolerance(task: _Task, queries: Floats, largest_square: float) -> Floats:
    """Return, per query, a bound on the float32 rounding error in the difference between two rows' scores.

    It applies to the scores that `_key_blocks` computes by a matrix product. It is inf if no bound is known.
    """
    scale = np.ones(len(queries))
    if task.metric is not Metric.COSINE:
        lengths = np.sqrt(np.einsum("ij,ij->i", queries, queries, dtype=np.float64))
        largest = np.sqrt(largest_square)
        scale = 2 * lengths * largest + largest**2 + lengths**2 if task.is_distance else lengths * largest
    return np.asarray(2 * (task.vectors.dimension + 4) * UNIT_ROUNDOFF * scale, np.float32)


# --- both -----------------------------------------------------------------------------------------------------------


def _group_rows(row_count: int, k: int) -> int:
    """Return the size of the groups into which `_maxima` splits `row_count` rows.

    The size is a power of two that gives at least 2 * k groups, or 1 if there are too few rows for that.
    """
    size = GROUP_ROWS_MAX
    while size > 1 and row_count // size < 2 * k:
        size //= 2
    return size


def _maxima(keys: Floats, k: int) -> Floats:
    """Split the rows of `keys` (rows, q) into equal groups, and return each group's maximum per query, (groups, q).

    Rows that are left over by the division are ignored.
    """
    size = _group_rows(len(keys), k)
    groups = len(keys) // size
    if size == 1:
        return keys
    return np.asarray(keys[: groups * size].reshape(size, groups, -1).max(axis=0))


def _best_maxima(best: Floats | None, maxima: Floats, k: int) -> Floats:
    """Return, for each query, the k largest values in `best` and `maxima` together, unordered; all if there are fewer.

    Both arrays have shape (any, q). `best` may be None.
    """
    merged = maxima if best is None else np.concatenate([best, maxima])
    if len(merged) <= k:
        return merged
    return np.partition(merged, len(merged) - k, axis=0)[len(merged) - k :]


def _bound(keys: Floats, k: int) -> Floats:
    """Return a lower bound (q,) on each query's k-th largest value in `keys` (rows, q)."""
    maxima = _maxima(keys, k)
    if len(maxima) < k:
        return np.full(keys.shape[1], WORST)
    return np.asarray(np.partition(maxima, len(maxima) - k, axis=0)[len(maxima) - k])


def _to_scores(scores: Floats, vectors: Vectors, rows: Rows, metric: Metric) -> Floats:
    """Convert the inner products or squared distances of `rows` to Milvus's scores, in place. Only COSINE changes."""
    if metric is Metric.COSINE:
        scores *= vectors.inverse_norms_of(rows)
        np.clip(scores, -1, 1, out=scores)
    return scores


def _without_nan(scores: Floats, task: _Task) -> Floats:
    """Give overflowing vectors the worst score instead of NaN."""
    if task.is_distance:
        return np.fmin(scores, -WORST, out=scores)
    return np.fmax(scores, WORST, out=scores)


def _pack(positions: Rows, rows: Rows, scores: Floats, shape: tuple[int, int], metric: Metric) -> BestRows:
    """Return each query's top k as a padded result of `shape` (q, k), from flat arrays of scored rows.

    Entry i says that query `positions[i]` has the score `scores[i]` with row `rows[i]`.
    """
    query_count, k = shape
    order = order_hits(positions, -scores if metric.larger_is_better else scores, rows)
    counts = np.bincount(positions, minlength=query_count)
    slots = (np.cumsum(counts) - counts)[:, None] + np.arange(k)
    present = np.arange(k) < counts[:, None]
    result = empty_best_rows(query_count, k, metric)
    chosen = order[slots[present]]
    result.scores[present] = scores[chosen]
    result.rows[present] = rows[chosen]
    return result
