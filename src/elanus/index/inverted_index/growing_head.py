"""The postings of a growing sparse column: an append-only inverted index, after a *base* if the column is large.

The append-only index takes new rows at once, but it is uncompressed, and a search reads all postings of its terms. So
when it is full, or when the first build finds many rows, all rows become a base in the form of an index file, whose
searches skip most postings.

The *size* of a column is the number of its rows plus the number of their entries.

Invariant: a version of the postings never changes, so searches need no lock. Only the newest version may be extended,
and by one thread at a time.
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
"""The size from which a growing sparse column's existing rows get an immutable index, which is faster to search.

Size is the number of rows plus the number of non-zero values. A smaller column has only an append-only index.
"""
CAPACITY_MIN: Final = 1 << 19
"""The smallest capacity of a growing column's append-only postings, counted as rows plus non-zero values."""
CAPACITY_SHARE: Final = 0.25
"""How much new data a growing sparse column can take before its index is rebuilt, as a share of the indexed data.

Data is counted as the number of rows plus the number of non-zero values.
"""
INLINE_SIZE_MAX: Final = 20_000
"""The most new data that a search adds to a growing sparse column's index directly on the event loop.

Data is counted as the number of rows plus the number of non-zero values.
"""
BUILD_ENTRY_BYTES: Final = 32
"""The peak memory of indexing a growing sparse column, in bytes for each row and for each non-zero value."""


def _measure(vectors: SparseVectors) -> int:
    return len(vectors) + vectors.entry_count


class GrowingHead(PostingChunks):
    """An immutable snapshot of the inverted index of a growing sparse column. Later rows are not in it.

    The oldest rows may be in an immutable index, `base`. The others are in an append-only index, `appended`. `size` is
    the number of indexed rows plus their non-zero values, and can grow up to `size_max`. Extend only the newest
    snapshot, and on one thread at a time.
    """

    def __init__(self, base: InvertedIndex[Any] | None, appended: GrowingPostings, size: int, size_max: int) -> None:
        super().__init__([appended] if base is None else [base, appended] if appended.row_count else [base])
        self.base = base
        self.appended = appended
        self._size = size
        self._size_max = size_max

    def can_extend(self, vectors: SparseVectors, metric: Metric) -> bool:
        """Return whether these postings are for `metric`, and have the capacity to cover the whole column `vectors`."""
        return metric is self.metric and _measure(vectors) <= self._size_max

    def is_quick_to_extend(self, vectors: SparseVectors) -> bool:
        """Return whether the column `vectors` has unindexed rows, and few enough to index them on the event loop."""
        return self._size < _measure(vectors) <= min(self._size + INLINE_SIZE_MAX, self._size_max)

    def extended(self, vectors: SparseVectors) -> GrowingHead:
        """Return a new version of this index that also covers the rows that the column `vectors` has gained."""
        appended = self.appended.extended(SparseVectors(vectors.values.slice(self.row_count)))
        return GrowingHead(self.base, appended, _measure(vectors), self._size_max)

    def limited_to(self, row_count: int) -> GrowingHead | None:
        """Return a view of this index that covers only the first `row_count` rows.

        Returns None if that would cut into `base`, the immutable index of the oldest rows.
        """
        if row_count >= self.row_count:
            return self
        appended_count = self.appended.row_count - (self.row_count - row_count)
        if appended_count < 0:
            return None
        return GrowingHead(self.base, self.appended.prefix(appended_count), 0, 0)


def estimate_build_bytes(vectors: SparseVectors, metric: Metric, before: object) -> int:
    """Estimate the bytes needed to build postings for the column `vectors`, given its previous postings `before`."""
    if isinstance(before, GrowingHead) and before.can_extend(vectors, metric):
        return POSTING.itemsize * (_measure(vectors) - before._size)
    return BUILD_ENTRY_BYTES * _measure(vectors)


def build_growing_head(
    vectors: SparseVectors, metric: Metric, params: Mapping[str, object], before: object
) -> GrowingHead:
    """Return postings for the whole column `vectors`, by extending its previous postings `before` if possible."""
    if isinstance(before, GrowingHead) and before.can_extend(vectors, metric):
        return before.extended(vectors)
    size = _measure(vectors)
    capacity = max(CAPACITY_MIN, int(CAPACITY_SHARE * size))
    empty = GrowingPostings.allocate(metric, capacity)
    if size < BASE_SIZE_MIN:
        return GrowingHead(None, empty.extended(vectors), size, capacity)
    return GrowingHead(invert_column(vectors, metric, params), empty, size, size + capacity)
