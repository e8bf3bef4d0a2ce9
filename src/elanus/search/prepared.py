"""A search of segments again, with other vectors, at once.

It takes the steps of `execute` that a light search for the best rows takes, and no others. What may have changed since
is asked for each time, as there: the mask and the index of a segment.

A search is planned first, and made when all others are planned, too, that belong to the same request. Each step counts
against the time that the event loop has left for that request, so that what takes too long is not begun.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple, TypeAlias

import numpy as np

from elanus.base.runtime.offload import BYTE_US, HIT_US, LoopTime
from elanus.expr import parse_filter
from elanus.index.columns.custom_metric import as_compared
from elanus.index.contract import VectorIndex
from elanus.index.planner import Planned, VectorSearch, planned
from elanus.model.reads import Hits, ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType, Metric
from elanus.search.execute import Execution, SegmentSearch, row_bytes, with_range, without_hits
from elanus.search.grouping.reduce import merge_searched
from elanus.search.masks import masks_us
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment
from elanus.segment.vector_columns import query_array

Ready: TypeAlias = Callable[[], Hits | None]
"""A search that is planned, to be made before anything else happens. None where equal scores or repeated keys turn out
to ask for more than there is time for."""


def is_repeatable(read: ShardRead, schema: CollectionSchema) -> bool:
    """Whether `SearchAgain` can make the search: for rows, whose time to live never ends."""
    vector = read.vector
    if vector is None or not vector.is_plain:
        return False
    if read.corpus is not None or read.expire_before or read.expiry is not None:
        return False
    field = schema.field_by_id(vector.field_id)
    return field is not None and field.data_type is not DataType.ARRAY_OF_VECTOR


def all_hits(searches: Sequence[Ready], vector: VectorQuery) -> Hits | None:
    """The hits of these searches, at least one, as one; None where one of them ends without."""
    parts: list[Hits] = []
    for search in searches:
        hits = search()
        if hits is None:
            return None
        parts.append(hits)
    return parts[0] if len(parts) == 1 else merge_searched(parts, vector)


class Way(NamedTuple):
    """How one segment is searched by this index: a look at the `k` nearest rows by `search`, which takes `cost_us` with
    what is made of them."""

    one: SegmentSearch
    vector_index: VectorIndex | None
    k: int
    search: Planned
    cost_us: float


class SearchAgain:
    """A read that `is_repeatable`, by as many other vectors of the same type. It holds on to no segment."""

    def __init__(self, execution: Execution, read: ShardRead, schema: CollectionSchema) -> None:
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
        loop_time: LoopTime,
        ways: dict[int, Way],
    ) -> Ready | None:
        """The search of these segments at that moment; None where a thread had better make it.

        `ways`: how they were searched before, by their places. Where all rows pass, that is kept there; masks are too
        large for it."""
        masks = self._execution.masks
        if self._filter.root is not None and not loop_time.covers(masks_us(segments, self._filter, masks)):
            return None
        queries = query_array(queries, self._data_type)
        if timestamp != self._visibility.timestamp:
            self._visibility = replace(self._visibility, timestamp=timestamp)
        searches: list[Ready] = []
        for place, segment in enumerate(segments):
            mask = self._execution.mask(segment, self._filter, self._visibility, self._vector.field_id)
            if mask is not None and not mask.count:
                continue
            index = segment.index(self._vector.field_id)
            way = ways.get(place) if mask is None else None
            if way is None or way.vector_index is not index:
                vectors = as_compared(segment.vectors(self._vector.field_id), self._metric, self._vector.params)
                one = SegmentSearch(segment, self._vector, self._metric, vectors, mask, (), None, LoopTime())
                way = self._way(one, index, one.first_k, queries)
                if mask is None:
                    ways[place] = way
            if not loop_time.covers(way.cost_us):
                return None
            searches.append(partial(self._hits, way, queries, timestamp, loop_time))
        if not searches:
            return partial(without_hits, segments, len(queries), self._field_ids, timestamp)
        return partial(all_hits, searches, self._vector)

    def _way(self, one: SegmentSearch, index: VectorIndex | None, k: int, queries: np.ndarray) -> Way:
        usable = index if index is not None and index.metric is self._metric else None
        search = planned(usable, one.vectors, VectorSearch(queries, k, self._metric, self._params), one.mask)
        hit_us = 2 * HIT_US + BYTE_US * row_bytes(one.reader, self._field_ids)
        return Way(one, index, k, search, search.cost_us + hit_us * k * len(queries))

    def _hits(self, way: Way, queries: np.ndarray, timestamp: int, loop_time: LoopTime) -> Hits | None:
        while True:
            nearest = way.search.run(VectorSearch(queries, way.k, self._metric, self._params))
            hits = self._execution.as_hits(way.one, nearest, self._field_ids, timestamp)
            k = way.one.next_k(way.k, nearest, hits)
            if not k:
                return hits
            way = self._way(way.one, way.vector_index, k, queries)
            if not loop_time.covers(way.cost_us):
                return None


class SegmentsAgain:
    """The same of these sealed segments; of none any more when one of them was let go."""

    def __init__(self, search: SearchAgain, segments: tuple[SealedSegment, ...]) -> None:
        self.segments = segments
        self._search = search
        self._ways: dict[int, Way] = {}

    def let_go(self, segment: SealedSegment) -> None:
        """Hold on to nothing any more, if this is one of the segments."""
        if segment in self.segments:
            self.segments, self._ways = (), {}

    def ready(self, queries: np.ndarray, timestamp: int, loop_time: LoopTime) -> Ready | None:
        """See `SearchAgain.ready`."""
        return self._search.ready(self.segments, queries, timestamp, loop_time, self._ways)
