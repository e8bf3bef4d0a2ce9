"""The plan of a search: each segment selects and scores, and one collector chooses the hits and fetches their fields.

Segments leave `candidates`, which hold neither keys nor fields. A search that ranks within each segment (boosts and
chains), or that has too many candidates, turns them into hits early. Those have locations in place of fields too. A
grouped search hands its candidates to a `GroupCollector`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import partial
from operator import gt, lt
from typing import Any, Final

import numpy as np
from msgspec.structs import replace

from elanus.base.errors import check
from elanus.base.runtime.offload import HIT_US, LoopBudget
from elanus.base.telemetry.profile import stage
from elanus.expr import Filter, parse_filter
from elanus.index.contract import BestRows, RowMask
from elanus.index.effort import BACKGROUND, apply_effort, plan_with_effort
from elanus.index.planner import EXACT, VectorSearch
from elanus.index.post_filter import as_planning
from elanus.index.rescoring import READ_ROW_US, EstimatedRows
from elanus.index.splitting import split_search
from elanus.model.columns import Column
from elanus.model.read_shape import check_plan
from elanus.model.reads import Grouping, Hits, QueryResult, VectorQuery
from elanus.model.schema import CollectionSchema
from elanus.model.types import Metric
from elanus.search.candidates import (
    Candidates,
    Source,
    choose_hits,
    estimate_choice_us,
    find_open_queries,
    locate_nearest,
    rescore_sources,
)
from elanus.search.fulltext.bm25_stats import apply_idf
from elanus.search.grouping import collector
from elanus.search.grouping.keys import row_groups_us, rows_among
from elanus.search.grouping.reduce import merge_searched
from elanus.search.grouping.rounds import Unit, choose_first_k
from elanus.search.locations import LOCATIONS_ID, ROW_MASK, LocatedRows
from elanus.search.masks import among_elements
from elanus.search.merging.reduce import empty_hits, merge_hits, merging_us
from elanus.search.plan.drivers import BARRIER, SEGMENT_US, Steps, run_together
from elanus.search.plan.filtering import FilteredPlan
from elanus.search.profiling import note_vector_search
from elanus.search.ranking.boost import boost_scores
from elanus.search.ranking.function_chain import apply_chain
from elanus.search.scoring import SegmentScorer, build_scorer, find_scorer
from elanus.search.selection import Selection
from elanus.search.shares import SHARED_K_MIN, choose_depth
from elanus.search.sizing import HIT_BYTES, SMALL_ROWS, SORTING_BYTES, check_response_size, of_all_chunks, query_chunks
from elanus.segment.reader import SegmentReader
from elanus.segment.vector_columns import query_array

GROWTH: Final = 4
"""Factor by which k grows when the rows found so far do not determine the top k."""
SHARED_CANDIDATES_FACTOR: Final = 4
"""Segments that share k hold up to this multiple of `Thresholds.candidates_max` together."""
TRIMMED_SIZE_MIN: Final = 256
"""With fewer results, a range search's padding costs less than dropping it."""
_FLOAT32: Final = np.dtype(np.float32)
_UNSET: Final[Any] = None
_NO_BUDGET: Final = LoopBudget(-1.0)


