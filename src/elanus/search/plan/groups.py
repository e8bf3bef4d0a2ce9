"""The sources of a grouped search, from which `GroupCollector` collects the groups.

Usually each segment is searched for its share while it is read, like any other. If the candidates of all segments and
queries could exceed `collector.ENTRIES_MAX`, the segments are only noted, and searched for a few queries at a time.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from elanus.model.reads import Hits, ShardRead, VectorQuery
from elanus.search.candidates import Source
from elanus.search.grouping import collector
from elanus.search.grouping.rounds import Unit
from elanus.search.merging.reduce import merging_us
from elanus.search.plan.drivers import Steps, run_together
from elanus.search.plan.held import HeldCandidates
from elanus.search.plan.sources import SourceSearcher
from elanus.search.shares import choose_depth
from elanus.search.sizing import HIT_BYTES, check_response_size, of_all_chunks


class GroupedSources:
    """The `sources` of one grouped search, by the position of their segment.

    In a search within given groups (`Grouping.among`), they have only those groups' rows, and `unmasked` has all.
    """

    def __init__(self) -> None:
        self.sources: dict[int, Source] = {}
        self.unmasked: dict[int, Source] = {}

    def collect(self, searcher: SourceSearcher, held: HeldCandidates, read: ShardRead) -> Steps[Hits]:
        """Return the best groups. `held` has the first candidates of every source, or else of none."""
        sources = [self.sources[position] for position in sorted(self.sources)]
        units = [
            Unit([source], has_ties=not searcher.readers[source.position].may_repeat_keys)
            for source in sources
            if not searcher.is_estimated(source)
        ]
        if estimated := list(filter(searcher.is_estimated, sources)):
            units.append(Unit(estimated, has_ties=True))
        if not held:
            return (yield from self._collect_in_turns(searcher, units, read))
        first = yield from held.take(searcher)
        return (yield from self._new_collector(searcher, searcher.vector, units).collect(first))

    def _collect_in_turns(self, searcher: SourceSearcher, units: Sequence[Unit], read: ShardRead) -> Steps[Hits]:
        """Search the units for a few queries at a time. Raises RequestError if the hits are too many."""
        passing = [sum(source.passing for source in unit.sources) for unit in units]
        depths = [choose_depth(searcher.request.k, count / sum(passing)) for count in passing]
        turn_queries = max(1, collector.ENTRIES_MAX // sum(depths))
        hit_bytes = HIT_BYTES + sum(map(searcher.readers[0].value_bytes, read.output_field_ids))
        parts: list[Hits] = []
        hit_count = 0
        for start in range(0, len(searcher.vector.queries), turn_queries):
            vector = replace(searcher.vector, queries=searcher.vector.queries[start : start + turn_queries])
            pairs = zip(units, depths, strict=True)
            first = yield from run_together([searcher.search(unit.sources, vector.queries, k) for unit, k in pairs])
            parts.append((yield from self._new_collector(searcher, vector, units).collect(first)))
            hit_count += len(parts[-1].scores)
            check_response_size(read, hit_count * hit_bytes)
        return parts[0] if len(parts) == 1 else (yield merging_us(parts), partial(of_all_chunks, parts))

    def _new_collector(
        self, searcher: SourceSearcher, vector: VectorQuery, units: Sequence[Unit]
    ) -> collector.GroupCollector:
        unmasked = [self.unmasked[position] for position in sorted(self.unmasked)]
        larger_is_better = searcher.request.metric.larger_is_better
        return collector.GroupCollector(searcher.readers, vector, units, unmasked, searcher.search, larger_is_better)


def must_take_turns(searcher: SourceSearcher) -> bool:
    """Return whether the first candidates of all segments could be too many to hold at once."""
    request = searcher.request
    return len(searcher.readers) * request.k * len(request.queries) > collector.ENTRIES_MAX
