"""Exact scores of rows whose vectors are read from disk or fetched from the object store.

A read whose vectors do not fit the file cache together fetches a part of them, releases its files, and runs its plan
again. It keeps its `KnownScores` meanwhile, so each attempt adds scores and no vector is fetched twice for a query.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import numpy as np

from elanus.base.cache_miss import CacheMissError, map_gathering_misses
from elanus.index.contract import Bools, Floats, Rows
from elanus.index.graphs.checked_rows import take_together
from elanus.index.scan.brute_force import score_all
from elanus.index.vectors import BLOCK_FLOATS, Vectors, squared_norms
from elanus.model.types import Metric

_NOTHING: Final = (np.empty(0, np.int64), np.empty(0, np.float32))


class KnownScores:
    """The scores that one read has computed from fetched vectors: at most one for each of its candidates.

    A *location* is any integer that identifies a row among all segments of the read. Threads that race for one query
    may lose scores, which are then computed again.
    """

    def __init__(self) -> None:
        self._by_query: dict[bytes, tuple[Rows, Floats]] = {}
        """Each query's ascending locations, and their scores."""
        self.count = 0
        self.lacks_rows = False
        """Set when `score` misses. Fetching any part of that miss lets the read progress."""

    def find(self, query: Floats, locations: Rows) -> tuple[Bools, Floats]:
        """Return which of these rows have a score for the query (dim,), and the scores; NaN for the others."""
        known, scores = self._by_query.get(query.tobytes(), _NOTHING)
        if not len(known):
            return np.zeros(len(locations), np.bool_), np.full(len(locations), np.nan, np.float32)
        positions = known.searchsorted(locations).clip(max=len(known) - 1)
        is_known = known[positions] == locations
        return is_known, np.where(is_known, scores[positions], np.float32(np.nan))

    def score(
        self, columns: Sequence[Vectors], owners: Rows, rows: Rows, locations: Rows, query: Floats, metric: Metric
    ) -> Floats:
        """Like `score_rows`, but read only the rows without a score. Before a miss, score those that are cached."""
        is_known, scores = self.find(query, locations)

        def add(due: Rows) -> None:
            if len(due):
                scores[due] = score_rows(columns, owners[due], rows[due], query, metric)
                self._add(query, locations[due], scores[due])

        unknown = np.flatnonzero(~is_known)
        is_local = np.empty(len(unknown), np.bool_)
        for column, span in zip(columns, _split_by_owner(owners[unknown], len(columns)), strict=True):
            if span.start < span.stop:
                is_local[span] = column.mark_local(rows[unknown[span]])
        add(unknown[is_local])
        try:
            add(unknown[~is_local])
        except CacheMissError:
            self.lacks_rows = True
            raise
        return scores

    def _add(self, query: Floats, locations: Rows, scores: Floats) -> None:
        key = query.tobytes()
        known, known_scores = self._by_query.get(key, _NOTHING)
        joined, firsts = np.unique(np.concatenate((known, locations)), return_index=True)
        self._by_query[key] = joined, np.concatenate((known_scores, scores))[firsts]
        self.count += len(joined) - len(known)


def score_rows(columns: Sequence[Vectors], owners: Rows, rows: Rows, query: Floats, metric: Metric) -> Floats:
    """Return the exact score of each row `rows[i]` of `columns[owners[i]]`. `owners` must be ascending.

    The rows are prefetched together, so that their reads run concurrently, and then verified and scored together.
    Raises one CacheMissError for all.
    """
    step = max(1, 4 * BLOCK_FLOATS // len(query))

    def score_part(first: int) -> Floats:
        part = rows[first : first + step]
        spans = zip(columns, _split_by_owner(owners[first : first + step], len(columns)), strict=True)
        reads = [(column, part[span]) for column, span in spans if span.start < span.stop]
        map_gathering_misses(lambda read: read[0].prefetch(read[1]), reads)
        vectors = take_together(reads)
        return score_all(Vectors(vectors, squared_norms(vectors)), query, metric, np.arange(len(vectors)))

    scores = np.concatenate(map_gathering_misses(score_part, range(0, len(rows), step)))
    scores[np.isnan(scores)] = -np.inf if metric.larger_is_better else np.inf
    return scores


def _split_by_owner(owners: Rows, count: int) -> list[slice]:
    return [slice(*bounds) for bounds in pairwise(owners.searchsorted(np.arange(count + 1)).tolist())]
