"""Readers' leases, which hold back the purge of the rows that an iterator still sees.

A lease covers a short range of timestamps, so that the iterators which start around the same time share one. It is
stored before it is granted, so it outlasts this leader, and flushes obey it too. An erasure or a truncation ends the
leases that began before it, and a drop ends all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from elanus.base.errors import DiskFullError
from elanus.meta.catalog import create_or_replace, fetch, fetch_all, remove, run
from elanus.meta.records import READER_LEASES, Collection, ReaderLeaseRecord
from elanus.meta.store import Compare
from elanus.model.history import LeaseRequest, ReaderLease
from elanus.model.timestamp import compose
from elanus.nodes.coordinator.context import CoordinatorContext

LEASES_MAX: Final = 128
"""For one collection. Beyond it, the two that are nearest to each other become one."""
RANGES_PER_RETENTION: Final = 64
"""A new lease covers the timestamps of the retention period divided by this."""
LEASE_SLACK_MS: Final = 15_000
"""A lease is granted for this much longer than asked, so that the pages within that time store nothing."""
EXPIRY_CHECK_S: Final = 10.0


class ReaderLeases:
    """The leases of all collections. Only the leader writes them."""

    def __init__(self, context: CoordinatorContext, guard: Compare) -> None:
        self._meta = context.meta
        self._clock = context.runtime.clock
        self._guard = guard
        self._leases: dict[int, tuple[ReaderLease, ...]] = {}
        self.lock = asyncio.Lock()
        """A change of definition holds it from taking its timestamp until its commit, so no reader misses it."""

    async def load(self) -> None:
        """Read the leases that earlier leaders have granted."""
        for stored in await fetch_all(self._meta, ReaderLeaseRecord, READER_LEASES):
            self._leases[stored.record.collection_id] = stored.record.leases

    def list_collection_ids(self) -> list[int]:
        """Return the collections that have leases, which may have ended."""
        return list(self._leases)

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
        async with self.lock:
            leases = self.active(collection)
            lease = next((lease for lease in leases if lease.covers(timestamp)), None)
            needed_ms = self._clock.now_ms() + request.period_ms
            if lease is None:
                if not request.may_start or timestamp < _ended_before(collection):
                    return None
                last = timestamp + compose(retention_ms // RANGES_PER_RETENTION)
                renewed = ReaderLease(timestamp, last, needed_ms + LEASE_SLACK_MS)
            elif lease.expires_ms < needed_ms:
                leases.remove(lease)
                renewed = ReaderLease(lease.first, lease.last, needed_ms + LEASE_SLACK_MS)
            else:
                return lease
            # It holds back the purge at once, also if the outcome of storing it stays unknown. Until it is known to be
            # stored, it ends just too early for a renewal, which therefore stores it again.
            pending = ReaderLease(renewed.first, renewed.last, needed_ms - 1)
            self._leases[collection.collection_id] = tuple(_limit_count([*leases, pending]))
            try:
                await self._store(collection.collection_id, _limit_count([*leases, renewed]))
            except DiskFullError:
                return lease  # Reads go on while the metadata store is full.
            return renewed

    async def end_before(self, collection: Collection, timestamp: int) -> None:
        """End the leases that begin below `timestamp`."""
        async with self.lock:
            remaining = [lease for lease in self.active(collection) if lease.first >= timestamp]
            await self._store(collection.collection_id, remaining)

    async def remove_ended(self, find: Callable[[int], Collection | None], released: Callable[[int], None]) -> None:
        """Remove the leases that have ended, and pass their collections' ids to `released`."""
        for collection_id in list(self._leases):
            async with self.lock:
                collection = find(collection_id)
                if await self._store(collection_id, () if collection is None else self.active(collection)):
                    released(collection_id)

    async def _store(self, collection_id: int, leases: Sequence[ReaderLease]) -> bool:
        """Replace a collection's leases, and return whether they have changed."""
        record = ReaderLeaseRecord(collection_id=collection_id, leases=tuple(leases))
        if record.leases == self._leases.get(collection_id, ()):
            return False
        # The condition keeps an earlier write of unknown outcome from arriving after this one.
        stored = await fetch(self._meta, ReaderLeaseRecord, record.key)
        if leases:
            await run(self._meta, create_or_replace(stored, record), (self._guard,))
        elif stored is not None:
            await run(self._meta, remove(stored), (self._guard,))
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