class SegmentSearchPlan(FilteredPlan[Hits], kw_only=True):
    """Finds the top k hits of each query over all segments, with each key at most once.

    `vector` is the read's. A step may split a search among `threads` threads. If `are_vectors_on_disk`, segments
    that have codes only estimate scores, and the collector reads the vectors that can be among the top k of all.
    """

    vector: VectorQuery
    threads: int
    count_idle_threads: Callable[[], int] | None = None
    params: dict[str, Any] = {}
    checks_plans: bool = False
    shape: Any = None
    """The key of the segments' scorers."""
    are_vectors_on_disk: bool = False
    _selection: Selection = _UNSET
    _request: VectorSearch = _UNSET
    _larger_is_better: bool = False
    _boosts: Sequence[Filter] = ()
    _candidates: dict[int, Candidates] = {}
    _estimates: dict[int, tuple[Source, EstimatedRows]] = {}
    _shares_k: bool = False
    _sources: dict[int, Source] = {}
    _unmasked: dict[int, Source] = {}
    """The sources of a search within given groups, before they are restricted to those."""
    _depths: dict[int, int] | None = None
    _cutoffs: Sequence[float] = ()
    _held_count: int = 0
    _searched_row_count: int = 0
    _floor: float = -np.inf
    """A sparse query's rows that score at most this cannot be among the top k."""

    def __post_init__(self) -> None:
        vector, read = self.vector, self.read
        queries, params = vector.queries, vector.params if vector.radius is None else with_range(vector)
        if queries.dtype is not _FLOAT32 or not queries.flags.c_contiguous:
            vector = self.vector = _as_searched(vector, self.schema)
        if vector.boosting is not None:
            bind = partial(parse_filter, schema=self.schema, timezone=read.timezone, casts=read.casts)
            self._boosts = [bind(boost.filter) for boost in vector.boosting.boosts]
        if self.are_vectors_on_disk:
            ranks_by_distance = vector.is_plain or vector.grouping is not None
            self.are_vectors_on_disk = ranks_by_distance and vector.radius is None and not params.get(EXACT)
        self.params, self.is_background, self.shape = params, BACKGROUND in params, f"{vector.metric}{params}"
        k = vector.k if vector.grouping is None else choose_first_k(vector.k, vector.grouping)
        self._request = VectorSearch(vector.queries, k, Metric(vector.metric), params)
        self._larger_is_better = self._request.metric.larger_is_better
        self._selection = self.new_selection()
        if k >= SHARED_K_MIN and len(self.readers) > 1:  # Any parameter asks for a depth of its own.
            self._shares_k = params.keys() <= {BACKGROUND} and vector.queries.dtype is _FLOAT32

    def use_statistics(self, statistics: FilteredPlan[QueryResult], result: QueryResult) -> None:
        weighted = apply_idf(self.read, statistics.read, [result]).vector
        assert weighted is not None
        self.vector, self.params = weighted, with_range(weighted)
        self.shape = f"{weighted.metric}{self.params}"
        self._request = VectorSearch(weighted.queries, self._request.k, self._request.metric, self.params)

    def abandon(self) -> None:
        super().abandon()
        self._candidates, self._estimates, self._sources, self._unmasked = {}, {}, {}, {}

    # --- each segment -----------------------------------------------------------------------------------------------
    def read_segment(self, position: int, budget: LoopBudget) -> Steps[None]:
        reader, vector, request = self.readers[position], self.vector, self._request
        mask = yield from self._selection.select(reader, budget)
        if (mask is not None and not mask.count) or (source := self._find_source(position, mask)) is None:
            return
        if vector.grouping is not None:
            yield from self._search_for_groups(source, mask, vector.grouping, budget)
            return
        hit_count = min(vector.k, source.passing) * len(vector.queries)
        if hit_count > SMALL_ROWS and vector.radius is None:  # Otherwise there may be far fewer.
            field_bytes = sum(map(reader.value_bytes, self.read.output_field_ids))
            check_response_size(self.read, hit_count * (HIT_BYTES + field_bytes))
        count_max = self.masking.thresholds.candidates_max
        if vector.boosting or vector.segment_chain or hit_count > count_max:
            self.parts[position] = yield from self._search_alone(source, hit_count)
        else:
            if self._shares_k:
                request = yield from self._reduce_to_share(source)
            if self._is_estimated(source):
                self._estimates[position] = source, (yield from self._estimate(source, request))
                self._held_count += hit_count
            else:
                nearest = yield from self._score(source, request, budget)
                if len(self.readers) == 1 or self._is_within_cutoffs(nearest, reader.may_repeat_keys):
                    self._candidates[position] = locate_nearest(source, nearest, reader.may_repeat_keys, vector.k)
                    self._held_count += hit_count
        self._searched_row_count += reader.row_count
        if self._held_count > count_max and not self._depths and position not in self.parts:
            self._handed_in.add(position)
            self.parts[position] = yield from self._collect()
        if position in self.parts:
            yield from self.bound_memory(position)

    def _search_for_groups(
        self, source: Source, mask: RowMask | None, grouping: Grouping, budget: LoopBudget
    ) -> Steps[None]:
        """Leave the first candidates of the rows in `mask` for `_collect_groups`, unless all would be too many."""
        position, reader, request = source.position, self.readers[source.position], self._request
        if grouping.among is not None:
            self._unmasked[position] = source
            among = yield row_groups_us(reader, grouping), partial(rows_among, reader, grouping, grouping.among, mask)
            if not among.count or (restricted := self._find_source(position, among)) is None:
                return
            source = restricted
        self._sources[position] = source
        if len(self.readers) * request.k * len(request.queries) > collector.ENTRIES_MAX:
            return
        if self._shares_k:
            request = yield from self._reduce_to_share(source)
        if self._is_estimated(source):
            self._estimates[source.position] = source, (yield from self._estimate(source, request))
        else:
            self._candidates[source.position] = yield from self._find_candidates(source, request, budget)

    def _is_estimated(self, source: Source) -> bool:
        return self.are_vectors_on_disk and source.scorer.codes is not None

    def _reduce_to_share(self, source: Source) -> Steps[VectorSearch]:
        """Wait until all segments have counted their passing rows, and return the search for this one's share of k."""
        request = self._request
        self._sources[source.position] = source
        yield BARRIER
        if self._depths is None:
            self._depths = self._choose_depths()
        depth = self._depths.get(source.position, request.k)
        return request if depth == request.k else request.for_queries(request.queries, depth)

    def _choose_depths(self) -> dict[int, int]:
        """Return the first depth of each segment, or nothing if all their candidates are too many to hold at once.

        Collecting some of them early would make the hits depend on the order in which the segments finish.
        """
        k, sources = self._request.k, self._sources
        passing = sum(source.passing for source in sources.values())
        depths = dict.fromkeys(sources, k)
        for position, source in sources.items():
            if source.scorer.planner.index_planner.is_cheaper_for_fewer:
                depths[position] = choose_depth(k, source.passing / passing)
        held_count = sum(depths.values()) * len(self.vector.queries)
        return depths if held_count <= SHARED_CANDIDATES_FACTOR * self.masking.thresholds.candidates_max else {}

    def _is_within_cutoffs(self, nearest: BestRows, may_repeat_keys: bool) -> bool:
        """Return whether one of the rows may be a hit, given the k-th best score of each query in earlier segments."""
        is_worse, better = (lt, max) if self._larger_is_better else (gt, min)
        cutoffs = self._cutoffs
        if cutoffs and all(map(is_worse, nearest.scores[:, 0].tolist(), cutoffs)):
            return False
        if not may_repeat_keys and nearest.rows.shape[1] == self.vector.k and nearest.is_full:
            last = nearest.scores[:, -1].tolist()
            self._cutoffs = list(map(better, cutoffs, last)) if cutoffs else last
        return True

    def _find_source(self, position: int, mask: RowMask | None) -> Source | None:
        """Return what the segment has to search among the rows in `mask`, or None if that is nothing."""
        reader, metric = self.readers[position], self._request.metric
        scorer = find_scorer(reader, self.vector, metric, self.shape)
        if scorer is None:
            return None
        if self.checks_plans and as_planning(scorer.vector_index).unread_vectors is None:
            check_plan(_describe(scorer), _describe(build_scorer(reader, scorer.vector_index, self.vector, metric)))
        if scorer.non_null is not None:
            mask = scorer.without_nulls(mask)
        if scorer.lists is not None:
            mask = among_elements(reader, self.filter, scorer.lists.elements_in(mask), self.masking.cache)
        passing = scorer.planner.row_count if mask is None else mask.count
        return Source(position, scorer, mask, passing) if passing else None

    def _find_candidates(
        self, source: Source, request: VectorSearch, budget: LoopBudget = _NO_BUDGET
    ) -> Steps[Candidates]:
        nearest = yield from self._score(source, request, budget)
        k = 0 if self.vector.grouping is None else source.passing  # Any row may start a group.
        return locate_nearest(source, nearest, self.readers[source.position].may_repeat_keys, k)

    def _score(self, source: Source, request: VectorSearch, budget: LoopBudget) -> Steps[BestRows]:
        """Return the source's `request.k` nearest rows, and one more if a tie would have to be broken by key."""
        may_repeat_keys = self.readers[source.position].may_repeat_keys
        k = min(request.k + may_repeat_keys, source.passing)
        is_sparse = source.scorer.planner.index_planner.prunes_by_radius
        if is_sparse and self._floor > self.params.get("radius", -np.inf):
            request = VectorSearch(request.queries, k, request.metric, {**request.params, "radius": self._floor})
        elif k != request.k:
            request = request.for_queries(request.queries, k)
        nearest = yield from self._find_nearest(source, request, budget)
        if is_sparse and not may_repeat_keys:
            self._raise_floor(nearest)
        if self.vector.radius is not None and nearest.rows.size >= TRIMMED_SIZE_MIN:
            return _trim_padding(nearest)
        return nearest

    def _raise_floor(self, nearest: BestRows) -> None:
        """Let the remaining segments of one sparse query skip the rows that score below these k."""
        vector = self.vector
        if (
            nearest.rows.shape == (len(vector.queries), vector.k) == (1, vector.k)
            and nearest.is_full
            and vector.is_plain
        ):
            # Just below the worst score, because a row that ties with it may have a smaller key.
            self._floor = max(self._floor, float(np.nextafter(nearest.scores[0, -1], np.float32(-np.inf))))

    def _find_nearest(self, source: Source, request: VectorSearch, budget: LoopBudget) -> Steps[BestRows]:
        planner, queries = source.scorer.planner, request.queries
        with stage("vector_search", k=request.k) as span:
            if span is not None:
                note_vector_search(span, self.readers[source.position], self.vector)
            if self.vector.is_merged:  # A scan is cheaper for many queries, and would find other rows than an index.
                single = request.for_queries(queries[:1], request.k)
                kernel = plan_with_effort(planner, single, source.mask)
                kernel = kernel._replace(cost_us=kernel.cost_us * len(queries))
            else:
                kernel = plan_with_effort(planner, request, source.mask)
            cost_us = SEGMENT_US + kernel.cost_us + HIT_US * request.k * len(queries)
            if budget.covers(cost_us):
                return kernel.run(request)
            idle_threads = self.threads if self.count_idle_threads is None else self.count_idle_threads()
            split = split_search(kernel._replace(cost_us=cost_us), request, self.threads, idle_threads)
            if split is None:
                nearest: BestRows = yield cost_us, partial(kernel.run, request)
                return nearest
            parts = yield cost_us, split.calls
            joined: BestRows = yield HIT_US * sum(part.rows.size for part in parts), partial(split.join, parts)
            return joined

    def _estimate(self, source: Source, request: VectorSearch) -> Steps[EstimatedRows]:
        """Return the rows that may be among the source's k nearest, with scores from their codes."""
        planner, codes = source.scorer.planner, source.scorer.codes
        assert codes is not None
        request = apply_effort(planner.index, request)
        with stage("vector_search", k=request.k) as span:
            if span is not None:
                note_vector_search(span, self.readers[source.position], self.vector)
            kernel = codes.plan(request, source.mask)
            estimates: BestRows = yield SEGMENT_US + kernel.cost_us, partial(kernel.run, request)
        return EstimatedRows.of(codes, estimates, request, source.mask)

    # --- hits of one segment ----------------------------------------------------------------------------------------
    def _search_alone(self, source: Source, hit_count: int) -> Steps[Hits]:
        """Return the hits of one segment, in chunks of queries. Raises RequestError if it has too many."""
        vector = self.vector
        field_bytes = sum(map(self.readers[source.position].value_bytes, self.read.output_field_ids))
        parts, size_bytes = list[Hits](), 0.0
        for queries in query_chunks(vector.queries, hit_count // len(vector.queries) * (SORTING_BYTES + field_bytes)):
            parts.append((yield from self._search_rows(source, replace(vector, queries=queries))))
            if hit_count > SMALL_ROWS:
                size_bytes += len(parts[-1].scores) * (HIT_BYTES + field_bytes)
                check_response_size(self.read, size_bytes)
        return parts[0] if len(parts) == 1 else (yield merging_us(parts), partial(of_all_chunks, parts))

    def _search_rows(self, source: Source, vector: VectorQuery) -> Steps[Hits]:
        """Return the segment's top k, after its boosts and its chain."""
        request = VectorSearch(vector.queries, vector.k, self._request.metric, self.params)
        hits = yield from self._choose([(yield from self._find_candidates(source, request))], request)
        if vector.segment_chain is not None:
            hits = yield from self._fetch(hits)
        if vector.boosting is not None or vector.segment_chain is not None:
            reader = self.readers[source.position]
            field_ids = tuple({field_id for boost in self._boosts for field_id in boost.field_ids})
            cost_us = merging_us([hits]) + reader.decode_us(field_ids, len(hits.scores))
            hits = yield cost_us, partial(self._rank, reader, hits)
        return hits

    def _rank(self, reader: SegmentReader, hits: Hits) -> Hits:
        """Apply the boosts and the segment chain. Runs on any thread."""
        vector, larger = self.vector, self._larger_is_better
        if vector.boosting is not None:
            rows = hits.fields[LOCATIONS_ID].values & ROW_MASK
            scores = boost_scores(hits.scores, rows, reader, vector.boosting, self._boosts, self.masking.rng)
            hits = merge_hits([replace(hits, scores=scores)], len(hits.counts), vector.k, larger)
        if vector.segment_chain is None:
            return hits
        hits = apply_chain(hits, vector.segment_chain, turned=not larger)
        return merge_hits([hits], len(hits.counts), vector.k, larger or vector.segment_chain.writes_score)

    # --- the collector ----------------------------------------------------------------------------------------------
    def combine(self, parts: Sequence[Hits]) -> Hits:
        return merge_searched(parts, replace(self.vector, node_chain=None))

    def merge(self) -> Steps[None]:
        vector, found = self.vector, self._candidates
        is_alone = len(found) == 1 and not self.parts and not self._estimates
        if vector.grouping is not None and self._sources:
            with stage("reduce", parts=len(self._sources)):
                hits = yield from self._collect_groups()
        elif is_alone and found[min(found)].frontier is None and not self.readers[min(found)].may_repeat_keys:
            hits = _as_hits(found.popitem()[1])
        elif found or self._estimates or self.parts:
            with stage("reduce", parts=len(found) + len(self._estimates) + len(self.parts)):
                parts = self.take_parts() if self.parts else []
                if found or self._estimates:
                    parts.append((yield from self._collect()))
                hits = parts[0] if len(parts) == 1 else (yield merging_us(parts), partial(self.combine, parts))
        else:
            field_ids = self.read.output_field_ids
            self.parts[0] = without_hits(self.readers, len(vector.queries), field_ids, self.visibility.timestamp)
            return
        hits = yield from self._fetch(hits)
        del hits.fields[LOCATIONS_ID]
        if vector.node_chain is not None:
            hits = yield merging_us([hits]), partial(merged_on_node, [hits], vector)
        timestamp = self.visibility.timestamp
        self.parts[0] = replace(hits, read_timestamp=timestamp, searched_row_count=self._searched_row_count)

    def _collect(self) -> Steps[Hits]:
        """Remove the candidates so far, and return their top k."""
        found, estimates = list(map(self._candidates.__getitem__, sorted(self._candidates))), self._estimates
        self._candidates, self._estimates, self._held_count = {}, {}, 0
        return self._rescore_and_choose(found, estimates) if estimates else self._choose(found, self._request)

    def _collect_groups(self) -> Steps[Hits]:
        """Return the best groups of all sources."""
        sources = [self._sources[position] for position in sorted(self._sources)]
        self._searched_row_count = sum(self.readers[source.position].row_count for source in sources)
        rescored = [source for source in sources if self._is_estimated(source)]
        alone = [source for source in sources if not self._is_estimated(source)]
        units = [Unit([source], has_ties=not self.readers[source.position].may_repeat_keys) for source in alone]
        if rescored:
            units.append(Unit(rescored, has_ties=True))
        if not (self._candidates or self._estimates):
            return (yield from self._collect_groups_in_turns(units))
        first = [self._candidates.pop(source.position) for source in alone]
        if rescored:
            estimates = [self._estimates.pop(source.position)[1] for source in rescored]
            first.append((yield from self._rescore(rescored, estimates, self._request)))
        return (yield from self._new_collector(self.vector, units).collect(first))

    def _collect_groups_in_turns(self, units: Sequence[Unit]) -> Steps[Hits]:
        """Search the units for a few queries at a time. Raises RequestError if the hits are too many."""
        passing = [sum(source.passing for source in unit.sources) for unit in units]
        depths = [choose_depth(self._request.k, count / sum(passing)) for count in passing]
        field_bytes = sum(map(self.readers[0].value_bytes, self.read.output_field_ids))
        parts, size_bytes, step = [], 0.0, max(1, collector.ENTRIES_MAX // sum(depths))
        for start in range(0, len(self.vector.queries), step):
            vector = replace(self.vector, queries=self.vector.queries[start : start + step])
            pairs = zip(units, depths, strict=True)
            searches = [self._search_sources(unit.sources, vector.queries, depth) for unit, depth in pairs]
            first = yield from run_together(searches)
            parts.append((yield from self._new_collector(vector, units).collect(first)))
            size_bytes += len(parts[-1].scores) * (HIT_BYTES + field_bytes)
            check_response_size(self.read, size_bytes)
        return parts[0] if len(parts) == 1 else (yield merging_us(parts), partial(of_all_chunks, parts))

    def _new_collector(self, vector: VectorQuery, units: Sequence[Unit]) -> collector.GroupCollector:
        unmasked = [self._unmasked[position] for position in sorted(self._unmasked)]
        larger = self._larger_is_better
        return collector.GroupCollector(self.readers, vector, units, unmasked, self._search_sources, larger)

    def _rescore_and_choose(
        self, found: list[Candidates], estimates: dict[int, tuple[Source, EstimatedRows]]
    ) -> Steps[Hits]:
        sources, rows = zip(*map(estimates.__getitem__, sorted(estimates)), strict=True)
        found.append((yield from self._rescore(sources, rows, self._request)))
        return (yield from self._choose(found, self._request))

    def _rescore(
        self, sources: Sequence[Source], estimates: Sequence[EstimatedRows], request: VectorSearch
    ) -> Steps[Candidates]:
        call = partial(rescore_sources, sources, estimates, request)
        with stage("rescore", segments=len(sources)):
            found: Candidates = yield READ_ROW_US * sum(estimated.best.rows.size for estimated in estimates), call
        return found

    def _choose(self, found: list[Candidates], request: VectorSearch) -> Steps[Hits]:
        """Return the top k of the candidates, after searching deeper where their frontiers require it."""
        queries, k, metric = request.queries, request.k, request.metric
        while True:
            choose = partial(choose_hits, self.readers, found, k, self._larger_is_better)
            chosen: tuple[Hits, list[int]] = yield estimate_choice_us(self.readers, found, k), choose
            hits, open_ = chosen
            if not open_:
                return hits
            chunks = query_chunks(queries, GROWTH * SORTING_BYTES * sum(found[number].depth for number in open_))
            if len(chunks) > 1:  # Ties can make the depth as large as a segment.
                parts = []
                for start, chunk in zip(range(0, len(queries), len(chunks[0])), chunks, strict=True):
                    own = [one.of_queries(slice(start, start + len(chunk))) for one in found]
                    parts.append((yield from self._choose(own, VectorSearch(chunk, k, metric, self.params))))
                joined: Hits = yield merging_us(parts), partial(of_all_chunks, parts)
                return joined
            for number, lines in find_open_queries(found, hits, k, self._larger_is_better).items():
                shallow = found[number]
                depth = k if shallow.depth < k else GROWTH * shallow.depth
                deeper = yield from self._search_again(shallow, request.for_queries(queries[lines], depth))
                found[number] = shallow.replace_queries(lines, deeper)

    def _search_again(self, shallow: Candidates, request: VectorSearch) -> Steps[Candidates]:
        """Return the candidates of the same sources for another search."""
        if shallow.are_rescored:
            return self._estimate_and_rescore(shallow.sources, request)
        return self._find_candidates(shallow.sources[0], request)

    def _search_sources(self, sources: Sequence[Source], queries: np.ndarray, depth: int) -> Steps[Candidates]:
        """Return the candidates of one source, or of several whose estimates are rescored together."""
        request = self._request.for_queries(queries, depth)
        if self._is_estimated(sources[0]):
            return self._estimate_and_rescore(sources, request)
        return self._find_candidates(sources[0], request)

    def _estimate_and_rescore(self, sources: Sequence[Source], request: VectorSearch) -> Steps[Candidates]:
        estimates = yield from run_together([self._estimate(source, request) for source in sources])
        return (yield from self._rescore(sources, estimates, request))

    def _fetch(self, hits: Hits) -> Steps[Hits]:
        """Return the hits with the output fields, and with their keys. Raises RequestError if they are too large."""
        field_ids = self.read.output_field_ids
        if field_ids and field_ids[0] in hits.fields:  # A segment's chain has read them.
            return hits
        primary_id = self.readers[0].primary_id
        taken_ids = (*field_ids, primary_id) if hits.keys is _UNSET and primary_id not in field_ids else field_ids
        with stage("fetch", fields=len(field_ids)):
            if not taken_ids:
                return hits
            located = LocatedRows(self.readers, hits.fields[LOCATIONS_ID].values)
            take = located.prefetch_and_take if self.waits_for_disk else located.take
            fields = yield located.estimate_us(taken_ids), partial(take, taken_ids, self.read)
        keys = hits.keys if hits.keys is not _UNSET else fields[primary_id]
        if taken_ids is not field_ids:
            del fields[primary_id]
        return replace(hits, keys=keys, fields=fields | hits.fields)


def _trim_padding(nearest: BestRows) -> BestRows:
    """Drop the columns that hold only padding, except one, which shows that no row is left."""
    rows = nearest.rows
    width = 1 + bisect_left(range(rows.shape[1]), True, key=lambda column: bool(rows[:, column].max() < 0))
    return nearest if width >= rows.shape[1] else BestRows(nearest.scores[:, :width].copy(), rows[:, :width].copy())


def _as_hits(found: Candidates) -> Hits:
    """Convert candidates that need no choice. Their keys are left to be fetched with the fields."""
    is_row = found.locations >= 0
    return Hits(
        counts=np.add.reduce(is_row, axis=1, dtype=np.int64),
        keys=_UNSET,
        scores=found.scores[is_row],
        fields={LOCATIONS_ID: Column(found.locations[is_row])},
        elements=None if found.elements is None else found.elements[is_row],
    )


def _describe(scorer: SegmentScorer | None) -> tuple[object, ...]:
    """Return what determines a scorer's hits."""
    if scorer is None:
        return ()
    planner = scorer.planner
    return id(planner.index), type(planner.vectors), planner.row_count, scorer.non_null is None, scorer.lists is None


def merged_on_node(parts: Sequence[Hits], vector: VectorQuery) -> Hits:
    """Merge the hits of several segments and apply the node-level function chain."""
    before = replace(vector, node_chain=None)
    hits = parts[0] if len(parts) == 1 else merge_searched(parts, before)
    if vector.node_chain is None:
        return hits
    hits = apply_chain(hits, vector.node_chain, turned=not before.larger_is_better)
    return merge_hits([hits], len(vector.queries), vector.k, vector.larger_is_better)


def without_hits(readers: Sequence[SegmentReader], query_count: int, field_ids: Sequence[int], timestamp: int) -> Hits:
    """Return an empty result read at `timestamp`."""
    hits = empty_hits(query_count, readers[0].key_column.slice(0, 0).values if readers else None)
    fields = {field_id: readers[0].column(field_id).slice(0, 0) for field_id in field_ids} if readers else {}
    return replace(hits, fields=fields, read_timestamp=timestamp)


def with_range(vector: VectorQuery) -> dict[str, Any]:
    """Return the index search parameters, including the bounds of a range search."""
    params = dict(vector.params)
    if vector.radius is not None:
        params["radius"] = vector.radius
        if vector.range_filter is not None:
            params["range_filter"] = vector.range_filter
    return params


def _as_searched(vector: VectorQuery, schema: CollectionSchema) -> VectorQuery:
    """Return the query with its vectors converted to the dtype that the field's search uses."""
    field = schema.field_by_id(vector.field_id)
    check(field is not None, f"no field {vector.field_id}")
    assert field is not None
    return replace(vector, queries=query_array(vector.queries, field.vector_type))
