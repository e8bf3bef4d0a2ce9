"""Prepared searches of a shard (see `protocols.prepared_search`).

This is the fast path of `delegator` for the common case: the read is at the last applied timestamp, the term check is
recent enough, and one in-process query node has the sealed segments with all deletes. Nothing here awaits, so the
search sees a consistent shard without pinning a view.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec
import numpy as np

from elanus.base.runtime.offload import LoopBudget
from elanus.expr import parse_filter
from elanus.model.channel import ORIGIN
from elanus.model.reads import Hits, ShardRead
from elanus.model.segment import SegmentEntry
from elanus.model.types import ConsistencyLevel
from elanus.nodes.prepared_search.contract import RecentDeletes, Refusal, SealedSearchPlanner, SegmentSearchPreparer
from elanus.nodes.prepared_search.segments import PlannedSearchCall, PreparedSegmentSearch, all_hits
from elanus.nodes.protocols.contracts import Query, SegmentRead
from elanus.nodes.streaming.delegator import BOUNDED_STALENESS_S, TermCheck, count_segments, is_seen, visibility_of
from elanus.nodes.streaming.interim import InterimBuilds
from elanus.nodes.streaming.shard import Shard, View
from elanus.search.execute import SegmentExecutor


class Searchers(NamedTuple):
    """A shard's searchers: query `nodes` for sealed segments, and `execution` with `interims` for growing ones."""

    nodes: Mapping[int, Query]
    execution: SegmentExecutor
    interims: InterimBuilds


class _Sealed(NamedTuple):
    """The counts of searched and pruned sealed segments, and their prepared search if any is searched."""

    searched_count: int
    ruled_out_count: int
    repeat: SealedSearchPlanner | None


class ShardSearchPlan:
    """A shard's prepared search, valid while the sealed segments and the schema are unchanged.

    The shard is passed on each call, so that this never keeps a released shard or its growing rows alive.
    """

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
        self._growing = PreparedSegmentSearch(searchers.execution, read, shard.schema)

    def plan(
        self, shard: Shard, evidence: TermCheck, queries: np.ndarray, loop_time: LoopBudget
    ) -> PlannedSearchCall | Refusal:
        """See `protocols.prepared_search.PreparedShardSearch`."""
        view, timestamp = shard.view, shard.last_timestamp
        if view is None or self._is_outdated(shard, view):
            return Refusal.OUTDATED
        if self._needs_evidence and evidence.is_older(BOUNDED_STALENESS_S):
            return Refusal.NOT_AT_ONCE
        searches: list[PlannedSearchCall] = []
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

    def _hits(self, searches: Sequence[PlannedSearchCall]) -> Hits | None:
        hits = all_hits(searches, self._vector)
        if hits is not None:
            count_segments(self._sealed.searched_count, self._sealed.ruled_out_count)
        return hits


def prepare_shard_search(searchers: Searchers, shard: Shard, read: ShardRead) -> ShardSearchPlan | None:
    """Prepare a search of the shard, or return None if it must take the general path for now."""
    view = shard.view
    if view is None or shard.dropped or read.schema_version != shard.schema.version:
        return None
    visibility = visibility_of(shard, view, read, shard.last_timestamp)
    needed = view.ranges.needed(parse_filter(read.filter, shard.schema, read.templates, read.timezone, read.casts))
    if any(entry.timestamp_min > visibility.timestamp for entry in needed):
        return None  # A segment is about to become visible.
    narrowed = msgspec.structs.replace(
        read, partition_ids=visibility.partition_ids, dropped_partition_ids=visibility.dropped_partitions
    )
    seen = [entry for entry in needed if is_seen(entry, visibility)]
    repeat = _prepare_segment_search(searchers.nodes, view, seen, narrowed) if seen else None
    if seen and repeat is None:
        return None
    sealed = _Sealed(len(seen), len(view.manifest.segments) - len(needed), repeat)
    return ShardSearchPlan(searchers, shard, view, narrowed, sealed)


def _prepare_segment_search(
    nodes: Mapping[int, Query], view: View, entries: Sequence[SegmentEntry], read: ShardRead
) -> SealedSearchPlanner | None:
    """Prepare the search on the one in-process query node that has all these segments, or return None."""
    if len(entries) > 1 and any(entry.regions for entry in entries):
        return None  # Pruning depends on the query vector: see `search.vector_pruning`.
    places = {view.locations[entry.segment_id] for entry in entries}
    node_id, *others = places.pop()
    node = nodes.get(node_id)
    if places or others or not isinstance(node, SegmentSearchPreparer):
        return None
    segment_ids = tuple(entry.segment_id for entry in entries)
    return node.repeat(
        SegmentRead(segment_ids=segment_ids, deletes_through=ORIGIN, read=read, schema_version=read.schema_version)
    )
