"""Executes a shard read: searches or queries each segment, inline or on a compute thread, and merges the results.

The same code serves growing segments on the delegator and sealed segments on query nodes. Segments are processed
concurrently while cores are free (`parallel`). Masks are combined on the event loop, because they read data that the
loop modifies in place. Expensive filters, search kernels, and any work that grows with the number of keys, hits or
bytes are offloaded by estimated cost (`base.runtime.offload`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np

from elanus.base.errors import check
from elanus.base.runtime.interfaces import Compute, Random
from elanus.base.runtime.offload import BYTE_US, HIT_US, INLINE_US_MAX, LoopBudget, run_or_offload
from elanus.base.telemetry.profile import bind_to_profile, stage
from elanus.expr import Filter, element_positions, evaluate, named_values, parse_filter, parse_filter_offloaded
from elanus.index.columns.custom_metric import column_for_metric
from elanus.index.columns.vector_arrays import MultiVectors
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import BestRows, RowMask
from elanus.index.effort import BACKGROUND, plan_search
from elanus.index.planner import VectorSearch, VectorSearchPlan
from elanus.index.profiling import POSTINGS
from elanus.index.scan.faiss_kernels import threads_set
from elanus.index.vectors import Vectors
from elanus.model.columns import Column, Rows
from elanus.model.reads import ELEMENT_POSITIONS_ID, Hits, QueryResult, ShardRead, TermStatisticsRequest, VectorQuery
from elanus.model.schema import CollectionSchema
from elanus.model.types import Metric
from elanus.search.fulltext.bm25_stats import count_segment_terms, count_terms_inline, sum_statistics
from elanus.search.fulltext.postings import SegmentPostings, postings_of, search_postings
from elanus.search.grouping.keys import row_groups_us, rows_among
from elanus.search.grouping.reduce import group_positions, merge_searched
from elanus.search.grouping.segment_search import FIRST_K_MIN, FIRST_ROWS_PER_HIT, GroupedSearch
from elanus.search.key_order_scan import first_matching_rows, scans_in_key_order
from elanus.search.masks import (
    MaskCache,
    MaskContext,
    among_elements,
    cache_mask,
    counted_rows,
    matching_rows,
    row_mask,
    uncached_masks,
)
from elanus.search.merging.aggregate import no_groups, partial_groups
from elanus.search.merging.order_by import ordered_rows
from elanus.search.merging.query_results import merge_query_results
from elanus.search.merging.reduce import empty_hits, key_ranks, merge_hits, merging_us, newest_rows
from elanus.search.parallel import Lanes
from elanus.search.profiling import note_mask, note_segment, note_vector_search
from elanus.search.ranking.boost import apply_boosts
from elanus.search.ranking.function_chain import apply_chain
from elanus.search.sizing import (
    HIT_BYTES,
    SMALL_ROWS,
    SORTING_BYTES,
    Partials,
    check_response_size,
    of_all_chunks,
    query_chunks,
    taken_bytes,
)
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.vector_columns import query_array

PARALLEL_QUERIES_MIN: Final = 16
GROWTH: Final = 4
"""Factor by which k grows when the rows found so far do not determine the top k."""
_KEY_BYTES: Final = 64
"""Estimated size of a row's key, timestamp and offsets."""


