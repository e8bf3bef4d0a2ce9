"""Exact search by way of codes: a byte for each number of a vector, in even steps.

Where an index keeps such codes of all vectors, a query that has to look at every row reads a quarter of the memory, and
memory is what it waits for. A code is off by half a step at most. So an estimate made of codes is off by a bounded
error, and no row that is worse than the k-th best estimate by more than twice that bound can be among the k best. The
few others are scored from their vectors: what comes out is what a search of the vectors finds, to the bit.
"""

from __future__ import annotations

import math
from typing import Any, Final, NamedTuple

import numpy as np

from elanus.base.jit import is_compiled
from elanus.index.compiled.byte_scan import scan_codes
from elanus.index.contract import BestRows, Bools, Bytes, Floats, RowMask, Rows
from elanus.index.scan.brute_force import UNIT_ROUNDOFF, best_of, pairs_cost_us, score_all, search_exact
from elanus.index.scan.faiss_kernels import library
from elanus.index.vectors import Vectors, normalised
from elanus.model.types import Metric

CODE_MAX: Final = 255
CALL_US: Final = 150.0
SCANNED_CODE_NS: Final = 0.06
SCANNED_ROW_NS: Final = 2.0
"""Cost of one query, for each number and for each row. Measured at 20k x 384 on one core."""
CANDIDATES_FACTOR: Final = 1.25
CANDIDATES_SHARE: Final = 0.01
"""How many rows are scored from their vectors: for each one wanted, and as a share of all."""
LONGEST: Final = 1e16
"""In numbers and in steps. Of longer vectors, sums might leave what a float32 holds."""


class ByteCodes(NamedTuple):
    """`codes` uint8 (n, dim), never writable: c stands for `low` + c `step`, which is at most half a step off. Of a
    column that is searched by COSINE they are of its vectors at length 1. They view memory that `owner` keeps."""

    codes: Bytes
    low: float
    step: float
    owner: object

    @classmethod
    def of(cls, storage: Any, owner: object) -> ByteCodes:
        """Those of a faiss index of such codes."""
        count, dimension = storage.ntotal, storage.d
        codes = library().rev_swig_ptr(storage.codes.data(), count * dimension).reshape(count, dimension)
        codes.flags.writeable = False
        ends = np.repeat(np.array([[0], [CODE_MAX]], np.uint8), dimension, axis=1)
        low, high = storage.sa_decode(ends)[:, 0].tolist()
        return cls(codes, low, (high - low) / CODE_MAX or 1.0, owner)  # 1 where all numbers are the same

    def are_ready(self) -> bool:
        """Whether the kernel that looks through them is compiled. If not, it will be soon."""
        if not scan_codes.is_ready:
            scan_codes.soon(self.codes[:1], np.zeros(self.codes.shape[1], np.float32), False)
        return scan_codes.is_ready

    def are_bounded(self, vectors: Vectors, queries: Floats) -> bool:
        """Whether the bounds hold: no sum can overflow."""
        squares = np.einsum("ij,ij->i", queries, queries, dtype=np.float64)
        lengths = math.sqrt(vectors.largest_square) + math.sqrt(squares.max())
        return lengths / min(self.step, 1.0) < LONGEST

    def likely(self, query: Floats, k: int, metric: Metric, keep: Bools | None) -> Rows:
        """Rows among which the k best kept ones of one query (dim,) are, ascending; more than k must be kept."""
        if metric is Metric.L2:
            return self._near(query, k, keep)
        # A kernel is compiled for arrays that can be written to, or for others.
        query = normalised(query[None])[0] if metric is Metric.COSINE else query.copy()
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
        """By distance. Half a step off in every number is half a step times the root of their count."""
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
        """At least the length of the longest vector, in steps: errors of sums of floats are proportional to it."""
        return math.sqrt(self.codes.shape[1]) * max(abs(self.low), abs(self.low + CODE_MAX * self.step)) / self.step


class ByteCoded:
    """Base of indexes that may keep such codes of all rows."""

    byte_codes: ByteCodes | None = None


def codes_of(index: object) -> ByteCodes | None:
    """Those that the index keeps, if it does; none where nothing is compiled: without that the vectors are looked
    through sooner."""
    return index.byte_codes if isinstance(index, ByteCoded) and is_compiled() else None


def search_coded(
    codes: ByteCodes, vectors: Vectors, queries: Floats, k: int, metric: Metric, mask: RowMask | None
) -> BestRows:
    """As `exact.search_exact`, of which more than k rows pass the mask; query by query."""
    if not codes.are_bounded(vectors, queries):
        return search_exact(vectors, queries, k, metric, mask)
    keep, found = None if mask is None else mask.keep, []
    for query in queries:
        rows = codes.likely(query, k, metric, keep)
        found.append(best_of(score_all(vectors, query, metric, rows), rows, k, metric))
    return BestRows(np.concatenate([one.scores for one in found]), np.concatenate([one.rows for one in found]))


def coded_cost_us(codes: ByteCodes, vectors: Vectors, k: int) -> float:
    """Estimated microseconds of one query on one core."""
    row_count = len(codes.codes)
    scanned = row_count * (vectors.dimension * SCANNED_CODE_NS + SCANNED_ROW_NS) / 1000
    return CALL_US + scanned + pairs_cost_us(vectors, math.ceil(CANDIDATES_FACTOR * k + CANDIDATES_SHARE * row_count))
