"""The sources of a grouped search, from which `GroupCollector` collects the groups.

Usually each segment is searched for its first candidates as soon as its rows are selected, as in a search without
groups. If the candidates of all segments and queries could exceed `collector.ENTRIES_MAX`, the segments are only
recorded, and are searched later for a few queries at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import starmap

from msgspec.structs import replace

from elanus.model.reads import Hits, ShardRead, VectorQuery
from elanus.search.candidates import Candidates, Source
from elanus.search.grouping import collector
from elanus.search.grouping.contenders import BoundedSearcher
from elanus.search.grouping.rounds import Unit
from elanus.search.merging.reduce import merging_us
from elanus.search.plan.drivers import Steps, run_together
from elanus.search.plan.held import HeldCandidates
from elanus.search.plan.sources import SourceSearcher
from elanus.search.shares import choose_depth
from elanus.search.sizing import HIT_BYTES, check_response_size, of_all_chunks


class GroupedSources:
    """The rows that one group-by search may return, for each segment.

    `sources` maps a segment's position in the search to its rows that pass the filter. A search may ask for certain
    groups only. `sources` then has just the rows of those groups, and `unmasked` has the rows of all groups.
    """

    def __init__(self) -> None:
        self.sources: dict[int, Source] = {}
        self.unmasked: dict[int, Source] = {}

    def collect(self, searcher: SourceSearcher, held: HeldCandidates, read: ShardRead) -> Steps[Hits]:
        """Finish a group-by search, and return the hits of each query's best groups.

        `held` has the candidates already fetched from each segment. If it is empty, the segments are searched now.
        """
        sources = [self.sources[position] for position in sorted(self.sources)]
        units = [
            Unit([source], has_ties=not searcher.readers[source.position].may_repeat_keys)
            for source in sources
            if not source.is_estimated
        ]
        if estimated := [source for source in sources if source.is_estimated]:
            units.append(Unit(estimated, has_ties=True))
        if not held:
            return (yield from self._collect_in_turns(searcher, units, read))
        if (known := searcher.find_known(estimated)) is None:
            first = yield from held.take(searcher)
            return (yield from self._new_collector(searcher, searcher.vector, units).collect(first))
        estimates = [held.estimates.pop(source.position)[1] for source in estimated]
        first = yield from held.take(searcher)
        bounded = BoundedSearcher(searcher, self._list_estimated(), known)
        start = partial(bounded.bound, estimated, estimates, searcher.request)
        return (yield from self._collect_in_passes(searcher, searcher.vector, units, first, bounded, start))

    def _collect_in_passes(
        self,
        searcher: SourceSearcher,
        vector: VectorQuery,
        units: Sequence[Unit],
        exact: Sequence[Candidates],
        bounded: BoundedSearcher,
        start: Callable[[], Steps[Candidates]],
    ) -> Steps[Hits]:
        """Return the best groups if the last unit's vectors must be fetched; see `contenders`.

        `exact` has the first candidates of the other units, and `start` gives those of the last.
        """
        while True:
            first = [*exact, (yield from start())]
            hits = yield from self._new_collector(searcher, vector, units, bounded).collect(first)
            if not (yield from bounded.rescore(vector.queries)):
                return hits

    def _collect_turn(
        self, searcher: SourceSearcher, vector: VectorQuery, units: Sequence[Unit], depths: Sequence[int]
    ) -> Steps[Hits]:
        """Search each unit to its depth for the queries of `vector`, and return their best groups."""
        searches = [(unit.sources, vector.queries, depth) for unit, depth in zip(units, depths, strict=True)]
        known = searcher.find_known(units[-1].sources) if units[-1].sources[0].is_estimated else None
        if known is None:
            first = yield from run_together(list(starmap(searcher.search, searches)))
            return (yield from self._new_collector(searcher, vector, units).collect(first))
        first = yield from run_together(list(starmap(searcher.search, searches[:-1])))
        bounded = BoundedSearcher(searcher, self._list_estimated(), known)
        start = partial(bounded.search, *searches[-1])
        return (yield from self._collect_in_passes(searcher, vector, units, first, bounded, start))

    def _list_estimated(self) -> list[Source]:
        """Return a source of each segment in which some search may estimate scores."""
        estimated = {one.position: one for one in (*self.unmasked.values(), *self.sources.values()) if one.is_estimated}
        return [estimated[position] for position in sorted(estimated)]

    def _collect_in_turns(self, searcher: SourceSearcher, units: Sequence[Unit], read: ShardRead) -> Steps[Hits]:
        """Return the best groups, searching a few queries at a time. Raises RequestError if the hits are too many."""
        passing = [sum(source.passing for source in unit.sources) for unit in units]
        depths = [choose_depth(searcher.request.k, count / sum(passing)) for count in passing]
        turn_queries = max(1, collector.ENTRIES_MAX // sum(depths))
        hit_bytes = HIT_BYTES + sum(map(searcher.readers[0].value_bytes, read.output_field_ids))
        parts: list[Hits] = []
        hit_count = 0
        for start in range(0, len(searcher.vector.queries), turn_queries):
            vector = replace(searcher.vector, queries=searcher.vector.queries[start : start + turn_queries])
            parts.append((yield from self._collect_turn(searcher, vector, units, depths)))
            hit_count += len(parts[-1].scores)
            check_response_size(read, hit_count * hit_bytes)
        if len(parts) == 1:
            return parts[0]
        hits: Hits = yield merging_us(parts), partial(of_all_chunks, parts)
        return hits

    def _new_collector(
        self,
        searcher: SourceSearcher,
        vector: VectorQuery,
        units: Sequence[Unit],
        bounded: BoundedSearcher | None = None,
    ) -> collector.GroupCollector:
        unmasked = [self.unmasked[position] for position in sorted(self.unmasked)]
        larger_is_better = searcher.request.metric.larger_is_better
        new_collector = partial(collector.GroupCollector, searcher.readers, vector, units, unmasked)
        if bounded is None:
            return new_collector(searcher.search, larger_is_better)
        return new_collector(bounded.search, larger_is_better, bounded.note_settled)


def must_take_turns(searcher: SourceSearcher) -> bool:
    """Return whether a grouped search must run a few queries at a time, because it could have too many candidates."""
    request = searcher.request
    return len(searcher.readers) * request.k * len(request.queries) > collector.ENTRIES_MAX