class SegmentSearch(NamedTuple):
    """A search of the rows in `mask` (None: all) of one segment.

    `boosts` are the filters of the query's boosts. In an element-level search of `lists`, the vectors, the mask and the
    results refer to elements, not rows. `loop_time` is shared by all searches of one request.
    """

    reader: SegmentReader
    vector: VectorQuery
    metric: Metric
    vectors: Vectors | ScoredVectors
    mask: RowMask | None
    boosts: Sequence[Filter]
    lists: MultiVectors | None
    loop_time: LoopBudget

    @property
    def passing(self) -> int:
        return len(self.vectors) if self.mask is None else self.mask.count

    @property
    def first_k(self) -> int:
        """Number of nearest rows to fetch in the first round."""
        return min(self.vector.k + self._orders_ties, self.passing)

    def of_queries(self, queries: np.ndarray) -> SegmentSearch:
        """Return the same search for other queries."""
        return self._replace(vector=msgspec.structs.replace(self.vector, queries=queries))

    def next_k(self, k: int, nearest: BestRows, hits: Hits) -> int:
        """Return k for the next round, or 0 if `hits`, made from the `k` nearest rows, are final.

        Another round is needed if duplicate keys left too few hits, or if rows beyond the last one may tie with it and
        have smaller keys.
        """
        if not self.reader.may_repeat_keys or k >= self.passing:
            return 0
        if len(hits.counts) == 1 and len(hits.scores):  # The same test on scalars, in a tenth of the time.
            is_tied = self._orders_ties and nearest.scores.item(-1) == hits.scores.item(-1)
            is_open = (is_tied or len(hits.scores) < self.vector.k) and nearest.rows.item(-1) >= 0
            return min(GROWTH * k, self.passing) if is_open else 0
        wanting = hits.counts < self.vector.k
        if self._orders_ties:
            wanting |= nearest.scores[:, -1] == _last_scores(hits)
        return min(GROWTH * k, self.passing) if (wanting & (nearest.rows[:, -1] >= 0)).any() else 0

    @property
    def _orders_ties(self) -> bool:
        """Whether ties need extra work: they are broken by key, and these rows are not in key order."""
        return self.reader.may_repeat_keys and self.vector.boosting is None and self.vector.segment_chain is None

    def hits(self, nearest: BestRows, field_ids: Sequence[int], timestamp: int) -> Hits:
        """Convert the nearest rows to hits read at `timestamp`: drop the padding and fetch keys and fields."""
        if nearest.is_full:
            counts = np.array([nearest.rows.shape[1]] * len(nearest.rows))
            rows, scores = nearest.rows.ravel(), nearest.scores.ravel()
        else:
            found = nearest.rows >= 0
            counts = found.sum(axis=1, dtype=np.int64)
            rows, scores = nearest.rows[found], nearest.scores[found]
        elements: Rows | None = None
        if self.lists is not None:
            rows, elements = self.lists.rows_of(rows), rows
            elements = elements - self.lists.bounds[rows]
        reader = self.reader
        return Hits(
            counts=counts,
            keys=Column(reader.keys).take(rows),
            scores=scores,
            fields={field_id: reader.column(field_id).take(rows) for field_id in field_ids},
            elements=elements,
            read_timestamp=timestamp,
            searched_row_count=reader.row_count,
        )


