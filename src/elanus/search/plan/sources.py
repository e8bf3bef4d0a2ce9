"""The steps that search sources, which are the passing rows of one segment each.

A source in memory gives exact scores. One whose vectors are not at hand only estimates them from its codes, and the
estimates of all such sources are rescored together (`index.rescoring`). Rescoring each alone would read vectors in
proportion to the number of segments.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import msgspec
import numpy as np

from elanus.base.runtime.offload import HIT_US, LoopBudget
from elanus.base.telemetry.profile import stage
from elanus.index.contract import BestRows
from elanus.index.effort import apply_effort, plan_with_effort
from elanus.index.known_scores import KnownScores
from elanus.index.planner import VectorSearch, VectorSearchPlan
from elanus.index.range_plans import RANGE_FACTORS, SHALLOW_DEPTHS
from elanus.index.rescoring import READ_ROW_US, EstimatedRows
from elanus.index.splitting import split_search
from elanus.model.reads import VectorQuery
from elanus.search.candidates import Candidates, Source, locate_nearest, rescore_sources
from elanus.search.cutoffs import ScoreFloor
from elanus.search.locations import ROW_BITS
from elanus.search.plan.drivers import SEGMENT_US, Steps, run_together
from elanus.search.profiling import note_vector_search
from elanus.segment.reader import SegmentReader

TRIMMED_SIZE_MIN: Final = 256
"""The least size (queries times k) of a range search's result at which cutting off its empty slots saves time."""
_NO_BUDGET: Final = LoopBudget(-1.0)


