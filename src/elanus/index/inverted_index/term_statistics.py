"""Exact BM25 statistics (document frequencies and lengths) over the rows visible to a search.

With postings, a term's document frequency is its list's length minus the hidden rows in it: those deleted, or newer
than the read timestamp. They are counted in the list when a query has the term, and again only after the visible set
has changed. So the term vectors are not read. Without postings the column is scanned.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from elanus.index.columns.sparse import Dimensions, SparseVectors
from elanus.index.contract import RowMask, Rows, VectorIndex
from elanus.index.inverted_index.posting_search import HiddenRowStatistics, InvertedIndex
from elanus.index.inverted_index.sparse_interim import SparseInterim
from elanus.model.reads import TermStatistics

ROW_US: Final = 0.0005
HIDDEN_ROW_US: Final = 0.005
"""Cost of comparing one row's visibility with the cached mask, and of looking up a query's terms in a hidden row."""


def statistics_cost_us(index: VectorIndex | None, texts: SparseVectors, mask: RowMask | None) -> float:
    """Estimate the microseconds that `term_statistics` takes."""
    if isinstance(index, SparseInterim):
        return sum(statistics_cost_us(part.postings, part.vectors, visible) for part, visible in index.split(mask))
    if not isinstance(index, InvertedIndex):
        return texts.cost_us(np.empty(1))
    return 0.0 if mask is None else ROW_US * index.row_count + HIDDEN_ROW_US * (index.row_count - mask.count)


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
    positions, counts = index.holders(terms)
    if mask is None:
        return TermStatistics(index.row_count, index.token_count, counts)
    occurs = positions >= 0
    hidden = _count_hidden(index, positions[occurs], mask)
    counts[occurs] -= hidden.holder_counts[positions[occurs]]
    return TermStatistics(index.row_count - hidden.row_count, index.token_count - hidden.token_count, counts)


def _by_scan(texts: SparseVectors, terms: Dimensions, mask: RowMask | None) -> TermStatistics:
    found, lengths, positions = texts.holders(terms), texts.lengths, None
    if mask is not None:
        positions, lengths = found.positions[mask.keep[found.rows]], lengths[mask.keep]
    document_counts = np.bincount(found.positions if positions is None else positions, minlength=len(terms))
    return TermStatistics(len(lengths), int(lengths.sum(dtype=np.float64)), document_counts)


def _count_hidden(index: InvertedIndex[Any], positions: Rows, mask: RowMask) -> HiddenRowStatistics:
    """Return the statistics of the rows outside the mask, with the frequencies of the terms at these positions."""
    hidden, keep = index.hidden, mask.keep
    if hidden.keep is keep or np.array_equal(hidden.keep, keep):
        hidden = hidden._replace(keep=keep)
        uncounted = positions[hidden.holder_counts[positions] < 0]
        if len(uncounted):
            hidden.holder_counts[uncounted] = index.count_among(uncounted, RowMask(~keep, hidden.row_count))
    else:
        outside, counts = RowMask.of(~keep), np.full(index.term_count, -1, np.int32)
        counts[positions] = index.count_among(positions, outside)
        hidden = HiddenRowStatistics(
            keep, outside.count, int(index.lengths[outside.rows].sum(dtype=np.float64)), counts
        )
    index.hidden = hidden
    return hidden
