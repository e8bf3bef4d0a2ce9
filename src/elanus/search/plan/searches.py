"""The plan of a search: each segment's nearest rows within its mask, as hits, and their merge."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any, Final

import msgspec
import numpy as np
from msgspec.structs import replace

from elanus.base.errors import check
from elanus.base.runtime.offload import BYTE_US, HIT_US, INLINE_US_MAX, LoopBudget
from elanus.base.telemetry.profile import stage
from elanus.expr import Filter, parse_filter
from elanus.index.columns.custom_metric import column_for_metric
from elanus.index.columns.sparse import SparseVectors
from elanus.index.columns.vector_arrays import MultiVectors
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import BestRows, RowMask, VectorIndex
from elanus.index.effort import BACKGROUND, plan_search
from elanus.index.inverted_index.posting_search import InvertedIndex
from elanus.index.planner import VectorSearch, VectorSearchPlan
from elanus.index.vectors import Vectors
from elanus.model.columns import Rows
from elanus.model.read_shape import ReadShape, check_plan, shape_of
from elanus.model.reads import Hits, VectorQuery
from elanus.model.schema import CollectionSchema
from elanus.model.types import Metric
from elanus.search.grouping.keys import row_groups_us, rows_among
from elanus.search.grouping.reduce import group_positions, merge_searched
from elanus.search.grouping.segment_search import FIRST_K_MIN, FIRST_ROWS_PER_HIT, GroupedSearch
from elanus.search.masks import among_elements, row_mask, uncached_mask
from elanus.search.merging.reduce import empty_hits, merge_hits, merging_us
from elanus.search.plan.drivers import Steps
from elanus.search.plan.filtering import SEGMENT_US, FilteredPlan, row_bytes, take_fields, take_keys, without_nulls
from elanus.search.plan.late_fetch import SEGMENTS_MIN, encode_locations, fetch_located
from elanus.search.profiling import note_vector_search
from elanus.search.ranking.boost import apply_boosts
from elanus.search.ranking.function_chain import apply_chain
from elanus.search.sizing import (
    HIT_BYTES,
    SMALL_ROWS,
    SORTING_BYTES,
    check_response_size,
    of_all_chunks,
    query_chunks,
    taken_bytes,
)
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import SegmentReader
from elanus.segment.vector_columns import query_array

PARALLEL_QUERIES_MIN: Final = 16
GROWTH: Final = 4
"""Factor by which k grows when the rows found so far do not determine the top k."""
TARGETS_PER_SEGMENT_MAX: Final = 16
"""The shapes of unfiltered searches for which a sealed segment caches its `SearchTarget`."""
CACHED_COUNTS_MAX: Final = 32
_FLOAT32: Final = np.dtype(np.float32)


class SearchTarget(msgspec.Struct, frozen=True):
    """What a search of one segment needs apart from its query vectors. It is cached, and references no segment.

    `vector_index` is the segment's, which may have another `metric`. `passing` counts the rows in `mask` (None: all).
    In an element-level search of `lists`, the vectors, the mask and the results refer to elements, not rows. `first_k`
    rows are fetched in the first round, by `kernel` if that could be planned without the query vectors. If its hits
    are few, `cost_us` is that round's whole cost.
    """

    vector_index: VectorIndex | None
    metric: Metric
    vectors: Vectors | ScoredVectors
    mask: RowMask | None
    lists: MultiVectors | None
    passing: int
    may_repeat_keys: bool
    orders_ties: bool
    """Whether ties need extra work: they are broken by key, and the rows are not in key order."""
    row_bytes: float
    first_k: int
    kernel: VectorSearchPlan | None = None
    cost_us: float = np.inf


class SegmentSearchPlan(FilteredPlan[Hits], kw_only=True):
    """Finds the top k hits of each query over all segments, with each key at most once.

    `vector` is the read's. A step may split many queries among `threads` threads.
    """

    vector: VectorQuery
    threads: int
    params: dict[str, Any] = {}
    checks_plans: bool = False
    shape: ReadShape | None = None
    """The key of the cached targets. It is computed when the first sealed segment needs it."""
    _early_ids: Sequence[int] = ()
    """The output fields that each segment fetches. If they follow the merge instead, `_positions` is set."""
    _positions: dict[SegmentReader, int] | None = None
    _is_rescored: bool = False
    _boosts: Sequence[Filter] = ()
    _floor: float = -np.inf
    """A sparse query's rows that score at most this cannot be among the top k."""

    def __post_init__(self) -> None:
        vector, read = self.vector, self.read
        queries, params = vector.queries, vector.params if vector.radius is None else with_range(vector)
        if queries.dtype is not _FLOAT32 or not queries.flags.c_contiguous:
            self.vector = _as_searched(vector, self.schema)
        if vector.boosting is not None:
            bind = partial(parse_filter, schema=self.schema, timezone=read.timezone, casts=read.casts)
            self._boosts = [bind(boost.filter) for boost in vector.boosting.boosts]
        self.params, self.is_background = params, BACKGROUND in params
        self._is_rescored = vector.boosting is not None or vector.segment_chain is not None
        if read.output_field_ids and self._fetches_late():
            self._positions = {reader: position for position, reader in enumerate(self.readers)}
        else:
            self._early_ids = read.output_field_ids

    def _fetches_late(self) -> bool:
        vector = self.vector
        if vector.segment_chain is not None or vector.node_chain is not None:  # They read the fields.
            return False
        group_size = 1 if vector.grouping is None else vector.grouping.size
        has_many_hits = vector.k * group_size * len(vector.queries) > SMALL_ROWS
        segments_min = 2 if has_many_hits else SEGMENTS_MIN
        return len(self.readers) >= segments_min

    def read_segment(self, position: int, budget: LoopBudget) -> Steps[None] | None:
        reader, filter_ = self.readers[position], self.filter
        if isinstance(reader, GrowingReader):
            self.hold_columns(reader, self._boosts)
        is_known = filter_.root is None or uncached_mask(reader, filter_, self.masking.cache) is None
        is_known = is_known and not self.masking.cache.living.pending_us(reader, self.visibility)
        if is_known and self.vector.grouping is None and self._profile is None:
            return self._search_mask(position, row_mask(reader, filter_, self.visibility, self.masking), budget)
        return self._filter_and_search(position)

    def _filter_and_search(self, position: int) -> Steps[None]:
        reader, grouping = self.readers[position], self.vector.grouping
        mask = yield from self.filter_rows(reader)
        if grouping is not None and grouping.among is not None:
            mask = yield row_groups_us(reader, grouping), partial(rows_among, reader, grouping, grouping.among, mask)
        yield from self._search_mask(position, mask, LoopBudget(-1.0)) or ()

    def _search_mask(self, position: int, mask: RowMask | None, budget: LoopBudget) -> Steps[None] | None:
        """Search the rows in `mask` (None: all), like `read_segment`."""
        if mask is not None and not mask.count:
            return None
        reader = self.readers[position]
        target = self._find_target(reader, mask, self._targets_of(reader, mask))
        return None if target is None else self._search_target(position, target, budget)

    def _search_target(self, position: int, target: SearchTarget, budget: LoopBudget) -> Steps[None] | None:
        if target.kernel is not None and not target.may_repeat_keys and budget.covers(target.cost_us):
            nearest = target.kernel.run(VectorSearch(self.vector.queries, target.first_k, target.metric, self.params))
            self.parts[position] = self._fetch_hits(self.readers[position], target, nearest)
            return None
        return self._search(position, target) if target.passing else None

    def _targets_of(self, reader: SegmentReader, mask: RowMask | None) -> dict[object, Any] | None:
        """Return the cache of a sealed segment's targets. A target references its mask, and is evicted with it."""
        return reader.plans if mask is None or reader.plans is None else self.masking.cache.plans_of(mask)

    def _find_target(
        self, reader: SegmentReader, mask: RowMask | None, targets: dict[object, Any] | None
    ) -> SearchTarget | None:
        """Return the segment's target, from `targets` if possible, or None if all its vectors are null."""
        index = reader.index(self.vector.field_id)
        if isinstance(index, InvertedIndex) and index.metric == self.vector.metric:
            return self._describe_target(reader, index, mask)
        if targets is not None:
            self.shape = self.shape or shape_of(self.read)
            cached: SearchTarget | None = targets.get(self.shape)
            if cached is not None and cached.vector_index is index:
                if self.checks_plans:
                    check_plan(_decisions_of(cached), _decisions_of(self._describe_target(reader, index, mask)))
                return cached
        valid = reader.column(self.vector.field_id).valid
        if valid is not None and not valid.any():
            return None  # The field may be virtual, and reading its vectors would fill it in.
        target = self._new_target(reader, index, mask)
        if targets is not None and target.kernel is not None:
            if len(targets) >= TARGETS_PER_SEGMENT_MAX:
                del targets[next(iter(targets))]
            targets[self.shape] = target
        return target

    def _search(self, position: int, target: SearchTarget) -> Steps[None]:
        reader, vector = self.readers[position], self.vector
        if vector.grouping is None and vector.k * len(vector.queries) <= SMALL_ROWS:
            self.parts[position] = yield from self._search_rows(reader, target, vector)
        else:
            self.parts[position] = yield from self._search_many(reader, target)
            yield from self.bound_memory(position)

    def combine(self, parts: Sequence[Hits]) -> Hits:
        return merge_searched(parts, replace(self.vector, node_chain=None))

    def merge(self) -> Steps[None] | None:
        is_merged = len(self.parts) == 1 and self.vector.node_chain is None and self._positions is None
        return None if is_merged else self._merge()

    def _merge(self) -> Steps[None]:
        if parts := self.take_parts():
            with stage("reduce", parts=len(parts)):
                hits = self.parts[0] = yield merging_us(parts), partial(merged_on_node, parts, self.vector)
            if self._positions is not None:
                yield from fetch_located(self.readers, self.read, hits.fields)
        else:
            count, field_ids = len(self.vector.queries), self.read.output_field_ids
            self.parts[0] = without_hits(self.readers, count, field_ids, self.visibility.timestamp)

    def _describe_target(self, reader: SegmentReader, index: VectorIndex | None, mask: RowMask | None) -> SearchTarget:
        """Return the segment's target without a kernel."""
        vector, metric = self.vector, Metric(self.vector.metric)
        column: Vectors | ScoredVectors
        if isinstance(index, InvertedIndex) and index.metric is metric:
            column = index.unread_vectors  # A null is in no posting list.
        else:
            column, mask = reader.vectors(vector.field_id), without_nulls(reader, vector.field_id, mask)
        lists = column if isinstance(column, MultiVectors) and not metric.compares_lists else None
        if lists is None:
            vectors = column_for_metric(column, metric, vector.params)
        else:
            vectors = lists.elements
            mask = among_elements(reader, self.filter, lists.elements_in(mask), self.masking.cache)
        passing = len(vectors) if mask is None else mask.count
        may_repeat_keys = reader.may_repeat_keys
        orders_ties = may_repeat_keys and not self._is_rescored
        size_bytes, k = row_bytes(reader, self.read.output_field_ids), min(vector.k + orders_ties, passing)
        return SearchTarget(index, metric, vectors, mask, lists, passing, may_repeat_keys, orders_ties, size_bytes, k)

    def _new_target(self, reader: SegmentReader, index: VectorIndex | None, mask: RowMask | None) -> SearchTarget:
        vector = self.vector
        target = self._describe_target(reader, index, mask)
        k = target.first_k
        # The cost of a sparse query or of a list of vectors depends on its values. A mask of the non-null vectors is
        # in no cache, so nothing would account for it.
        has_nulls = reader.column(vector.field_id).valid is not None
        is_dense = target.lists is None and not isinstance(target.vectors, (MultiVectors, SparseVectors))
        if not target.passing or has_nulls or not is_dense:
            return target
        kernel = _plan_kernel(target, VectorSearch(vector.queries, k, target.metric, self.params))
        if self._is_rescored or k * len(vector.queries) > SMALL_ROWS:
            return replace(target, kernel=kernel)
        hits_us = k * len(vector.queries) * (2 * HIT_US + BYTE_US * target.row_bytes)
        return replace(target, kernel=kernel, cost_us=SEGMENT_US + kernel.cost_us + hits_us)

    def _search_many(self, reader: SegmentReader, target: SearchTarget) -> Steps[Hits]:
        """Search one segment, in chunks of queries if it has many hits. Raises RequestError if it has too many."""
        vector, grouping = self.vector, self.vector.grouping
        search = (
            self._search_rows
            if grouping is None
            else self._search_groups
            if target.lists is None
            else self._search_owners
        )
        hit_count = min(vector.k * (1 if grouping is None else grouping.size), target.passing)
        if hit_count * len(vector.queries) <= SMALL_ROWS:
            return (yield from search(reader, target, vector))
        field_bytes = sum(map(reader.value_bytes, self.read.output_field_ids))
        if vector.radius is None and grouping is None:  # Otherwise there may be far fewer hits.
            check_response_size(self.read, len(vector.queries) * hit_count * (HIT_BYTES + field_bytes))
        chunks = query_chunks(vector.queries, hit_count * (SORTING_BYTES + field_bytes))
        return (yield from self._search_chunks(search, reader, target, vector, chunks))

    def _search_chunks(
        self,
        search: Callable[[SegmentReader, SearchTarget, VectorQuery], Steps[Hits]],
        reader: SegmentReader,
        target: SearchTarget,
        vector: VectorQuery,
        chunks: Sequence[np.ndarray],
    ) -> Steps[Hits]:
        parts: list[Hits] = []
        size_bytes = 0
        for queries in chunks:
            parts.append((yield from search(reader, target, replace(vector, queries=queries))))
            size_bytes += parts[-1].nbytes
            check_response_size(self.read, size_bytes)
        return parts[0] if len(parts) == 1 else (yield merging_us(parts), partial(of_all_chunks, parts))

    def _search_rows(self, reader: SegmentReader, target: SearchTarget, vector: VectorQuery) -> Steps[Hits]:
        """Return the top k hits of one segment."""
        k, field_ids, queries = target.first_k, self._early_ids, vector.queries
        while True:
            nearest = yield from self._find_nearest(reader, target, queries, k)
            if k == target.first_k and k * len(queries) > SMALL_ROWS and field_ids:
                found = nearest.rows[nearest.rows >= 0]
                rows = found if target.lists is None else target.lists.rows_of(found)
                size_bytes = yield reader.decode_us(field_ids, len(rows)), partial(taken_bytes, reader, field_ids, rows)
                check_response_size(self.read, size_bytes)
            with stage("fetch", fields=len(field_ids)):
                cost_us = k * len(queries) * (HIT_US + BYTE_US * target.row_bytes)
                if field_ids:
                    cost_us += reader.decode_us(field_ids, k * len(queries))
                fetch = self._rank_hits if target.may_repeat_keys or self._is_rescored else self._fetch_hits
                hits: Hits = yield cost_us, partial(fetch, reader, target, nearest)
            if not target.may_repeat_keys:
                if isinstance(target.vector_index, InvertedIndex):
                    self._raise_floor(hits)
                return hits
            if k >= target.passing or not _may_miss_hits(target, vector.k, nearest, hits):
                return hits
            k = min(GROWTH * k, target.passing)
            if k * len(queries) > SMALL_ROWS:  # Ties can make k as large as the segment.
                chunks = query_chunks(queries, k * (SORTING_BYTES + target.row_bytes))
                if len(chunks) > 1:
                    return (yield from self._search_chunks(self._search_rows, reader, target, vector, chunks))

    def _raise_floor(self, hits: Hits) -> None:
        """Let the remaining segments of one sparse query skip the rows that score below these k hits."""
        vector = self.vector
        if len(hits.scores) == vector.k and len(vector.queries) == 1 and vector.is_plain:
            # Just below the worst score, because a row that ties with it may have a smaller key.
            floor = float(np.nextafter(hits.scores.min(), np.float32(-np.inf)))
            self._floor = max(floor, self._floor)

    def _search_groups(self, reader: SegmentReader, target: SearchTarget, vector: VectorQuery) -> Steps[Hits]:
        """Return the top k groups of one segment."""
        assert vector.grouping is not None

        def find_nearest(queries: Rows, k: int, mask: RowMask | None) -> Steps[BestRows]:
            return self._find_nearest(reader, replace(target, mask=mask, kernel=None), vector.queries[queries], k)

        search = GroupedSearch(
            reader, vector, vector.grouping, target.mask, target.metric.larger_is_better, find_nearest
        )
        position = None if self._positions is None else self._positions[reader]
        return search.steps(self._early_ids, self.visibility.timestamp, position)

    def _search_owners(self, reader: SegmentReader, target: SearchTarget, vector: VectorQuery) -> Steps[Hits]:
        """Return the k rows with the best elements, each with its best elements.

        Fetch more and more of the nearest elements until there are enough rows (full ones, in a strict search).
        """
        grouping, passing = vector.grouping, target.passing
        assert grouping is not None
        k = min(max(FIRST_K_MIN, FIRST_ROWS_PER_HIT * vector.k * grouping.size), passing)
        while True:
            nearest = yield from self._find_nearest(reader, target, vector.queries, k)
            cost_us = nearest.rows.size * (HIT_US + BYTE_US * target.row_bytes)
            hits: Hits = yield cost_us, partial(self._group_by_row, reader, target, vector, nearest, k == passing)
            if k == passing:
                return hits
            queries = np.repeat(np.arange(len(hits.counts)), hits.counts)
            groups = np.zeros(len(hits.counts), np.int64)
            np.maximum.at(groups, queries, group_positions(hits) + 1)
            is_full = hits.counts == vector.k * grouping.size if grouping.is_strict else groups == vector.k
            if (is_full | (nearest.rows[:, -1] < 0)).all():
                return hits
            k = min(GROWTH * k, passing)

    def _find_nearest(
        self, reader: SegmentReader, target: SearchTarget, queries: np.ndarray, k: int
    ) -> Steps[BestRows]:
        """Return each query's k nearest rows."""
        params, kernel = self.params, target.kernel
        if self._floor > params.get("radius", -np.inf) and isinstance(target.vector_index, InvertedIndex):
            params = params | {"radius": self._floor}
        with stage("vector_search", k=k) as span:
            if span is not None:
                note_vector_search(span, reader, self.vector)
            request = VectorSearch(queries, k, target.metric, params)
            if kernel is None or k != target.first_k or len(queries) != len(self.vector.queries):
                kernel = _plan_kernel(target, request)
            cost_us = SEGMENT_US + kernel.cost_us + HIT_US * k * len(queries)
            if cost_us <= INLINE_US_MAX or self.threads < 2 or len(queries) < PARALLEL_QUERIES_MIN:
                nearest: BestRows = yield cost_us, partial(kernel.run, request)
                return nearest
            blocks = [VectorSearch(one, k, target.metric, params) for one in np.array_split(queries, self.threads)]
            found = yield cost_us, [partial(_plan_kernel(target, block).run, block) for block in blocks]
            return BestRows(*map(np.concatenate, zip(*found, strict=True)))

    # --- steps, which run on any thread -----------------------------------------------------------------------------
    def _fetch_hits(self, reader: SegmentReader, target: SearchTarget, nearest: BestRows) -> Hits:
        """Convert the nearest rows to hits: drop the padding, and fetch keys and fields."""
        if nearest.is_full:
            counts = _full_counts(*nearest.rows.shape)
            rows, scores = nearest.rows.ravel(), nearest.scores.ravel()
        else:
            found = nearest.rows >= 0
            counts = found.sum(axis=1, dtype=np.int64)
            rows, scores = nearest.rows[found], nearest.scores[found]
        elements: Rows | None = None
        if target.lists is not None:
            rows, elements = target.lists.rows_of(rows), rows
            elements = elements - target.lists.bounds[rows]
        if self._positions is not None:
            fields = encode_locations(self._positions[reader], rows)
        else:
            fields = take_fields(reader, self._early_ids, rows) if self._early_ids else {}
        return Hits(
            counts=counts,
            keys=take_keys(reader, rows),
            scores=scores,
            fields=fields,
            elements=elements,
            read_timestamp=self.visibility.timestamp,
            searched_row_count=reader.row_count,
        )

    def _rank_hits(self, reader: SegmentReader, target: SearchTarget, nearest: BestRows) -> Hits:
        """Like `_fetch_hits`, but apply boosts and the segment chain, and keep each key once."""
        vector, larger = self.vector, target.metric.larger_is_better
        if vector.boosting is not None:
            nearest = apply_boosts(nearest, reader, vector.boosting, self._boosts, self.masking.rng, larger)
        hits = self._fetch_hits(reader, target, nearest)
        if vector.segment_chain is not None:
            hits = apply_chain(hits, vector.segment_chain, turned=not larger)
            larger |= vector.segment_chain.writes_score
        return merge_hits([hits], len(hits.counts), vector.k, larger)

    def _group_by_row(
        self, reader: SegmentReader, target: SearchTarget, vector: VectorQuery, nearest: BestRows, is_last: bool
    ) -> Hits:
        """Group the nearest elements by row.

        If rows are not in key order and more elements may follow, elements that tie with the last one are ignored: an
        unseen element with the same score may have a smaller key.
        """
        if target.may_repeat_keys and not is_last:
            is_open = (nearest.scores == nearest.scores[:, -1:]) & (nearest.rows[:, -1:] >= 0)
            nearest = BestRows(nearest.scores, np.where(is_open, -1, nearest.rows))
        hits = self._fetch_hits(reader, target, nearest)
        return merge_searched([replace(hits, groups=hits.keys)], vector)


