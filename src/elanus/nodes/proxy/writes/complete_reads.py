"""The reads that writes depend on. A row that one misses would count as absent, so it is complete or it fails."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from elanus.base.runtime.interfaces import Clock
from elanus.model.errors import PartitionNotFoundError, ShardLoadingError
from elanus.model.reads import QueryResult, ShardRead
from elanus.model.requests import CollectionRequest
from elanus.nodes.protocols.contracts import ShardRoute
from elanus.nodes.proxy.collection_info import AdmittedEntry
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.shard_router import MOVED, ShardRouter


class CompleteReader:
    """Queries the unexpired rows of all of a read's partitions."""

    def __init__(self, clock: Clock, routes: ShardRouter, reader: Reader) -> None:
        self._clock = clock
        self.routes = routes
        self.compute = reader.compute
        self._reader = reader

    async def query(
        self,
        request: CollectionRequest,
        entry: AdmittedEntry,
        read: ShardRead,
        action: str,
        shards_of: Callable[[AdmittedEntry], Sequence[ShardRoute]] = lambda entry: entry.shards,
    ) -> Sequence[QueryResult]:
        """Return each shard's result, retrying while shards move. Raises PartitionNotLoadedError for `action`."""
        now_ms = self._clock.now_ms()
        read = replace(
            read,
            schema_version=entry.schema.version,
            required_partition_ids=read.partition_ids,
            timezone=entry.timezone,
            casts=entry.casts,
            expire_before=entry.expire_before(now_ms),
            expiry=entry.expiry(now_ms),
        )
        if entry.pin is not None:
            read = replace(read, retained_from=entry.pin.retained_from)
        retries = self.routes.retries()
        while True:
            entry.require_partitions(read.partition_ids, action)
            try:
                return await self._reader.query_shards(shards_of(entry), read)
            except ShardLoadingError:
                pass  # The shard has waited already. The client's deadline ends this loop.
            except MOVED:
                if not await retries.pause():
                    raise
            entry = await self.routes.refresh(request, entry)
            if dropped_ids := set(read.partition_ids or ()).difference(entry.partitions.values()):
                raise PartitionNotFoundError(min(dropped_ids))
