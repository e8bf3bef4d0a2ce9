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
"""A segment is searched for its expected hits plus this many standard deviations."""
DEPTH_MIN: Final = 10
"""A search for fewer rows costs no less."""
DEPTH_SHARE_MAX: Final = 2 / 3
"""A depth above this share of k saves too little to risk a second search."""
SHARED_K_MIN: Final = math.ceil(DEPTH_MIN / DEPTH_SHARE_MAX)
"""The least k of which a share can be smaller than k."""
SHARED_CANDIDATES_FACTOR: Final = 4
"""Segments that share k hold up to this multiple of `Thresholds.candidates_max` together."""


def choose_depth(k: int, share: float) -> int:
    """Return for how many rows to search a segment that has this share of all passing rows."""
    expected = k * share
    depth = max(DEPTH_MIN, math.ceil(expected + DEVIATIONS * math.sqrt(expected * (1 - share))))
    return depth if depth <= DEPTH_SHARE_MAX * k else k


def may_share(request: VectorSearch) -> bool:
    """Return whether segments may be searched for a share of k. Any search parameter asks for a depth of its own."""
    is_plain = not request.params and request.effort is None and not request.is_exact
    return request.k >= SHARED_K_MIN and is_plain and request.queries.dtype == np.float32


class Shares:
    """The first depth of each source of one search. All sources are added before any depth is asked for."""

    def __init__(self, request: VectorSearch, candidates_max: int) -> None:
        self._k = request.k
        self._depth_sum_max = SHARED_CANDIDATES_FACTOR * candidates_max / max(1, len(request.queries))
        self._sources: dict[int, Source] = {}
        self._depths: dict[int, int] | None = None

    @property
    def are_in_use(self) -> bool:
        """Whether the depths are chosen, and all candidates must be held until the last segment has been searched."""
        return bool(self._depths)

    def add(self, source: Source) -> None:
        self._sources[source.position] = source

    def find_depth(self, source: Source) -> int:
        """Return for how many rows to search the source."""
        if self._depths is None:
            self._depths = self._choose_depths()
        return self._depths.get(source.position, self._k)

    def _choose_depths(self) -> dict[int, int]:
        """Return the depth of each source by position, or nothing if their candidates are too many to hold at once.

        Collecting some of them early would make the hits depend on the order in which the segments finish.
        """
        passing = sum(source.passing for source in self._sources.values())
        depths = dict.fromkeys(self._sources, self._k)
        for position, source in self._sources.items():
            if source.scorer.planner.index_planner.is_cheaper_for_fewer:
                depths[position] = choose_depth(self._k, source.passing / passing)
        return depths if sum(depths.values()) <= self._depth_sum_max else {}