@lru_cache(maxsize=CACHED_COUNTS_MAX)
def _full_counts(query_count: int, k: int) -> Rows:
    """Return the read-only counts of queries that all have k hits."""
    counts = np.full(query_count, k)
    counts.flags.writeable = False
    return counts


def _decisions_of(target: SearchTarget) -> tuple[object, ...]:
    """Return what determines a target's hits. Its costs may change while it is cached, and with them its kernel."""
    return target.metric, id(target.mask), target.passing, target.may_repeat_keys, target.orders_ties, target.first_k


def _plan_kernel(target: SearchTarget, request: VectorSearch) -> VectorSearchPlan:
    index = target.vector_index
    usable = index if index is not None and index.metric is target.metric else None
    return plan_search(usable, target.vectors, request, target.mask)


def _may_miss_hits(target: SearchTarget, limit: int, nearest: BestRows, hits: Hits) -> bool:
    """Return whether `hits`, made from the `nearest` rows, need a round with more rows.

    They do if duplicate keys left too few, or if rows beyond the last one may tie with it and have smaller keys.
    """
    if len(hits.counts) == 1 and len(hits.scores):  # The same test on scalars, in a tenth of the time.
        is_tied = target.orders_ties and nearest.scores.item(-1) == hits.scores.item(-1)
        return bool((is_tied or len(hits.scores) < limit) and nearest.rows.item(-1) >= 0)
    is_open = hits.counts < limit
    if target.orders_ties:
        last = np.append(hits.scores, np.nan)[np.where(hits.counts > 0, np.cumsum(hits.counts) - 1, -1)]
        is_open |= nearest.scores[:, -1] == last
    return bool((is_open & (nearest.rows[:, -1] >= 0)).any())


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
