"""The interim index of a sparse column, the counterpart of `scan.interim` for dense vectors.

The first rows (the *head*) have postings, and rows added since (the *tail*) are scanned. Results are exact.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from typing import Final

import numpy as np

from elanus.base.errors import check
from elanus.index.columns.sparse import SparseVectors
from elanus.index.columns.whole_query_scan import scored_cost_us, search_scored
from elanus.index.contract import BestRows, ExactIndex, ResolvedIndex, RowMask, SearchParams
from elanus.index.inverted_index.sparse_index import PostingsIndex, SparseInverted, as_scored
from elanus.index.scan.brute_force import best_of, empty_best_rows
from elanus.model.types import Metric

TAIL_SHARE_MIN: Final = 0.5
SCAN_US_MIN: Final = 1000.0
"""The head is rebuilt once the tail is this fraction of its size and takes this long to scan."""


def build_postings(vectors: SparseVectors, metric: Metric, params: Mapping[str, object]) -> PostingsIndex:
    """Build in-memory postings for these rows. `params` holds the BM25 parameters, if any."""
    kind = SparseInverted()
    provided = {name: str(params[name]) for name in (one.name for one in kind.build_parameters) if name in params}
    resolved: ResolvedIndex = kind.resolve_for(metric, provided)
    return PostingsIndex(memoryview(b"".join(kind.build(resolved, vectors.values, 1))))


def is_worth_postings(vectors: SparseVectors, head: PostingsIndex | None, metric: Metric) -> bool:
    """Return whether to replace `head` with postings of all these rows."""
    known = 0 if head is None or head.metric is not metric else head.row_count
    tail = len(vectors) - known
    if tail < max(1, TAIL_SHARE_MIN * known):
        return False
    return vectors.cost_us(np.empty(1)) * tail / len(vectors) >= SCAN_US_MIN


class SparseInterim(ExactIndex):
    """Postings for a column's first rows, plus a scan of the rest."""

    index_type = "INTERIM"

    def __init__(self, head: PostingsIndex, vectors: SparseVectors) -> None:
        check(head.row_count <= len(vectors), "the head has more rows than the column")
        self.head = head
        self.vectors = vectors
        self.metric = head.metric
        self.row_count = len(vectors)
        self.dimension = head.dimension
        self.size_bytes = head.size_bytes

    @cached_property
    def tail(self) -> SparseVectors:
        """The rows that are not in the head."""
        return SparseVectors(self.vectors.values[self.head.row_count :])

    def parts_of(self, mask: RowMask | None) -> tuple[RowMask | None, RowMask | None]:
        """Split a mask into its head and tail parts."""
        if mask is None:
            return None, None
        count = self.head.row_count
        return RowMask.of(mask.keep[:count]), RowMask.of(mask.keep[count:])

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """Search the head and the tail, and merge the results."""
        early, late = self.parts_of(mask)
        first = self.head.search(queries, k, early, params)
        if not len(self.tail):
            return first
        second = search_scored(as_scored(self.tail, self.metric, params), queries, k, self.metric, late, params)
        result = empty_best_rows(len(queries), k, self.metric)
        for position in range(len(queries)):
            added = np.where(second.rows[position] < 0, -1, second.rows[position] + self.head.row_count)
            rows = np.concatenate((first.rows[position], added))
            scores = np.concatenate((first.scores[position], second.scores[position]))
            order = np.argsort(rows)
            order = order[rows[order] >= 0]
            best = best_of(scores[order], rows[order], k, self.metric)
            result.scores[position], result.rows[position] = best.scores[0], best.rows[0]
        return result

    def cost_us(self, k: int, params: SearchParams) -> float:
        """Estimate a typical query. `queries_cost_us` is more accurate."""
        return self.head.cost_us(k, params) + scored_cost_us(self.tail, np.empty(1))

    def queries_cost_us(self, queries: np.ndarray, mask: RowMask | None) -> float:
        """Estimate the cost, ignoring the mask to avoid splitting it."""
        return self.head.queries_cost_us(queries, None) + scored_cost_us(self.tail, queries)
