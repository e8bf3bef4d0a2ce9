"""Which partitions take no more rows because a disk quota is reached.

What counts are the files of sealed segments, as the newest manifests list them: no indexes, no rows that still grow,
and nothing that was dropped. Proxies learn it from the description of a collection, and are told to ask for a new one
when a quota is reached or there is room again. What is written meanwhile may be above the quota.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

from elanus.base.runtime.periodic import Loop, Pace
from elanus.meta.records import Collection, CollectionState
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.quotas.rates import QuotaLevel
from elanus.quotas.storage import StorageQuotas, StoredSize, is_full, quotas_of

LOOK_S: Final = 3.0
"""Shortest time between two looks."""
EVERYTHING: Final = 0


class DiskQuotas:
    """`quotas`: those of the settings. `invalidate` has the proxies forget what they know of a collection."""

    def __init__(
        self,
        context: CoordinatorContext,
        catalog: Catalog,
        placement: Placement,
        quotas: StorageQuotas,
        invalidate: Callable[[int], Awaitable[None]],
    ) -> None:
        self._clock = context.runtime.clock
        self._catalog = catalog
        self._placement = placement
        self._quotas = quotas
        self._invalidate = invalidate
        self._loop = Loop(context.runtime, "disk quotas", self._look, Pace(), context.events)
        self._changed: set[int] = set()
        self._stored: dict[int, tuple[int, Counter[int]]] = {}
        """By collection: its database, and bytes by partition."""
        self._databases: Counter[int] = Counter()
        """Bytes by database."""

    def start(self) -> None:
        """Look whenever something has changed."""
        self._loop.start()

    def mark(self, collection_id: int) -> None:
        """The collection's segments may have changed."""
        self._changed.add(collection_id)
        self._loop.wake()

    def full_partition_ids(self, collection: Collection) -> tuple[int, ...]:
        """The partitions of the collection that take no more rows."""
        properties = self._catalog.database_properties(collection.database_id)
        quotas = quotas_of(self._quotas, properties, collection.properties)
        if not quotas:
            return ()
        _, stored = self._stored.get(collection.collection_id, (0, Counter[int]()))
        whole = {**self._above(collection.database_id), QuotaLevel.COLLECTION: stored.total()}
        is_whole = is_full(whole, quotas)
        ids = (partition.partition_id for partition in collection.partitions)
        return tuple(one for one in ids if is_whole or is_full({QuotaLevel.PARTITION: stored[one]}, quotas))

    def _above(self, database_id: int) -> dict[QuotaLevel, int]:
        """What is stored in the database, and in all."""
        return {QuotaLevel.CLUSTER: self._databases.total(), QuotaLevel.DATABASE: self._databases[database_id]}

    def sizes(self) -> tuple[StoredSize, ...]:
        """What is stored of each collection."""
        known = self._catalog.collections
        return tuple(
            StoredSize(
                self._catalog.database_name(database_id), known[collection_id].record.name, collection_id, dict(stored)
            )
            for collection_id, (database_id, stored) in sorted(self._stored.items())
            if collection_id in known
        )

    def full_databases(self) -> set[int]:
        """The databases that take no more rows at all."""
        records = [one.record for one in self._catalog.databases.values()]
        return {
            one.database_id
            for one in records
            if is_full(self._above(one.database_id), quotas_of(self._quotas, one.properties, {}))
        }

    async def _look(self) -> None:
        """Measure what has changed, tell the proxies what comes of it, and rest."""
        changed, self._changed = sorted(self._changed), set()
        before = self.full_databases(), [self._full_now(one) for one in changed]
        for collection_id in changed:
            self._measure(collection_id)
        after = self.full_databases(), [self._full_now(one) for one in changed]
        if before[0] != after[0]:
            await self._invalidate(EVERYTHING)
        else:
            for collection_id, old, new in zip(changed, before[1], after[1], strict=True):
                if old != new:
                    await self._invalidate(collection_id)
        await self._clock.sleep(LOOK_S)

    def _full_now(self, collection_id: int) -> tuple[int, ...]:
        known = self._catalog.collections.get(collection_id)
        return () if known is None else self.full_partition_ids(known.record)

    def _measure(self, collection_id: int) -> None:
        home, old = self._stored.pop(collection_id, (0, Counter()))
        self._databases[home] -= old.total()
        known = self._catalog.collections.get(collection_id)
        if known is None or known.record.state is not CollectionState.CREATED:
            return
        record, found = known.record, Counter[int]()
        there = {partition.partition_id for partition in record.partitions}
        for vchannel in record.vchannels:
            shard = self._placement.shards.get(vchannel)
            for entry in () if shard is None else shard.manifest.segments:
                if entry.partition_id in there:
                    found[entry.partition_id] += entry.size_bytes
        self._stored[collection_id] = record.database_id, found
        self._databases[record.database_id] += found.total()
