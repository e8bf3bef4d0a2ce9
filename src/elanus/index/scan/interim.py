"""The index of a growing segment. Its first rows, the *head*, have codes; those added since, the *tail*, are scanned.

The planner uses it as an index of all rows, so filters, ranges and scores are the same as with any other index. The
head is a `CoarseCodes`: it needs no training, is built in the time of a few dozen scans, is soon extended over the
tail, and takes a sixteenth of the vectors' memory. It is the same whatever index the field is defined with;
`index.coarse` says what recall it gives."""

from __future__ import annotations

import math
from functools import cached_property
from typing import Final

import numpy as np

from elanus.base.errors import check
from elanus.index.contract import BestRows, Floats, RowMask, SearchParams
from elanus.index.scan.brute_force import best_among, cost_us, rows_near, search_exact
from elanus.index.scan.two_bit import TYPICAL_K, CoarseCodes, can_be_coarse
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

EXACT_US_MIN: Final = 1000.0
"""Rows whose scan is estimated cheaper get no head: about 12000 of 384 numbers."""
TAIL_US_MIN: Final = 250.0
TAIL_SHARE_MIN: Final = 0.05
"""A head is extended over its tail when a scan of that is estimated dearer than the former, and it is this share of the
head, whose codes are copied."""
UNLIKE_SHARE_MIN: Final = 0.5
"""The same share where later rows are so unlike the first that the head has to be built anew."""
SAMPLED_FACTOR: Final = 2
"""With so many times the rows that it began with, a head is built anew, too, so that it follows the data."""


def build_head(vectors: Vectors, metric: Metric, before: CoarseCodes | None = None) -> CoarseCodes | None:
    """Codes of these rows; None where searches would not gain by them. `before`: those of the first rows, if any. They
    come back, closed, where they cannot be extended."""
    if not can_be_coarse(vectors, metric):
        return None
    if before is not None and before.metric is metric and _follows_data(before, len(vectors)):
        extended = before.extended(vectors)
        return extended if extended is not None and _pays(extended, vectors) else before.closed()
    head = CoarseCodes(vectors, metric)
    return head if _pays(head, vectors) else None


def _follows_data(head: CoarseCodes, row_count: int) -> bool:
    """Whether so many rows may still be told by the ranges of the first."""
    return head.takes_more and row_count < SAMPLED_FACTOR * head.sampled_count


def _pays(head: CoarseCodes, vectors: Vectors) -> bool:
    return head.cost_us(vectors, TYPICAL_K) < cost_us(vectors, len(vectors), 1)


def build_codes(vectors: Vectors, metric: Metric) -> CoarseCodes | None:
    """Codes of rows that are to be searched while the vectors are away: None where they don't tell rows apart."""
    if metric.extension is not None or not can_be_coarse(vectors, metric):
        return None
    head = CoarseCodes(vectors, metric)
    return head if math.isfinite(head.cost_us(vectors, TYPICAL_K)) else None


def is_worth_a_head(vectors: Vectors, head: CoarseCodes | None, metric: Metric) -> bool:
    """Whether a head over all these rows should replace the one there is. There is none for other packages' metrics."""
    if metric.extension is not None:
        return False
    if head is None or head.metric is not metric:
        return _scan_us(vectors, len(vectors)) >= EXACT_US_MIN
    tail, share = len(vectors) - head.row_count, TAIL_SHARE_MIN if head.takes_more else UNLIKE_SHARE_MIN
    return tail >= share * head.row_count and _scan_us(vectors, tail) >= TAIL_US_MIN


def _scan_us(vectors: Vectors, row_count: int) -> float:
    return cost_us(vectors, len(vectors), 1) * row_count / max(1, len(vectors))


class InterimIndex:
    """See the module's head. `head` indexes the first rows of `vectors`."""

    index_type = "INTERIM"
    scores_exactly = True

    def __init__(self, head: CoarseCodes, vectors: Vectors) -> None:
        check(head.row_count <= len(vectors), "the head is of more rows than there are")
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

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """See the contract. Under a mask it is an exact search: the planner asks without."""
        if mask is not None:
            return search_exact(self._vectors, queries, k, self.metric, mask)
        found = [self._search_one(query[None], k) for query in queries]
        return BestRows(np.concatenate([one.scores for one in found]), np.concatenate([one.rows for one in found]))

    def _search_one(self, query: Floats, k: int) -> BestRows:
        start = self._head.row_count
        near = self._head.candidates(query, min(k, start))
        if near is None:
            return search_exact(self._vectors, query, k, self.metric)
        if start == self.row_count:
            return best_among(self._vectors, query, k, self.metric, near)
        late = rows_near(self._tail, query, min(k, len(self._tail)), self.metric) + start
        return best_among(self._vectors, query, k, self.metric, np.concatenate((near, late), axis=1))

    def candidates(self, k: int, params: SearchParams) -> int:
        """See the contract."""
        return k

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        """See the contract."""
        return params

    def cost_us(self, k: int, params: SearchParams) -> float:
        """The head's, and the scan of the tail."""
        return self._head.cost_us(self._vectors, k) + _scan_us(self._vectors, self.row_count - self._head.row_count)
