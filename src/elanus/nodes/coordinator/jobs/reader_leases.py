"""Readers' leases, which hold back the purge of the rows that an iterator still sees.

A lease covers a short range of timestamps, so that the iterators which start around the same time share one. It is
stored before it is granted, so it outlasts this leader, and flushes obey it too. An erasure or a truncation ends the
leases that began before it, and a drop ends all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from elanus.meta.catalog import fetch_all, run
from elanus.meta.records import READER_LEASES, Collection, ReaderLeaseRecord, encode
from elanus.meta.store import Compare, Delete, Put, Transaction
from elanus.model.history import LeaseRequest, ReaderLease
from elanus.model.timestamp import compose
from elanus.nodes.coordinator.context import CoordinatorContext

LEASES_MAX: Final = 128
"""For one collection. Beyond it, the two that are nearest to each other become one."""
RANGES_PER_RETENTION: Final = 64
"""A new lease covers the timestamps of the retention period divided by this."""
EXPIRY_CHECK_S: Final = 10.0


class ReaderLeases:
    """The leases of all collections. Only the leader writes them."""

    def __init__(self, context: CoordinatorContext, guard: Compare) -> None:
        self._meta = context.meta
        self._clock = context.runtime.clock
        self._guard = guard
        self._leases: dict[int, tuple[ReaderLease, ...]] = {}
        self._lock = asyncio.Lock()

    async def load(self) -> None:
        """Read the leases that earlier leaders have granted."""
        for stored in await fetch_all(self._meta, ReaderLeaseRecord, READER_LEASES):
            self._leases[stored.record.collection_id] = stored.record.leases

    def active(self, collection: Collection) -> list[ReaderLease]:
        """Return the collection's leases that have not ended, oldest first."""
        leases = self._leases.get(collection.collection_id)
        if leases is None:
            return []
        now_ms = self._clock.now_ms()
        ended_before = _ended_before(collection)
        return [lease for lease in leases if lease.expires_ms > now_ms and lease.first >= ended_before]

    async def renew(self, collection: Collection, request: LeaseRequest, retention_ms: int) -> ReaderLease | None:
        """Extend or start the lease on a timestamp, and return it. Return None if the timestamp gets none."""
        timestamp = request.timestamp
        async with self._lock:
            leases = self.active(collection)
            lease = next((lease for lease in leases if lease.covers(timestamp)), None)
            if lease is not None:
                leases.remove(lease)
            elif request.may_start and timestamp >= _ended_before(collection):
                lease = ReaderLease(timestamp, timestamp + compose(retention_ms // RANGES_PER_RETENTION), 0)
            else:
                return None
            expires_ms = max(lease.expires_ms, self._clock.now_ms() + request.period_ms)
            renewed = ReaderLease(lease.first, lease.last, expires_ms)
            await self._store(collection.collection_id, _limit_count([*leases, renewed]))
            return renewed

    async def end_before(self, collection: Collection, timestamp: int) -> None:
        """End the leases that begin below `timestamp`."""
        async with self._lock:
            remaining = [lease for lease in self.active(collection) if lease.first >= timestamp]
            await self._store(collection.collection_id, remaining)

    async def remove_ended(self, find: Callable[[int], Collection | None], released: Callable[[int], None]) -> None:
        """Remove the leases that have ended, and pass their collections' ids to `released`."""
        for collection_id in list(self._leases):
            async with self._lock:
                collection = find(collection_id)
                if await self._store(collection_id, () if collection is None else self.active(collection)):
                    released(collection_id)

    async def _store(self, collection_id: int, leases: Sequence[ReaderLease]) -> bool:
        """Replace a collection's leases, and return whether they have changed."""
        record = ReaderLeaseRecord(collection_id=collection_id, leases=tuple(leases))
        if record.leases == self._leases.get(collection_id, ()):
            return False
        operation = Put(record.key, encode(record)) if leases else Delete(record.key)
        await run(self._meta, Transaction((), (operation,)), (self._guard,))
        if leases:
            self._leases[collection_id] = record.leases
        else:
            del self._leases[collection_id]
        return True


def _ended_before(collection: Collection) -> int:
    erased_at = 0 if collection.erasure is None else collection.erasure.timestamp
    return max(erased_at, collection.removals.truncated_at)


def _limit_count(leases: Sequence[ReaderLease]) -> list[ReaderLease]:
    """Sort the leases, and join two neighbours if there is one too many."""
    ordered = sorted(leases, key=lambda lease: lease.first)
    if len(ordered) > LEASES_MAX:
        position = min(range(len(ordered) - 1), key=lambda index: ordered[index + 1].first - ordered[index].first)
        older, newer = ordered[position : position + 2]
        joined = ReaderLease(older.first, max(older.last, newer.last), max(older.expires_ms, newer.expires_ms))
        ordered[position : position + 2] = [joined]
    return ordered
