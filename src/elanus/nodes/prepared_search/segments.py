"""Prepared searches: repeat a search of segments with new query vectors, synchronously on the event loop.

This path takes only the steps that `execute` takes for a cheap top-k search. Like `execute`, it looks up whatever may
have changed on every call: each segment's mask and index.

All searches of a request are planned before any of them runs. Each step is charged to the request's event loop time
budget, so that work that would exceed the budget never starts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple, TypeAlias

import numpy as np

from elanus.base.runtime.offload import BYTE_US, HIT_US, LoopBudget
from elanus.expr import parse_filter
from elanus.index.columns.custom_metric import column_for_metric
from elanus.index.contract import VectorIndex
from elanus.index.planner import VectorSearch, VectorSearchPlan, plan_vector_search
from elanus.model.reads import Hits, ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType, Metric
from elanus.search.execute import SegmentExecutor, SegmentSearch, row_bytes, with_range, without_hits
from elanus.search.grouping.reduce import merge_searched
from elanus.search.masks import masks_us
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment
from elanus.segment.vector_columns import query_array

PlannedSearchCall: TypeAlias = Callable[[], Hits | None]
"""A planned search, which must run before the event loop yields.

It returns None if ties or duplicate keys need more work than the time budget allows.
"""


def is_repeatable(read: ShardRead, schema: CollectionSchema) -> bool:
    """Return whether `PreparedSegmentSearch` supports the read: a plain row-level search without a TTL."""
    vector = read.vector
    if vector is None or not vector.is_plain:
        return False
    if read.corpus is not None or read.expire_before or read.expiry is not None:
        return False
    field = schema.field_by_id(vector.field_id)
    return field is not None and field.data_type is not DataType.ARRAY_OF_VECTOR


def all_hits(searches: Sequence[PlannedSearchCall], vector: VectorQuery) -> Hits | None:
    """Run one or more planned searches and merge their hits. Return None if any of them does."""
    parts: list[Hits] = []
    for search in searches:
        hits = search()
        if hits is None:
            return None
        parts.append(hits)
    return parts[0] if len(parts) == 1 else merge_searched(parts, vector)


class SegmentPlan(NamedTuple):
    """The plan for one segment and index: `search` fetches the `k` nearest rows. `cost_us` includes building hits."""

    one: SegmentSearch
    vector_index: VectorIndex | None
    k: int
    search: VectorSearchPlan
    cost_us: float


class PreparedSegmentSearch:
    """An `is_repeatable` read, prepared for the same number and type of query vectors. It references no segment."""

    def __init__(self, execution: SegmentExecutor, read: ShardRead, schema: CollectionSchema) -> None:
        vector = read.vector
        assert vector is not None
        field = schema.field_by_id(vector.field_id)
        self._data_type = DataType.NONE if field is None else field.data_type
        self._execution = execution
        self._field_ids = read.output_field_ids
        self._filter = parse_filter(read.filter, schema, read.templates, read.timezone, read.casts)
        self._vector = vector
        self._metric = Metric(vector.metric)
        self._params = with_range(vector)
        self._visibility = Visibility(0, read.partition_ids, read.dropped_partition_ids)

    def ready(
        self,
        segments: Sequence[SegmentReader],
        queries: np.ndarray,
        timestamp: int,
        loop_time: LoopBudget,
        ways: dict[int, SegmentPlan],
    ) -> PlannedSearchCall | None:
        """Plan the search of these segments at `timestamp`. Return None if it should run on a thread instead.

        `ways` caches plans by segment position. Only unmasked plans are cached, because masks are too large.
        """
        masks = self._execution.masks
        if self._filter.root is not None and not loop_time.covers(masks_us(segments, self._filter, masks)):
            return None
        queries = query_array(queries, self._data_type)
        if timestamp != self._visibility.timestamp:
            self._visibility = replace(self._visibility, timestamp=timestamp)
        searches: list[PlannedSearchCall] = []
        for place, segment in enumerate(segments):
            mask = self._execution.mask(segment, self._filter, self._visibility, self._vector.field_id)
            if mask is not None and not mask.count:
                continue
            index = segment.index(self._vector.field_id)
            way = ways.get(place) if mask is None else None
            if way is None or way.vector_index is not index:
                vectors = column_for_metric(segment.vectors(self._vector.field_id), self._metric, self._vector.params)
                one = SegmentSearch(segment, self._vector, self._metric, vectors, mask, (), None, LoopBudget())
                way = self._way(one, index, one.first_k, queries)
                if mask is None:
                    ways[place] = way
            if not loop_time.covers(way.cost_us):
                return None
            searches.append(partial(self._hits, way, queries, timestamp, loop_time))
        if not searches:
            return partial(without_hits, segments, len(queries), self._field_ids, timestamp)
        return partial(all_hits, searches, self._vector)

    def _way(self, one: SegmentSearch, index: VectorIndex | None, k: int, queries: np.ndarray) -> SegmentPlan:
        usable = index if index is not None and index.metric is self._metric else None
        search = plan_vector_search(usable, one.vectors, VectorSearch(queries, k, self._metric, self._params), one.mask)
        hit_us = 2 * HIT_US + BYTE_US * row_bytes(one.reader, self._field_ids)
        return SegmentPlan(one, index, k, search, search.cost_us + hit_us * k * len(queries))

    def _hits(self, way: SegmentPlan, queries: np.ndarray, timestamp: int, loop_time: LoopBudget) -> Hits | None:
        while True:
            nearest = way.search.run(VectorSearch(queries, way.k, self._metric, self._params))
            hits = self._execution.as_hits(way.one, nearest, self._field_ids, timestamp)
            k = way.one.next_k(way.k, nearest, hits)
            if not k:
                return hits
            way = self._way(way.one, way.vector_index, k, queries)
            if not loop_time.covers(way.cost_us):
                return None


class BoundSegmentSearch:
    """A prepared search bound to sealed segments. Releasing any of them unbinds all."""

    def __init__(self, search: PreparedSegmentSearch, segments: tuple[SealedSegment, ...]) -> None:
        self.segments = segments
        self._search = search
        self._ways: dict[int, SegmentPlan] = {}

    def let_go(self, segment: SealedSegment) -> None:
        """Drop all segment references if `segment` is one of the bound segments."""
        if segment in self.segments:
            self.segments, self._ways = (), {}

    def ready(self, queries: np.ndarray, timestamp: int, loop_time: LoopBudget) -> PlannedSearchCall | None:
        """Plan the search of the bound segments; see `PreparedSegmentSearch.ready`."""
        return self._search.ready(self.segments, queries, timestamp, loop_time, self._ways)