class SegmentExecutor:
    """Searches and queries segments on at most `threads` threads, and owns the mask cache."""

    def __init__(self, compute: Compute, rng: Random, threads: int) -> None:
        self._compute = compute
        self._threads = threads
        self._lanes = Lanes(threads)
        self.masks = MaskCache()
        self.masking = MaskContext(self.masks, rng)

    @staticmethod
    def larger_is_better(vector: VectorQuery) -> bool:
        """Return the direction of the raw search scores, before any function chain."""
        return Metric(vector.metric).larger_is_better

    # --- search -----------------------------------------------------------------------------------------------------
    async def search(
        self, readers: Sequence[SegmentReader], read: ShardRead, schema: CollectionSchema, visibility: Visibility
    ) -> Hits:
        """Return the top k hits of each query over all readers, with each key at most once."""
        assert read.vector is not None
        vector, metric = _as_searched(read.vector, schema), Metric(read.vector.metric)
        visibility = _with_expiry(visibility, read)
        filter_ = await parse_filter_offloaded(
            self._compute, read.filter, schema, read.templates, read.timezone, read.casts
        )
        boosts = _boost_filters(vector, schema, read)
        _hold(readers, read, (filter_, *boosts), schema)
        await self._make_masks(readers, filter_)
        if (indexes := postings_of(readers, vector)) is not None:
            masks = [self._filter(reader, filter_, visibility, vector.field_id) for reader in readers]
            postings = [SegmentPostings(*one) for one in zip(readers, indexes, masks, strict=True)]
            with stage("vector_search", segments=len(postings)) as span:
                found = search_postings(postings, read, with_range(vector))
                if span is not None and found is not None:
                    span.note(strategy=POSTINGS, index=indexes[0].index_type)
            if found is not None:
                return found
        loop_time = LoopBudget()

        async def hits_of(reader: SegmentReader) -> Hits | None:
            mask, grouping = self._filter(reader, filter_, visibility, vector.field_id), vector.grouping
            if grouping is not None and grouping.among is not None:
                cost_us = row_groups_us(reader, grouping)
                mask = await run_or_offload(self._compute, cost_us, rows_among, reader, grouping, grouping.among, mask)
            if mask is not None and not mask.count:
                return None
            vectors = reader.vectors(vector.field_id)
            lists = vectors if isinstance(vectors, MultiVectors) and not metric.compares_lists else None
            if lists is None:
                vectors = column_for_metric(vectors, metric, vector.params)
            else:
                vectors, mask = lists.elements, among_elements(reader, filter_, lists.elements_in(mask), self.masks)
            one = SegmentSearch(reader, vector, metric, vectors, mask, boosts, lists, loop_time)
            if not one.passing:
                return None
            return await self._search_sized(one, read)

        partials = Partials[Hits](self._compute, read, partial(_merged_before_chain, vector))

        async def add_hits(position: int) -> None:
            with stage("segment") as span:
                note_segment(span, readers[position])
                hits = await hits_of(readers[position])
            if hits is not None:
                await partials.add(position, hits, len(hits.scores))

        await self._lanes.each(range(len(readers)), add_hits)
        parts = partials.parts
        if not parts:
            return without_hits(readers, len(vector.queries), read.output_field_ids, visibility.timestamp)
        if len(parts) == 1 and vector.node_chain is None:
            return parts[0]
        with stage("reduce", parts=len(parts)):
            return await run_or_offload(self._compute, merging_us(parts), merged_on_node, parts, vector)

    async def _make_masks(self, readers: Sequence[SegmentReader], filter_: Filter) -> None:
        """Compute expensive filter masks on a compute thread and cache them."""
        for unknown in uncached_masks(readers, filter_, self.masks, INLINE_US_MAX):
            with stage("filter") as span:
                note_segment(span, unknown.reader)
                cache_mask(
                    unknown, await self._compute.run(bind_to_profile(evaluate), filter_, unknown.source), self.masks
                )

    def _filter(self, reader: SegmentReader, filter_: Filter, visibility: Visibility, field_id: int) -> RowMask | None:
        """Run `mask` as a stage of the request's profile."""
        with stage("filter") as span:
            mask = self.mask(reader, filter_, visibility, field_id)
            if span is not None:
                note_mask(span, filter_, reader.row_count, reader.row_count if mask is None else mask.count)
        return mask

    def mask(self, reader: SegmentReader, filter_: Filter, visibility: Visibility, field_id: int) -> RowMask | None:
        """Return the rows that are visible, match the filter and have a non-null vector. None means all."""
        mask = row_mask(reader, filter_, visibility, self.masking)
        valid = reader.column(field_id).valid
        if valid is None:
            return mask
        return RowMask.of(valid if mask is None else mask.keep & valid)

    async def _search_sized(self, one: SegmentSearch, read: ShardRead) -> Hits:
        """Search one segment, in chunks of queries if it has many hits. Raises RequestError if it has too many."""
        vector, grouping = one.vector, one.vector.grouping
        search = (
            self._search_one if grouping is None else self._search_groups if one.lists is None else self._search_owners
        )
        hit_count = min(vector.k * (1 if grouping is None else grouping.size), one.passing)
        if hit_count * len(vector.queries) <= SMALL_ROWS:
            return await search(one, read)
        field_bytes = sum(one.reader.value_bytes(field_id) for field_id in read.output_field_ids)
        if vector.radius is None and grouping is None:  # Otherwise there may be far fewer hits.
            check_response_size(read, len(vector.queries) * hit_count * (HIT_BYTES + field_bytes))
        chunks: list[Hits] = []
        size_bytes = 0
        for queries in query_chunks(vector.queries, hit_count * (SORTING_BYTES + field_bytes)):
            chunks.append(await search(one.of_queries(queries), read))
            size_bytes += chunks[-1].nbytes
            check_response_size(read, size_bytes)
        return chunks[0] if len(chunks) == 1 else await self._compute.run(of_all_chunks, chunks)

    async def _search_groups(self, one: SegmentSearch, read: ShardRead) -> Hits:
        """Return the top k groups of one segment."""
        vector = one.vector
        assert vector.grouping is not None

        async def nearest(queries: Rows, k: int, mask: RowMask | None) -> BestRows:
            group_query = msgspec.structs.replace(vector, queries=vector.queries[queries])
            return await self._nearest(one._replace(vector=group_query, mask=mask), k)

        larger = self.larger_is_better(vector)
        search = GroupedSearch(one.reader, vector, vector.grouping, one.mask, larger, nearest, self._compute)
        return await search.run(read)

    async def _search_owners(self, one: SegmentSearch, read: ShardRead) -> Hits:
        """Return the k rows with the best elements, each with its best elements.

        Fetch more and more of the nearest elements until there are enough rows (full ones, in a strict search).
        """
        vector, grouping, passing = one.vector, one.vector.grouping, one.passing
        assert grouping is not None
        k = min(max(FIRST_K_MIN, FIRST_ROWS_PER_HIT * vector.k * grouping.size), passing)
        while True:
            nearest = await self._nearest(one, k)
            cost_us = nearest.rows.size * (HIT_US + BYTE_US * row_bytes(one.reader, read.output_field_ids))
            hits = await run_or_offload(self._compute, cost_us, _owners_of, one, nearest, read, k == passing)
            if k == passing:
                return hits
            queries = np.repeat(np.arange(len(hits.counts)), hits.counts)
            positions = group_positions(hits)
            groups = np.zeros(len(hits.counts), np.int64)
            np.maximum.at(groups, queries, positions + 1)
            is_full = hits.counts == vector.k * grouping.size if grouping.is_strict else groups == vector.k
            if (is_full | (nearest.rows[:, -1] < 0)).all():
                return hits
            k = min(GROWTH * k, passing)

    async def _search_one(self, one: SegmentSearch, read: ShardRead) -> Hits:
        """Return the top k hits of one segment."""
        k = one.first_k
        while True:
            nearest = await self._nearest(one, k)
            cost_us = nearest.rows.size * (HIT_US + BYTE_US * row_bytes(one.reader, read.output_field_ids))
            if k == one.first_k and nearest.rows.size > SMALL_ROWS and read.output_field_ids:
                found = nearest.rows[nearest.rows >= 0]
                rows = found if one.lists is None else one.lists.rows_of(found)
                check_response_size(read, taken_bytes(one.reader, read.output_field_ids, rows))
            with stage("fetch", fields=len(read.output_field_ids)):
                hits = await run_or_offload(
                    self._compute, cost_us, self.as_hits, one, nearest, read.output_field_ids, read.at_timestamp
                )
            k = one.next_k(k, nearest, hits)
            if not k:
                return hits
            if k * len(one.vector.queries) > SMALL_ROWS:  # Ties can make k as large as the segment.
                chunks = query_chunks(
                    one.vector.queries, k * (SORTING_BYTES + row_bytes(one.reader, read.output_field_ids))
                )
                if len(chunks) > 1:
                    return of_all_chunks([await self._search_one(one.of_queries(chunk), read) for chunk in chunks])

    def as_hits(self, one: SegmentSearch, nearest: BestRows, field_ids: Sequence[int], timestamp: int) -> Hits:
        """Convert the nearest rows to hits: apply boosts and the segment chain, and deduplicate keys."""
        vector, may_repeat_keys = one.vector, one.reader.may_repeat_keys
        if not may_repeat_keys and vector.boosting is None and vector.segment_chain is None:
            return one.hits(nearest, field_ids, timestamp)
        larger = self.larger_is_better(vector)
        if vector.boosting is not None:
            nearest = apply_boosts(nearest, one.reader, vector.boosting, one.boosts, self.masking.rng, larger)
        hits = one.hits(nearest, field_ids, timestamp)
        if vector.segment_chain is not None:
            hits = apply_chain(hits, vector.segment_chain, turned=not larger)
            larger |= vector.segment_chain.writes_score
        return merge_hits([hits], len(vector.queries), vector.k, larger)

    async def _nearest(self, one: SegmentSearch, k: int) -> BestRows:
        with stage("vector_search", k=k) as span:
            note_vector_search(span, one.reader, one.vector)
            return await self._run_planned(one, k)

    async def _run_planned(self, one: SegmentSearch, k: int) -> BestRows:
        vector, vectors, mask, params = one.vector, one.vectors, one.mask, with_range(one.vector)
        index = one.reader.index(vector.field_id)
        request = VectorSearch(vector.queries, k, one.metric, params)
        if index is not None and index.metric is not one.metric:
            index = None
        search = plan_search(index, vectors, request, mask)
        if one.loop_time.covers(search.cost_us + HIT_US * k * len(vector.queries)):
            return search.run(request)
        if params.get(BACKGROUND):
            return await self._compute.run_background(_on_one_core, search, request)
        count = len(vector.queries)
        if self._threads < 2 or count < PARALLEL_QUERIES_MIN:
            return await self._compute.run(bind_to_profile(search.run), request)
        blocks = [VectorSearch(block, k, one.metric, params) for block in np.array_split(vector.queries, self._threads)]
        found = await asyncio.gather(
            *(
                self._compute.run(bind_to_profile(plan_search(index, vectors, block, mask).run), block)
                for block in blocks
            )
        )
        return BestRows(np.concatenate([part.scores for part in found]), np.concatenate([part.rows for part in found]))

    # --- query ------------------------------------------------------------------------------------------------------
    async def query(
        self, readers: Sequence[SegmentReader], read: ShardRead, schema: CollectionSchema, visibility: Visibility
    ) -> QueryResult:
        """Return at most `read.limit` matching rows in key order, or the count, aggregates or statistics requested."""
        visibility = _with_expiry(visibility, read)
        if read.terms is not None:
            return await self._count_terms(readers, read.terms, schema, visibility)
        filter_ = await parse_filter_offloaded(
            self._compute, read.filter, schema, read.templates, read.timezone, read.casts
        )
        keys = named_values(filter_, schema.primary.field_id)
        scans = keys is None and scans_in_key_order(read, filter_)
        if keys is None and not scans:
            await self._make_masks(readers, filter_)
        if read.count_only and keys is None and filter_.elements is None:
            count = sum(self._count(reader, filter_, visibility, schema) for reader in readers)
            return QueryResult(row_count=count, read_timestamp=visibility.timestamp)
        _hold(readers, read, (filter_,), schema)

        async def rows_of(reader: SegmentReader) -> Rows:
            compute, masking = self._compute, self.masking
            if read.with_deleted and keys is not None:
                return np.sort(reader.find(keys)[1])
            if scans:
                first = await first_matching_rows(compute, reader, filter_, read.limit, visibility, masking)
                if first is not None:
                    return first
                await self._make_masks((reader,), filter_)
            cost_us = 0.0 if keys is None else HIT_US * len(keys)
            match = bind_to_profile(matching_rows)
            return await run_or_offload(compute, cost_us, match, reader, filter_, visibility, schema, masking)

        partials = Partials[QueryResult](self._compute, read, partial(merge_query_results, read=read))

        async def add_found(position: int) -> None:
            reader = readers[position]
            with stage("segment") as span:
                note_segment(span, reader)
                with stage("filter") as span:
                    rows = await rows_of(reader)
                    if span is not None and (scans or keys is not None):
                        span.note(strategy="key order scan" if scans else "primary key lookup", passed=len(rows))
                    elif span is not None:
                        note_mask(span, filter_, reader.row_count, len(rows))
                cost_us = result_cost_us(reader, len(rows), read)
                with stage("fetch", fields=len(read.output_field_ids)):
                    found = await run_or_offload(
                        self._compute, cost_us, segment_result, reader, rows, read, filter_, visibility.timestamp
                    )
            await partials.add(position, found, 0 if read.count_only else found.row_count)

        await self._lanes.each(range(len(readers)), add_found)
        parts = partials.parts
        timestamp = visibility.timestamp
        if not parts and read.aggregation is not None:
            return no_groups(schema, read.aggregation, timestamp)
        if not parts:
            return QueryResult(row_count=0, read_timestamp=timestamp)
        if read.count_only:
            return QueryResult(row_count=sum(part.row_count for part in parts), read_timestamp=timestamp)
        if len(parts) == 1:
            return parts[0]
        with stage("reduce", parts=len(parts)):
            return await run_or_offload(self._compute, merging_us(parts), merge_query_results, parts, read)

    def _count(self, reader: SegmentReader, filter_: Filter, visibility: Visibility, schema: CollectionSchema) -> int:
        """Count a segment's matching rows, as a stage of the request's profile."""
        with stage("filter") as span:
            count = counted_rows(reader, filter_, visibility, schema, self.masking)
            if span is not None:
                note_segment(span, reader)
                note_mask(span, filter_, reader.row_count, count)
        return count

    async def _count_terms(
        self,
        readers: Sequence[SegmentReader],
        request: TermStatisticsRequest,
        schema: CollectionSchema,
        visibility: Visibility,
    ) -> QueryResult:
        """Return the BM25 statistics of these terms over all visible rows."""
        everything = parse_filter("", schema)
        masks = [self.mask(reader, everything, visibility, request.field_id) for reader in readers]
        parts = count_terms_inline(readers, request, masks)
        if parts is None:
            each = list(zip(readers, masks, strict=True))
            parts = await self._lanes.each(
                each, lambda one: count_segment_terms(self._compute, one[0], request, one[1])
            )
        return QueryResult(row_count=0, terms=sum_statistics(parts, request), read_timestamp=visibility.timestamp)


