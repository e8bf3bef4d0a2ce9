"""The default index for MAX_SIM: one bit for each dimension of each vector, which a search scans.

A vector x is the segment's centre c plus a residual r. Its code s has the signs of Rr, for a random rotation R. As in
RaBitQ (Gao, Long 2024), `scale * <Rq, s>` with `scale = |r|² / |Rr|₁` is an unbiased estimate of <q, r>, whose error
grows with |q| and |r|. So the query is centred too, and each vector stores an exact `offset`:

- For an inner product, and for a cosine of normalized vectors, q = wc + p, with p orthogonal to c.
  Then <q, x> = <p, r> + w * offset + a constant, where `offset` = <c, r>.
- For a distance, q = c + p and w = 1. Then -|q - x|² / 2 is the same sum, where `offset` = -|r|² / 2.

The estimates only rank rows, and the best rows are rescored exactly. A search rescores until its hits lie in the first
part of its candidates, so it needs no calibration, and codes that rank badly only make it slower, up to an exact scan.

The best of many noisy estimates is too high, so rows with more or longer residuals are overrated. Rows are therefore
divided into *strata* of similar noise, and the rule also holds within each of them.

The file's arrays are `centre`, `rotation` (bits, dimension), `signs` (vectors, bits / 8), `terms` (vectors, 2) with
each scale and offset, `bounds`, by which row r owns the vectors bounds[r] to bounds[r + 1], and each row's `strata`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from elanus.base.runtime.cancellation import check_cancelled
from elanus.index.calibrate import SAMPLE_SEED
from elanus.index.columns.vector_arrays import (
    BLOCK_FLOATS,
    INNER_METRICS,
    MULTI_METRICS,
    MultiVectors,
    split_into_blocks,
    unpack_query,
)
from elanus.index.columns.whole_query_scan import CALL_US, ScoredRows, ScoredVectors
from elanus.index.contract import BestRows, Floats, ResolvedIndex, RowMask, Rows, SearchParams
from elanus.index.declaration import FLOAT_TYPES, LIST_TYPES, Declaration
from elanus.index.file import Trailer, read_array, read_trailer, write_arrays
from elanus.index.native.graph import KERNEL
from elanus.index.native.structs import QUERY_LANES, SIGN_GROUP_BYTES
from elanus.index.plans import IndexPlanner, PlanningIndex, VectorSearch, VectorSearchPlan
from elanus.index.profiling import note_index_search
from elanus.index.scan.brute_force import best_of, empty_best_rows
from elanus.index.scan.refine import CANDIDATES
from elanus.index.scan_only import build_scan_only
from elanus.index.vector_array_index import RETRIEVAL_ANN_RATIO
from elanus.index.vectors import Vectors, as_float32, prepare, squared_norms
from elanus.model.types import Metric

BITS_MAX: Final = 1024
"""Vectors with more dimensions are projected onto this many, which bounds the rotation and a query's table."""
CENTRE_SAMPLES: Final = 2048
"""The number of vectors whose median is the centre. Unlike the mean, it is not moved by an outlier."""
TERM_MAX: Final = 1e30
"""With a larger scale or offset, estimates could overflow, so the segment gets no codes."""
HITS_MIN: Final = 10
"""A search for fewer rows rescores as if it wanted this many, since a single hit may lead the candidates by chance."""
CANDIDATES_PER_HIT: Final = 4
"""How many rows a search rescores at first for each hit."""
DEPTH_FACTOR: Final = 3
"""A search rescores this many times as many rows as precede its last hit by their estimates."""
HITS_PER_STRAGGLER: Final = 20
"""One hit in this many may lie deeper than that. Otherwise a larger k would need a higher recall."""
STRATUM_RATIO: Final = 1.15
"""The ratio of the noise in neighbouring strata."""
STRATA_MAX: Final = 11
STRATUM_CANDIDATES_MIN: Final = 4
"""A search rescores at least this many rows of each stratum."""
STRATUM_DEPTH_FACTOR: Final = 2
"""`DEPTH_FACTOR` within a stratum."""
RESCORED_SHARE_MAX: Final = 0.5
"""A search that would rescore more of the passing rows scores them all."""
GROUP_NS: Final = 10.0
"""The kernel's cost of comparing one group of a code's bytes with `QUERY_LANES` query vectors, in nanoseconds."""
FALLBACK_FACTOR: Final = 15.0
"""How many times as long the NumPy fallback takes."""
TABLE_US: Final = 200.0
"""The cost of building a table for one group of bytes."""
_GROUP_BITS: Final = 8 * SIGN_GROUP_BYTES
_GROUP_SUM_MAX: Final = 127 - SIGN_GROUP_BYTES // 2
"""The largest product of a query with a group of bytes. With each byte's rounding error, it fits an int8."""
_BYTE_SIGNS: Final = np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1) * np.float32(2) - 1
_TABLE_ALIGNMENT: Final = 64


