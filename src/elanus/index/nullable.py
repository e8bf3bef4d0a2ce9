"""Indexes over columns of which some vectors are null: any index over those that are given, and the row of each.

To whoever asks it is an index of all rows, in whose rankings the nulls stand at even distances: of k rows asked for, it
tells as many as have a vector on average. So a planner that looks farther where fewer rows pass comes to look just as
far as in a column without nulls.

The file: the inner file, then `given`, int64 (vectors): the row of each, ascending.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np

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
from elanus.index.file import INNER_BYTES, Trailer, read_array, read_trailer, split_around, write_around
from elanus.index.scan.brute_force import empty_answer
from elanus.index.vectors import OwnVectors
from elanus.model.types import Metric

GIVEN: Final = "given"
MOVED_ROWS: Final = 4096
"""Vectors that are moved within their memory at a time."""


def build_given(
    kind: FileIndexType, resolved: ResolvedIndex, vectors: Any, given: Bools, threads: int
) -> Sequence[memoryview]:
    """The file over the rows of `vectors` that are `given`."""
    rows: Rows = np.flatnonzero(given)
    if not len(rows):  # An index needs a vector. No search gets to see this one, as its row is null.
        rows, vectors = np.zeros(1, np.int64), np.zeros_like(vectors[:1])
    inner = kind.build(resolved, _moved(vectors, rows) if isinstance(vectors, OwnVectors) else vectors[rows], threads)
    metric = resolved.metric or Metric.COSINE
    return write_around(inner, {GIVEN: rows}, Trailer(resolved.index_type, metric, len(given), vectors.shape[1]))


def _moved(vectors: OwnVectors, rows: Rows) -> OwnVectors:
    """These rows, ascending, at the beginning of the memory that all of them are in."""
    for start in range(0, len(rows), MOVED_ROWS):
        piece = rows[start : start + MOVED_ROWS]
        vectors[start : start + len(piece)] = vectors[piece]
    return vectors[: len(rows)].view(OwnVectors)


def is_of_given(trailer: Trailer) -> bool:
    """Whether a file is what `build_given` made."""
    return INNER_BYTES in trailer.params and GIVEN in trailer.sections


class GivenIndex:
    """A mapped file."""

    def __init__(self, data: memoryview, open_inner: Callable[[memoryview], VectorIndex]) -> None:
        """`open_inner` opens the inner index's file, with which `data` begins."""
        trailer = read_trailer(data)
        inner, arrays = split_around(data, trailer)
        self._inner = open_inner(inner)
        # Copied, so that what is opened in memory of this process keeps nothing mapped.
        self._rows: Rows = read_array(arrays, trailer, GIVEN).copy()
        self.index_type = trailer.index_type
        self.metric = trailer.metric
        self.row_count = trailer.row_count
        self.dimension = self._inner.dimension
        self.size_bytes = len(data)
        self.scores_exactly = self._inner.scores_exactly

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """See the contract and the module's head."""
        answer = empty_answer(len(queries), k, self.metric)
        kept = None if mask is None else RowMask.of(mask.keep[self._rows])
        count = min(self._among_given(k) if kept is None else k, self._inner.row_count)
        found = self._inner.search(queries, count, kept, params)
        answer.scores[:, :count] = found.scores
        answer.rows[:, :count] = np.where(found.rows < 0, -1, self._rows[found.rows])
        return answer

    def candidates(self, k: int, params: SearchParams) -> int:
        """See the contract."""
        return self._among_all(self._inner.candidates(self._among_given(k), params))

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        """See the contract."""
        return self._inner.params_for(k, max(k, self._among_given(rank)), params)

    def cost_us(self, k: int, params: SearchParams) -> float:
        """See the contract."""
        return self._inner.cost_us(self._among_given(k), params)

    def _among_given(self, count: int) -> int:
        """How many of that many rows have a vector."""
        return -(-count * len(self._rows) // self.row_count)

    def _among_all(self, count: int) -> int:
        """Of how many rows that many have a vector."""
        return -(-count * self.row_count // len(self._rows))
