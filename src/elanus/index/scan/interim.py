"""The interim index of a growing segment: quantized codes for its first rows (the *head*), and a scan of the *tail*.

The planner treats it as an index of all rows, so filters, ranges and scores behave as with any other index. The head is
a `TwoBitCodes`. It needs no training, takes as long to build as a few dozen scans, is cheap to extend over the tail,
and uses one sixteenth of the vectors' memory. It is the same for every index type defined on the field. `two_bit`
describes its recall.
"""

from __future__ import annotations

import math
from functools import cached_property
from typing import Final

import numpy as np

from elanus.base.cache_miss import map_gathering_misses
from elanus.base.errors import check
from elanus.base.runtime.cancellation import until_cancelled
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import BestRows, Floats, RowMask, SearchParams
from elanus.index.plans import IndexPlanner, PlanningIndex
from elanus.index.scan.brute_force import best_among, cost_us, rows_near, search_exact
from elanus.index.scan.two_bit import TYPICAL_K, TwoBitCodes, can_be_coarse
from elanus.index.states import choose_two_bit_planner
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

EXACT_US_MIN: Final = 400.0
"""The smallest estimated cost of a brute-force query, in microseconds, for which a column gets an interim index.

That index consists of two-bit codes. The cost corresponds to about 5000 rows of 384 dimensions.
"""
TAIL_US_MIN: Final = 250.0
"""The scan time at which a growing segment's new rows are worth quantizing, in microseconds per query.

Until the segment's temporary index has quantized them, every query scans these rows by brute force.
"""
TAIL_SHARE_MIN: Final = 0.05
"""The number of new rows that must pile up before a temporary index adds them, as a share of the rows that it has.

Adding rows copies all existing quantized vectors, so it should not happen often.
"""
UNLIKE_SHARE_MIN: Final = 0.5
"""The number of new rows that triggers a rebuild of a temporary index, as a share of the rows that it has.

It applies only if the new rows cannot simply be added, because they differ too much from those on which the quantizer
was trained.
"""
SAMPLED_FACTOR: Final = 2
"""The factor by which a column must grow before its interim index is rebuilt with new quantization ranges.

Rebuilding keeps the ranges in line with the distribution of the data.
"""


def build_head(vectors: Vectors, metric: Metric, before: TwoBitCodes | None = None) -> TwoBitCodes | None:
    """Quantize `vectors` to two bits per dimension, or return None if that would not speed up searches.

    `before` is the result for the column's earlier rows, if any. It is extended by the new rows where possible. If that
    fails, the result covers only the earlier rows, and has `takes_more` set to False.
    """
    if not can_be_coarse(vectors, metric):
        return None
    if before is not None and before.metric is metric and _follows_data(before, len(vectors)):
        extended = before.extended(vectors)
        if extended is not None and _is_cheaper_than_scan(extended, vectors):
            return extended
        return before.closed()
    head = TwoBitCodes(vectors, metric)
    return head if _is_cheaper_than_scan(head, vectors) else None


def _follows_data(head: TwoBitCodes, row_count: int) -> bool:
    """Return whether the quantized vectors `head` may be extended to `row_count` rows with the same quantizer."""
    return head.takes_more and row_count < SAMPLED_FACTOR * head.sampled_count


def _is_cheaper_than_scan(head: TwoBitCodes, vectors: Vectors) -> bool:
    return head.cost_us(vectors, TYPICAL_K) < cost_us(vectors, len(vectors), 1)


def build_codes(vectors: Vectors, metric: Metric) -> TwoBitCodes | None:
    """Build two-bit codes with which to search `vectors` while the vectors themselves are not in memory.

    Return None if such codes do not suit the vectors or the metric, or are too inaccurate to rule out most rows.
    """
    if metric.extension is not None or not can_be_coarse(vectors, metric):
        return None
    head = TwoBitCodes(vectors, metric)
    return head if math.isfinite(head.cost_us(vectors, TYPICAL_K)) else None


def is_worth_a_head(vectors: Vectors, head: TwoBitCodes | None, metric: Metric) -> bool:
    """Return whether it pays to build two-bit codes of all `vectors` for an interim index.

    `head` holds the current codes, if any. Plug-in metrics get no codes.
    """
    if metric.extension is not None:
        return False
    if head is None or head.metric is not metric:
        return _scan_us(vectors, len(vectors)) >= EXACT_US_MIN
    tail = len(vectors) - head.row_count
    share = TAIL_SHARE_MIN if head.takes_more else UNLIKE_SHARE_MIN
    return tail >= share * head.row_count and _scan_us(vectors, tail) >= TAIL_US_MIN


def _scan_us(vectors: Vectors, row_count: int) -> float:
    return cost_us(vectors, len(vectors), 1) * row_count / max(1, len(vectors))


class InterimIndex(PlanningIndex):
    """An index that searches the first rows of `vectors` by their two-bit codes, `head`, and scans the rest."""

    index_type = "INTERIM"
    scores_exactly = True

    def __init__(self, head: TwoBitCodes, vectors: Vectors) -> None:
        check(head.row_count <= len(vectors), "the head has more rows than the column")
        self._head = head
        self._vectors = vectors
        self.metric = head.metric
        self.row_count = len(vectors)
        self.dimension = vectors.dimension
        self.size_bytes = head.size_bytes

    @cached_property
    def _tail(self) -> Vectors:
        start = self._head.row_count
        return Vectors(self._vectors.values[start:], self._vectors.squares[start:])

    def planner(self, vectors: Vectors | ScoredVectors) -> IndexPlanner:
        return choose_two_bit_planner(self, self._head, vectors)

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """Return each query's top k, using quantized vectors for the rows that have them and brute force for the rest.

        With a `mask`, all rows are searched by brute force. The planner never passes one.
        """
        if mask is not None:
            return search_exact(self._vectors, queries, k, self.metric, mask)
        each_query = queries if len(queries) == 1 else until_cancelled(queries)
        results = map_gathering_misses(lambda query: self._search_one(query[None], k), each_query)
        return BestRows(
            np.concatenate([result.scores for result in results]), np.concatenate([result.rows for result in results])
        )

    def _search_one(self, query: Floats, k: int) -> BestRows:
        start = self._head.row_count
        head_rows = self._head.candidates(query, min(k, start))
        if head_rows is None:
            return search_exact(self._vectors, query, k, self.metric)
        if start == self.row_count:
            return best_among(self._vectors, query, k, self.metric, head_rows)
        tail_rows = rows_near(self._tail, query, min(k, len(self._tail)), self.metric) + start
        return best_among(self._vectors, query, k, self.metric, np.concatenate((head_rows, tail_rows), axis=1))

    def candidates(self, k: int, params: SearchParams) -> int:
        return k

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        return params

    def cost_us(self, k: int, params: SearchParams) -> float:
        """Estimate the microseconds of one query: a search of the encoded rows, and a scan of the later ones."""
        return self._head.cost_us(self._vectors, k) + _scan_us(self._vectors, self.row_count - self._head.row_count)

    def fetch_us(self, k: int, params: SearchParams, query_count: int) -> float:
        """Estimate the microseconds that `query_count` top-k queries wait for the object store."""
        return self._head.fetch_us(self._vectors, k, query_count)
