"""Prepared reads of a shard (see `contract`).

This is the fast path of `delegator` for the common case: the read is at the last applied timestamp, and one in-process
query node has the sealed segments with all deletes. Planning and running do not await, so the read sees a consistent
shard without pinning a view.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from elanus.expr import parse_filter
from elanus.model.channel import ORIGIN, pchannel_of
from elanus.model.reads import ShardRead
from elanus.model.segment import SegmentEntry
from elanus.model.types import ConsistencyLevel
from elanus.nodes.prepared_search.contract import (
    RecentDeletes,
    Refusal,
    SealedSearchPlanner,
    SegmentSearchPreparer,
    prepares_reads,
)
from elanus.nodes.prepared_search.segments import ReadRun, prepare_segment_read
from elanus.nodes.protocols.contracts import Query, SegmentRead
from elanus.nodes.streaming.delegator import BOUNDED_STALENESS_S, count_segments, is_seen, visibility_of
from elanus.nodes.streaming.interim import InterimBuilds
from elanus.nodes.streaming.open_channel import OpenChannels
from elanus.nodes.streaming.shard import Shard, View
from elanus.search.execute import SegmentExecutor

_BOUNDED: Final = ConsistencyLevel.BOUNDED


class Searchers(NamedTuple):
    """What serves a node's reads: its `channels`, query `nodes` for sealed segments, and `execution` with `interims`
    for growing ones."""

    channels: OpenChannels
    nodes: Mapping[int, Query]
    execution: SegmentExecutor
    interims: InterimBuilds


class _Sealed(NamedTuple):
    """The counts of searched and pruned sealed segments, and their prepared read if any is searched."""

    searched_count: int
    ruled_out_count: int
    repeat: SealedSearchPlanner | None


class ShardReadPlan:
    """Implements `contract.PreparedShardRead`. It is valid while the sealed segments and the schema are unchanged.

    The shard is looked up on each call, so that this never keeps a released shard or its growing rows alive.
    """

    def __init__(self, searchers: Searchers, shard: Shard, view: View, read: ShardRead, sealed: _Sealed) -> None:
        self._channels = searchers.channels
        self._vchannel, self._pchannel = read.vchannel, pchannel_of(read.vchannel)
        self._vector = read.vector
        self._ignores_growing = read.ignore_growing
        self._manifest = view.manifest
        self._locations = view.locations
        self._partition_ids = view.partition_ids
        self._schema = shard.schema
        self._dropped_count = len(shard.dropped_partitions)
        self._sealed = sealed
        self._interims = searchers.interims
        self._growing = prepare_segment_read(searchers.execution, read, shard.schema)

    async def confirm(self) -> None:
        await self._channels.of_shard(self._vchannel).delegator.confirm_newest()

    def plan(self, run: ReadRun, level: ConsistencyLevel, guarantee_timestamp: int) -> Refusal | None:
        owned = self._channels.get(self._pchannel)
        shard = None if owned is None else owned.channel.shards.get(self._vchannel)
        if owned is None or shard is None or (view := shard.view) is None or self._is_outdated(shard, view):
            return Refusal.OUTDATED
        timestamp = shard.last_timestamp
        if guarantee_timestamp > timestamp or (level is _BOUNDED and owned.term_check.is_older(BOUNDED_STALENESS_S)):
            return Refusal.NOT_AT_ONCE
        planned = len(run.parts)
        if self._sealed.repeat is not None:
            flushed = view.manifest.flushed_through
            deletes = RecentDeletes(shard.deletes, flushed, max(flushed, shard.deletes.last or ORIGIN))
            if (refusal := self._sealed.repeat(run, timestamp, deletes)) is not None:
                return refusal
        if not self._ignores_growing and (readers := [one.reader() for one in view.growing if one.row_count]):
            is_due = self._vector is not None and self._interims.are_due(readers, self._vector)
            if is_due or not self._growing.plan(run, readers, timestamp, None):
                return Refusal.NOT_AT_ONCE
        if len(run.parts) == planned:
            nothing = self._growing.nothing(run, timestamp)
            run.parts.append(lambda: nothing)
        run.afterwards.append(self._count)
        return None

    def _count(self) -> None:
        count_segments(self._sealed.searched_count, self._sealed.ruled_out_count)

    def _is_outdated(self, shard: Shard, view: View) -> bool:
        return (
            view.manifest is not self._manifest
            or view.locations is not self._locations
            or view.partition_ids is not self._partition_ids
            or shard.dropped
            or shard.schema is not self._schema
            or len(shard.dropped_partitions) != self._dropped_count
        )


def prepare_shard_read(searchers: Searchers, read: ShardRead) -> ShardReadPlan | None:
    """Prepare a read of a shard, or return None if it must take the general path for now."""
    owned = searchers.channels.get(pchannel_of(read.vchannel))
    shard = None if owned is None else owned.channel.shards.get(read.vchannel)
    if shard is None or (view := shard.view) is None or shard.dropped or read.schema_version != shard.schema.version:
        return None
    visibility = visibility_of(shard, view, read, shard.last_timestamp)
    needed = view.ranges.needed(parse_filter(read.filter, shard.schema, read.templates, read.timezone, read.casts))
    if any(entry.timestamp_min > visibility.timestamp for entry in needed):
        return None  # A segment is about to become visible.
    narrowed = msgspec.structs.replace(
        read, partition_ids=visibility.partition_ids, dropped_partition_ids=visibility.dropped_partitions
    )
    seen = [entry for entry in needed if is_seen(entry, visibility)]
    repeat = _prepare_sealed(searchers.nodes, view, seen, narrowed) if seen else None
    if seen and repeat is None:
        return None
    sealed = _Sealed(len(seen), len(view.manifest.segments) - len(needed), repeat)
    return ShardReadPlan(searchers, shard, view, narrowed, sealed)


def _prepare_sealed(
    nodes: Mapping[int, Query], view: View, entries: Sequence[SegmentEntry], read: ShardRead
) -> SealedSearchPlanner | None:
    """Prepare the read on the one in-process query node that has all these segments, or return None."""
    if read.vector is not None and len(entries) > 1 and any(entry.regions for entry in entries):
        return None  # Pruning depends on the query vector: see `search.vector_pruning`.
    node_sets = {view.locations[entry.segment_id] for entry in entries}
    node_id, *others = node_sets.pop()
    node = nodes.get(node_id)
    if node_sets or others or not prepares_reads(node):
        return None
    segment_ids = tuple(entry.segment_id for entry in entries)
    preparer: SegmentSearchPreparer = node
    return preparer.repeat(
        SegmentRead(segment_ids=segment_ids, deletes_through=ORIGIN, read=read, schema_version=read.schema_version)
    )