class SourceSearcher(msgspec.Struct, kw_only=True):
    """Runs the per-segment vector searches of one request. A `Source` is one segment's rows that pass the filter.

    `vector` and `request` describe the same search, the latter in the form that indexes take. The search of one segment
    may be split among `threads` threads. `count_idle_threads()` returns how many of them are free.
    """

    readers: Sequence[SegmentReader]
    vector: VectorQuery
    request: VectorSearch
    threads: int
    count_idle_threads: Callable[[], int] | None
    known: KnownScores | None = None
    """The scores of fetched vectors, from this plan and the read's earlier ones."""
    _floor: ScoreFloor | None = None
    _first_queries: dict[int, VectorSearch] = {}
    """For merged searches, by k: the request for the first query alone, by which each segment's search is planned."""

    def search(self, sources: Sequence[Source], queries: np.ndarray, depth: int) -> Steps[Candidates]:
        """Return each query's `depth` nearest rows among `sources`, each of which is the passing rows of one segment.

        Several segments may be passed only if all estimate their scores; their rows are then rescored together.
        """
        request = self.request.for_queries(queries, depth)
        if sources[0].is_estimated:
            return self._estimate_and_rescore(sources, request)
        return self.find_candidates(sources[0], request)

    def search_again(self, shallow: Candidates, request: VectorSearch) -> Steps[Candidates]:
        """Run `request` on the segments that gave the candidates `shallow`, and return the new candidates."""
        if shallow.are_rescored:
            return self._estimate_and_rescore(shallow.sources, request)
        return self.find_candidates(shallow.sources[0], request)

    # --- exact scores -----------------------------------------------------------------------------------------------
    def find_candidates(
        self, source: Source, request: VectorSearch, budget: LoopBudget = _NO_BUDGET
    ) -> Steps[Candidates]:
        """Search one segment's rows (`source`), and return the `request.k` nearest with exact scores.

        In a group-by search, the result also has a score that no remaining row beats (`frontier`), unless no row
        remains.
        """
        nearest = yield from self.score(source, request, budget)
        needed_count = 0 if self.vector.grouping is None else source.passing
        return locate_nearest(source, nearest, self.readers[source.position].may_repeat_keys, needed_count)

    def score(self, source: Source, request: VectorSearch, budget: LoopBudget) -> Steps[BestRows]:
        """Return the `request.k` nearest rows among one segment's passing rows (`source`).

        If the segment may repeat primary keys, one more row is returned, to detect a tie.
        """
        may_repeat_keys = self.readers[source.position].may_repeat_keys
        k = min(request.k + may_repeat_keys, source.passing)
        floor = self._find_floor() if source.scorer.planner.index_planner.prunes_by_radius else None
        if floor is not None and floor.score > (-np.inf if self.vector.radius is None else self.vector.radius):
            request = replace(request, k=k, params={**request.params, "radius": floor.score})
        elif k != request.k:
            request = request.for_queries(request.queries, k)
        nearest = yield from self._find_nearest(source, request, budget)
        if floor is not None and not may_repeat_keys:
            floor.raise_by(nearest)
        if self.vector.radius is not None and nearest.rows.size >= TRIMMED_SIZE_MIN:
            return _trim_padding(nearest)
        return nearest

    def _find_floor(self) -> ScoreFloor | None:
        """Return the minimum score that all segments of a sparse search share: a row must exceed it to be a hit.

        Returns None unless the read has a single query and ranks by score alone.
        """
        if self._floor is None and len(self.vector.queries) == 1 and self.vector.is_plain:
            self._floor = ScoreFloor(self.vector.k)
        return self._floor

    def _find_nearest(self, source: Source, request: VectorSearch, budget: LoopBudget) -> Steps[BestRows]:
        """Search one segment's passing rows: on the event loop if the cost fits into `budget`, and else on threads."""
        planner = source.scorer.planner
        queries = request.queries
        with stage("vector_search", k=request.k) as span:
            if span is not None:
                note_vector_search(span, self.readers[source.position], self.vector, source.scorer.vector_index)
            if self.vector.is_merged:  # A scan is cheaper for many queries, and would find other rows than an index.
                single_us, run = plan_with_effort(planner, self._find_first_query(request), source.mask)
                plan = VectorSearchPlan(single_us * len(queries), run)
            else:
                plan = plan_with_effort(planner, request, source.mask)
            cost_us = SEGMENT_US + plan.cost_us + HIT_US * request.k * len(queries)
            if budget.covers(cost_us):
                return plan.run(request)
            idle_threads = self.threads if self.count_idle_threads is None else self.count_idle_threads()
            split = split_search(plan._replace(cost_us=cost_us), request, self.threads, idle_threads)
            if split is None:
                nearest: BestRows = yield cost_us, partial(plan.run, request)
                return nearest
            parts = yield cost_us, split.calls
            joined: BestRows = yield HIT_US * sum(part.rows.size for part in parts), partial(split.join, parts)
            return joined

    def _find_first_query(self, request: VectorSearch) -> VectorSearch:
        first = self._first_queries.get(request.k)
        if first is None:
            first = self._first_queries[request.k] = request.for_queries(request.queries[:1], request.k)
        return first

    # --- estimates --------------------------------------------------------------------------------------------------
    def estimate(self, source: Source, request: VectorSearch) -> Steps[EstimatedRows]:
        """Return the rows that may be among the source's k nearest, with scores estimated from quantized vectors."""
        codes = source.scorer.codes
        assert codes is not None
        is_range = self.vector.radius is not None
        if request.k > self.vector.k:  # The nearest rows were outside the `range_filter`, or in too few groups.
            is_far = is_range and request.k > RANGE_FACTORS[-1] * self.vector.k
            planner = source.scorer.planner.index_planner
            if is_far or planner.prefers_direct_fetch(request, source.mask, len(self.readers)):
                nearest = yield from self.score(source, request, _NO_BUDGET)
                return EstimatedRows(codes.stored, nearest, first_location=source.position << ROW_BITS)
        if is_range:
            # A range often has far fewer rows than its limit. Rescoring asks for more if not.
            request = request.for_queries(request.queries, min(request.k, SHALLOW_DEPTHS[0]))
        return (yield from self.search_codes(source, request))

    def search_codes(self, source: Source, request: VectorSearch) -> Steps[EstimatedRows]:
        """Like `estimate`, but never read the vectors instead."""
        codes = source.scorer.codes
        assert codes is not None
        request = apply_effort(source.scorer.planner.index, request)
        with stage("vector_search", k=request.k) as span:
            if span is not None:
                note_vector_search(span, self.readers[source.position], self.vector, source.scorer.vector_index)
            plan = codes.plan(request, source.mask)
            estimates: BestRows = yield SEGMENT_US + plan.cost_us, partial(plan.run, request)
        return EstimatedRows.of(codes, estimates, request, source.mask, source.position << ROW_BITS)

    def find_known(self, sources: Sequence[Source]) -> KnownScores | None:
        """Return the read's scores so far if some of these sources' vectors must be fetched, and otherwise None."""
        if all(source.scorer.codes is None or source.scorer.codes.stored.is_local for source in sources):
            return None
        self.known = self.known or KnownScores()
        return self.known

    def rescore(
        self, sources: Sequence[Source], estimates: Sequence[EstimatedRows], request: VectorSearch
    ) -> Steps[Candidates]:
        """Return the top k rows of several segments by exact scores. `estimates[i]` belongs to `sources[i]`."""
        cost_us = READ_ROW_US * sum(estimated.best.rows.size for estimated in estimates)
        known = self.find_known(sources)
        with stage("rescore", segments=len(sources)):
            candidates: Candidates = yield cost_us, partial(rescore_sources, sources, estimates, request, known)
        return candidates

    def _estimate_and_rescore(self, sources: Sequence[Source], request: VectorSearch) -> Steps[Candidates]:
        estimates = yield from run_together([self.estimate(source, request) for source in sources])
        return (yield from self.rescore(sources, estimates, request))


def _trim_padding(nearest: BestRows) -> BestRows:
    """Cut the trailing padding (row -1) off the (queries, k) result. One padded slot stays, to mark the end."""
    rows = nearest.rows
    width = 1 + bisect_left(range(rows.shape[1]), True, key=lambda column: bool(rows[:, column].max() < 0))
    if width >= rows.shape[1]:
        return nearest
    return BestRows(nearest.scores[:, :width].copy(), rows[:, :width].copy())
