"""Grouped searches of segments whose vectors must be fetched: estimates choose the groups, and few rows are rescored.

A *pass* is a whole grouped search that fetches no vector. A row without an exact score takes part with an upper bound:
its estimate plus a multiple of the query's largest error. If every hit of a pass has an exact score, no other row can
displace one, and the search ends. Otherwise the *contenders*, the rows that could still be hits, are rescored.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np

from elanus.base.cache_miss import map_gathering_misses
from elanus.base.runtime.offload import HIT_US
from elanus.base.telemetry.profile import stage
from elanus.index.contract import Bools, Floats, Rows
from elanus.index.known_scores import KnownScores
from elanus.index.plans import VectorSearch
from elanus.index.rescoring import BOUND_ERROR_FACTOR, READ_ROW_US, EstimatedRows, QueryRescorer, RescoredRows
from elanus.search.candidates import Candidates, Source, as_candidates
from elanus.search.grouping.reduce import group_codes
from elanus.search.grouping.rounds import Entries, GroupSearch, Round
from elanus.search.locations import ROW_BITS, ROW_MASK
from elanus.search.plan.drivers import Steps, run_together
from elanus.search.plan.sources import SourceSearcher


class BoundedSearcher:
    """Searches for the passes of one grouped search. `sources` are all that estimate their scores, in segment order."""

    def __init__(self, searcher: SourceSearcher, sources: Sequence[Source], known: KnownScores) -> None:
        self._searcher = searcher
        self._known = known
        self._metric = searcher.request.metric
        self._positions = np.array([source.position for source in sources])
        self._columns = [source.scorer.codes.stored for source in sources if source.scorer.codes is not None]
        self._errors: dict[bytes, np.float32] = {}
        """Each query's largest error so far."""
        self._has_larger_errors = False
        """Whether an error has grown during this pass, so that the earlier bounds may be too low."""
        self._settled: list[tuple[GroupSearch, Entries]] = []
        self._results: dict[object, list[EstimatedRows]] = {}
        """The estimates of each search so far. Most searches recur in every pass."""

    def search(self, sources: Sequence[Source], queries: np.ndarray, depth: int) -> Steps[Candidates]:
        """Like `SourceSearcher.search`, with upper bounds for the rows that were not rescored."""
        if not sources[0].is_estimated:
            return (yield from self._searcher.search(sources, queries, depth))
        request = self._searcher.request.for_queries(queries, depth)
        masks = (b"" if source.mask is None else np.packbits(source.mask.keep).tobytes() for source in sources)
        key = (depth, queries.tobytes(), *(source.position for source in sources), *masks)
        if key not in self._results:
            self._results[key] = yield from run_together([self._searcher.search_codes(one, request) for one in sources])
        return (yield from self.bound(sources, self._results[key], request))

    def bound(
        self, sources: Sequence[Source], estimates: Sequence[EstimatedRows], request: VectorSearch
    ) -> Steps[Candidates]:
        """Return the candidates among the `estimates` of the sources. A query's first call measures its error."""

        def bound_all() -> Candidates:
            lines = map_gathering_misses(bound_line, range(len(request.queries)))
            return as_candidates(sources, lines, request)

        def bound_line(line: int) -> RescoredRows:
            query = request.queries[line]
            rescorer = partial(QueryRescorer, estimates, line, query, metric=self._metric, known=self._known)
            key = query.tobytes()
            if key not in self._errors:
                first = rescorer(k=self._searcher.vector.k)
                first.run()
                self._errors[key] = first.error
            deeper = rescorer(k=request.k)
            rows = deeper.bound(self._errors[key])
            if deeper.error > self._errors[key]:
                self._errors[key] = deeper.error
                self._has_larger_errors = True
            return rows

        cost_us = READ_ROW_US * sum(estimated.best.rows.size for estimated in estimates)
        candidates: Candidates = yield cost_us, bound_all
        return candidates

    def note_settled(self, search: GroupSearch, entries: Entries) -> None:
        """Note the last candidates of some queries in this pass."""
        self._settled.append((search, entries))

    def rescore(self, queries: np.ndarray) -> Steps[bool]:
        """End a pass for these queries, and rescore its contenders. Return whether another pass is needed."""
        settled, self._settled = self._settled, []
        cost_us = HIT_US * sum(len(entries.scores) for _, entries in settled)
        due: list[tuple[Floats, Rows]] = yield cost_us, partial(self._list_due, queries, settled)
        if due:
            cost_us = READ_ROW_US * sum(len(locations) for _, locations in due)
            with stage("rescore", segments=len(self._columns)):
                yield cost_us, partial(map_gathering_misses, lambda pair: self._score(*pair), due)
        has_larger_errors, self._has_larger_errors = self._has_larger_errors, False
        return bool(due) or has_larger_errors

    def _list_due(
        self, queries: np.ndarray, settled: Sequence[tuple[GroupSearch, Entries]]
    ) -> list[tuple[Floats, Rows]]:
        """Return each query that has a bound among its hits, with the locations of those and of the contenders."""
        due = []
        for search, entries in settled:
            by_query = _split_by_query(entries)
            is_bound = np.isin(entries.locations >> ROW_BITS, self._positions)
            errors = np.zeros(len(is_bound), np.float32)
            for line, own in by_query:
                is_bound[own] &= ~self._known.find(queries[line], entries.locations[own])[0]
                errors[own[is_bound[own]]] = BOUND_ERROR_FACTOR * self._errors.get(queries[line].tobytes(), 0)
            is_hit = np.zeros(len(is_bound), np.bool_)
            is_hit[Round(search, entries, is_sorted=False).hits] = True
            is_due = is_bound & (is_hit | _mark_contenders(search, entries, errors))
            for line, own in by_query:
                if (is_bound[own] & is_hit[own]).any():
                    due.append((queries[line], np.unique(entries.locations[own[is_due[own]]])))
        return due

    def _score(self, query: Floats, locations: Rows) -> None:
        owners = self._positions.searchsorted(locations >> ROW_BITS)
        self._known.score(self._columns, owners, locations & ROW_MASK, locations, query, self._metric)


