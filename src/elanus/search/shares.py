"""How deep each segment is searched at first: for its likely share of the k hits, instead of for all of them.

The share follows the rows that pass the filter, as if rows were spread over the segments at random. If they are not, as
when they arrive by topic, a segment's frontier (`candidates`) shows that it may hold more, and it is searched again.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from elanus.index.planner import VectorSearch
from elanus.search.candidates import Source

DEVIATIONS: Final = 3.5
"""The safety margin that is added to a segment's expected number of hits, in standard deviations."""
DEPTH_MIN: Final = 10
"""The fewest rows for which a segment is searched. A search for fewer costs no less."""
DEPTH_SHARE_MAX: Final = 2 / 3
"""The largest fraction of k for which a segment is searched instead of for all k rows.

A larger fraction saves too little to risk a second search.
"""
SHARED_K_MIN: Final = math.ceil(DEPTH_MIN / DEPTH_SHARE_MAX)
"""The least k at which a segment can be searched for fewer than k rows."""
SHARED_CANDIDATES_FACTOR: Final = 4
"""The most candidates held at once if segments fetch fewer than k rows, as a multiple of `Thresholds.candidates_max`.

If there would be more, every segment is searched for k rows.
"""


def choose_depth(k: int, share: float) -> int:
    """Return how many rows a top-k search fetches from a segment with the fraction `share` of all passing rows."""
    expected = k * share
    depth = max(DEPTH_MIN, math.ceil(expected + DEVIATIONS * math.sqrt(expected * (1 - share))))
    return depth if depth <= DEPTH_SHARE_MAX * k else k


def may_share(request: VectorSearch) -> bool:
    """Return whether segments may be searched for fewer than k rows each, which needs default search parameters."""
    is_plain = not request.params and request.effort is None and not request.is_exact
    return request.k >= SHARED_K_MIN and is_plain and request.queries.dtype == np.float32


class Shares:
    """Decides how many rows a search first fetches from each segment. Add all segments before calling `find_depth`."""

    def __init__(self, request: VectorSearch, candidates_max: int) -> None:
        self._k = request.k
        self._depth_sum_max = SHARED_CANDIDATES_FACTOR * candidates_max / max(1, len(request.queries))
        self._sources: dict[int, Source] = {}
        self._depths: dict[int, int] | None = None

    @property
    def are_in_use(self) -> bool:
        """Whether segments are being searched for their shares of k.

        Candidates must then not be merged early: only all of them together show which segments to search again.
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
        """Return how many rows to fetch from each segment, by position; {} if they are too many to hold at once.

        Merging some candidates early would make the hits depend on the order in which the segments finish.
        """
        passing = sum(source.passing for source in self._sources.values())
        depths = dict.fromkeys(self._sources, self._k)
        for position, source in self._sources.items():
            if source.scorer.planner.index_planner.is_cheaper_for_fewer:
                depths[position] = choose_depth(self._k, source.passing / passing)
        return depths if sum(depths.values()) <= self._depth_sum_max else {}