def _on_one_core(search: VectorSearchPlan, request: VectorSearch) -> BestRows:
    """Run a search on a background thread, which would otherwise use all cores."""
    with threads_set(1):
        return search.run(request)


def _owners_of(one: SegmentSearch, nearest: BestRows, read: ShardRead, is_last: bool) -> Hits:
    """Group the nearest elements by row.

    If rows are not in key order and more elements may follow, elements that tie with the last one are ignored: an
    unseen element with the same score may have a smaller key.
    """
    if one.reader.may_repeat_keys and not is_last:
        is_open = (nearest.scores == nearest.scores[:, -1:]) & (nearest.rows[:, -1:] >= 0)
        nearest = BestRows(nearest.scores, np.where(is_open, -1, nearest.rows))
    hits = one.hits(nearest, read.output_field_ids, read.at_timestamp)
    return merge_searched([msgspec.structs.replace(hits, groups=hits.keys)], one.vector)


def _merged_before_chain(vector: VectorQuery, parts: Sequence[Hits]) -> Hits:
    return merge_searched(parts, msgspec.structs.replace(vector, node_chain=None))


def merged_on_node(parts: Sequence[Hits], vector: VectorQuery) -> Hits:
    """Merge the hits of several segments and apply the node-level function chain."""
    before = msgspec.structs.replace(vector, node_chain=None)
    hits = parts[0] if len(parts) == 1 else merge_searched(parts, before)
    if vector.node_chain is None:
        return hits
    hits = apply_chain(hits, vector.node_chain, turned=not before.larger_is_better)
    return merge_hits([hits], len(vector.queries), vector.k, vector.larger_is_better)


