"""Brute-force search: the exact top k, with identical rows and order on every code path.

A pair's score is defined by `faiss_kernels.score_pairs`; rows are ordered by score, then by row. To avoid scoring every
pair that way, a search computes *keys* (larger is better) by the fastest available method, keeps every row whose key is
not provably worse than the k-th best, and scores only those:

- One or a few queries stream the vectors through faiss's kernels, which are bound by memory bandwidth. If few rows pass
  the mask, only those are read, in place. If k is a large share of the rows, pair scores are computed directly.
- Many queries use a blocked matrix product. For L2 the key is 2 q·x - |x|², whose cancellation error the tolerance
  covers, and the reported distance is recomputed from the differences.

The bound comes from group maxima. Rows are divided into groups, and the k-th largest group maximum is a lower bound on
the k-th best key, because k groups each contain a row at least that good. This takes one reduction instead of a
partition.

The tolerance is the textbook error bound of an inner product of dimension d, d·u·|q|·|x|, for each side of the
comparison (Higham, Accuracy and Stability of Numerical Algorithms, section 3.1).

A float32 column is read in place; narrower types are converted block by block.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from math import isfinite
from typing import Final, NamedTuple

import numpy as np

from elanus.base.errors import InvariantError, check
from elanus.index.contract import BestRows, Bools, Floats, RowMask, Rows
from elanus.index.scan.faiss_kernels import scan, scan_rows, score_pairs
from elanus.index.vectors import BLOCK_FLOATS, Vectors, prepare
from elanus.model.types import Metric


class RowPart(NamedTuple):
    """One of `total` equal runs of the rows that a scan reads."""

    number: int
    total: int

    def slice_of(self, row_count: int) -> slice:
        return slice(self.number * row_count // self.total, (self.number + 1) * row_count // self.total)


WHOLE: Final = RowPart(0, 1)


def scan_column(query: Floats, vectors: Vectors, squared_distance: bool, part: RowPart = WHOLE) -> Floats:
    """Score one query (dim,) against the part's rows, like `faiss_kernels.scan`. Returns shape (n,)."""
    span = part.slice_of(len(vectors))
    parts = [scan(query, block, squared_distance) for block in vectors.blocks(span.start, span.stop)]
    return parts[0] if len(parts) == 1 else np.concatenate([np.empty(0, np.float32), *parts])


def scan_column_rows(query: Floats, vectors: Vectors, rows: Rows, squared_distance: bool) -> Floats:
    """Return the pair scores (m,) of one query with `rows`, like `faiss_kernels.scan_rows`."""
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
    """Return the pair scores (m,) of queries[places[i]] with row rows[i], like `faiss_kernels.score_pairs`."""
    if (values := vectors.view_for(rows)) is not None:
        return score_pairs(queries, positions, values, rows, squared_distance)
    out = np.empty(len(rows), np.float32)
    for start, stop in _spans(len(rows), vectors.dimension):
        block = vectors.take(rows[start:stop])
        out[start:stop] = score_pairs(queries, positions[start:stop], block, np.arange(stop - start), squared_distance)
    return out


