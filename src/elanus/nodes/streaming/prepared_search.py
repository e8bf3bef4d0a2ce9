"""A search of a shard again, with other vectors, at once: see `nodes.repeats`.

It is `delegate` for the usual case: the read is of the last applied moment, what is known of the owner is young enough,
and one query node of this process has the sealed rows, with all deletes. As nothing here waits, the whole search sees
the shard as it is at that moment, and needs no pin.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec
import numpy as np

from elanus.base.runtime.offload import LoopTime
from elanus.expr import parse_filter
from elanus.model.channel import ORIGIN
from elanus.model.reads import Hits, ShardRead
from elanus.model.segment import SegmentEntry
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.contracts import Query, SegmentRead
from elanus.nodes.protocols.prepared_search import RecentDeletes, Refusal, RepeatsSegments, SegmentRepeat
from elanus.nodes.streaming.delegator import BOUNDED_STALENESS_S, Evidence, count_segments, is_seen, visibility_of
from elanus.nodes.streaming.interim import InterimBuilds
from elanus.nodes.streaming.shard import Shard, View
from elanus.search.execute import Execution
from elanus.search.prepared import Ready, SearchAgain, all_hits


class Searchers(NamedTuple):
    """Who searches a shard: query nodes what is sealed, `execution` what grows, with the indexes of `interims`."""

    nodes: Mapping[int, Query]
    execution: Execution
    interims: InterimBuilds


class _Sealed(NamedTuple):
    """The sealed segments of which a row may be found: how many there are, how many are ruled out, and who searches
    them, if there is any."""

    searched_count: int
    ruled_out_count: int
    repeat: SegmentRepeat | None


class ShardAgain:
    """Holds as long as the shard is served from the same sealed segments, by the same schema. The shard is given anew
    each time, so that nobody holds on to one that this node has given up, nor to rows that have grown there."""

    def __init__(self, searchers: Searchers, shard: Shard, view: View, read: ShardRead, sealed: _Sealed) -> None:
        assert read.vector is not None
        self._vector = read.vector
        self._needs_evidence = read.level is ConsistencyLevel.BOUNDED
        self._ignores_growing = read.ignore_growing
        self._manifest = view.manifest
        self._locations = view.locations
        self._partition_ids = view.partition_ids
        self._schema = shard.schema
        self._dropped_count = len(shard.dropped_partitions)
        self._sealed = sealed
        self._interims = searchers.interims
        self._growing = SearchAgain(searchers.execution, read, shard.schema)

    def plan(self, shard: Shard, evidence: Evidence, queries: np.ndarray, loop_time: LoopTime) -> Ready | Refusal:
        """See `nodes.repeats.ShardRepeat`."""
        view, timestamp = shard.view, shard.last_timestamp
        if view is None or self._is_outdated(shard, view):
            return Refusal.OUTDATED
        if self._needs_evidence and evidence.is_older(BOUNDED_STALENESS_S):
            return Refusal.NOT_AT_ONCE
        searches: list[Ready] = []
        if self._sealed.repeat is not None:
            flushed = view.manifest.flushed_through
            deletes = RecentDeletes(shard.deletes, flushed, max(flushed, shard.deletes.last or ORIGIN))
            sealed = self._sealed.repeat(queries, loop_time, timestamp, deletes)
            if isinstance(sealed, Refusal):
                return sealed
            searches.append(sealed)
        readers = [] if self._ignores_growing else [one.reader() for one in view.growing if one.row_count]
        if readers or not searches:
            is_due = self._interims.are_due(readers, self._vector)
            growing = None if is_due else self._growing.ready(readers, queries, timestamp, loop_time, {})
            if growing is None:
                return Refusal.NOT_AT_ONCE
            searches.append(growing)
        return partial(self._hits, searches)

    def _is_outdated(self, shard: Shard, view: View) -> bool:
        return (
            view.manifest is not self._manifest
            or view.locations is not self._locations
            or view.partition_ids is not self._partition_ids
            or shard.dropped
            or shard.schema is not self._schema
            or len(shard.dropped_partitions) != self._dropped_count
        )

    def _hits(self, searches: Sequence[Ready]) -> Hits | None:
        hits = all_hits(searches, self._vector)
        if hits is not None:
            count_segments(self._sealed.searched_count, self._sealed.ruled_out_count)
        return hits


def shard_again(searchers: Searchers, shard: Shard, read: ShardRead) -> ShardAgain | None:
    """What answers the read again; None where it can't take the short way now."""
    view = shard.view
    if view is None or shard.dropped or read.schema_version != shard.schema.version:
        return None
    visibility = visibility_of(shard, view, read, shard.last_timestamp)
    needed = view.ranges.needed(parse_filter(read.filter, shard.schema, read.templates, read.timezone, read.casts))
    if any(entry.timestamp_min > visibility.timestamp for entry in needed):
        return None  # Soon it will be seen.
    narrowed = msgspec.structs.replace(
        read, partition_ids=visibility.partition_ids, dropped_partition_ids=visibility.dropped_partitions
    )
    seen = [entry for entry in needed if is_seen(entry, visibility)]
    repeat = _segments_again(searchers.nodes, view, seen, narrowed) if seen else None
    if seen and repeat is None:
        return None
    sealed = _Sealed(len(seen), len(view.manifest.segments) - len(needed), repeat)
    return ShardAgain(searchers, shard, view, narrowed, sealed)


def _segments_again(
    nodes: Mapping[int, Query], view: View, entries: Sequence[SegmentEntry], read: ShardRead
) -> SegmentRepeat | None:
    """The repeat of the query node that has them all; None where there is no such one in this process."""
    if len(entries) > 1 and any(entry.regions for entry in entries):
        return None  # Which of them are opened depends on the vector: see `search.nearness`.
    places = {view.locations[entry.segment_id] for entry in entries}
    node_id, *others = places.pop()
    node = nodes.get(node_id)
    if places or others or not isinstance(node, RepeatsSegments):
        return None
    segment_ids = tuple(entry.segment_id for entry in entries)
    return node.repeat(
        SegmentRead(segment_ids=segment_ids, deletes_through=ORIGIN, read=read, schema_version=read.schema_version)
    )
