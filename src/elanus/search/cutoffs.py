"""Score bounds that the segments of one search share: a row that scores worse than k rows already found is no hit.

`Cutoffs` drops a segment's results after its search, and `ScoreFloor` lets a sparse search skip rows. Both only save
work and never change the hits, so the order in which segments finish does not matter. Only a segment without repeated
keys may tighten a bound, because only there are k rows sure to be k distinct hits.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import gt, lt

import msgspec
import numpy as np

from elanus.index.contract import BestRows


class Cutoffs(msgspec.Struct):
    """For each query, the best k-th score that any one segment has reached so far. No worse row can be a hit."""

    k: int
    larger_is_better: bool
    _scores: Sequence[float] = ()

    def admit(self, nearest: BestRows, may_repeat_keys: bool) -> bool:
        """Return whether any of one segment's `nearest` rows could be among the top k of all segments.

        The call also records each query's k-th best score, which the rows of later segments must reach. It does so only
        if the segment has k rows for each query and cannot repeat primary keys.
        """
        is_worse, better = (lt, max) if self.larger_is_better else (gt, min)
        cutoffs = self._scores
        if cutoffs and all(map(is_worse, nearest.scores[:, 0].tolist(), cutoffs)):
            return False
        if not may_repeat_keys and nearest.rows.shape[1] == self.k and nearest.is_full:
            last = nearest.scores[:, -1].tolist()
            self._scores = list(map(better, cutoffs, last)) if cutoffs else last
        return True


class ScoreFloor:
    """The `score` that a row must exceed to be a hit of one sparse query. Posting lists skip rows at or below it."""

    __slots__ = ("_k", "score")

    def __init__(self, k: int) -> None:
        self._k = k
        self.score = -np.inf

    def raise_by(self, nearest: BestRows) -> None:
        """Raise the score that a row must exceed to be a hit, given the top k rows of one more segment.

        The new minimum is just below the k-th score in `nearest`. Nothing changes unless `nearest` has k rows for a
        single query. The segment must not repeat primary keys.
        """
        if nearest.rows.shape == (1, self._k) and nearest.is_full:
            # Just below the worst score, because a row that ties with it may have a smaller key.
            self.score = max(self.score, float(np.nextafter(nearest.scores[0, -1], np.float32(-np.inf))))
