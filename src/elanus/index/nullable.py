"""Indexes over nullable vector columns: any index over the non-null vectors, plus their row numbers.

Callers see an index of all rows, with the nulls spread evenly through every ranking. If half of the rows are null, a
search for k rows returns k / 2. So the planner, which searches deeper when fewer rows pass, ends up searching exactly
as deep as in a column without nulls.

The file is the inner index's file followed by `given`, int64 (vectors): the ascending row of each vector.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np

from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import (
    BestRows,
    Bools,
    FileIndexType,
    ResolvedIndex,
    RowMask,
    Rows,
    SearchParams,
    VectorIndex,
)
from elanus.index.file import INNER_BYTES, Trailer, read_array, read_trailer, split_nested, write_nested
from elanus.index.plans import IndexPlanner, PlanningIndex
from elanus.index.post_filter import PostFilter, as_planning
from elanus.index.scan.brute_force import empty_best_rows
from elanus.index.vectors import OwnVectors, Vectors
from elanus.model.types import Metric

NON_NULL: Final = "given"
"""The name of the file section that holds the row number of each indexed vector."""
MOVED_ROWS: Final = 4096
"""The number of vectors that are moved at a time when null rows are removed from an array in place."""


def build_nullable(
    kind: FileIndexType, resolved: ResolvedIndex, vectors: Any, non_null: Bools, threads: int
) -> Sequence[memoryview]:
    """Build the index file over the rows of `vectors` where `non_null` is true."""
    rows: Rows = np.flatnonzero(non_null)
    if not len(rows):  # An index needs one vector. Its row is null, so no search returns it.
        rows = np.zeros(1, np.int64)
        vectors = np.zeros_like(vectors[:1])
    inner = kind.build(resolved, take_non_null(vectors, rows), threads)
    metric = resolved.metric or Metric.COSINE
    return write_nested(inner, {NON_NULL: rows}, Trailer(resolved.index_type, metric, len(non_null), vectors.shape[1]))


def take_non_null(vectors: Any, rows: Rows) -> Any:
    """Return `vectors[rows]` for ascending `rows`. An `OwnVectors` array is compacted in place instead of copied."""
    if not isinstance(vectors, OwnVectors):
        return vectors[rows]
    for start in range(0, len(rows), MOVED_ROWS):
        chunk = rows[start : start + MOVED_ROWS]
        vectors[start : start + len(chunk)] = vectors[chunk]
    return vectors[: len(rows)].view(OwnVectors)


def is_nullable_index(trailer: Trailer) -> bool:
    """Return whether the trailer belongs to an index of only the non-null rows of a column."""
    return INNER_BYTES in trailer.params and NON_NULL in trailer.sections


class NullableIndex(PlanningIndex):
    """A memory-mapped index over the non-null rows of a column."""

    def __init__(self, data: memoryview, open_inner: Callable[[memoryview], VectorIndex]) -> None:
        """`open_inner` opens the inner index, whose file is at the start of `data`."""
        trailer = read_trailer(data)
        inner, arrays = split_nested(data, trailer)
        self._inner = open_inner(inner)
        # Copied, so that an index loaded onto the heap does not keep the mapping alive.
        self._rows: Rows = read_array(arrays, trailer, NON_NULL).copy()
        self.index_type = trailer.index_type
        self.metric = trailer.metric
        self.row_count = trailer.row_count
        self.dimension = self._inner.dimension
        self.size_bytes = len(data)
        self.scores_exactly = self._inner.scores_exactly
        self.walked_parts = as_planning(self._inner).walked_parts

    def planner(self, vectors: Vectors | ScoredVectors) -> IndexPlanner:
        return PostFilter(self, vectors, bounds_fetches=True)

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """Search the index of the non-null vectors, and translate its hits to the column's row numbers."""
        result = empty_best_rows(len(queries), k, self.metric)
        passing = None if mask is None else RowMask.of(mask.keep[self._rows])
        count = min(self._among_non_null(k) if passing is None else k, self._inner.row_count)
        inner_best = self._inner.search(queries, count, passing, params)
        result.scores[:, :count] = inner_best.scores
        result.rows[:, :count] = np.where(inner_best.rows < 0, -1, self._rows[inner_best.rows])
        return result

    def candidates(self, k: int, params: SearchParams) -> int:
        return self._among_all(self._inner.candidates(self._among_non_null(k), params))

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        return self._inner.params_for(k, max(k, self._among_non_null(rank)), params)

    def complete_params(self, k: int, params: SearchParams) -> SearchParams:
        return as_planning(self._inner).complete_params(k, params)

    def cost_us(self, k: int, params: SearchParams) -> float:
        return self._inner.cost_us(self._among_non_null(k), params)

    def fetch_us(self, k: int, params: SearchParams, query_count: int) -> float:
        """Estimate the microseconds that `query_count` top-k queries wait for the object store."""
        return as_planning(self._inner).fetch_us(k, params, query_count)

    def _among_non_null(self, count: int) -> int:
        """Return the expected number of non-null rows among `count` rows."""
        return -(-count * len(self._rows) // self.row_count)

    def _among_all(self, count: int) -> int:
        """Return how many rows, nulls included, are expected to contain `count` non-null rows."""
        return -(-count * self.row_count // len(self._rows))
