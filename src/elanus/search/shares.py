"""How deep each segment is searched at first: for its likely share of the k hits, instead of for all of them.

The share follows the rows that pass the filter, as if rows were spread over the segments at random. If they are not, as
when they arrive by topic, a segment's frontier (`candidates`) shows that it may hold more, and it is searched again.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from elanus.index.planner import VectorSearch
from elanus.index.scan.brute_force import FEW_QUERIES
from elanus.index.vectors import Vectors
from elanus.search.candidates import Source

DEVIATIONS: Final = 3.5
"""The safety margin on how many of a search's top k hits one segment is expected to hold, in standard deviations."""
DEPTH_MIN: Final = 10
"""The fewest rows for which a segment is searched. A search for fewer costs no less."""
DEPTH_SHARE_MAX: Final = 2 / 3
"""A top-k search asks a segment for fewer than k rows only if that number is at most this fraction of k.

A larger number saves too little to risk having to search the segment again.
"""
SHARED_K_MIN: Final = math.ceil(DEPTH_MIN / DEPTH_SHARE_MAX)
"""The least k at which a segment can be searched for fewer than k rows."""
SCANNED_ROWS_PER_HIT_MAX: Final = 64
"""A batch scans a segment for its share only if the segment has at most this many passing rows for each of the k hits.

A hit costs as much as 20 rows of a matrix product. So the saving then pays for repeating a quarter of the queries.
"""
SHARED_CANDIDATES_FACTOR: Final = 4
"""A limit on the candidates that a search holds in memory, as a multiple of `Thresholds.candidates_max`.

It applies when a top-k search asks each segment only for its likely share of the k hits. If those shares add up to more
than the limit, every segment is searched for k rows instead.
"""


def choose_depth(k: int, share: float) -> int:
    """Return how many rows to fetch from one segment for a top-k search over many segments.

    `share` is the segment's fraction of all rows that pass the filter. The result is about `k * share` plus a safety
    margin, or k if fetching fewer would save little.
    """
    expected = k * share
    depth = max(DEPTH_MIN, math.ceil(expected + DEVIATIONS * math.sqrt(expected * (1 - share))))
    return depth if depth <= DEPTH_SHARE_MAX * k else k


def may_share(request: VectorSearch) -> bool:
    """Return whether a top-k search may ask each segment for fewer than k rows. It may only with default parameters."""
    is_plain = not request.params and request.effort is None and not request.is_exact
    return request.k >= SHARED_K_MIN and is_plain and request.queries.dtype == np.float32


class Shares:
    """Decides how many rows a search first fetches from each segment. Add all segments before calling `find_depth`."""

    def __init__(self, request: VectorSearch, candidates_max: int, *, is_grouped: bool) -> None:
        self._k = request.k
        self._includes_scans = len(request.queries) > FEW_QUERIES and not is_grouped
        self._depth_sum_max = SHARED_CANDIDATES_FACTOR * candidates_max / max(1, len(request.queries))
        self._sources: dict[int, Source] = {}
        self._depths: dict[int, int] | None = None

    @property
    def are_in_use(self) -> bool:
        """Whether each segment is asked only for its likely share of the top k hits, instead of for k rows.

        If so, no candidates may be merged before all segments are done, because only all of them together show which
        segments to search again.
        """
        return bool(self._depths)

    def add(self, source: Source) -> None:
        self._sources[source.position] = source

    def find_depth(self, source: Source) -> int:
        """Return how many nearest rows to fetch at first from the segment of `source`."""
        if self._depths is None:
            self._depths = self._choose_depths()
        return self._depths.get(source.position, self._k)

    def _choose_depths(self) -> dict[int, int]:
        """Return how many rows to fetch from each segment, keyed by the segment's position in the search.

        Return {} if the total is too large to hold in memory at once. Merging some rows early is no way out, because
        the hits would then depend on the order in which the segments finish.
        """
        passing = sum(source.passing for source in self._sources.values())
        depths = dict.fromkeys(self._sources, self._k)
        for position, source in self._sources.items():
            if self._is_cheaper_for_fewer(source):
                depths[position] = choose_depth(self._k, source.passing / passing)
        return depths if sum(depths.values()) <= self._depth_sum_max else {}

    def _is_cheaper_for_fewer(self, source: Source) -> bool:
        scorer = source.scorer.planner
        if scorer.index is not None or not isinstance(scorer.vectors, Vectors):
            return scorer.index_planner.is_cheaper_for_fewer
        has_many_hits = source.passing <= SCANNED_ROWS_PER_HIT_MAX * self._k
        return self._includes_scans and has_many_hits and scorer.vectors.is_at_hand
