"""Collapses element-level hits into row-level hits by aggregating the scores of each row's elements."""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec
import numpy as np

from elanus.functions.rankers import AVERAGE, MAX, SUM
from elanus.model.reads import Hits
from elanus.search.merging.reduce import key_ranks, position_in_run, queries_of, take_hits


class Collapse(NamedTuple):
    """How a row's score is computed from the scores of its struct array elements.

    It is the `max`, `sum` or `avg` (`strategy`) of the row's best `top` elements (0: all).
    """

    strategy: str = MAX
    top: int = 0


BEST: Final = Collapse()


def collapse_elements(hits: Hits, how: Collapse, *, larger_is_better: bool) -> Hits:
    """Turn hits of struct elements into one hit per row and query, best first, scored as `how` says.

    A row keeps the field values of its best element. Hits that are already rows are returned unchanged.
    """
    if hits.elements is None or not len(hits.scores):
        return msgspec.structs.replace(hits, elements=None)
    queries = queries_of([hits], len(hits.counts))
    ranks = key_ranks(hits.keys.values)
    sign = np.float32(-1 if larger_is_better else 1)
    by_row = np.lexsort((sign * hits.scores, ranks, queries))
    changes = (queries[by_row][1:] != queries[by_row][:-1]) | (ranks[by_row][1:] != ranks[by_row][:-1])
    positions = position_in_run(np.cumsum(np.r_[False, changes]))
    by_row = by_row[positions < (how.top or len(by_row))]
    starts = np.flatnonzero(positions[positions < (how.top or len(positions))] == 0)
    best = by_row[starts]
    scores = hits.scores[by_row[starts]]
    if how.strategy in (SUM, AVERAGE):
        scores = np.add.reduceat(hits.scores[by_row], starts)
    if how.strategy == AVERAGE:
        scores = scores / np.diff(starts, append=len(by_row)).astype(np.float32)
    order = np.lexsort((ranks[best], sign * scores, queries[best]))
    return msgspec.structs.replace(take_hits(hits, queries, best[order]), scores=scores[order], elements=None)