def without_hits(readers: Sequence[SegmentReader], query_count: int, field_ids: Sequence[int], timestamp: int) -> Hits:
    """Return an empty result read at `timestamp`."""
    hits = empty_hits(query_count, readers[0].keys if readers else None)
    fields = {field_id: readers[0].column(field_id).slice(0, 0) for field_id in field_ids} if readers else {}
    return msgspec.structs.replace(hits, fields=fields, read_timestamp=timestamp)


def with_range(vector: VectorQuery) -> dict[str, Any]:
    """Return the index search parameters, including the bounds of a range search."""
    params = dict(vector.params)
    if vector.radius is not None:
        params["radius"] = vector.radius
        if vector.range_filter is not None:
            params["range_filter"] = vector.range_filter
    return params


def _last_scores(hits: Hits) -> np.ndarray:
    """Return the score of each query's last hit, or NaN for a query without hits."""
    return np.append(hits.scores, np.nan)[np.where(hits.counts > 0, np.cumsum(hits.counts) - 1, -1)]


def segment_result(reader: SegmentReader, rows: Rows, read: ShardRead, filter_: Filter, timestamp: int) -> QueryResult:
    """Build one segment's query result from its matching rows."""
    if read.count_only:
        count = len(rows) if filter_.elements is None else len(element_positions(filter_.elements, reader, rows).values)
        return QueryResult(row_count=count, read_timestamp=timestamp)
    if read.aggregation is not None:
        return partial_groups(reader, rows, read.aggregation, timestamp)
    if len(rows) > 1 and reader.may_repeat_keys:
        rows = rows[newest_rows(key_ranks(Column(reader.keys).take(rows).values), reader.timestamps[rows], -1)]
    if read.order:
        columns = [reader.column(key.field_id).take(rows) for key in read.order]
        rows = rows[ordered_rows(columns, read.order, np.arange(len(rows)), read.limit)]
    elif read.limit >= 0:
        rows = rows[: read.limit]
    if len(rows) > SMALL_ROWS:
        check_response_size(read, taken_bytes(reader, read.output_field_ids, rows))
    fields = {field_id: reader.column(field_id).take(rows) for field_id in read.output_field_ids}
    if filter_.elements is not None:
        fields[ELEMENT_POSITIONS_ID] = Column(element_positions(filter_.elements, reader, rows))
    return QueryResult(
        row_count=len(rows),
        keys=Column(reader.keys).take(rows),
        timestamps=reader.timestamps[rows],
        fields=fields,
        read_timestamp=timestamp,
    )


