"""Exact search over columns that score one query at a time, such as binary and sparse vectors.

Each column type computes its scores and decides which rows are hits at all. Top-k selection, range filtering and
padding are shared and implemented here. The Python loop is over queries, never over rows.
"""

from __future__ import annotations

from typing import Final, NamedTuple, Protocol

import numpy as np

from elanus.base.runtime.cancellation import check_cancelled
from elanus.index.contract import BestRows, Floats, RowMask, Rows, SearchParams
from elanus.index.scan.brute_force import best_of, empty_best_rows
from elanus.index.scan.range_search import in_range
from elanus.model.types import Metric

CALL_US: Final = 30.0
"""The fixed cost of one query, in microseconds."""


class ScoredRows(NamedTuple):
    """Row numbers in ascending order, and the score of each."""

    rows: Rows
    scores: Floats


class ScoredVectors(Protocol):
    """An immutable vector column that can score a query."""

    def __len__(self) -> int: ...

    def cost_us(self, queries: np.ndarray) -> float:
        """Estimate the microseconds on one core to score all rows for these queries."""
        ...

    def scored(self, query: np.ndarray, metric: Metric, rows: Rows | None) -> ScoredRows:
        """Score one query against `rows` (None: all). Rows that share nothing with the query may be omitted."""
        ...


def search_scored(
    vectors: ScoredVectors, queries: np.ndarray, k: int, metric: Metric, mask: RowMask | None, params: SearchParams
) -> BestRows:
    """Return each query's top k rows within the mask, and within range if `params` has a `radius`.

    Results are padded as described in `contract`.
    """
    result = empty_best_rows(len(queries), k, metric)
    rows = None if mask is None else mask.rows
    if not len(vectors) or (rows is not None and not len(rows)):
        return result
    for position, query in enumerate(queries):
        if position:
            check_cancelled()
        scored = vectors.scored(query, metric, rows)
        if "radius" in params:
            inside = np.flatnonzero(in_range(scored.scores, metric, params))
            scored = ScoredRows(scored.rows[inside], scored.scores[inside])
        best = best_of(scored.scores, scored.rows, k, metric)
        result.scores[position], result.rows[position] = best.scores[0], best.rows[0]
    return result


def best_scored_among(
    vectors: ScoredVectors, queries: np.ndarray, k: int, metric: Metric, candidates: Rows
) -> BestRows:
    """Return the top k of each query's candidates (q, any), which must be distinct apart from -1 padding."""
    result = empty_best_rows(len(queries), k, metric)
    for position, query in enumerate(queries):
        scored = vectors.scored(query, metric, np.sort(candidates[position][candidates[position] >= 0]))
        best = best_of(scored.scores, scored.rows, k, metric)
        result.scores[position], result.rows[position] = best.scores[0], best.rows[0]
    return result


def scored_cost_us(vectors: ScoredVectors, queries: np.ndarray) -> float:
    """Estimate the microseconds on one core to score all rows for `queries` and select the top k."""
    return CALL_US * len(queries) + vectors.cost_us(queries)
