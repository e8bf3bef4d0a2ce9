"""The append-only inverted index of a growing sparse column. `compiled.growing_postings` describes its lists.

A `GrowingPostings` is an immutable version. The next one shares its blocks, and writes only to slots that no earlier
version reads. So searches need no lock, but only the newest version may be extended, and by one thread at a time.
"""

from __future__ import annotations

from functools import cached_property
from typing import Final, NamedTuple

import numpy as np

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.base.errors import check
from elanus.index.columns.sparse import PADDING, Dimensions, Entries, SparseVectors
from elanus.index.compiled.growing_postings import (
    BLOCK,
    LIST_COUNT,
    POSTING,
    BlockLists,
    append_postings,
    count_postings,
    score_postings,
)
from elanus.index.compiled.text_postings import Bm25Options
from elanus.index.contract import Floats, RowMask, Rows, SearchParams
from elanus.index.file import Trailer
from elanus.index.inverted_index.posting_search import (
    CALL_US,
    PLAIN_FACTOR,
    InvertedIndex,
    SparseScoringParams,
    view_passing,
)
from elanus.model.types import Metric

APPENDED_AT_ONCE: Final = 1 << 16
"""The most postings that one kernel call appends."""
ROW_NS: Final = 0.5
"""The cost of a search per row of the column, in nanoseconds."""
POSTING_NS: Final = 4.0
"""The cost of scoring one posting, in nanoseconds."""


class QueryTerms(NamedTuple):
    """A sparse query vector: its non-zero `dimensions` in ascending order, and the weight of each."""

    dimensions: Dimensions
    weights: Floats


class _Storage(NamedTuple):
    """The arrays behind an append-only inverted index.

    `lists` stores the posting lists in preallocated blocks, of which the first `block_count` are in use. For BM25,
    `lengths` has each row's token count.
    """

    lists: BlockLists
    block_count: int
    lengths: Floats


def _append(lists: BlockLists, block_count: int, entries: Entries, first_row: int) -> int:
    """Add sparse vectors (`entries`) to the posting `lists`, as the rows numbered from `first_row` on.

    The lists are stored in fixed-size blocks, of which `block_count` are in use. Returns the new number in use.
    """
    sizes = entries.offsets[1:] - entries.offsets[:-1]
    rows = repeat_in_chunks(np.arange(first_row, first_row + len(sizes), dtype=np.uint32), sizes)
    for start in range(0, len(rows), APPENDED_AT_ONCE):
        batch = slice(start, start + APPENDED_AT_ONCE)
        postings = np.empty(len(rows[batch]), POSTING)
        postings["dimension"] = entries.dimensions[batch]
        postings["row"] = rows[batch]
        postings["weight"] = entries.weights[batch]
        block_count = append_postings.soon(lists, block_count, postings)
    return block_count


class GrowingPostings(InvertedIndex[QueryTerms]):
    """An in-memory inverted index of sparse vectors, to which rows can be appended.

    Its searches are exact, even if their parameters allow approximation.
    """

    _sorts_hits = True

    def __init__(self, metric: Metric, row_count: int, storage: _Storage) -> None:
        size_bytes = storage.block_count * BLOCK * POSTING.itemsize
        super().__init__(Trailer("INTERIM", metric, row_count, PADDING, {}), size_bytes, LIST_COUNT)
        self._storage = storage

    @classmethod
    def allocate(cls, metric: Metric, capacity: int) -> GrowingPostings:
        """Return an empty index with room for `capacity` rows and `capacity` non-zero values.

        It takes physical memory only as it fills.
        """
        block_count = 1 + capacity // BLOCK + LIST_COUNT  # Block 0, the full ones, and one more for each list.
        newest, sizes = np.zeros((2, LIST_COUNT), np.int32)
        lists = BlockLists(np.empty((block_count, BLOCK), POSTING), np.empty(block_count, np.int32), newest, sizes)
        return cls(metric, 0, _Storage(lists, 1, np.empty(capacity, np.float32)))

    def extended(self, added: SparseVectors) -> GrowingPostings:
        """Return the next version of the postings, with the `added` rows appended."""
        (blocks, previous, newest, sizes), block_count, lengths = self._storage
        row_count = self.row_count + len(added)
        entries = added.read_entries()
        check(max(row_count, int(sizes.sum()) + len(entries.weights)) <= len(lengths), "the postings are full")
        if self.metric is Metric.BM25:
            lengths[self.row_count : row_count] = added.lengths
        lists = BlockLists(blocks, previous, newest.copy(), sizes.copy())
        block_count = _append(lists, block_count, entries, self.row_count)
        return GrowingPostings(self.metric, row_count, _Storage(lists, block_count, lengths))

    def prefix(self, row_count: int) -> GrowingPostings:
        """Return a view of the first `row_count` rows, for a read that predates the later rows. Do not extend it."""
        return GrowingPostings(self.metric, row_count, self._storage)

    @property
    def lengths(self) -> Floats:
        return self._storage.lengths[: self.row_count]

    @cached_property
    def token_count(self) -> int:
        return int(self.lengths.sum(dtype=np.float64))

    def count_without(self, dimensions: Dimensions, hidden: RowMask | None) -> Rows:
        return count_postings.soon(self._storage.lists, self.row_count, dimensions, view_passing(hidden))

    def estimate_scoring_us(self, dimensions: Dimensions) -> float:
        """Estimate the microseconds of scoring the lists of these dimensions."""
        sizes = self._storage.lists.sizes.data
        posting_count = sum([sizes[dimension % LIST_COUNT] for dimension in dimensions.tolist()])
        compiled_us = (POSTING_NS * posting_count + ROW_NS * self.row_count) / 1000
        return compiled_us if score_postings.is_ready else PLAIN_FACTOR * compiled_us

    def cost_us(self, k: int, params: SearchParams) -> float:
        """Estimate the microseconds of a query that reads one posting per row. `queries_cost_us` is more accurate."""
        return CALL_US + (POSTING_NS + ROW_NS) * self.row_count / 1000

    def lists(self, dimensions: Dimensions, weights: Floats) -> QueryTerms:
        return QueryTerms(dimensions, weights)

    def lists_cost_us(self, lists: QueryTerms, mask: RowMask | None) -> float:
        return self.estimate_scoring_us(lists.dimensions)

    def best(
        self, lists: QueryTerms, k: int, mask: RowMask | None, scoring: SparseScoringParams
    ) -> tuple[Floats, Rows]:
        options = Bm25Options(*scoring.saturation, scoring.floor, scoring.ceiling, scoring.ratio)
        k = min(k, self.row_count)
        return score_postings.soon(self._storage.lists, self.lengths, *lists, options, view_passing(mask), k)