def _split_by_query(entries: Entries) -> list[tuple[int, Rows]]:
    """Return the number of each query that has entries, with their indexes."""
    order = entries.queries.argsort(kind="stable")
    lines, starts = np.unique(entries.queries[order], return_index=True)
    return list(zip(lines.tolist(), np.split(order, starts[1:]), strict=False))


def _mark_contenders(search: GroupSearch, entries: Entries, errors: Floats) -> Bools:
    """Return which entries' bounds reach into the result that their estimates give. A bound exceeds that by `errors`.

    An entry of one of that result's groups must reach its worst member, and any other the best hit of the last group.
    """
    sign = np.float32(1 if search.larger_is_better else -1)
    bounds = sign * entries.scores
    likely = bounds - errors
    hits = Round(search, entries._replace(scores=sign * likely), is_sorted=False).hits
    codes = group_codes(entries.groups) + 1  # Null is 0.
    groups = np.unique(entries.queries * (codes.max(initial=0) + 1) + codes, return_inverse=True)[1]
    sizes = np.bincount(groups[hits], minlength=len(groups))
    worst = np.full(len(groups), np.inf, np.float32)
    best = np.full(len(groups), -np.inf, np.float32)
    np.minimum.at(worst, groups[hits], likely[hits])
    np.maximum.at(best, groups[hits], likely[hits])
    last_starts = np.full(search.query_count, np.inf, np.float32)
    np.minimum.at(last_starts, entries.queries[hits], best[groups[hits]])
    return np.asarray(bounds >= np.where(sizes[groups] > 0, worst[groups], last_starts[entries.queries]))
