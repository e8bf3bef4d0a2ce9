"""The plan of a search of many segments for one query: only rows that can be among the top k become hits.

A segment's keys cost about as much to fetch and merge as a small segment costs to scan. So segments return scores and
row numbers, and the k-th best score of all is the cutoff.
"""

from __future__ import annotations

from typing import Final

import numpy as np
from msgspec.structs import replace

from elanus.base.cache_miss import map_gathering_misses
from elanus.base.runtime.offload import HIT_US, LoopBudget
from elanus.base.telemetry.profile import stage
from elanus.index.contract import BestRows
from elanus.model.reads import Hits, VectorQuery
from elanus.search.plan.drivers import Steps
from elanus.search.plan.filtering import SEGMENT_US
from elanus.search.plan.searches import SearchTarget, SegmentSearchPlan

SEGMENTS_MIN: Final = 8
CANDIDATES_MAX: Final = 1 << 18
"""The nearest rows of all segments together, which are held until the merge."""


def cuts_off_by_score(vector: VectorQuery, segment_count: int) -> bool:
    """Return whether `ManySegmentsPlan` applies."""
    is_many = SEGMENTS_MIN <= segment_count <= CANDIDATES_MAX // max(vector.k, 1)
    return is_many and len(vector.queries) == 1 and vector.is_plain


class ManySegmentsPlan(SegmentSearchPlan, kw_only=True):
    """Defers the hits of dense vectors in segments without repeated keys, and searches the others as usual."""

    _candidates: dict[int, tuple[SearchTarget, BestRows]] = {}

    def _search_target(self, position: int, target: SearchTarget, budget: LoopBudget) -> Steps[None] | None:
        if target.kernel is None or target.may_repeat_keys:
            return super()._search_target(position, target, budget)
        return self._find_candidates(position, target)

    def _find_candidates(self, position: int, target: SearchTarget) -> Steps[None]:
        nearest = yield from self._find_nearest(self.readers[position], target, self.vector.queries, target.first_k)
        self._candidates[position] = (target, nearest)

    def merge(self) -> Steps[None]:
        if self._candidates:
            count = len(self._candidates)
            cost_us = SEGMENT_US * min(count, self.vector.k) + HIT_US * count * self.vector.k
            with stage("reduce", parts=count):
                self.parts[min(self._candidates)] = yield cost_us, self._merge_candidates
        yield from super().merge() or ()

    def _merge_candidates(self) -> Hits:
        """Return the top k of the candidates. Runs on any thread."""
        k = self.vector.k
        positions = sorted(self._candidates)
        scores = [self._candidates[position][1].scores[0] for position in positions]
        costs = np.concatenate(scores)
        if self.vector.larger_is_better:
            costs = -costs
        lengths = list(map(len, scores))
        counts = lengths
        if len(costs) > k:
            is_worse = costs > np.partition(costs, k - 1)[k - 1]  # Ties stay, since their keys decide.
            owners = np.repeat(np.arange(len(positions)), lengths)
            counts = np.bincount(owners[~is_worse], minlength=len(positions)).tolist()
        hits = self._merge_first(positions, counts)
        if len(hits.scores) < k and counts != lengths:  # A key is in several segments.
            hits = self._merge_first(positions, lengths)
        return replace(hits, searched_row_count=sum(self.readers[position].row_count for position in positions))

    def _merge_first(self, positions: list[int], counts: list[int]) -> Hits:
        """Merge the best `counts` candidates of these segments."""
        best_counts = {position: count for position, count in zip(positions, counts, strict=True) if count}

        def fetch_best(position: int) -> Hits:
            target, nearest = self._candidates[position]
            count = best_counts[position]
            best = BestRows(nearest.scores[:, :count], nearest.rows[:, :count])
            return self._fetch_hits(self.readers[position], target, best)

        return self.combine(map_gathering_misses(fetch_best, best_counts))