class SignCodes(Declaration):
    """The index type that AUTOINDEX builds for MAX_SIM on float vectors. Users cannot request it by name."""

    name = "SIGN_CODES"
    data_types = LIST_TYPES | FLOAT_TYPES
    metrics = MULTI_METRICS

    def build(self, resolved: ResolvedIndex, vectors: MultiVectors, threads: int) -> Sequence[memoryview]:
        """Encode all vectors, a block at a time."""
        assert resolved.metric is not None
        stored, dimension, metric = vectors.elements.values, vectors.dimension, INNER_METRICS[resolved.metric]
        if not len(stored):
            return build_scan_only(resolved, len(vectors), dimension)
        KERNEL.request()
        rng = np.random.default_rng(SAMPLE_SEED)
        sample = stored[np.sort(rng.integers(len(stored), size=CENTRE_SAMPLES))]
        rotation = _draw_rotation(rng, dimension)
        signs, terms = np.empty((len(stored), len(rotation) // 8), np.uint8), np.empty((len(stored), 2), np.float32)
        step = max(1, BLOCK_FLOATS // len(rotation))
        with np.errstate(all="ignore"):
            centre = np.median(prepare(as_float32(sample), metric), axis=0)
            for block in (slice(start, start + step) for start in range(0, len(stored), step)):
                residuals = prepare(as_float32(stored[block]), metric) - centre
                rotated, squares = residuals @ rotation.T, squared_norms(residuals)
                signs[block] = np.packbits(rotated > 0, axis=1)
                terms[block, 0] = np.where(squares > 0, squares / np.abs(rotated).sum(axis=1), 0)
                terms[block, 1] = -squares / 2 if metric is Metric.L2 else residuals @ centre
        if not -TERM_MAX < terms.min() <= terms.max() < TERM_MAX:
            return build_scan_only(resolved, len(vectors), dimension)
        arrays: dict[str, np.ndarray] = {"centre": centre, "rotation": rotation, "signs": signs, "terms": terms}
        arrays |= {"bounds": vectors.bounds, "strata": _assign_strata(terms[:, 0], vectors.bounds)}
        return write_arrays(arrays, Trailer(self.name, resolved.metric, len(vectors), dimension))

    def load(self, data: memoryview) -> SignCodeIndex:
        return SignCodeIndex(data)


def _assign_strata(scales: Floats, bounds: Rows) -> npt.NDArray[np.uint8]:
    """Return each row's stratum, by the expected maximum of its estimates' errors. The median row is in the middle."""
    lengths = np.diff(bounds)
    rows, middle = np.flatnonzero(lengths), STRATA_MAX // 2
    mean_scales = np.add.reduceat(scales, bounds[rows], dtype=np.float64) / lengths[rows]
    levels = np.log(np.maximum(mean_scales, 1 / TERM_MAX) * np.sqrt(1 + np.log(lengths[rows]))) / np.log(STRATUM_RATIO)
    strata = np.zeros(len(lengths), np.uint8)
    strata[rows] = middle + np.rint(levels - np.median(levels)).clip(-middle, middle)
    return strata


def measure_code(dimension: int) -> int:
    """Return the bytes of one vector's code and terms."""
    return _count_bits(dimension) // 8 + 8


def _count_bits(dimension: int) -> int:
    return min(BITS_MAX, dimension + -dimension % _GROUP_BITS)


def _draw_rotation(rng: np.random.Generator, dimension: int) -> Floats:
    """Return a random matrix (bits, dimension) with orthonormal columns, or rows if it has fewer of those."""
    bits = _count_bits(dimension)
    tall = np.linalg.qr(rng.standard_normal((max(bits, dimension), min(bits, dimension)), np.float32))[0]
    return np.ascontiguousarray(tall if bits >= dimension else tall.T, np.float32)


class _QueryTable(NamedTuple):
    """Up to `QUERY_LANES` query vectors, prepared for a scan. The lanes of absent vectors hold zeros.

    `products` (code bytes, 256, lanes) has each vector's product with each value of each byte of a code, rounded.
    `factors` (2, lanes) has the unit of those products, and the weight w of the stored offsets.
    """

    products: npt.NDArray[np.int8]
    factors: Floats


class SignCodeIndex(PlanningIndex):
    """The memory-mapped codes of a column of vector arrays. Implements `contract.VectorIndex`."""

    scores_exactly = False

    def __init__(self, data: memoryview) -> None:
        trailer = read_trailer(data)
        self._centre, self._rotation, self._signs, self._terms, self._bounds = (
            read_array(data, trailer, name) for name in ("centre", "rotation", "signs", "terms", "bounds")
        )
        self.strata = read_array(data, trailer, "strata")
        self.index_type = trailer.index_type
        self.metric = trailer.metric
        self.row_count = trailer.row_count
        self.dimension = trailer.dimension
        self.size_bytes = len(data)
        KERNEL.request()

    def planner(self, vectors: Vectors | ScoredVectors) -> IndexPlanner:
        assert isinstance(vectors, MultiVectors)
        return _SignCodePlanner(self, vectors)

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """Return each query's top k rows by estimated score, less a constant. The caller rescores them exactly."""
        result = empty_best_rows(len(queries), k, self.metric)
        has_vectors = np.diff(self._bounds) > 0
        rows = np.flatnonzero(has_vectors if mask is None else has_vectors & mask.keep)
        for position, query in enumerate(queries):
            if len(vectors := unpack_query(query, self.dimension)):
                estimates = self.estimate(vectors, rows)
                best = best_of(estimates if self.metric.larger_is_better else -2 * estimates, rows, k, self.metric)
                result.scores[position], result.rows[position] = best.scores[0], best.rows[0]
        return result

    def candidates(self, k: int, params: SearchParams) -> int:
        """Return how many rows a search rescores at least. Parameters can only raise the number."""
        planned, ratio = params.get(CANDIDATES), params.get(RETRIEVAL_ANN_RATIO.name)
        return max(
            CANDIDATES_PER_HIT * max(k, HITS_MIN),
            planned if isinstance(planned, int) else 0,
            math.ceil(ratio * k) if isinstance(ratio, float) else 0,
        )

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        return {**params, CANDIDATES: self.candidates(max(k, rank), params)}

    def cost_us(self, k: int, params: SearchParams) -> float:
        """Estimate the microseconds to scan all codes for one query of up to `QUERY_LANES` vectors."""
        return self.scan_us(1.0)

    def scan_us(self, share: float) -> float:
        """Estimate the same for a `share` of the rows."""
        group_ns = GROUP_NS if KERNEL.entries else FALLBACK_FACTOR * GROUP_NS
        group_count: int = self._signs.shape[1] // SIGN_GROUP_BYTES
        return group_count * (TABLE_US + share * len(self._signs) * group_ns / 1000)

    def estimate(self, query: Floats, rows: Rows) -> Floats:
        """Return a number for each of `rows`, none of them empty, that is larger for a row that seems better.

        `query` has the vectors (count, dimension) of one query. If they are huge, numbers may be infinite or NaN.
        """
        sums = np.zeros(len(rows), np.float32)
        rows = np.ascontiguousarray(rows, np.int64)
        with np.errstate(all="ignore"):
            prepared = prepare(query, INNER_METRICS[self.metric])
            for start in range(0, len(prepared), QUERY_LANES):
                check_cancelled()
                table = self._build_table(prepared[start : start + QUERY_LANES])
                if KERNEL.entries:
                    codes = self._signs, self._signs.shape[1], self._terms, self._bounds
                    KERNEL.entries["add_max_sim_estimates"](*table, *codes, rows, len(rows), sums)
                else:
                    self._add_estimates_numpy(table, rows, sums)
        return sums

    def _build_table(self, vectors: Floats) -> _QueryTable:
        centre, width = self._centre, self._signs.shape[1]
        factors = np.zeros((2, QUERY_LANES), np.float32)
        steps, weights = factors[:, : len(vectors)]
        if self.metric is Metric.MAX_SIM_L2:
            weights[:] = 1
        elif (square := centre @ centre) > 0:
            weights[:] = vectors @ centre / square
        rotated = np.zeros((len(self._rotation), QUERY_LANES), np.float32)
        filled = rotated[:, : len(vectors)]
        filled[:] = self._rotation @ (vectors - weights[:, None] * centre).T
        steps[:] = np.abs(filled).reshape(-1, _GROUP_BITS, len(vectors)).sum(axis=1).max(axis=0) / _GROUP_SUM_MAX
        filled /= np.where(steps > 0, steps, 1)
        products = _allocate_aligned((width, 256, QUERY_LANES))
        np.rint(_BYTE_SIGNS @ rotated.reshape(width, 8, QUERY_LANES), out=products, casting="unsafe")
        return _QueryTable(products, factors)

    def _add_estimates_numpy(self, table: _QueryTable, rows: Rows, sums: Floats) -> None:
        """The NumPy fallback of the kernel's `add_max_sim_estimates`, with the same bits."""
        steps, weights = table.factors[:, :, None]
        for part, elements, starts in split_into_blocks(self._bounds, rows, BLOCK_FLOATS // QUERY_LANES):
            signs, (scales, offsets) = self._signs[elements], self._terms[elements].T
            totals = np.zeros((len(signs), QUERY_LANES), np.int16)
            for products, column in zip(table.products, signs.T, strict=True):
                totals += products.take(column, axis=0)
            best = np.maximum.reduceat(steps * scales * totals.T + weights * offsets, starts, axis=1)
            while (half := len(best) // 2) > 0:
                best = best[:half] + best[half:]
            sums[part] += best[0]


def _allocate_aligned(shape: tuple[int, ...]) -> npt.NDArray[Any]:
    """Return an int8 array in which no line of `QUERY_LANES` values crosses a cache line."""
    size = math.prod(shape)
    memory = np.empty(size + _TABLE_ALIGNMENT, np.int8)
    return memory[-memory.ctypes.data % _TABLE_ALIGNMENT :][:size].reshape(shape)


class _SignCodePlanner(IndexPlanner):
    """Plans a scan of the passing rows' codes, and the rescoring of the best."""

    def __init__(self, index: SignCodeIndex, lists: MultiVectors) -> None:
        super().__init__(lists)
        self._index = index
        self._lists = lists

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        index, row_count = self._index, len(self._lists)
        passing = row_count if mask is None else mask.count
        rescored = index.candidates(request.k, request.params)
        if rescored > RESCORED_SHARE_MAX * passing:
            return None
        table_count = len(request.queries) * math.ceil(request.queries.shape[1] / index.dimension / QUERY_LANES)
        rescoring_us = CALL_US * len(request.queries) + self._lists.cost_us(request.queries) * rescored / row_count
        cost_us = table_count * index.scan_us(passing / row_count) + rescoring_us
        return VectorSearchPlan(cost_us, partial(self._search, mask))

    def _search(self, mask: RowMask | None, request: VectorSearch) -> BestRows:
        result = empty_best_rows(len(request.queries), request.k, request.metric)
        rows = self._lists.drop_empty(None if mask is None else mask.rows)
        for position, query in enumerate(request.queries):
            if len(vectors := unpack_query(query, self._index.dimension)):
                scored = self._rescore(request, query, rows, self._index.estimate(vectors, rows))
                best = best_of(scored.scores, scored.rows, request.k, request.metric)
                result.scores[position], result.rows[position] = best.scores[0], best.rows[0]
        return result

    def _rescore(self, request: VectorSearch, query: Floats, rows: Rows, estimates: Floats) -> ScoredRows:
        """Score `rows` exactly in the order of their `estimates`, until the best lie in the first part of them."""
        index, metric = self._index, request.metric
        ranked = rows[np.argsort(-estimates)]
        strata = index.strata[ranked]
        stratum_ranks = _rank_within(strata)
        depth = index.candidates(request.k, request.params) if np.isfinite(estimates).all() else len(rows)
        stratum_depths = np.full(STRATA_MAX, STRATUM_CANDIDATES_MIN)
        scores, is_scored = np.empty(len(rows), np.float32), np.zeros(len(rows), np.bool_)
        while True:
            is_wanted = stratum_ranks < stratum_depths[strata]
            is_wanted[:depth] = True
            if np.count_nonzero(is_wanted) > RESCORED_SHARE_MAX * len(rows):
                is_wanted[:] = True
            added = np.flatnonzero(is_wanted & ~is_scored)
            if not len(added):
                break
            added = added[np.argsort(ranked[added])]  # Adjacent rows are scored without a copy.
            scores[added], is_scored[added] = self._lists.scored(query, metric, ranked[added]).scores, True
            scored = np.flatnonzero(is_scored)
            best = np.argsort(-scores[scored] if metric.larger_is_better else scores[scored], kind="stable")
            hits = np.sort(scored[best[: max(request.k, HITS_MIN)]])
            depth = max(depth, DEPTH_FACTOR * (1 + hits[-1 - len(hits) // HITS_PER_STRAGGLER]))
            np.maximum.at(stratum_depths, strata[hits], STRATUM_DEPTH_FACTOR * (1 + stratum_ranks[hits]))
        note_index_search(index, 1, int(np.count_nonzero(is_scored)), request.params)
        return ScoredRows(ranked[is_scored], scores[is_scored])


def _rank_within(strata: npt.NDArray[np.uint8]) -> Rows:
    """Return for each position how many earlier ones have the same stratum."""
    sizes = np.bincount(strata)
    ranks = np.empty(len(strata), np.int64)
    ranks[np.argsort(strata, kind="stable")] = np.arange(len(strata)) - np.repeat(np.cumsum(sizes) - sizes, sizes)
    return ranks
