"""Prepared reads of segments, which run synchronously on the event loop.

They take only the steps that `search.execute` takes for a cheap top-k search or a small query. Like it, they look up
whatever may have changed on every call: each segment's mask and index.

All parts of a request are planned before any of them runs. Each step is charged to the request's event loop time
budget, so that work that would exceed the budget never starts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np

from elanus.base.runtime.offload import BYTE_US, HIT_US, LoopBudget
from elanus.expr import named_values, parse_filter
from elanus.index.columns.custom_metric import column_for_metric
from elanus.index.contract import RowMask, VectorIndex
from elanus.index.effort import plan_search
from elanus.index.planner import VectorSearch, VectorSearchPlan
from elanus.model.reads import Hits, QueryResult, ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType, Metric
from elanus.search.execute import (
    SegmentExecutor,
    SegmentSearch,
    result_cost_us,
    row_bytes,
    segment_result,
    with_range,
    without_hits,
)
from elanus.search.grouping.reduce import merge_searched
from elanus.search.key_order_scan import scans_in_key_order
from elanus.search.masks import masks_us, matching_rows, rows_with_keys
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment
from elanus.segment.vector_columns import query_array

LOOKUP_US: Final = 5.0
"""Cost of looking for rows in one segment, apart from the keys."""

PlannedSearchCall: TypeAlias = Callable[[], Any]
"""A planned part of a read, which must run before the event loop yields, and returns `Hits` or a `QueryResult`.

It returns None if ties or duplicate keys need more work than the time budget allows.
"""


class ReadRun:
    """One run of a prepared read: its argument, its time budget, and the parts planned so far.

    `argument` is `VectorQuery.queries` for a search. For a query it is the primary keys, or None to use the filter.
    `read` has the TTL as of the run's start.
    """

    __slots__ = ("afterwards", "argument", "loop_time", "parts", "read")

    def __init__(self, read: ShardRead, argument: Any, loop_time: LoopBudget) -> None:
        self.read = read
        self.argument = argument
        self.loop_time = loop_time
        self.parts: list[PlannedSearchCall] = []
        self.afterwards: list[Callable[[], None]] = []
        """What the nodes record once all parts have run."""

    def results(self) -> list[Any] | None:
        """Run the parts and return their results, or None if one of them has none."""
        results = []
        for part in self.parts:
            if (result := part()) is None:
                return None
            results.append(result)
        for record in self.afterwards:
            record()
        return results


def is_repeatable(read: ShardRead, schema: CollectionSchema) -> bool:
    """Return whether the read can be prepared: a plain row-level search, or a query of rows in key order."""
    if read.at_timestamp:
        return False
    vector = read.vector
    if vector is None:
        filter_ = parse_filter(read.filter, schema, read.templates, read.timezone, read.casts)
        is_plain = not read.count_only and not read.order and read.aggregation is None
        # A read without a filter gets keys as its argument.
        scans = bool(read.filter) and scans_in_key_order(read, filter_)
        return is_plain and not scans and filter_.sample is None and filter_.elements is None
    field = schema.field_by_id(vector.field_id)
    is_plain = vector.is_plain and not vector.refusal and read.corpus is None
    return is_plain and field is not None and field.data_type is not DataType.ARRAY_OF_VECTOR


def all_hits(run: ReadRun, vector: VectorQuery) -> Hits | None:
    """Run a search's parts and merge their hits. Return None if one of them has none."""
    parts = run.results()
    if parts is None:
        return None
    hits: Hits = parts[0] if len(parts) == 1 else merge_searched(parts, vector)
    return hits


class SegmentPlan(NamedTuple):
    """The plan for one segment and index: `search` fetches the `k` nearest rows. `cost_us` includes building hits."""

    one: SegmentSearch
    vector_index: VectorIndex | None
    k: int
    search: VectorSearchPlan
    cost_us: float


class PreparedSegmentRead:
    """An `is_repeatable` read of segments. It references no segment."""

    def __init__(self, execution: SegmentExecutor, read: ShardRead, schema: CollectionSchema) -> None:
        self._execution = execution
        self._read = read
        self._schema = schema
        self._filter = parse_filter(read.filter, schema, read.templates, read.timezone, read.casts)
        self._visibility = Visibility(0, read.partition_ids, read.dropped_partition_ids)

    def plan(
        self, run: ReadRun, segments: Sequence[SegmentReader], timestamp: int, plans: dict[object, Any] | None
    ) -> bool:
        """Add the parts that read these segments at `timestamp`. Return False if they should run on a thread instead.

        `plans` is a cache for these very segments, or None if they change.
        """
        raise NotImplementedError

    def nothing(self, run: ReadRun, timestamp: int) -> Hits | QueryResult:
        """Return the result of a run that has no part."""
        raise NotImplementedError

    def _visible(self, run: ReadRun, timestamp: int) -> Visibility:
        known, expire_before, expiry = self._visibility, run.read.expire_before, run.read.expiry
        if timestamp != known.timestamp or expire_before != known.expire_before or expiry is not known.expiry:
            partitions = known.partition_ids, known.dropped_partitions
            self._visibility = Visibility(timestamp, *partitions, expire_before, expiry)
        return self._visibility


