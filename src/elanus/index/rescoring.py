"""Rescoring across segments, for vectors that are on disk while their index's codes are in memory.

Rescoring each segment's candidates would read from disk in proportion to the number of segments. Instead, each segment
only estimates scores from its codes (`Estimator`), and `rescore` reads the candidates that can be in the overall top
k. How far an estimate may be off is measured on the rows read so far, so poor codes cost reads instead of recall.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import numpy as np

from elanus.base.cache_miss import map_gathering_misses
from elanus.index.contract import BestRows, Floats, Rows
from elanus.index.scan.brute_force import best_of, score_all
from elanus.index.vectors import BLOCK_FLOATS, Vectors
from elanus.model.types import Metric

READ_ROW_US: Final = 20.0
"""The cost of reading one vector from a solid-state disk, among many concurrent reads."""
FIRST_ROWS_PER_HIT: Final = 2
FIRST_ROWS_MIN: Final = 32
"""Enough rows that their largest error is rarely exceeded."""


def rescore(
    columns: Sequence[Vectors], estimates: Sequence[BestRows], queries: Floats, k: int, metric: Metric
) -> dict[int, BestRows]:
    """Return, by position, the columns' rows that are among a query's overall top k or tie with them.

    `estimates` has each column's candidates. The results have exact scores, and padding.
    """
    sign = np.float32(1 if metric.larger_is_better else -1)
    bounds = np.cumsum([0, *(one.rows.shape[1] for one in estimates)])
    estimated, rows = (np.concatenate(part, axis=1) for part in zip(*estimates, strict=True))  # (q, all candidates)
    scores, is_best = np.empty_like(estimated), np.zeros(rows.shape, np.bool_)

    def rescore_query(line: int) -> None:
        is_unread = rows[line] >= 0
        guesses = np.where(is_unread, sign * estimated[line], -np.inf)  # Larger is better.
        # Each column's best candidate is read too, in case its codes are worse than the others'.
        due = np.union1d(np.argsort(-guesses)[: max(FIRST_ROWS_MIN, FIRST_ROWS_PER_HIT * k)], bounds[:-1])
        read = due[:0]
        while len(due := due[is_unread[due]]):
            scores[line, due] = _score(columns, rows[line, due], due.searchsorted(bounds), queries[line], metric)
            is_unread[due], read = False, np.concatenate([read, due])
            exact = sign * scores[line, read]
            cutoff = np.sort(exact)[-k:][0]
            is_best[line, read] = exact >= cutoff
            with np.errstate(invalid="ignore"):  # Scores that overflowed rule nothing out.
                due = np.flatnonzero(~(guesses + np.abs(exact - guesses[read]).max() < cutoff))

    map_gathering_misses(rescore_query, range(len(queries)))
    found = {}
    for position in np.flatnonzero(np.logical_or.reduceat(is_best.any(axis=0), bounds[:-1])).tolist():
        own = (one[:, bounds[position] : bounds[position + 1]] for one in (scores, rows, is_best))
        lines = [best_of(values[keep], at[keep], k, metric) for values, at, keep in zip(*own, strict=True)]
        found[position] = BestRows(*map(np.concatenate, zip(*lines, strict=True)))
    return found


def _score(columns: Sequence[Vectors], rows: Rows, bounds: Rows, query: Floats, metric: Metric) -> Floats:
    """Return the exact scores of rows, of which column i has `bounds[i]:bounds[i + 1]`. The reads overlap."""
    parts, step = [], max(1, 4 * BLOCK_FLOATS // len(query))
    for first in range(0, len(rows), step):
        spans = zip(columns, pairwise(bounds.clip(first, first + step).tolist()), strict=True)
        reads = [(column, rows[start:stop]) for column, (start, stop) in spans if start < stop]
        map_gathering_misses(lambda read: read[0].prefetch(read[1]), reads)
        vectors = Vectors(np.concatenate([column.take(some) for column, some in reads]))
        parts.append(score_all(vectors, query, metric, np.arange(len(vectors))))
    worst = -np.inf if metric.larger_is_better else np.inf
    return np.nan_to_num(np.concatenate(parts), nan=worst, posinf=np.inf, neginf=-np.inf)