def result_cost_us(reader: SegmentReader, row_count: int, read: ShardRead) -> float:
    """Estimate the cost of `segment_result`: sorting or aggregating touches all rows, otherwise only the returned
    ones."""
    is_sorted = reader.may_repeat_keys or read.order or read.aggregation is not None
    returned = row_count if read.limit < 0 or read.aggregation is not None else min(row_count, read.limit)
    return HIT_US * row_count * bool(is_sorted) + BYTE_US * returned * row_bytes(reader, _result_fields(read))


def _result_fields(read: ShardRead) -> tuple[int, ...]:
    """Return the ids of the fields that the result is built from."""
    if read.aggregation is None:
        return read.output_field_ids
    aggregated = (one.field_id for one in read.aggregation.aggregates if one.field_id)
    return (*read.aggregation.group_field_ids, *aggregated)


def _accessed_fields(read: ShardRead, filters: Sequence[Filter], schema: CollectionSchema) -> set[int]:
    """Return the ids of all fields that the read may access."""
    fields = {schema.primary.field_id, *_result_fields(read)}
    if read.expiry is not None:
        fields.add(read.expiry.field_id)
    for filter_ in filters:
        fields |= filter_.field_ids
    if read.vector is not None and read.vector.grouping is not None:
        fields |= {read.vector.grouping.field_id, *read.vector.grouping.further_field_ids}
    return fields


