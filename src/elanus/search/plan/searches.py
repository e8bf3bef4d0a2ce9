"""The plan of a search: each segment selects its rows and leaves candidates, and one collector chooses the hits.

This module only orders the steps. `sources` searches a segment, `shares` says how deep, `cutoffs` drops what cannot be
a hit, and `held` keeps the candidates for `top_k` or `groups`.

Candidates hold neither keys nor fields, and hits hold locations in place of fields until the last step. When each
segment fetched the fields of its own top k, nearly all of that work was for rows that lost in the merge. A search that
ranks within each segment (some boosts and chains), or that has too many candidates, turns them into hits early.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import numpy as np
from msgspec.structs import replace

from elanus.base.errors import check
from elanus.base.runtime.offload import LoopBudget
from elanus.base.telemetry.profile import stage
from elanus.expr import Filter, parse_filter
from elanus.expr.filters import parsing_us
from elanus.functions.boosts import boost_scores
from elanus.index.contract import RowMask
from elanus.index.known_scores import KnownScores
from elanus.index.planner import VectorSearch
from elanus.index.plans import IndexPlanner
from elanus.index.post_filter import as_planning
from elanus.index.range_plans import SHALLOW_DEPTHS
from elanus.model.chains import Chain
from elanus.model.columns import Column
from elanus.model.read_shape import check_plan
from elanus.model.reads import BOOST_FACTORS_ID, BoostSet, Grouping, Hits, QueryResult, VectorQuery
from elanus.model.schema import CollectionSchema
from elanus.model.types import Metric
from elanus.search.candidates import Candidates, Source, locate_nearest
from elanus.search.cutoffs import Cutoffs
from elanus.search.fulltext.bm25_stats import apply_idf
from elanus.search.grouping.keys import row_groups_us, rows_among
from elanus.search.grouping.reduce import merge_searched
from elanus.search.grouping.rounds import choose_first_k
from elanus.search.locations import LOCATIONS_ID, LocatedRows
from elanus.search.masks import among_elements
from elanus.search.merging.reduce import empty_hits, merge_hits, merging_us
from elanus.search.plan.drivers import BARRIER, SEGMENT_US, Steps
from elanus.search.plan.filtering import FilteredPlan
from elanus.search.plan.groups import GroupedSources, must_take_turns
from elanus.search.plan.held import HeldCandidates
from elanus.search.plan.sources import SourceSearcher
from elanus.search.plan.top_k import collect_top_k
from elanus.search.ranking.boost import compute_factors
from elanus.search.ranking.function_chain import apply_chain
from elanus.search.scoring import SegmentScorer, build_scorer, find_scorer
from elanus.search.selection import Selection
from elanus.search.shares import Shares, may_share
from elanus.search.sizing import HIT_BYTES, SMALL_ROWS, SORTING_BYTES, check_response_size, of_all_chunks, query_chunks
from elanus.segment.reader import SegmentReader
from elanus.segment.vector_columns import query_array

_FLOAT32: Final = np.dtype(np.float32)
_UNSET: Final[Any] = None


class SegmentSearchPlan(FilteredPlan[Hits], kw_only=True):
    """Finds the top k hits, or groups, of each query over all segments, with each primary key at most once.

    `vector` is the read's vector query. One segment's search may be split among `threads` threads. A segment whose
    vectors are not at hand only estimates scores, and full vectors are read only for the rows that can be among the top
    k of all segments. With `are_vectors_on_disk`, so does one with a quantized IVF index.
    """

    vector: VectorQuery
    threads: int
    count_idle_threads: Callable[[], int] | None = None
    params: dict[str, Any] = {}
    checks_plans: bool = False
    shape: Any = None
    """The search's metric and parameters as a string. Segments cache their prepared search state under this key."""
    are_vectors_on_disk: bool = False
    _selection: Selection = _UNSET
    _searcher: SourceSearcher = _UNSET
    _held: HeldCandidates = _UNSET
    _shares: Shares | None = None
    _cutoffs: Cutoffs | None = None
    _groups: GroupedSources | None = None
    _boosts: Sequence[Filter] = ()
    _searched_row_count: int = 0

    def __post_init__(self) -> None:
        vector = self.vector
        if vector.queries.dtype is not _FLOAT32 or not vector.queries.flags.c_contiguous:
            vector = _as_searched(vector, self.schema)
        request = self._use_vector(vector)
        self.is_background = request.is_measurement
        self._selection = self.new_selection()
        self._held = HeldCandidates()
        if vector.grouping is not None:
            self._groups = GroupedSources()
        if len(self.readers) > 1:
            if not vector.is_merged:  # Hardly a segment is too far from all of several callers' queries.
                self._cutoffs = Cutoffs(vector.k, request.metric.larger_is_better)
            if may_share(request):
                count_max = self.masking.thresholds.candidates_max
                self._shares = Shares(request, count_max, is_grouped=vector.grouping is not None)

    def _use_vector(self, vector: VectorQuery) -> VectorSearch:
        """Make `vector` the query that the plan searches for, and return it as the request that indexes take."""
        self.vector = vector
        self.params = vector.params if vector.radius is None else with_range(vector)
        self.shape = f"{vector.metric}{self.params}"
        k = vector.k if vector.grouping is None else choose_first_k(vector.k, vector.grouping)
        request = VectorSearch(vector.queries, k, Metric(vector.metric), self.params)
        self._searcher = SourceSearcher(
            readers=self.readers,
            vector=vector,
            request=request,
            threads=self.threads,
            count_idle_threads=self.count_idle_threads,
        )
        return request

    def use_statistics(self, statistics: FilteredPlan[QueryResult], result: QueryResult) -> None:
        weighted = apply_idf(self.read, statistics.read, [result]).vector
        assert weighted is not None
        self._use_vector(weighted)

    def keep_scores_in(self, known: KnownScores) -> None:
        """Share the scores of fetched vectors with other plans of the same read and segments."""
        self._searcher.known = known

    def abandon(self) -> None:
        super().abandon()
        self._held.clear()
        self._shares = self._groups = None

    # --- each segment -----------------------------------------------------------------------------------------------
    def read_segment(self, position: int, budget: LoopBudget) -> Steps[None]:
        reader = self.readers[position]
        vector = self.vector
        mask = yield from self._selection.select(reader, budget)
        if (mask is not None and not mask.count) or (source := self._find_source(position, mask)) is None:
            return
        if vector.grouping is not None:
            yield from self._hold_for_groups(source, mask, vector.grouping, budget)
            self._searched_row_count += reader.row_count
            return
        hit_count = min(vector.k, source.passing) * len(vector.queries)
        if hit_count > SMALL_ROWS and vector.radius is None:  # A range search may have far fewer.
            field_bytes = sum(map(reader.value_bytes, self.read.output_field_ids))
            check_response_size(self.read, hit_count * (HIT_BYTES + field_bytes))
        count_max = self.masking.thresholds.candidates_max
        if vector.boosting or vector.segment_chain or hit_count > count_max:
            self.parts[position] = yield from self._search_alone(source, hit_count)
        elif (yield from self._hold_top_k(source, budget)):
            self._held.count += hit_count
        self._searched_row_count += reader.row_count
        are_shared = self._shares is not None and self._shares.are_in_use
        if self._held.count > count_max and not are_shared and position not in self.parts:
            self._handed_in.add(position)
            self.parts[position] = yield from self._collect()
        if position in self.parts:
            yield from self.bound_memory(position)

    def _find_source(self, position: int, mask: RowMask | None) -> Source | None:
        """Return the rows in `mask` that have a vector in the segment at `position`, or None if there are none."""
        reader = self.readers[position]
        metric = self._searcher.request.metric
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
        if not passing:
            return None
        is_estimated = scorer.codes is not None and self._should_estimate(scorer.planner.index_planner, mask)
        return Source(position, scorer, mask, passing, is_estimated)

    def _should_estimate(self, planner: IndexPlanner, mask: RowMask | None) -> bool:
        """Return whether a segment that can estimate its scores should leave their rescoring to the collector."""
        vector = self.vector
        request = self._searcher.request
        is_range = vector.radius is not None
        if not (planner.needs_estimates or (self.are_vectors_on_disk and not is_range)) or request.is_exact:
            return False
        ranks_by_distance = vector.is_plain or (vector.grouping is not None and not is_range)
        if is_range:  # It often has far fewer rows than its limit.
            request = request.for_queries(request.queries, min(request.k, SHALLOW_DEPTHS[0]))
        return ranks_by_distance and not planner.prefers_direct_fetch(request, mask, len(self.readers))

    def _hold_top_k(self, source: Source, budget: LoopBudget) -> Steps[bool]:
        """Search one segment, and keep its candidates for the merge. Return False if none of them can be a hit."""
        searcher = self._searcher
        request = searcher.request
        if self._shares is not None:
            request = yield from self._wait_for_share(self._shares, source)
        if source.is_estimated:
            self._held.estimates[source.position] = source, (yield from searcher.estimate(source, request))
            return True
        nearest = yield from searcher.score(source, request, budget)
        may_repeat_keys = self.readers[source.position].may_repeat_keys
        if self._cutoffs is not None and not self._cutoffs.admit(nearest, may_repeat_keys):
            return False
        if self._held.exact:
            self._held.nearest[source.position] = source, nearest
        else:  # The first segment's rows may be the hits.
            self._held.exact[source.position] = locate_nearest(source, nearest, may_repeat_keys, self.vector.k)
        return True

    def _hold_for_groups(
        self, source: Source, mask: RowMask | None, grouping: Grouping, budget: LoopBudget
    ) -> Steps[None]:
        """Add a segment's rows to a group-by search, and fetch the first candidates from them.

        The fetch is postponed if the candidates of all queries could be too many to hold in memory at once.
        """
        searcher = self._searcher
        groups = self._groups
        position = source.position
        assert groups is not None
        if grouping.among is not None:
            groups.unmasked[position] = source
            reader = self.readers[position]
            among = yield row_groups_us(reader, grouping), partial(rows_among, reader, grouping, grouping.among, mask)
            if not among.count or (restricted := self._find_source(position, among)) is None:
                return
            source = restricted
        groups.sources[position] = source
        if must_take_turns(searcher):
            return
        request = searcher.request
        if self._shares is not None:
            request = yield from self._wait_for_share(self._shares, source)
        if source.is_estimated:
            self._held.estimates[position] = source, (yield from searcher.estimate(source, request))
        else:
            self._held.exact[position] = yield from searcher.find_candidates(source, request, budget)

    def _wait_for_share(self, shares: Shares, source: Source) -> Steps[VectorSearch]:
        """Wait until all segments have counted their rows that pass the filter, and return this segment's request.

        Its k is reduced to the number of hits that the segment is likely to contribute, plus a margin.
        """
        shares.add(source)
        yield BARRIER
        request = self._searcher.request
        depth = shares.find_depth(source)
        return request if depth == request.k else request.for_queries(request.queries, depth)

    # --- hits of one segment ----------------------------------------------------------------------------------------
    def _search_alone(self, source: Source, hit_count: int) -> Steps[Hits]:
        """Return the top k hits within one segment, searching a few queries at a time.

        `hit_count` is an upper bound on the hits of all queries together. Raises RequestError if the hits exceed the
        response size limit.
        """
        queries = self.vector.queries
        field_bytes = sum(map(self.readers[source.position].value_bytes, self.read.output_field_ids))
        parts: list[Hits] = []
        size_bytes = 0.0
        for chunk in query_chunks(queries, hit_count // len(queries) * (SORTING_BYTES + field_bytes)):
            parts.append((yield from self._search_and_rank(source, chunk)))
            if hit_count > SMALL_ROWS:
                size_bytes += len(parts[-1].scores) * (HIT_BYTES + field_bytes)
                check_response_size(self.read, size_bytes)
        if len(parts) == 1:
            return parts[0]
        hits: Hits = yield merging_us(parts), partial(of_all_chunks, parts)
        return hits

    def _search_and_rank(self, source: Source, queries: np.ndarray) -> Steps[Hits]:
        """Return one segment's top k hits for `queries`, after applying the boosts and the segment's function chain."""
        searcher = self._searcher
        vector = self.vector
        request = searcher.request.for_queries(queries, vector.k)
        candidates = yield from searcher.find_candidates(source, request)
        hits = yield from collect_top_k(searcher, [candidates], request)
        larger_is_better = request.metric.larger_is_better
        if vector.boosting is not None:
            factors = yield from self._compute_factors(vector.boosting, hits)
            boosted = replace(hits, scores=boost_scores(hits.scores, np.asarray(factors.values), vector.boosting))
            hits = yield merging_us([hits]), partial(merge_hits, [boosted], len(queries), vector.k, larger_is_better)
        if vector.segment_chain is not None:
            hits = yield from self._fetch(hits)
            hits = yield merging_us([hits]), partial(self._apply_chain, vector.segment_chain, hits)
        return hits

    def _compute_factors(self, boosting: BoostSet, hits: Hits) -> Steps[Column]:
        """Return the combined weight of each hit's boosts."""
        if not self._boosts:
            cost_us = sum(SEGMENT_US + parsing_us(boost.filter, None) for boost in boosting.boosts)
            self._boosts = yield cost_us, partial(self._bind_boosts, boosting)
        located = LocatedRows(self.readers, hits.fields[LOCATIONS_ID].values)
        field_ids = tuple({field_id for filter_ in self._boosts for field_id in filter_.field_ids})
        cost_us = len(self._boosts) * (SEGMENT_US * len(located.groups) + merging_us([hits]))
        cost_us += sum(reader.decode_us(field_ids, len(rows)) for reader, rows in located.groups)
        compute = partial(compute_factors, boosting, self._boosts, self.masking.rng)
        factors: Column = yield cost_us, partial(located.compute, compute)
        return factors

    def _bind_boosts(self, boosting: BoostSet) -> list[Filter]:
        read = self.read
        return [parse_filter(boost.filter, self.schema, None, read.timezone, read.casts) for boost in boosting.boosts]

    def _apply_chain(self, chain: Chain, hits: Hits) -> Hits:
        """Rerank one segment's hits. Runs on any thread."""
        larger_is_better = self._searcher.request.metric.larger_is_better
        hits = apply_chain(hits, chain, turned=not larger_is_better)
        return merge_hits([hits], len(hits.counts), self.vector.k, larger_is_better or chain.writes_score)

    # --- all segments -----------------------------------------------------------------------------------------------
    def combine(self, parts: Sequence[Hits]) -> Hits:
        return merge_searched(parts, replace(self.vector, node_chain=None))

    def merge(self) -> Steps[None]:
        vector = self.vector
        held = self._held
        timestamp = self.visibility.timestamp
        if self._groups is not None and self._groups.sources:
            with stage("reduce", parts=len(self._groups.sources)):
                hits = yield from self._groups.collect(self._searcher, held, self.read)
        elif self._has_final_candidates():
            hits = _as_hits(held.exact.popitem()[1])
        elif held or self.parts:
            part_count = len(held.nearest) + len(held.exact) + len(held.estimates) + len(self.parts)
            with stage("reduce", parts=part_count):
                parts = self.take_parts() if self.parts else []
                if held:
                    parts.append((yield from self._collect()))
                if len(parts) == 1:
                    hits = parts[0]
                else:
                    hits = yield merging_us(parts), partial(self.combine, parts)
        else:
            self.parts[0] = without_hits(self.readers, len(vector.queries), self.read.output_field_ids, timestamp)
            return
        hits = yield from self._fetch(hits)
        if vector.reported_boosts is not None:
            hits.fields[BOOST_FACTORS_ID] = yield from self._compute_factors(vector.reported_boosts, hits)
        del hits.fields[LOCATIONS_ID]
        if vector.node_chain is not None:
            hits = yield merging_us([hits]), partial(merged_on_node, [hits], vector)
        self.parts[0] = replace(hits, read_timestamp=timestamp, searched_row_count=self._searched_row_count)

    def _has_final_candidates(self) -> bool:
        """Return whether the rows found so far are the search's final hits, so that no merge is needed.

        They are if all come from one segment that repeats no primary key and cannot hold further hits.
        """
        exact = self._held.exact
        if len(exact) != 1 or self.parts or self._held.estimates or self._held.nearest:
            return False
        ((position, candidates),) = exact.items()
        return candidates.frontier is None and not self.readers[position].may_repeat_keys

    def _collect(self) -> Steps[Hits]:
        """Merge the candidates that the segments have found so far into the top k hits, and stop holding them."""
        candidates = yield from self._held.take(self._searcher)
        return (yield from collect_top_k(self._searcher, candidates, self._searcher.request))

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


def _as_hits(candidates: Candidates) -> Hits:
    """Convert final candidates to hits. The primary keys stay unset, to be fetched with the output fields."""
    is_row = candidates.locations >= 0
    return Hits(
        counts=np.add.reduce(is_row, axis=1, dtype=np.int64),
        keys=_UNSET,
        scores=candidates.scores[is_row],
        fields={LOCATIONS_ID: Column(candidates.locations[is_row])},
        elements=None if candidates.elements is None else candidates.elements[is_row],
    )


def _describe(scorer: SegmentScorer | None) -> tuple[object, ...]:
    """Return the properties of a scorer that determine its hits, for comparing a cached scorer with a fresh one."""
    if scorer is None:
        return ()
    planner = scorer.planner
    return id(planner.index), type(planner.vectors), planner.row_count, scorer.non_null is None, scorer.lists is None


def merged_on_node(parts: Sequence[Hits], vector: VectorQuery) -> Hits:
    """Merge the hits of a node's segments, and apply the reranking steps that run once per node, if there are any."""
    before = replace(vector, node_chain=None)
    hits = parts[0] if len(parts) == 1 else merge_searched(parts, before)
    if vector.node_chain is None:
        return hits
    hits = apply_chain(hits, vector.node_chain, turned=not before.larger_is_better)
    return merge_hits([hits], len(vector.queries), vector.k, vector.larger_is_better)


def without_hits(readers: Sequence[SegmentReader], query_count: int, field_ids: Sequence[int], timestamp: int) -> Hits:
    """Return a search result with no hits, and with an empty column for each of `field_ids`."""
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
