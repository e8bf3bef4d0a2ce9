"""Indexes over nullable vector columns: any index over the non-null vectors, plus their row numbers.

To callers it behaves like an index of all rows in whose rankings the nulls are evenly spread: asked for k rows, it
returns as many as are non-null on average. So the planner, which searches deeper when fewer rows pass, ends up
searching exactly as deep as in a column without nulls.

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
MOVED_ROWS: Final = 4096
"""Vectors moved at a time when compacting in place."""


def build_nullable(
    kind: FileIndexType, resolved: ResolvedIndex, vectors: Any, non_null: Bools, threads: int
) -> Sequence[memoryview]:
    """Build the index file over the rows of `vectors` where `non_null` is true."""
    rows: Rows = np.flatnonzero(non_null)
    if not len(rows):  # An index needs one vector. Its row is null, so no search returns it.
        rows, vectors = np.zeros(1, np.int64), np.zeros_like(vectors[:1])
    inner = kind.build(resolved, take_non_null(vectors, rows), threads)
    metric = resolved.metric or Metric.COSINE
    return write_nested(inner, {NON_NULL: rows}, Trailer(resolved.index_type, metric, len(non_null), vectors.shape[1]))


def take_non_null(vectors: Any, rows: Rows) -> Any:
    """Return these ascending rows. `OwnVectors` move them to their front in place."""
    if not isinstance(vectors, OwnVectors):
        return vectors[rows]
    for start in range(0, len(rows), MOVED_ROWS):
        chunk = rows[start : start + MOVED_ROWS]
        vectors[start : start + len(chunk)] = vectors[chunk]
    return vectors[: len(rows)].view(OwnVectors)


def is_nullable_index(trailer: Trailer) -> bool:
    """Return whether the file was made by `build_nullable`."""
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
        """Search the inner index and map its hits back to row numbers."""
        result = empty_best_rows(len(queries), k, self.metric)
        passing = None if mask is None else RowMask.of(mask.keep[self._rows])
        count = min(self._among_non_null(k) if passing is None else k, self._inner.row_count)
        found = self._inner.search(queries, count, passing, params)
        result.scores[:, :count] = found.scores
        result.rows[:, :count] = np.where(found.rows < 0, -1, self._rows[found.rows])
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
        """Estimate the wait for the object store of this many queries."""
        return as_planning(self._inner).fetch_us(k, params, query_count)

    def _among_non_null(self, count: int) -> int:
        """Return the expected number of non-null rows among `count` rows."""
        return -(-count * len(self._rows) // self.row_count)

    def _among_all(self, count: int) -> int:
        """Return the number of rows expected to contain `count` non-null ones."""
        return -(-count * self.row_count // len(self._rows))
