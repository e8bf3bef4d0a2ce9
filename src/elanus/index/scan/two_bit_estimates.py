"""Estimates a segment's scores from its two-bit codes, for vectors that are on disk or in the object store.

faiss's fast scan takes no filter, so a filtered search keeps the passing rows among more and more of the nearest.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Final

import numpy as np

from elanus.base.runtime.cancellation import until_cancelled
from elanus.index.contract import BestRows, Floats, RowMask, VectorIndex
from elanus.index.plans import VectorSearch, VectorSearchPlan
from elanus.index.profiling import note_index_search
from elanus.index.scan.brute_force import search_exact
from elanus.index.scan.two_bit import CANDIDATES_STEP, TwoBitCodes
from elanus.index.vectors import Vectors

FILTER_MARGIN: Final = 1.5
"""A filtered scan first returns this multiple of the rows among which it expects enough passing ones."""
RETURNED_ROW_US: Final = 0.15
"""The cost of each row that a scan returns, in microseconds."""


class TwoBitEstimator:
    """An `Estimator` on the two-bit `codes` of all `stored` vectors. `index` names them in profiles."""

    def __init__(self, index: VectorIndex, codes: TwoBitCodes, stored: Vectors) -> None:
        self._index = index
        self._codes = codes
        self.stored = stored
        self.margin = codes.margin

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        count = min(self._codes.count_estimates(request.k), len(self.stored) if mask is None else mask.count)
        query_us = self._codes.scan_us(self.stored.dimension) + RETURNED_ROW_US * _choose_width(count, mask)
        return VectorSearchPlan(len(request.queries) * query_us, partial(self._estimate, count, mask))

    def search_deeper(self, mask: RowMask | None, request: VectorSearch, depth: int | None) -> BestRows:
        if depth is None:
            return search_exact(self.stored, request.queries, request.k, request.metric, mask)
        return self.plan(request.for_queries(request.queries, depth), mask).run(request)

    def _estimate(self, count: int, mask: RowMask | None, request: VectorSearch) -> BestRows:
        results = [self._estimate_one(query[None], count, mask) for query in until_cancelled(request.queries)]
        note_index_search(self._index, len(request.queries), count, {})
        return BestRows(*map(np.concatenate, zip(*results, strict=True)))

    def _estimate_one(self, query: Floats, count: int, mask: RowMask | None) -> BestRows:
        """Return the `count` best rows in `mask` for one query (1, dim)."""
        row_count = len(self.stored)
        width = _choose_width(count, mask)
        while True:
            scores, rows = self._codes.estimate(query, width)
            passes = rows[0] >= 0
            if mask is not None:
                passes &= mask.contains(rows[0])
            if np.count_nonzero(passes) >= count:
                best = np.flatnonzero(passes)[:count]
                return BestRows(scores[:, best], rows[:, best])
            if width == row_count:  # faiss drops rows whose estimates overflow.
                return search_exact(self.stored, query, count, self._codes.metric, mask)
            width = min(row_count, CANDIDATES_STEP * width)


def _choose_width(count: int, mask: RowMask | None) -> int:
    """Return how many of the nearest rows should include `count` that pass."""
    if mask is None:
        return count
    return min(mask.row_count, math.ceil(FILTER_MARGIN * count * mask.row_count / mask.count))
