"""Tracks which partitions reject writes because a disk quota is reached.

Usage counts the sealed segments' files in the newest manifests, excluding indexes, growing rows and dropped data.
Proxies read the result from the collection's description, which is invalidated when a quota is reached or space is
freed. Writes in between may exceed the quota.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.meta.records import Collection, CollectionState
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.quotas.rates import QuotaLevel
from elanus.quotas.storage import StorageQuotas, StoredSize, is_full, quotas_of

CHECK_S: Final = 3.0
"""Minimum interval between two measurements."""
EVERYTHING: Final = 0


class DiskQuotas:
    """Measures disk usage against `quotas` from the settings. `invalidate` evicts a collection from proxy caches."""

    def __init__(
        self,
        context: CoordinatorContext,
        catalog: Catalog,
        placement: Placement,
        quotas: StorageQuotas,
        invalidate: Callable[[int], Awaitable[object]],
    ) -> None:
        self._clock = context.runtime.clock
        self._catalog = catalog
        self._placement = placement
        self._quotas = quotas
        self._invalidate = invalidate
        self._loop = Loop(context.runtime, "disk quotas", self._check_changed, LoopSchedule(), context.events)
        self._changed: set[int] = set()
        self._stored: dict[int, tuple[int, Counter[int]]] = {}
        """(database id, bytes by partition) for each collection."""
        self._databases: Counter[int] = Counter()
        """Bytes by database."""
        self._total_bytes = 0

    def start(self) -> None:
        """Start measuring after each change."""
        self._loop.start()

    def mark(self, collection_id: int) -> None:
        """Schedule a collection for measurement because its segments may have changed."""
        self._changed.add(collection_id)
        self._loop.wake()

    def full_partition_ids(self, collection: Collection) -> tuple[int, ...]:
        """Return the collection's partitions that are over quota."""
        properties = self._catalog.database_properties(collection.database_id)
        quotas = quotas_of(self._quotas, properties, collection.properties)
        if not quotas:
            return ()
        _, stored = self._stored.get(collection.collection_id, (0, Counter[int]()))
        whole = {**self._above(collection.database_id), QuotaLevel.COLLECTION: stored.total()}
        is_whole = is_full(whole, quotas)
        ids = (partition.partition_id for partition in collection.partitions)
        return tuple(one for one in ids if is_whole or is_full({QuotaLevel.PARTITION: stored[one]}, quotas))

    def shares_full_quota(self, collection: Collection, other: Collection) -> bool:
        """Return whether the other's bytes count towards a database's or the cluster's quota that is reached."""
        quotas = quotas_of(self._quotas, self._catalog.database_properties(collection.database_id), {})
        if other.database_id != collection.database_id:
            return is_full({QuotaLevel.CLUSTER: self._total_bytes}, quotas)
        return is_full(self._above(collection.database_id), quotas)

    def _above(self, database_id: int) -> dict[QuotaLevel, int]:
        """Return the bytes stored in the database and in the whole cluster."""
        return {QuotaLevel.CLUSTER: self._total_bytes, QuotaLevel.DATABASE: self._databases[database_id]}

    def sizes(self) -> tuple[StoredSize, ...]:
        """Return the stored size of each collection."""
        known = self._catalog.collections
        return tuple(
            StoredSize(
                self._catalog.database_name(database_id), known[collection_id].record.name, collection_id, dict(stored)
            )
            for collection_id, (database_id, stored) in sorted(self._stored.items())
            if collection_id in known
        )

    def full_databases(self) -> set[int]:
        """Return the databases that reject all inserts because they, or the cluster, are over quota."""
        records = [one.record for one in self._catalog.databases.values() if self._quotas or one.record.properties]
        return {
            one.database_id
            for one in records
            if is_full(self._above(one.database_id), quotas_of(self._quotas, one.properties, {}))
        }

    async def _check_changed(self) -> None:
        """Measure the changed collections, notify the proxies of changed results, then pause."""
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
        await self._clock.sleep(CHECK_S)

    def _full_now(self, collection_id: int) -> tuple[int, ...]:
        known = self._catalog.collections.get(collection_id)
        return () if known is None else self.full_partition_ids(known.record)

    def _measure(self, collection_id: int) -> None:
        home, old = self._stored.pop(collection_id, (0, Counter()))
        self._add(home, -old.total())
        known = self._catalog.collections.get(collection_id)
        if known is None or known.record.state is not CollectionState.CREATED:
            return
        self.account(known.record, self.measure(known.record))

    def measure(self, record: Collection) -> Counter[int]:
        """Return the bytes of each of the collection's partitions, in the manifests that placement has seen."""
        found = Counter[int]()
        there = {partition.partition_id for partition in record.partitions}
        for vchannel in record.vchannels:
            shard = self._placement.shards.get(vchannel)
            for entry in () if shard is None else shard.manifest.segments:
                if entry.partition_id in there:
                    found[entry.partition_id] += entry.size_bytes
        return found

    def account(self, record: Collection, partition_bytes: Mapping[int, int]) -> None:
        """Add a collection that is not counted yet."""
        self._stored[record.collection_id] = record.database_id, Counter(partition_bytes)
        self._add(record.database_id, sum(partition_bytes.values()))

    def _add(self, database_id: int, size_bytes: int) -> None:
        self._total_bytes += size_bytes
        self._databases[database_id] += size_bytes
        if not self._databases[database_id]:
            del self._databases[database_id]
