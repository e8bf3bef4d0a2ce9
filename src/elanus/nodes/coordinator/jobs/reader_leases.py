"""Readers' leases, which hold back the purge of the rows that an iterator still sees.

A lease covers a short range of timestamps, so that the iterators which start around the same time share one. A
reader that names a hold gets a record of its own, which it can give back without ending anyone else's. A lease is
stored before it is granted, so it outlasts this leader, and flushes obey it too. An erasure or a truncation ends the
leases that began before it, and a drop ends all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final
from weakref import WeakValueDictionary

from msgspec.structs import replace

from elanus.base.errors import DiskFullError
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.retry import retry
from elanus.meta.catalog import ConflictError, create_or_replace, fetch, fetch_all, remove, run
from elanus.meta.records import READER_LEASES, Collection, ReaderLeaseRecord
from elanus.meta.store import Compare
from elanus.model.history import ANY_HOLD, LeaseRequest, ReaderLease
from elanus.model.timestamp import compose
from elanus.nodes.coordinator.context import CoordinatorContext

LEASES_MAX: Final = 128
"""For one collection. Beyond it, two neighbours become one."""
RANGES_PER_RETENTION: Final = 64
"""A new lease covers the timestamps of the retention period divided by this."""
LEASE_SLACK_MS: Final = 15_000
"""A lease is granted for this much longer than asked, so that the pages within that time store nothing."""
EXPIRY_CHECK_S: Final = 10.0
CONFLICT_PAUSE_S: Final = 0.01
CONFLICT_RETRY_S_MAX: Final = 5.0


class ReaderLeases:
    """The leases of all collections. Only the leader writes them."""

    def __init__(self, context: CoordinatorContext, guard: Compare) -> None:
        self._meta = context.meta
        self._clock = context.runtime.clock
        self._guard = guard
        self._leases: dict[int, tuple[ReaderLease, ...]] = {}
        self._locks: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()

    def lock_of(self, collection_id: int) -> asyncio.Lock:
        """Return the lock of a collection's leases.

        A change of definition holds it from taking its timestamp until its commit, so no reader misses the change.
        """
        return self._locks.setdefault(collection_id, asyncio.Lock())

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
        timestamp, hold_id = request.timestamp, request.hold_id
        async with self.lock_of(collection.collection_id):
            leases = self.active(collection)
            lease = next((lease for lease in leases if lease.serves(timestamp, hold_id)), None)
            needed_ms = self._clock.now_ms() + request.period_ms
            if lease is None:
                may_share = not hold_id and any(other.covers(timestamp) for other in leases)
                if not (request.may_start or may_share) or timestamp < _ended_before(collection):
                    return None
                last = timestamp if hold_id else timestamp + compose(retention_ms // RANGES_PER_RETENTION)
                renewed = ReaderLease(timestamp, last, needed_ms + LEASE_SLACK_MS, hold_id)
            elif lease.expires_ms < needed_ms:
                leases.remove(lease)
                renewed = replace(lease, expires_ms=needed_ms + LEASE_SLACK_MS)
            else:
                return lease
            # It holds back the purge at once, also if the outcome of storing it stays unknown. Until it is known to be
            # stored, it ends just too early for a renewal, which therefore stores it again.
            pending = replace(renewed, expires_ms=needed_ms - 1)
            self._leases[collection.collection_id] = tuple(_limit_count([*leases, pending]))
            try:
                await self._store(collection.collection_id, _limit_count([*leases, renewed]))
            except DiskFullError:
                return lease  # Reads go on while the metadata store is full.
            return renewed

    async def end_before(self, collection: Collection, timestamp: int) -> None:
        """End the leases on the timestamps below `timestamp`. One that reaches further keeps the others."""
        async with self.lock_of(collection.collection_id):
            remaining = (lease for lease in self.active(collection) if lease.last >= timestamp)
            shortened = [replace(lease, first=max(lease.first, timestamp)) for lease in remaining]
            await self._store(collection.collection_id, shortened)

    async def end_hold(self, collection: Collection, hold_id: str) -> bool:
        """End one reader's hold, and return whether it existed."""
        return await self._end(collection, lambda lease: lease.hold_id == hold_id)

    async def end_lease(self, collection: Collection, first: int) -> bool:
        """End all holds that begin at a timestamp, and return whether there was one."""
        return await self._end(collection, lambda lease: lease.first == first)

    async def _end(self, collection: Collection, is_ended: Callable[[ReaderLease], bool]) -> bool:
        async with self.lock_of(collection.collection_id):
            leases = self.active(collection)
            if not any(map(is_ended, leases)):
                return False
            return await self._store(collection.collection_id, [lease for lease in leases if not is_ended(lease)])

    async def remove_ended(self, find: Callable[[int], Collection | None], released: Callable[[int], None]) -> None:
        """Remove the leases that have ended, and pass their collections' ids to `released`."""
        for collection_id in list(self._leases):
            async with self.lock_of(collection_id):
                collection = find(collection_id)
                if await self._store(collection_id, () if collection is None else self.active(collection)):
                    released(collection_id)

    async def _store(self, collection_id: int, leases: Sequence[ReaderLease]) -> bool:
        """Replace a collection's leases, and return whether they have changed."""
        record = ReaderLeaseRecord(collection_id=collection_id, leases=tuple(leases))
        if record.leases == self._leases.get(collection_id, ()):
            return False

        async def write() -> None:
            # The condition keeps an earlier write of unknown outcome from arriving after this one. If that arrives
            # just before, as after a cancelled renewal, this one conflicts and is repeated.
            stored = await fetch(self._meta, ReaderLeaseRecord, record.key)
            if leases:
                await run(self._meta, create_or_replace(stored, record), (self._guard,))
            elif stored is not None:
                await run(self._meta, remove(stored), (self._guard,))

        deadline_s = self._clock.monotonic_s() + CONFLICT_RETRY_S_MAX
        await retry(self._clock, write, Backoff.fixed(CONFLICT_PAUSE_S), on=ConflictError, deadline_s=deadline_s)
        if leases:
            self._leases[collection_id] = record.leases
        else:
            del self._leases[collection_id]
        return True


def _ended_before(collection: Collection) -> int:
    erased_at = 0 if collection.erasure is None else collection.erasure.timestamp
    return max(erased_at, collection.removals.truncated_at)


def _limit_count(leases: Sequence[ReaderLease]) -> list[ReaderLease]:
    """Sort the leases. If there is one too many, join the nearest neighbours, if possible without a named hold."""
    ordered = sorted(leases, key=lambda lease: lease.first)

    def cost_of_joining(position: int) -> tuple[bool, int]:
        older, newer = ordered[position : position + 2]
        return not {older.hold_id, newer.hold_id} <= {"", ANY_HOLD}, newer.first - older.first

    if len(ordered) > LEASES_MAX:
        position = min(range(len(ordered) - 1), key=cost_of_joining)
        older, newer = ordered[position : position + 2]
        last, expires_ms = max(older.last, newer.last), max(older.expires_ms, newer.expires_ms)
        hold_id = ANY_HOLD if older.hold_id or newer.hold_id else ""
        ordered[position : position + 2] = [ReaderLease(older.first, last, expires_ms, hold_id)]
    return ordered
