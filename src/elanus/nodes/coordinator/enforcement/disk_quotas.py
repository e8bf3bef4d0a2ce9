"""Tracks which partitions reject writes because a disk quota is reached.

Usage counts the sealed segments' files in the newest manifests, excluding indexes, growing rows and dropped data.
Proxies read the result from the collection's description, which is invalidated when a quota is reached or space is
freed. Writes in between may exceed the quota.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from elanus.base.errors import Action, ElanusError
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.keyed_queue import KeyedQueue
from elanus.meta.records import Collection
from elanus.nodes.coordinator.balance.shards import Shards
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.quotas.rates import QuotaLevel
from elanus.quotas.storage import StorageQuotas, StoredSize, is_full, quotas_of

CHECK_S: Final = 3.0
"""Minimum interval between two measurements of a collection."""
EVERYTHING: Final = 0


@dataclass(slots=True)
class _Usage:
    """A collection's bytes by partition, as of the monotonic time `measured_s`. Without a database, none is counted."""

    database_id: int = 0
    partition_bytes: Counter[int] = field(default_factory=Counter)
    measured_s: float = -math.inf


class DiskQuotas:
    """Measures disk usage against `quotas` from the settings. `invalidate` evicts a collection from proxy caches."""

    def __init__(
        self,
        context: CoordinatorContext,
        catalog: Catalog,
        shards: Shards,
        quotas: StorageQuotas,
        invalidate: Callable[[int], Awaitable[object]],
    ) -> None:
        self._clock = context.runtime.clock
        self._catalog = catalog
        self._shards = shards
        self._quotas = quotas
        self._invalidate = invalidate
        self._events = context.events
        self._tasks = context.runtime.tasks
        self._queue = KeyedQueue(self._clock.monotonic_s, _Usage)
        self._databases: Counter[int] = Counter()
        """Bytes by database."""
        self._total_bytes = 0

    def start(self) -> None:
        """Start measuring after each change."""
        self._tasks.spawn(self._queue.run(self._tasks, "disk quota check", self._take_turn, 1), name="disk quotas")

    def mark(self, collection_id: int) -> None:
        """Schedule a collection for measurement because its segments may have changed."""
        due_s = self._queue.state(collection_id).measured_s + CHECK_S
        if due_s <= self._clock.monotonic_s():
            self._queue.add(collection_id)
        else:
            self._queue.add_at(collection_id, due_s)

    def full_partition_ids(self, collection: Collection) -> tuple[int, ...]:
        """Return the collection's partitions that are over quota."""
        properties = self._catalog.database_properties(collection.database_id)
        quotas = quotas_of(self._quotas, properties, collection.properties)
        if not quotas:
            return ()
        stored = self._queue.states.get(collection.collection_id, _Usage()).partition_bytes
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
                self._catalog.database_name(usage.database_id),
                known[collection_id].record.name,
                collection_id,
                dict(usage.partition_bytes),
            )
            for collection_id, usage in sorted(self._queue.states.items())
            if usage.database_id and collection_id in known
        )

    def full_databases(self) -> set[int]:
        """Return the databases that reject all inserts because they, or the cluster, are over quota."""
        records = [one.record for one in self._catalog.databases.values() if self._quotas or one.record.properties]
        return {
            one.database_id
            for one in records
            if is_full(self._above(one.database_id), quotas_of(self._quotas, one.properties, {}))
        }

    async def _take_turn(self, collection_id: int) -> None:
        try:
            with isolate_errors(self._tasks, f"disk quota of collection {collection_id}"):
                await self._check(collection_id)
        except ElanusError as error:
            if error.action is Action.FENCED:
                raise
            self._events.warning("quota.check_failed", collection=collection_id, error=error.message)

    async def _check(self, collection_id: int) -> None:
        """Measure a collection, and notify the proxies if that changes what they must refuse."""
        usage = self._queue.state(collection_id)
        record = self._catalog.collections[collection_id].record if self._catalog.database_of(collection_id) else None
        database_ids = sorted({usage.database_id, 0 if record is None else record.database_id} - {0})
        shared_before, own_before = self._shared_limits(database_ids), record and self.full_partition_ids(record)
        self._add(usage.database_id, -usage.partition_bytes.total())
        if record is None:
            self._queue.forget(collection_id)
        else:
            self.account(record, self.measure(record))
            usage.measured_s = self._clock.monotonic_s()
        if self._shared_limits(database_ids) != shared_before:
            await self._invalidate(EVERYTHING)
        elif record is not None and self.full_partition_ids(record) != own_before:
            await self._invalidate(collection_id)

    def _shared_limits(self, database_ids: Sequence[int]) -> list[bool]:
        """Return whether the cluster, and then each of these databases, is over quota."""
        limits = [is_full({QuotaLevel.CLUSTER: self._total_bytes}, self._quotas)]
        for database_id in database_ids:
            quotas = quotas_of(self._quotas, self._catalog.database_properties(database_id), {})
            limits.append(is_full(self._above(database_id), quotas))
        return limits

    def measure(self, record: Collection) -> Counter[int]:
        """Return the bytes of each of the collection's partitions, in the manifests that the leader has read."""
        found = Counter[int]()
        there = {partition.partition_id for partition in record.partitions}
        for vchannel in record.vchannels:
            shard = self._shards.get(vchannel)
            for entry in () if shard is None else shard.manifest.segments:
                if entry.partition_id in there:
                    found[entry.partition_id] += entry.size_bytes
        return found

    def account(self, record: Collection, partition_bytes: Mapping[int, int]) -> None:
        """Add a collection that is not counted yet."""
        usage = self._queue.state(record.collection_id)
        usage.database_id, usage.partition_bytes = record.database_id, Counter(partition_bytes)
        self._add(record.database_id, sum(partition_bytes.values()))

    def _add(self, database_id: int, size_bytes: int) -> None:
        self._total_bytes += size_bytes
        self._databases[database_id] += size_bytes
        if not self._databases[database_id]:
            del self._databases[database_id]
