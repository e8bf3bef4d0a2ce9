"""Holds each segment's search candidates until the hits are chosen among all of them.

Candidates are returned in segment order, whichever segment finished first, so that the hits are always the same.
"""

from __future__ import annotations

import msgspec

from elanus.index.contract import BestRows
from elanus.index.rescoring import EstimatedRows
from elanus.search.candidates import Candidates, Source, locate_nearest
from elanus.search.plan.drivers import Steps
from elanus.search.plan.sources import SourceSearcher


class HeldCandidates(msgspec.Struct):
    """The candidate hits that a search has found so far, keyed by their segment's position in the search.

    `exact` has the candidates with exact scores. `estimates` has those whose scores come from quantized vectors, and
    must still be recomputed. `count` is the total number of candidates, which the caller keeps up to date.

    `nearest` has exact results that `take` has yet to convert. A walk pushes NumPy's code out of the processor's
    cache, so converting each result after its own walk costs several times as much as converting all in a row.
    """

    exact: dict[int, Candidates] = {}
    estimates: dict[int, tuple[Source, EstimatedRows]] = {}
    count: int = 0
    nearest: dict[int, tuple[Source, BestRows]] = {}

    def __bool__(self) -> bool:
        return bool(self.nearest or self.exact or self.estimates)

    def take(self, searcher: SourceSearcher) -> Steps[list[Candidates]]:
        """Remove and return all candidates: one item per segment with exact scores, then one for all other segments.

        That last item is the result of rescoring the candidates with estimated scores together.
        """
        for position, (source, nearest) in self.nearest.items():
            may_repeat_keys = searcher.readers[position].may_repeat_keys
            self.exact[position] = locate_nearest(source, nearest, may_repeat_keys, searcher.vector.k)
        candidates = list(map(self.exact.__getitem__, sorted(self.exact)))
        estimates = list(map(self.estimates.__getitem__, sorted(self.estimates)))
        self.clear()
        if estimates:
            sources, rows = zip(*estimates, strict=True)
            candidates.append((yield from searcher.rescore(sources, rows, searcher.request)))
        return candidates

    def clear(self) -> None:
        """Drop all candidates, whose references to their segments would keep files mapped."""
        self.nearest = {}
        self.exact = {}
        self.estimates = {}
        self.count = 0
