"""The candidates that segments have left for the collector.

They are handed over in the order of their segments, whichever finished first, so that the hits are always the same.
"""

from __future__ import annotations

from elanus.index.rescoring import EstimatedRows
from elanus.search.candidates import Candidates, Source
from elanus.search.plan.drivers import Steps
from elanus.search.plan.sources import SourceSearcher


class HeldCandidates:
    """Candidates with exact scores and estimates, by the position of their segment. `count` is their number."""

    __slots__ = ("count", "estimates", "exact")

    def __init__(self) -> None:
        self.exact: dict[int, Candidates] = {}
        self.estimates: dict[int, tuple[Source, EstimatedRows]] = {}
        self.count = 0

    def __bool__(self) -> bool:
        return bool(self.exact or self.estimates)

    def take(self, searcher: SourceSearcher) -> Steps[list[Candidates]]:
        """Remove and return all: the exact candidates of each segment, and then the rescored ones of all others."""
        candidates = list(map(self.exact.__getitem__, sorted(self.exact)))
        estimates = list(map(self.estimates.__getitem__, sorted(self.estimates)))
        self.clear()
        if estimates:
            sources, rows = zip(*estimates, strict=True)
            candidates.append((yield from searcher.rescore(sources, rows, searcher.request)))
        return candidates

    def clear(self) -> None:
        """Drop all, whose sources would keep files mapped."""
        self.exact = {}
        self.estimates = {}
        self.count = 0