def _spans(count: int, dimension: int) -> list[tuple[int, int]]:
    step = max(1, BLOCK_FLOATS // max(1, dimension))
    return [(start, min(start + step, count)) for start in range(0, count, step)]


FEW_QUERIES: Final = 5
"""Up to this many queries, streaming beats the matrix product (measured on 60k x 384; equal at 6)."""
SPARSE_SHARE: Final = 0.5
"""Below this passing fraction, only the passing rows are read."""
MANY_SHARE: Final = 1 / 32
"""Once k exceeds this fraction of the rows, rereading the best rows costs more than pair-scoring all of them."""
SHORT_ROWS_MAX, SHORT_FLOATS_MAX = 4096, 1 << 19
"""The most rows and values that `scan_short` reads for each query."""
SORTED_ROWS_MAX: Final = 128
"""Sorting this many scores costs less than selecting the best ones first."""
ROW_BLOCK: Final = 8192
QUERY_BLOCK_MAX: Final = 256
CANDIDATES_MAX: Final = 4 << 20
GROUP_ROWS_MAX: Final = 64
PACKED_ROWS_MIN: Final = 256
CALL_US: Final = 15.0
SCANNED_FLOAT_NS: Final = 0.2
SCANNED_ROW_NS: Final = 1.5
GATHERED_FLOAT_NS: Final = 0.4
MATRIX_FLOAT_NS: Final = 0.03
MATRIX_ROW_NS: Final = 1.0
SCORED_ROW_NS: Final = 40.0
"""Cost of one query per float or row read. Measured on 60k x 384 on one core, beyond its caches."""
UNIT_ROUNDOFF: Final = 2.0**-24
TIED_FACTOR: Final = 4
"""A block with this many times k candidates per query shows that its bound is too low."""
WORST: Final = np.float32(-np.inf)


@dataclass(frozen=True)
class _Task:
    """One exact search, with COSINE queries already normalised. At most one of `rows` and `keep` is given."""

    vectors: Vectors
    queries: Floats
    k: int
    metric: Metric
    rows: Rows | None
    keep: Bools | None
    part: RowPart
    """Of the column. Listed `rows` are always searched whole."""
    all_rows: Rows | None = None
    """The list of which `rows` are a part."""

    @property
    def is_distance(self) -> bool:
        return self.metric is Metric.L2

    @property
    def row_count(self) -> int:
        return len(self.vectors) if self.rows is None else len(self.rows)

    @property
    def largest_square(self) -> float:
        """The largest squared norm among the rows that the search reads."""
        return self.vectors.largest_square if self.rows is None else float(self.vectors.squares_of(self.rows).max())


def search_exact(
    vectors: Vectors, queries: Floats, k: int, metric: Metric, mask: RowMask | None = None, part: RowPart = WHOLE
) -> BestRows:
    """Return each query's top k of the part's rows within `mask` (None: all), padded as described in `contract`.

    A part may omit rows that are worse than k rows of the whole.
    """
    if mask is not None and mask.count < SPARSE_SHARE * len(vectors):
        return search_rows(vectors, queries, k, metric, mask.rows, part)
    keep = None if mask is None or mask.count == len(vectors) else mask.keep
    return _search(_task(vectors, queries, k, metric, keep=keep, part=part))


def merge_best_rows(parts: Sequence[BestRows], metric: Metric) -> BestRows:
    """Return the top k of the same queries' top k among different rows."""
    scores, rows = map(np.hstack, zip(*parts, strict=True))
    is_row = rows >= 0
    return _pack(is_row.nonzero()[0], rows[is_row], scores[is_row], parts[0].rows.shape, metric)


def scan_short(vectors: Vectors, prepared: Floats, k: int, metric: Metric, rows: Rows) -> BestRows:
    """Return what `search_rows` would, for a few `prepared` queries and at least k, but not many, rows.

    It pair-scores them all in few calls, because at this size each NumPy call costs as much as a hundred rows.
    """
    if prepared.shape[1] != vectors.dimension:
        raise InvariantError("queries and vectors differ in dimension")
    is_distance = metric is Metric.L2
    values, positions = vectors.view_for(rows), rows
    if values is None:
        values, positions = vectors.take(rows), np.arange(len(rows))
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
        badness, rows = badness.take(contenders, 1), rows[contenders]
    best = rows[badness.argsort(kind="stable")[:, :k]]
    badness.sort()
    return BestRows(badness[:, :k].copy() if is_distance else -badness[:, :k], best)


def search_rows(
    vectors: Vectors, queries: Floats, k: int, metric: Metric, rows: Rows, part: RowPart = WHOLE
) -> BestRows:
    """Return the top k among this part of `rows`, which must be distinct and ascending."""
    task = _task(vectors, queries, k, metric, rows=rows)
    if part != WHOLE:
        rows = rows[part.slice_of(len(rows))]
        task = replace(task, rows=rows, all_rows=task.rows)
    if len(queries) > 1:  # Their products take the rows block by block, and each block would miss on its own.
        vectors.require(rows)
    return _search(task)


def score_all(vectors: Vectors, query: Floats, metric: Metric, rows: Rows) -> Floats:
    """Return the scores (m,) of one query (dim,) with `rows`."""
    query = prepare(query[None, :], metric)[0]
    return _to_scores(scan_column_rows(query, vectors, rows, metric is Metric.L2), vectors, rows, metric)


def best_of(scores: Floats, rows: Rows, k: int, metric: Metric) -> BestRows:
    """Select the top k of one query's scored rows (m,), as a (1, k) result."""
    keys = scores if metric.larger_is_better else -scores
    if len(keys) > k:
        chosen = np.flatnonzero(keys >= _bound(keys[:, None], k)[0])
        keys, rows, scores = keys[chosen], rows[chosen], scores[chosen]
    return _sort_scored(scores, rows, k, metric)


def _sort_scored(scores: Floats, rows: Rows, k: int, metric: Metric) -> BestRows:
    """Sort one query's scored rows into a (1, k) result. Rows from postings may be int32."""
    scores = scores.astype(np.float32, copy=False)
    order = _order(-scores if metric.larger_is_better else scores, rows)[:k]
    if len(order) == k:
        return BestRows(scores[order][None], rows[order][None].astype(np.int64, copy=False))
    result = empty_best_rows(1, k, metric)
    result.scores[0, : len(order)], result.rows[0, : len(order)] = scores[order], rows[order]
    return result


def _order(badness: Floats, rows: Rows) -> Rows:
    """Argsort distinct rows by `badness` (float32, NaN last), then by row.

    Large inputs are sorted by one integer that packs both, which is several times as fast.
    """
    if len(rows) < PACKED_ROWS_MIN:
        return np.lexsort((rows, badness))
    bits = (badness + np.float32(0)).view(np.int32)  # turns -0.0 into 0.0
    # The bits of negative floats ascend with their magnitude.
    ranks = np.where(bits < 0, bits ^ np.int32(0x7FFFFFFF), bits).astype(np.int64)
    ranks[np.isnan(badness)] = 0x7FFFFFFF  # regardless of sign
    return np.argsort(ranks << 32 | rows)


def rows_near(vectors: Vectors, query: Floats, k: int, metric: Metric) -> Rows:
    """Return candidates (1, m) for `best_among` that include the top k of one query (1, dim). Requires k <= n."""
    return _rows_near(_task(vectors, query, k, metric), 0)[None]


def best_among(vectors: Vectors, queries: Floats, k: int, metric: Metric, candidates: Rows) -> BestRows:
    """Return the top k of each query's candidates (q, any), which must be distinct apart from -1 padding."""
    task = _task(vectors, queries, k, metric)
    present = np.flatnonzero(candidates >= 0)
    positions, rows = present // max(1, candidates.shape[1]), candidates.reshape(-1)[present]
    scores = score_column_pairs(task.queries, positions, vectors, rows, task.is_distance)
    scores = _without_nan(_to_scores(scores, vectors, rows, metric), task)
    if len(queries) == 1:
        return _sort_scored(scores, rows, k, metric)
    return _pack(positions, rows, scores, (len(queries), k), metric)


def try_rescore(vectors: Vectors, prepared: Floats, k: int, metric: Metric, rows: Rows) -> BestRows | None:
    """Return what `best_among` would for one `prepared` query (dim,) and at least k rows (m,), in a few NumPy calls.

    Return None if the best scores need more care: if they tie, overflow, or exceed the range of a cosine.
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
    """Return whether each query's two scores (q,) differ by more than any order of summation can explain."""
    task = _task(vectors, queries, 1, metric)
    scales = np.array([_scale(task, *pair) for pair in zip(task.queries, others.tolist(), strict=True)])
    with np.errstate(invalid="ignore"):  # Scores that overflowed are not apart.
        return np.asarray(np.abs(scores - others) > 4 * (vectors.dimension + 4) * UNIT_ROUNDOFF * scales)


def pairs_cost_us(vectors: Vectors, count: int) -> float:
    """Estimate the microseconds on one core for `best_among` to score `count` rows."""
    return count * (vectors.dimension * (GATHERED_FLOAT_NS + vectors.widening_ns) + SCORED_ROW_NS) / 1000


def cost_us(vectors: Vectors, passing: int, query_count: int) -> float:
    """Estimate the microseconds that `search_exact` takes on one core for all queries."""
    row_count, dimension = len(vectors), vectors.dimension
    sparse = passing < SPARSE_SHARE * row_count
    rows = passing if sparse else row_count
    widened_us = rows * dimension * vectors.widening_ns / 1000
    if query_count > FEW_QUERIES:
        passes = -(-query_count // QUERY_BLOCK_MAX)
        return rows * (dimension * MATRIX_FLOAT_NS + MATRIX_ROW_NS) * query_count / 1000 + widened_us * passes
    gathered = passing * dimension * GATHERED_FLOAT_NS
    scanned = row_count * (dimension * SCANNED_FLOAT_NS + SCANNED_ROW_NS)
    return (CALL_US + (gathered if sparse else scanned) / 1000 + widened_us) * query_count


def empty_best_rows(query_count: int, k: int, metric: Metric) -> BestRows:
    """Return a result that contains only padding."""
    worst = -np.inf if metric.larger_is_better else np.inf
    return BestRows(np.full((query_count, k), worst, np.float32), np.full((query_count, k), -1, np.int64))


def _task(
    vectors: Vectors,
    queries: Floats,
    k: int,
    metric: Metric,
    *,
    rows: Rows | None = None,
    keep: Bools | None = None,
    part: RowPart = WHOLE,
) -> _Task:
    check(queries.shape[1] == vectors.dimension, "queries and vectors differ in dimension")
    check(keep is None or len(keep) == len(vectors), "the mask and the vectors differ in length")
    return _Task(vectors, prepare(queries, metric), k, metric, rows, keep, part)


def _search(task: _Task) -> BestRows:
    query_count = len(task.queries)
    if task.row_count == 0 or query_count == 0:
        return empty_best_rows(query_count, task.k, task.metric)
    if query_count <= FEW_QUERIES:
        found = [_search_one(task, position) for position in range(query_count)]
        if query_count == 1:
            return found[0]
        return BestRows(np.concatenate([one.scores for one in found]), np.concatenate([one.rows for one in found]))
    return _search_matrix(task)


# --- few queries ----------------------------------------------------------------------------------------------------


def _search_one(task: _Task, position: int) -> BestRows:
    query, vectors = task.queries[position], task.vectors
    rows = task.rows
    if rows is None and task.keep is None and vectors.is_wide and task.k > MANY_SHARE * len(vectors):
        rows = np.arange(len(vectors))[task.part.slice_of(len(vectors))]
    if rows is not None:
        scores = scan_column_rows(query, vectors, rows, task.is_distance)
        return best_of(_without_nan(_to_scores(scores, vectors, rows, task.metric), task), rows, task.k, task.metric)
    rows = _rows_near(task, position)
    scores = score_column_pairs(task.queries, np.full(len(rows), position, np.int64), vectors, rows, task.is_distance)
    scores = _without_nan(_to_scores(scores, vectors, rows, task.metric), task)
    return _sort_scored(scores, rows, task.k, task.metric)


def _rows_near(task: _Task, position: int) -> Rows:
    """Return every row that may be in the top k by pair score; usually only a few more than k."""
    query, vectors = task.queries[position], task.vectors
    keys, span = scan_column(query, vectors, task.is_distance, task.part), task.part.slice_of(len(vectors))
    if task.is_distance:
        np.negative(keys, out=keys)
    elif task.metric is Metric.COSINE:
        keys *= vectors.inverse_norms[span]
    if task.keep is not None:
        keys[~task.keep[span]] = WORST
    bound = float(_bound(keys[:, None], task.k)[0])
    slack = 2 * (vectors.dimension + 4) * UNIT_ROUNDOFF * _scale(task, query, bound)
    rows = np.flatnonzero(keys >= np.float32(bound - slack)) if isfinite(slack) else np.arange(len(keys))
    rows += span.start
    return rows if task.keep is None else rows[task.keep[rows]]


def _scale(task: _Task, query: Floats, bound: float) -> float:
    """Return the magnitude that a streamed key's rounding error is proportional to."""
    if task.metric is Metric.COSINE:
        return 1.0
    if task.metric is Metric.L2:
        return abs(bound)
    return float(np.sqrt(float(np.dot(query, query)) * task.vectors.largest_square))


# --- many queries ---------------------------------------------------------------------------------------------------


def _search_matrix(task: _Task) -> BestRows:
    step = max(1, min(QUERY_BLOCK_MAX, CANDIDATES_MAX // max(task.k, 1)))
    parts = [_search_block(task, start, start + step) for start in range(0, len(task.queries), step)]
    if len(parts) == 1:
        return parts[0]
    return BestRows(np.concatenate([part.scores for part in parts]), np.concatenate([part.rows for part in parts]))


def _search_block(task: _Task, start: int, stop: int) -> BestRows:
    """Search the queries [start, stop): collect candidates block by block, then score the survivors once."""
    queries = task.queries[start:stop]
    transposed = np.ascontiguousarray(queries.T)
    largest_square = task.largest_square
    slack = _slack(task, queries, largest_square)
    best: Floats | None = None
    bound = np.full(len(queries), WORST)
    may_sample = task.part != WHOLE or task.all_rows is not None
    taken: list[tuple[Rows, Rows, Floats]] = []
    for rows, keys in _key_blocks(task, transposed, may_overflow=not isfinite(largest_square)):
        best = _best_maxima(best, _maxima(keys, task.k), task.k)
        if len(best) == task.k:
            bound = np.fmax(bound, best.min(axis=0) - slack)  # An overflow makes the difference NaN.
        hits = np.flatnonzero(keys >= bound)
        if may_sample and len(hits) > TIED_FACTOR * task.k * len(queries):
            bound, may_sample = np.fmax(bound, _sample_bound(task, transposed, slack)), False
            hits = np.flatnonzero(keys >= bound)
        at, position = np.divmod(hits, len(queries))
        taken.append((position, rows[at], keys.reshape(-1)[hits]))
    if not taken:
        return empty_best_rows(len(queries), task.k, task.metric)
    position, row, key = (np.concatenate(column) for column in zip(*taken, strict=True))
    stay = key >= bound[position]
    if task.keep is not None:
        stay &= task.keep[row]
    position, row = position[stay], row[stay]
    scores = score_column_pairs(queries, position, task.vectors, row, task.is_distance)
    scores = _without_nan(_to_scores(scores, task.vectors, row, task.metric), task)
    return _pack(position, row, scores, (len(queries), task.k), task.metric)


def _sample_bound(task: _Task, transposed: Floats, slack: Floats) -> Floats:
    """Return a lower bound (q,) on the keys of the top k of all parts, from evenly spaced passing rows.

    A part's own bound excludes nothing if its rows are copies of one vector, or if fewer than k of them pass.
    """
    rows = task.all_rows
    if rows is None:
        rows = np.arange(len(task.vectors)) if task.keep is None else np.flatnonzero(task.keep)
    sample = replace(task, rows=rows[:: len(rows) // ROW_BLOCK + 1].copy(), keep=None, part=WHOLE)
    ((_, keys),) = _key_blocks(sample, transposed, may_overflow=True)
    return _bound(keys, task.k) - np.maximum(slack, _slack(sample, transposed.T, sample.largest_square))


def _key_blocks(task: _Task, transposed: Floats, *, may_overflow: bool) -> Iterator[tuple[Rows, Floats]]:
    """Yield the blocks that have passing rows, and their keys (rows, q). The other rows get the worst key."""
    vectors, span = task.vectors, task.part.slice_of(task.row_count)
    for start in range(span.start, span.stop, ROW_BLOCK):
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


def _slack(task: _Task, queries: Floats, largest_square: float) -> Floats:
    """Return, per query, the largest key gap at which pair scores may be in the opposite order; inf if unknown."""
    lengths = np.sqrt(np.einsum("ij,ij->i", queries, queries, dtype=np.float64))
    largest = np.sqrt(largest_square)
    match task.metric:
        case Metric.COSINE:
            scale = np.ones(len(queries))
        case Metric.L2:
            scale = 2 * lengths * largest + largest**2 + lengths**2
        case _:
            scale = lengths * largest
    return np.asarray(2 * (task.vectors.dimension + 4) * UNIT_ROUNDOFF * scale, np.float32)


# --- both -----------------------------------------------------------------------------------------------------------


def _group_rows(row_count: int, k: int) -> int:
    """Return the group size: a power of two that gives at least 2 k groups, if possible."""
    size = GROUP_ROWS_MAX
    while size > 1 and row_count // size < 2 * k:
        size //= 2
    return size


def _maxima(keys: Floats, k: int) -> Floats:
    """Return the group maxima (groups, q) of `keys` (rows, q). Leftover rows belong to no group."""
    size = _group_rows(len(keys), k)
    groups = len(keys) // size
    if size == 1:
        return keys
    return np.asarray(keys[: groups * size].reshape(size, groups, -1).max(axis=0))


def _best_maxima(best: Floats | None, maxima: Floats, k: int) -> Floats:
    """Return up to k largest values of both arrays along the first axis, unordered."""
    merged = maxima if best is None else np.concatenate([best, maxima])
    if len(merged) <= k:
        return merged
    return np.partition(merged, len(merged) - k, axis=0)[len(merged) - k :]


def _bound(keys: Floats, k: int) -> Floats:
    """Return a lower bound (q,) on the k-th best key in each column of `keys` (rows, q)."""
    maxima = _maxima(keys, k)
    if len(maxima) < k:
        return np.full(keys.shape[1], WORST)
    return np.asarray(np.partition(maxima, len(maxima) - k, axis=0)[len(maxima) - k])


def _to_scores(scores: Floats, vectors: Vectors, rows: Rows, metric: Metric) -> Floats:
    """Convert pair kernel results to Milvus's scores."""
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
    """Pack each query's best k scored rows into a padded result of `shape` (q, k)."""
    query_count, k = shape
    badness = -scores if metric.larger_is_better else scores
    order = np.lexsort((rows, badness, positions))
    counts = np.bincount(positions, minlength=query_count)
    at = (np.cumsum(counts) - counts)[:, None] + np.arange(k)
    present = np.arange(k) < counts[:, None]
    found = empty_best_rows(query_count, k, metric)
    chosen = order[at[present]]
    found.scores[present] = scores[chosen]
    found.rows[present] = rows[chosen]
    return found
