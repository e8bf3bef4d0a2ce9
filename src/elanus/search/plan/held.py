"""Holds each segment's search candidates until the hits are chosen among all of them.

Candidates are returned in segment order, whichever segment finished first, so that the hits are always the same.
"""

from __future__ import annotations

import msgspec

from elanus.index.rescoring import EstimatedRows
from elanus.search.candidates import Candidates, Source
from elanus.search.plan.drivers import Steps
from elanus.search.plan.sources import SourceSearcher


class HeldCandidates(msgspec.Struct):
    """The search candidates of each segment so far, by the segment's position.

    `exact` has those with exact scores, and `estimates` those that need rescoring. The caller keeps their number in
    `count`.
    """

    exact: dict[int, Candidates] = {}
    estimates: dict[int, tuple[Source, EstimatedRows]] = {}
    count: int = 0

    def __bool__(self) -> bool:
        return bool(self.exact or self.estimates)

    def take(self, searcher: SourceSearcher) -> Steps[list[Candidates]]:
        """Remove and return all candidates: each segment's exact ones, then all estimated ones after rescoring."""
        candidates = list(map(self.exact.__getitem__, sorted(self.exact)))
        estimates = list(map(self.estimates.__getitem__, sorted(self.estimates)))
        self.clear()
        if estimates:
            sources, rows = zip(*estimates, strict=True)
            candidates.append((yield from searcher.rescore(sources, rows, searcher.request)))
        return candidates

    def clear(self) -> None:
        """Drop all candidates, whose references to their segments would keep files mapped."""
        self.exact = {}
        self.estimates = {}
        self.count = 0
