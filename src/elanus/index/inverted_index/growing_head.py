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
"""The smallest size of a growing sparse column at which a build puts its rows into an immutable index.

The size is the number of rows plus the number of their non-zero values. A smaller column has only append-only postings.
"""
CAPACITY_MIN: Final = 1 << 19
"""The smallest capacity of a growing column's append-only postings, counted as rows plus non-zero values."""
CAPACITY_SHARE: Final = 0.25
"""The capacity of a growing column's append-only postings, as a share of the size of its immutable index.

Both are counted as rows plus non-zero values.
"""
INLINE_SIZE_MAX: Final = 20_000
"""The most new data, counted as rows plus non-zero values, that a read appends to postings on the event loop."""
BUILD_ENTRY_BYTES: Final = 32
"""The peak memory of building a growing column's immutable index, in bytes per row and per non-zero value."""


def _measure(vectors: SparseVectors) -> int:
    return len(vectors) + vectors.entry_count


class GrowingHead(PostingChunks):
    """An immutable version of the postings of a growing sparse column's first rows.

    The oldest rows may be in an immutable index, `base`. The others are in the append-only postings `appended`. `size`
    is the number of rows plus non-zero values that both cover, and can grow up to `size_max`. Extend only the newest
    version, and on one thread at a time.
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
        """Return whether the column `vectors` has new rows, and few enough to append them on the event loop."""
        return self._size < _measure(vectors) <= min(self._size + INLINE_SIZE_MAX, self._size_max)

    def extended(self, vectors: SparseVectors) -> GrowingHead:
        """Return the next version of the postings, which covers the whole column `vectors`."""
        appended = self.appended.extended(SparseVectors(vectors.values.slice(self.row_count)))
        return GrowingHead(self.base, appended, _measure(vectors), self._size_max)

    def limited_to(self, row_count: int) -> GrowingHead | None:
        """Return the postings for a read of the first `row_count` rows, or None if `base` alone has more rows."""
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
