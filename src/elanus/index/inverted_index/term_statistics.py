"""Exact BM25 statistics (document frequencies and lengths) over the rows visible to a search.

With postings, a term's document frequency is its list's length minus the hidden rows in it: those deleted, or newer
than the read timestamp. The hidden rows in a list are counted when a query first has the term, and again only after
the set of visible rows has changed. So the term vectors are not read. Without postings the column is scanned.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from elanus.index.columns.sparse import Dimensions, SparseVectors
from elanus.index.contract import RowMask, VectorIndex
from elanus.index.inverted_index.growing_postings import GrowingPostings
from elanus.index.inverted_index.posting_search import InvertedIndex, VisibleCounts
from elanus.index.inverted_index.sparse_interim import SparseInterim
from elanus.model.reads import TermStatistics

ROW_US: Final = 0.0005
"""The cost, in microseconds per row, of checking that cached BM25 statistics cover the rows that a search sees."""
HIDDEN_ROW_US: Final = 0.005
"""The cost, in microseconds, of taking one invisible row, such as a deleted one, out of a query's BM25 statistics."""
COUNTING_SHARE: Final = 0.3
"""The cost of counting the documents in a growing column's posting lists, relative to the cost of scoring them."""
CACHED_TERMS_MIN: Final = 256
"""The number of terms whose document frequencies even the smallest index may cache."""
ROWS_PER_CACHED_TERM: Final = 16
"""An index may cache the document frequency of one more term for every this many rows that it has."""
_NO_TERMS: Final[Dimensions] = np.empty(0, np.uint32)


def statistics_cost_us(
    index: VectorIndex | None, texts: SparseVectors, mask: RowMask | None, terms: Dimensions
) -> float:
    """Estimate the microseconds of computing the BM25 statistics of `terms` over the rows in `mask`."""
    if isinstance(index, SparseInterim):
        parts = index.split(mask)
        return sum(statistics_cost_us(part.postings, part.vectors, visible, terms) for part, visible in parts)
    if not isinstance(index, InvertedIndex):
        return texts.cost_us(np.empty(1))
    if mask is None:
        mask_us = 0.0
    else:
        mask_us = ROW_US * index.row_count + HIDDEN_ROW_US * (index.row_count - mask.count)
    return mask_us + (COUNTING_SHARE * index.estimate_scoring_us(terms) if isinstance(index, GrowingPostings) else 0.0)


def term_statistics(
    index: VectorIndex | None, texts: SparseVectors, terms: Dimensions, mask: RowMask | None
) -> TermStatistics:
    """Return the statistics of the ascending `terms` over the documents within the mask. Thread-safe.

    `index`, if any, holds the postings of the column or of its first rows.
    """
    if isinstance(index, SparseInterim):
        parts = [term_statistics(part.postings, part.vectors, terms, visible) for part, visible in index.split(mask)]
        return TermStatistics(
            sum(part.row_count for part in parts),
            sum(part.token_count for part in parts),
            np.sum([part.holder_counts for part in parts], axis=0),
        )
    if not isinstance(index, InvertedIndex):
        return _by_scan(texts, terms, mask)
    if mask is None and not isinstance(index, GrowingPostings):  # A file stores these counts.
        return TermStatistics(index.row_count, index.token_count, index.holders(terms)[1])
    return _by_postings(index, terms, mask)


def _by_scan(texts: SparseVectors, terms: Dimensions, mask: RowMask | None) -> TermStatistics:
    postings = texts.holders(terms)
    lengths = texts.lengths
    positions = None
    if mask is not None:
        positions = postings.positions[mask.keep[postings.rows]]
        lengths = lengths[mask.keep]
    document_counts = np.bincount(postings.positions if positions is None else positions, minlength=len(terms))
    return TermStatistics(len(lengths), int(lengths.sum(dtype=np.float64)), document_counts)


def _by_postings(index: InvertedIndex[Any], terms: Dimensions, mask: RowMask | None) -> TermStatistics:
    visible = _find_counts(index, mask)
    frequencies = visible.frequencies
    dimensions = terms.tolist()
    if uncounted := [dimension for dimension in dimensions if dimension not in frequencies]:
        counts = index.count_without(np.array(uncounted, np.uint32), visible.hidden)
        frequencies.update(zip(uncounted, counts.tolist(), strict=True))
    token_count = visible.token_count
    if token_count is None:  # Only now, since a file that is not cached fetches the lengths together with the lists.
        token_count = _count_tokens(index, visible.hidden)
    is_full = len(frequencies) > CACHED_TERMS_MIN + index.row_count // ROWS_PER_CACHED_TERM
    index.visible = VisibleCounts(mask, visible.hidden, token_count, {} if is_full else frequencies)
    counts = np.array([frequencies[dimension] for dimension in dimensions], np.int64)
    return TermStatistics(index.row_count if mask is None else mask.count, token_count, counts)


def _find_counts(index: InvertedIndex[Any], mask: RowMask | None) -> VisibleCounts:
    """Return the BM25 statistics that `index` has cached for exactly the rows in `mask`, or else a new, empty cache."""
    cached = index.visible
    if cached is not None and _are_same_rows(cached.mask, mask):
        return cached
    hidden = None if mask is None else RowMask(~mask.keep, mask.row_count - mask.count)
    return VisibleCounts(mask, hidden, None, {})


def _are_same_rows(mask: RowMask | None, other: RowMask | None) -> bool:
    if mask is other or mask is None or other is None:
        return mask is other
    return mask.count == other.count and np.array_equal(mask.keep, other.keep)


def _count_tokens(index: InvertedIndex[Any], hidden: RowMask | None) -> int:
    return index.token_count - (0 if hidden is None else int(index.lengths.take(hidden.rows).sum(dtype=np.float64)))
