"""Flush, flush state and row counts, which need both the shards' owners and the coordinator.

`FlushedCollection.timestamp` is T, the highest of the shards' flush timestamps. A shard counts as flushed once it has
sealed everything up to T, or all of its records. Example: shard A returns 100 and idle shard B returns 90; then B
accepts a write at 95. B would never reach 100 and the client would wait forever, so a lagging shard of a multi-shard
collection is flushed again, once its running flush has ended: under writes, each poll would cause a tiny segment.

Some clients poll with the flush's segment ids only, without a collection name. Growing rows have no segment id until
they are sealed, so an unfinished flush represents them by the negated collection id. Any other id belongs to a segment
that was already sealed, which stays true if it is later merged or dropped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from elanus.base.runtime.interfaces import Clock
from elanus.model.errors import CollectionNotFoundError, PartitionNotFoundError
from elanus.model.requests import (
    CollectionRequest,
    FlushedCollection,
    FlushRequest,
    FlushStateRequest,
    ListCollectionsRequest,
    PartitionRequest,
)
from elanus.model.types import SegmentStatus
from elanus.nodes.protocols.contracts import Coordinator, ShardRoute, ShardStatus
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.shard_router import ShardRouter


class Flusher:
    """Serves flush, flush state and row count requests."""

    def __init__(self, clock: Clock, coordinator: Coordinator, routes: ShardRouter) -> None:
        self._clock = clock
        self._coordinator = coordinator
        self._routes = routes

    async def flush(self, request: FlushRequest) -> tuple[FlushedCollection, ...]:
        """Ask every shard of every named collection to seal what it holds."""
        names = request.collections
        if not names:
            listed = await self._coordinator.list_collections(ListCollectionsRequest(database=request.database))
            names = tuple(one.name for one in listed)
        flushed = []
        for name, authorized_id in zip(names, request.authorized_ids or [0] * len(names), strict=True):
            target = CollectionRequest(database=request.database, collection=name, authorized_id=authorized_id)
            flushed.append(await self._routes.with_entry(target, self._flush))
        return tuple(flushed)

    async def _flush(self, entry: CollectionEntry) -> FlushedCollection:
        owners = [(self._routes.node(shard), shard.vchannel) for shard in entry.shards]
        replies = await asyncio.gather(*[node.flush(vchannel) for node, vchannel in owners])
        segments = await self._coordinator.segments(entry.collection_id)
        sealed = [segment.segment_id for segment in segments if segment.state is not SegmentStatus.GROWING]
        growing = [-entry.collection_id] if any(reply.is_sealing for reply in replies) else []
        return FlushedCollection(
            entry.name,
            (*sealed, *growing),
            max(reply.timestamp for reply in replies),
            self._clock.now_ms() // 1000,
        )

    async def flush_state(self, request: FlushStateRequest) -> bool:
        """Return whether every shard has sealed all rows up to the timestamp; without one, all requested flushes."""
        if request.collection or request.collection_id:
            return await self._routes.with_entry(request, lambda entry: self._flush_state(entry, request))
        growing = sorted({-segment_id for segment_id in request.segment_ids if segment_id < 0})
        return all([await self._flush_state_by_id(collection_id, request) for collection_id in growing])

    async def _flush_state_by_id(self, collection_id: int, request: FlushStateRequest) -> bool:
        """Like `_flush_state`, by collection id. A dropped collection counts as flushed."""
        target = CollectionRequest(collection_id=collection_id)
        try:
            return await self._routes.with_entry(target, lambda entry: self._flush_state(entry, request))
        except CollectionNotFoundError:
            return True

    async def _flush_state(self, entry: CollectionEntry, request: FlushStateRequest) -> bool:
        timestamp = request.timestamp
        statuses = await self._statuses(entry.shards)
        behind = [
            (shard, status)
            for shard, status in zip(entry.shards, statuses, strict=True)
            if not _is_flushed(status, timestamp)
        ]
        if timestamp and len(entry.shards) > 1:
            idle = [shard for shard, status in behind if not status.is_sealing]
            await asyncio.gather(*[self._routes.node(shard).flush(shard.vchannel) for shard in idle])
        is_handing_off = any(0 <= status.served_version < status.manifest_version for status in statuses)
        return not behind and not (request.includes_handoff and is_handing_off)

    async def row_count(self, request: CollectionRequest) -> int:
        """Count sealed and growing rows, without subtracting deletes."""
        return await self._routes.with_entry(request, lambda entry: self._row_count(entry, None))

    async def partition_row_count(self, request: PartitionRequest) -> int:
        """Count one partition's sealed and growing rows, without subtracting deletes."""
        return await self._routes.with_entry(request, lambda entry: self._partition_row_count(entry, request.partition))

    async def _partition_row_count(self, entry: CollectionEntry, name: str) -> int:
        if name not in entry.partitions:
            raise PartitionNotFoundError(name)
        return await self._row_count(entry, entry.partitions[name])

    async def _row_count(self, entry: CollectionEntry, partition_id: int | None) -> int:
        statuses = await self._statuses(entry.shards)
        segments = await self._coordinator.segments(entry.collection_id)
        sealed = sum(
            segment.row_count
            for segment in segments
            if segment.state is not SegmentStatus.GROWING and partition_id in (None, segment.partition_id)
        )
        growing = sum(
            count
            for status in statuses
            for partition, count in status.row_counts.items()
            if partition_id in (None, partition)
        )
        return sealed + growing

    async def _statuses(self, shards: Sequence[ShardRoute]) -> Sequence[ShardStatus]:
        owners = [(self._routes.node(shard), shard.vchannel) for shard in shards]
        return await asyncio.gather(*[node.status(vchannel) for node, vchannel in owners])


def _is_flushed(status: ShardStatus, timestamp: int) -> bool:
    if not timestamp:
        return not status.is_sealing
    return status.flushed_timestamp >= min(timestamp, status.last_timestamp)
