"""The postings of a growing sparse column: an append-only inverted index, after a *base* if the column is large.

The append-only index takes new rows at once, but it is uncompressed, and a search reads all postings of its terms. So
when it is full, or when the first build finds many rows, all rows become a base in the form of an index file, whose
searches skip most postings.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from elanus.index.columns.sparse import SparseVectors
from elanus.index.compiled.growing_postings import POSTING
from elanus.index.inverted_index.growing_postings import GrowingPostings
from elanus.index.inverted_index.posting_search import InvertedIndex
from elanus.index.inverted_index.sparse_interim import PostingChunks, invert_column
from elanus.model.types import Metric

BASE_SIZE_MIN: Final = 1 << 18
"""A column's *size* is the number of its rows and entries."""
CAPACITY_MIN: Final = 1 << 19
CAPACITY_SHARE: Final = 0.25
"""The capacity of the append-only index is this share of the base's size, and at least `CAPACITY_MIN`."""
INLINE_SIZE_MAX: Final = 20_000
"""The event loop may append this much."""
BUILD_ENTRY_BYTES: Final = 32
"""The peak memory of a base's build."""


def _measure(vectors: SparseVectors) -> int:
    return len(vectors) + vectors.entry_count


class GrowingHead(PostingChunks):
    """An immutable version of the postings. Extend only the newest, and on one thread at a time.

    It covers a column of this `size`, and can be extended up to `size_max`.
    """

    def __init__(self, base: InvertedIndex[Any] | None, appended: GrowingPostings, size: int, size_max: int) -> None:
        super().__init__([appended] if base is None else [base, appended] if appended.row_count else [base])
        self.base = base
        self.appended = appended
        self._size = size
        self._size_max = size_max

    def can_extend(self, vectors: SparseVectors, metric: Metric) -> bool:
        """Return whether `extended` can take all these rows, for searches by this metric."""
        return metric is self.metric and _measure(vectors) <= self._size_max

    def is_quick_to_extend(self, vectors: SparseVectors) -> bool:
        """Return whether there are new rows, and the event loop may pass them to `extended`."""
        return self._size < _measure(vectors) <= min(self._size + INLINE_SIZE_MAX, self._size_max)

    def extended(self, vectors: SparseVectors) -> GrowingHead:
        """Return the next version, which has all these rows."""
        appended = self.appended.extended(SparseVectors(vectors.values.slice(self.row_count)))
        return GrowingHead(self.base, appended, _measure(vectors), self._size_max)

    def limited_to(self, row_count: int) -> GrowingHead | None:
        """Return the head for a read of this many rows, or None if the base has more."""
        if row_count >= self.row_count:
            return self
        appended_count = self.appended.row_count - (self.row_count - row_count)
        return None if appended_count < 0 else GrowingHead(self.base, self.appended.prefix(appended_count), 0, 0)


def estimate_build_bytes(vectors: SparseVectors, metric: Metric, before: object) -> int:
    """Estimate the memory that `build_growing_head` needs."""
    if isinstance(before, GrowingHead) and before.can_extend(vectors, metric):
        return POSTING.itemsize * (_measure(vectors) - before._size)
    return BUILD_ENTRY_BYTES * _measure(vectors)


def build_growing_head(
    vectors: SparseVectors, metric: Metric, params: Mapping[str, object], before: object
) -> GrowingHead:
    """Return the head of all these rows, which extends the field's head `before` if it can."""
    if isinstance(before, GrowingHead) and before.can_extend(vectors, metric):
        return before.extended(vectors)
    size = _measure(vectors)
    capacity = max(CAPACITY_MIN, int(CAPACITY_SHARE * size))
    empty = GrowingPostings.allocate(metric, capacity)
    if size < BASE_SIZE_MIN:
        return GrowingHead(None, empty.extended(vectors), size, capacity)
    return GrowingHead(invert_column(vectors, metric, params), empty, size, size + capacity)