def _hold(
    readers: Sequence[SegmentReader], read: ShardRead, filters: Sequence[Filter], schema: CollectionSchema
) -> None:
    """Materialize the growing segments' columns that threads will read, since rows may be appended meanwhile."""
    for reader in readers:
        if isinstance(reader, GrowingReader):
            reader.held(_accessed_fields(read, filters, schema))


def row_bytes(reader: SegmentReader, field_ids: Sequence[int]) -> float:
    """Estimate the size of these fields of one row, plus its key and timestamp."""
    return _KEY_BYTES + sum(map(reader.value_bytes, field_ids))


def _boost_filters(vector: VectorQuery, schema: CollectionSchema, read: ShardRead) -> Sequence[Filter]:
    if vector.boosting is None:
        return ()
    return [
        parse_filter(boost.filter, schema, timezone=read.timezone, casts=read.casts) for boost in vector.boosting.boosts
    ]


def _with_expiry(visibility: Visibility, read: ShardRead) -> Visibility:
    return visibility if read.expiry is None else replace(visibility, expiry=read.expiry)


def _as_searched(vector: VectorQuery, schema: CollectionSchema) -> VectorQuery:
    """Return the query with its vectors converted to the dtype that the field's search uses."""
    if vector.queries.dtype == np.float32 and vector.queries.flags.c_contiguous:
        return vector
    field = schema.field_by_id(vector.field_id)
    check(field is not None, f"no field {vector.field_id}")
    assert field is not None
    return msgspec.structs.replace(vector, queries=query_array(vector.queries, field.vector_type))