class PreparedSegmentSearch(PreparedSegmentRead):
    """A search, prepared for the same number and type of query vectors."""

    def __init__(self, execution: SegmentExecutor, read: ShardRead, schema: CollectionSchema) -> None:
        super().__init__(execution, read, schema)
        vector = read.vector
        assert vector is not None
        field = schema.field_by_id(vector.field_id)
        self._data_type = DataType.NONE if field is None else field.data_type
        self._vector = vector
        self._metric = Metric(vector.metric)
        self._params = with_range(vector)

    def plan(
        self, run: ReadRun, segments: Sequence[SegmentReader], timestamp: int, plans: dict[object, Any] | None
    ) -> bool:
        execution, filter_, field_id, loop_time = self._execution, self._filter, self._vector.field_id, run.loop_time
        if filter_.root is not None and not loop_time.covers(masks_us(segments, filter_, execution.masks)):
            return False
        queries, visibility = query_array(run.argument, self._data_type), self._visible(run, timestamp)
        for position, segment in enumerate(segments):
            mask = execution.mask(segment, filter_, visibility, field_id)
            if mask is not None and not mask.count:
                continue
            # A plan references its mask, so it is cached where it is evicted with the mask.
            cache, key = (plans, position) if mask is None else (execution.masks.plans_of(mask), self)
            index, plan = segment.index(field_id), None if cache is None else cache.get(key)
            if plan is None or plan.vector_index is not index:
                plan = self._first_plan(segment, mask, index, queries)
                if cache is not None:
                    cache[key] = plan
            if not loop_time.covers(plan.cost_us):
                return False
            run.parts.append(partial(self._hits, plan, queries, timestamp, loop_time))
        return True

    def nothing(self, run: ReadRun, timestamp: int) -> Hits:
        return without_hits((), len(run.argument), (), timestamp)

    def _first_plan(
        self, segment: SegmentReader, mask: RowMask | None, index: VectorIndex | None, queries: np.ndarray
    ) -> SegmentPlan:
        vectors = column_for_metric(segment.vectors(self._vector.field_id), self._metric, self._vector.params)
        one = SegmentSearch(segment, self._vector, self._metric, vectors, mask, (), None, LoopBudget())
        return self._plan(one, index, one.first_k, queries)

    def _plan(self, one: SegmentSearch, index: VectorIndex | None, k: int, queries: np.ndarray) -> SegmentPlan:
        usable = index if index is not None and index.metric is self._metric else None
        search = plan_search(usable, one.vectors, VectorSearch(queries, k, self._metric, self._params), one.mask)
        hit_us = 2 * HIT_US + BYTE_US * row_bytes(one.reader, self._read.output_field_ids)
        return SegmentPlan(one, index, k, search, search.cost_us + hit_us * k * len(queries))

    def _hits(self, plan: SegmentPlan, queries: np.ndarray, timestamp: int, loop_time: LoopBudget) -> Hits | None:
        while True:
            one, index, k, search, _ = plan
            nearest = search.run(VectorSearch(queries, k, self._metric, self._params))
            hits = self._execution.as_hits(one, nearest, self._read.output_field_ids, timestamp)
            k = one.next_k(k, nearest, hits)
            if not k:
                return hits
            plan = self._plan(one, index, k, queries)
            if not loop_time.covers(plan.cost_us):
                return None


class PreparedSegmentQuery(PreparedSegmentRead):
    """A query for the rows that match the filter, or that have the run's keys."""

    def __init__(self, execution: SegmentExecutor, read: ShardRead, schema: CollectionSchema) -> None:
        super().__init__(execution, read, schema)
        self._listed = named_values(self._filter, schema.primary.field_id)

    def plan(
        self, run: ReadRun, segments: Sequence[SegmentReader], timestamp: int, plans: dict[object, Any] | None
    ) -> bool:
        keys, filter_, masking, loop_time = run.argument, self._filter, self._execution.masking, run.loop_time
        listed = self._listed if keys is None else keys
        if listed is None:
            cost_us = LOOKUP_US * len(segments) + masks_us(segments, filter_, masking.cache)
        else:
            cost_us = (LOOKUP_US + HIT_US * len(listed)) * len(segments)
        if not loop_time.covers(cost_us):
            return False
        visibility = self._visible(run, timestamp)
        for segment in segments:
            if keys is None:
                rows = matching_rows(segment, filter_, visibility, self._schema, masking)
            else:
                rows = rows_with_keys(segment, keys, visibility, masking.cache)
            if len(rows):
                if not loop_time.covers(result_cost_us(segment, len(rows), self._read)):
                    return False
                run.parts.append(partial(segment_result, segment, rows, self._read, filter_, timestamp))
        return True

    def nothing(self, run: ReadRun, timestamp: int) -> QueryResult:
        return QueryResult(row_count=0, read_timestamp=timestamp)


def prepare_segment_read(execution: SegmentExecutor, read: ShardRead, schema: CollectionSchema) -> PreparedSegmentRead:
    """Prepare an `is_repeatable` search or query."""
    return (PreparedSegmentQuery if read.vector is None else PreparedSegmentSearch)(execution, read, schema)


class BoundSegmentRead:
    """A prepared read bound to sealed segments. Releasing any of them unbinds all."""

    def __init__(self, read: PreparedSegmentRead, segments: tuple[SealedSegment, ...]) -> None:
        self.read = read
        self.segments = segments
        self.plans: dict[object, Any] = {}

    def release_segment(self, segment: SealedSegment) -> None:
        """Drop all segment references if `segment` is one of the bound segments."""
        if segment in self.segments:
            self.segments, self.plans = (), {}
