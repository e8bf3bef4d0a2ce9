"""Exact search accelerated by SQ8: uniform scalar quantization to one byte per dimension.

The graph kernel's scan has replaced it, and no built-in index offers these codes any more.

If an index has SQ8 codes of all vectors, a full scan reads a quarter of the memory, and scans are memory-bound. A code
is off by at most half a step, so a score estimated from codes has a bounded error. A row that is worse than the k-th
best estimate by more than twice that bound cannot be in the top k. The few remaining rows are scored from their raw
vectors, so the result is bit-identical to brute force.
"""

from __future__ import annotations

import math
from typing import Any, Final, NamedTuple

import numpy as np

from elanus.base.jit import is_compiled
from elanus.index.contract import BestRows, Bools, Bytes, Floats, RowMask, Rows
from elanus.index.scan.brute_force import UNIT_ROUNDOFF, best_of, pairs_cost_us, scan_short, score_all, search_exact
from elanus.index.scan.faiss_kernels import library
from elanus.index.vectors import Vectors, normalize, prepare
from elanus.legacy.byte_scan import scan_codes
from elanus.model.types import Metric

CODE_MAX: Final = 255
CALL_US: Final = 150.0
SCANNED_CODE_NS: Final = 0.06
SCANNED_ROW_NS: Final = 2.0
"""Cost per query, per dimension and per row. Measured on 20k x 384 on one core."""
CANDIDATES_FACTOR: Final = 1.25
CANDIDATES_SHARE: Final = 0.01
"""The expected number of rescored rows: per requested row, and as a fraction of all rows."""
LONGEST: Final = 1e16
"""The maximum vector norm, in raw units and in quantization steps. Beyond it, sums might overflow float32."""


class Sq8Codes(NamedTuple):
    """SQ8 codes: `codes` is read-only uint8 (n, dim), and c represents `low` + c * `step` within half a step.

    For COSINE they encode the normalized vectors. `owner` keeps their memory alive.
    """

    codes: Bytes
    low: float
    step: float
    owner: object

    @classmethod
    def of(cls, storage: Any, owner: object) -> Sq8Codes:
        """View the codes of a faiss uniform 8-bit scalar quantizer index."""
        count, dimension = storage.ntotal, storage.d
        codes = library().rev_swig_ptr(storage.codes.data(), count * dimension).reshape(count, dimension)
        codes.flags.writeable = False
        ends = np.repeat(np.array([[0], [CODE_MAX]], np.uint8), dimension, axis=1)
        low, high = storage.sa_decode(ends)[:, 0].tolist()
        return cls(codes, low, (high - low) / CODE_MAX or 1.0, owner)  # 1 if all values are equal

    def are_ready(self) -> bool:
        """Return whether the scan kernel is compiled, and start compiling it if not."""
        if not scan_codes.is_ready:
            scan_codes.soon(self.codes[:1], np.zeros(self.codes.shape[1], np.float32), False)
        return scan_codes.is_ready

    def are_bounded(self, vectors: Vectors, queries: Floats) -> bool:
        """Return whether the error bounds hold, that is, no sum can overflow."""
        squares = np.einsum("ij,ij->i", queries, queries, dtype=np.float64)
        lengths = math.sqrt(vectors.largest_square) + math.sqrt(squares.max())
        return lengths / min(self.step, 1.0) < LONGEST

    def likely(self, query: Floats, k: int, metric: Metric, keep: Bools | None) -> Rows:
        """Return ascending candidates that include the top k of one query (dim,). More than k rows must pass."""
        if metric is Metric.L2:
            return self._near(query, k, keep)
        # Copied, because numba compiles separately for writable and read-only arrays.
        query = normalize(query[None])[0] if metric is Metric.COSINE else query.copy()
        products = scan_codes.now(self.codes, query, False)
        if keep is not None:
            products[~keep] = -np.inf
        least = float(np.partition(products, len(products) - k)[len(products) - k])
        sizes = np.abs(query, dtype=np.float64)
        rounding = 4 * (len(query) + 4) * UNIT_ROUNDOFF
        slack = float(sizes.sum()) * (1 + CODE_MAX * rounding)
        slack += math.sqrt(float(sizes @ sizes)) * self._longest * rounding
        return np.flatnonzero(products >= np.float32(least - slack))

    def _near(self, query: Floats, k: int, keep: Bools | None) -> Rows:
        """Return the L2 candidates. Half a step of error per dimension is at most half a step times sqrt(dim)."""
        in_steps = ((query.astype(np.float64) - self.low) / self.step).astype(np.float32)
        squares = scan_codes.now(self.codes, in_steps, True)
        if keep is not None:
            squares[~keep] = np.inf
        most = math.sqrt(float(np.partition(squares, k - 1)[k - 1]))
        rounding = 4 * (len(query) + 4) * UNIT_ROUNDOFF
        reach = (most + math.sqrt(len(query)) * (1 + CODE_MAX * rounding) + self._longest * rounding) * (1 + rounding)
        return np.flatnonzero(squares <= np.float32(reach * reach))

    @property
    def _longest(self) -> float:
        """An upper bound on the vector norms, in steps. Float summation error is proportional to it."""
        return math.sqrt(self.codes.shape[1]) * max(abs(self.low), abs(self.low + CODE_MAX * self.step)) / self.step


class ByteCoded:
    """The base class of indexes that may have SQ8 codes of all rows."""

    byte_codes: Sq8Codes | None = None


def codes_of(index: object) -> Sq8Codes | None:
    """Return the index's SQ8 codes, if any. Without numba return None, as scanning the vectors is then faster."""
    return index.byte_codes if isinstance(index, ByteCoded) and is_compiled() else None


def search_coded(
    codes: Sq8Codes, vectors: Vectors, queries: Floats, k: int, metric: Metric, mask: RowMask | None
) -> BestRows:
    """Search like `brute_force.search_exact`, one query at a time. More than k rows must pass the mask."""
    if not codes.are_bounded(vectors, queries):
        return search_exact(vectors, queries, k, metric, mask)
    keep, found = None if mask is None else mask.keep, []
    for query in queries:
        rows = codes.likely(query, k, metric, keep)
        found.append(best_of(score_all(vectors, query, metric, rows), rows, k, metric))
    return BestRows(np.concatenate([one.scores for one in found]), np.concatenate([one.rows for one in found]))


def coded_cost_us(codes: Sq8Codes, vectors: Vectors, k: int) -> float:
    """Estimate the microseconds of one query on one core."""
    row_count = len(codes.codes)
    scanned = row_count * (vectors.dimension * SCANNED_CODE_NS + SCANNED_ROW_NS) / 1000
    return CALL_US + scanned + pairs_cost_us(vectors, math.ceil(CANDIDATES_FACTOR * k + CANDIDATES_SHARE * row_count))


class ShortScan(NamedTuple):
    """The exact top k of one query among the `rows` (distinct and ascending) of a short column."""

    vectors: Vectors
    rows: Rows
    k: int
    metric: Metric

    def run(self, queries: Floats) -> BestRows:
        """Return what `search_exact` would. There must be at least k rows."""
        return scan_short(self.vectors, prepare(queries, self.metric), self.k, self.metric, self.rows)
