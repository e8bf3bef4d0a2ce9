"""Exact BM25 statistics (document frequencies and lengths) over the rows visible to a search.

With postings, a term's document frequency is its list's length minus the hidden rows in it: those deleted, or newer
than the read timestamp. Hidden rows are counted once for all terms and then updated incrementally when the visible set
changes, so a delete costs only the terms of the rows it hides. Without postings the column is scanned.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from elanus.base.array_types import Ints32
from elanus.index.columns.sparse import Dimensions, SparseVectors
from elanus.index.contract import Bools, RowMask, Rows, VectorIndex
from elanus.index.inverted_index.sparse_index import HiddenRowStatistics, PostingsIndex
from elanus.index.inverted_index.sparse_interim import SparseInterim
from elanus.model.reads import TermStatistics

ROW_US: Final = 0.0005
ENTRY_US: Final = 0.05
"""Cost of comparing one row's visibility with the cached mask, and of counting one entry of a changed row."""


def statistics_cost_us(index: VectorIndex | None, texts: SparseVectors, mask: RowMask | None) -> float:
    """Estimate the microseconds that `term_statistics` takes."""
    if isinstance(index, SparseInterim):
        return sum(statistics_cost_us(part.postings, part.vectors, visible) for part, visible in index.split(mask))
    if not isinstance(index, PostingsIndex):
        return texts.cost_us(np.empty(1))
    hidden = index.hidden
    if mask is None or hidden.keep is mask.keep:
        return 0.0
    moved = abs(index.row_count - mask.count - hidden.row_count)
    return ROW_US * index.row_count + ENTRY_US * moved * index.mean_entries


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
    if not isinstance(index, PostingsIndex):
        return _by_scan(texts, terms, mask)
    positions, counts = index.holders(terms)
    if mask is None:
        return TermStatistics(index.row_count, index.token_count, counts)
    hidden = index.hidden
    if hidden.keep is not mask.keep:
        hidden = index.hidden = _update_hidden(index, texts, hidden, mask.keep)
    found = positions >= 0
    counts[found] -= hidden.holder_counts[positions[found]]
    return TermStatistics(index.row_count - hidden.row_count, index.token_count - hidden.token_count, counts)


def _by_scan(texts: SparseVectors, terms: Dimensions, mask: RowMask | None) -> TermStatistics:
    found, lengths, positions = texts.holders(terms), texts.lengths, None
    if mask is not None:
        positions, lengths = found.positions[mask.keep[found.rows]], lengths[mask.keep]
    document_counts = np.bincount(found.positions if positions is None else positions, minlength=len(terms))
    return TermStatistics(len(lengths), int(lengths.sum(dtype=np.float64)), document_counts)


def _update_hidden(
    index: PostingsIndex, texts: SparseVectors, hidden: HiddenRowStatistics, keep: Bools
) -> HiddenRowStatistics:
    """Update the hidden-row statistics for a new mask."""
    changed = np.flatnonzero(hidden.keep != keep)
    if not len(changed):
        return hidden._replace(keep=keep)
    counts, tokens = hidden.holder_counts.copy(), hidden.token_count
    for rows, sign in ((changed[~keep[changed]], 1), (changed[keep[changed]], -1)):
        counts += sign * _document_counts_among(index, texts, rows)
        tokens += sign * int(index.lengths[rows].sum(dtype=np.float64))
    return HiddenRowStatistics(keep, len(keep) - int(np.count_nonzero(keep)), tokens, counts)


def _document_counts_among(index: PostingsIndex, texts: SparseVectors, rows: Rows) -> Ints32:
    """Return the document frequency of each of the index's terms within these rows."""
    positions, _ = index.holders(texts.dimensions_of(rows))
    return np.bincount(positions, minlength=index.term_count).astype(np.int32)
