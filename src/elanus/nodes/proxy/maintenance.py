"""Serves flushes and statistics about a collection's segments."""

from __future__ import annotations

from elanus.model.requests import (
    CollectionRequest,
    FlushedCollection,
    FlushRequest,
    FlushStateRequest,
    PartitionRequest,
    SegmentInfo,
)
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.ddl.names import (
    check_collection,
    check_collection_name,
    resolve_database,
)
from elanus.nodes.proxy.writes.flush import Flusher


class Maintenance:
    """The calls that seal and count segments."""

    def __init__(self, coordinator: Coordinator, cache: CollectionCache, flusher: Flusher) -> None:
        self._coordinator = coordinator
        self._cache = cache
        self._flusher = flusher

    async def flush(self, request: FlushRequest) -> tuple[FlushedCollection, ...]:
        for name in request.collections:
            check_collection_name(name)
        return await self._flusher.flush(resolve_database(request))

    async def flush_state(self, request: FlushStateRequest) -> bool:
        check_collection(request, names_one=False)
        return await self._flusher.flush_state(request)

    async def collection_row_count(self, request: CollectionRequest) -> int:
        check_collection(request)
        return await self._flusher.row_count(request)

    async def partition_row_count(self, request: PartitionRequest) -> int:
        check_collection(request)
        return await self._flusher.partition_row_count(request)

    async def list_segments(self, request: CollectionRequest) -> tuple[SegmentInfo, ...]:
        if not request.collection_id:
            check_collection_name(request.collection)
        entry = await self._cache.get(request)
        return await self._coordinator.segments(entry.collection_id)
