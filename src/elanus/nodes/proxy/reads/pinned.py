"""Reads that stay at one timestamp from page to page: iterators, exports and undeletes.

The first page chooses the timestamp, and then runs like any other. Each page sees the collection's definition and TTL
of that time, and renews a lease that keeps its rows from being purged. Without a lease, the shards refuse a timestamp
that sees rows whose retention period is over (`nodes.streaming.retention`). A page that passes them starts a lease.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from elanus.base.errors import DiskFullError, UnavailableError, suppress_transient
from elanus.base.parse_int import parse_int64
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import run_or_offload
from elanus.expr.filters import parsing_us
from elanus.model.errors import BadParameterError, StaleCacheError
from elanus.model.history import HOLD_ID_LENGTH, HOLD_PARAMETER, LEASE_MS_MAX, LEASE_PARAMETER, LeaseReply, LeaseRequest
from elanus.model.reads import ShardRead
from elanus.model.requests import Consistency, QueryRequest, SearchRequest
from elanus.model.timestamp import compose, physical_ms
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.proxy.collection_info import AdmittedEntry, CollectionEntry, ReadPin
from elanus.nodes.proxy.reads.consistency import Freshness, freshness
from elanus.nodes.proxy.reads.past_names import check_past_filter, with_past_names
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.shard_router import ShardRouter

LEASE_MS_MIN: Final = 300_000
"""A lease lasts for the retention period after each page, and at least this long."""
RENEWAL_S_MAX: Final = 1.0
"""How long a page waits for a lease that it can do without. The next page asks again."""
RENEWAL_PAUSE_MS: Final = 5_000
"""After a renewal has failed, pages go without one for this long."""
CLOCK_LEAD_MS_MAX: Final = 15_000
"""A timestamp is ahead of the clock by seconds after a restart. Rows do not expire earlier than this because of it."""


class Hold(NamedTuple):
    """What a reader asks of its lease: its own hold, unless the id is empty, and the least period after each page."""

    hold_id: str = ""
    period_ms_min: int = 0


_SHARED_HOLD: Final = Hold()


class PinnedReader:
    """Gives each page of a long read its timestamp, its lease and the definition of its time."""

    def __init__(self, runtime: Runtime, coordinator: Coordinator, routes: ShardRouter, reader: Reader) -> None:
        self._clock = runtime.clock
        self._tasks = runtime.tasks
        self._coordinator = coordinator
        self._routes = routes
        self._reader = reader
        self._paused_until_ms = 0

    def read_page[R: (SearchRequest, QueryRequest), T](
        self, request: R, read: Callable[[R, AdmittedEntry], Awaitable[T]], *, is_as_of: bool = False
    ) -> Awaitable[T]:
        """Run `read` for a page of an iterator, with a request that names the iterator's timestamp.

        `is_as_of`: it is a first page, though it names a timestamp, which is known to be retained.
        """
        return self._routes.with_entry(request, partial(self._read_page, request, read, is_as_of))

    async def _read_page[R: (SearchRequest, QueryRequest), T](
        self, request: R, read: Callable[[R, AdmittedEntry], Awaitable[T]], is_as_of: bool, entry: AdmittedEntry
    ) -> T:
        fresh = freshness(request.consistency, entry, is_iterator=True)
        if not entry.is_loaded:
            return await read(request, entry)  # It raises the error of its kind of request.
        hold = _parse_hold(request.params)
        is_first_page = not fresh.at_timestamp
        timestamp = fresh.at_timestamp or await self.choose_timestamp(entry, fresh)
        if timestamp < entry.view.name_changes.last_changed_at:
            request = await self._reader.compute.run(with_past_names, entry, request, timestamp)
        request = replace(request, consistency=Consistency(guarantee_timestamp=timestamp))
        if hold is not None and (is_first_page or is_as_of):
            await self._start_hold(entry, timestamp, hold)
        async with self.pin(entry, timestamp, is_first_page=is_first_page, hold=hold, filter=request.filter) as pinned:
            return await read(request, pinned)

    async def _start_hold(self, entry: CollectionEntry, timestamp: int, hold: Hold) -> None:
        if (await self._coordinator.renew_lease(_lease_request(entry, timestamp, hold, may_start=True))).lease is None:
            raise UnavailableError("the read's lease could not be stored: check the status, and try again")

    async def choose_timestamp(self, entry: AdmittedEntry, fresh: Freshness) -> int:
        """Return a timestamp that meets the consistency level in all shards, and has the present definition.

        It is that of the last write if possible, because followers can serve no later one.
        """
        probe = ShardRead(
            vchannel="",
            level=fresh.level,
            filter=f"{entry.primary.name} in {{keys}}",
            templates={"keys": []},
            count_only=True,
        )
        timestamps = [fresh.guarantee_timestamp, entry.view.erased_timestamp, entry.view.reads_changed_at]
        timestamps += (part.read_timestamp for part in await self._reader.query_shards(entry.shards, probe))
        if entry.has_ttl or not any(timestamps):
            timestamps.append(compose(self._clock.now_ms()))
        return max(timestamps)

    @asynccontextmanager
    async def pin(
        self,
        entry: AdmittedEntry,
        timestamp: int,
        *,
        is_first_page: bool = False,
        hold: Hold | None = None,
        filter: str = "",
    ) -> AsyncIterator[AdmittedEntry]:
        """Yield the collection as of a timestamp, for the reads of one page. `is_first_page`: it was just chosen.

        Raises RequestError if a name in the `filter` meant something else then.
        """
        if timestamp < entry.view.name_changes.last_changed_at:
            await run_or_offload(
                self._reader.compute, parsing_us(filter, None), check_past_filter, entry, filter, timestamp
            )
        now_ms = self._clock.now_ms()
        retained_from = entry.view.retained_from(now_ms)
        # A hold that was given back or ended does not start again. Its readers go on like any iterator.
        is_leased = hold is not None and await self._renew(entry, timestamp, may_start=False, hold=hold)
        if not is_leased:
            is_leased = await self._renew(entry, timestamp, may_start=is_first_page or timestamp >= retained_from)
        if is_leased:
            retained_from = min(retained_from, timestamp)
        time_ms = min(physical_ms(timestamp + 1), now_ms + CLOCK_LEAD_MS_MAX)
        past = await self._rewind(entry, timestamp, is_leased=is_leased)
        yield AdmittedEntry(past.pinned(ReadPin(timestamp, time_ms, retained_from, is_first_page)))
        if not is_leased:
            await self._renew(entry, timestamp, may_start=True)

    async def _rewind(self, entry: CollectionEntry, timestamp: int, *, is_leased: bool) -> CollectionEntry:
        """Return the entry with the definition of that time, under the request's own row policies."""
        if timestamp >= entry.view.reads_changed_at:
            return entry
        key = (CollectionEntry, timestamp)
        past: CollectionEntry | None = entry.plans.get(key) if is_leased else None
        if past is None:
            view = await self._coordinator.describe_as_of(entry.collection_id, timestamp)
            past = CollectionEntry(view, entry.services, checks_plans=entry.checks_plans)
            entry.remember_plan(key, past)
        return past if entry.guard is None else past.guarded(entry.guard)

    async def _renew(
        self, entry: CollectionEntry, timestamp: int, *, may_start: bool, hold: Hold = _SHARED_HOLD
    ) -> bool:
        """Extend or start the lease on a timestamp, and return whether it has one."""
        now_ms = self._clock.now_ms()
        request = _lease_request(entry, timestamp, hold, may_start=may_start)
        known = [lease for lease in entry.leases if lease.serves(timestamp, hold.hold_id)]
        expires_ms = max((lease.expires_ms for lease in known), default=0)
        if expires_ms >= now_ms + request.period_ms:
            return True
        is_leased = expires_ms > now_ms
        reply: LeaseReply | None
        if is_leased or may_start:
            reply = await self._try_renewal(request)
        else:  # Only the coordinator knows whether the page may be read.
            reply = await self._coordinator.renew_lease(request)
        if reply is None:
            return is_leased
        if reply.reads_changed_at > entry.view.reads_changed_at:
            raise StaleCacheError(f"the definition of {entry.name} has changed")
        retained = [
            lease for lease in entry.leases if lease.expires_ms > now_ms and not lease.serves(timestamp, hold.hold_id)
        ]
        entry.leases.clear()
        entry.leases.extend(retained)
        if reply.lease is not None:  # For a higher timestamp, the coordinator must confirm the definition again.
            entry.leases.append(replace(reply.lease, last=timestamp, hold_id=hold.hold_id))
        return reply.lease is not None

    async def _try_renewal(self, request: LeaseRequest) -> LeaseReply | None:
        """Return None if no coordinator responds soon, since reads go on without one."""
        if self._clock.now_ms() < self._paused_until_ms:
            return None
        with suppress(TimeoutError, DiskFullError), suppress_transient():
            return await self._tasks.timeout(RENEWAL_S_MAX, self._coordinator.renew_lease(request))
        self._paused_until_ms = self._clock.now_ms() + RENEWAL_PAUSE_MS
        return None


def _lease_request(entry: CollectionEntry, timestamp: int, hold: Hold, *, may_start: bool) -> LeaseRequest:
    return LeaseRequest(
        collection_id=entry.collection_id,
        timestamp=timestamp,
        period_ms=max(hold.period_ms_min, LEASE_MS_MIN, entry.view.retention_ms or 0),
        may_start=may_start,
        hold_id=hold.hold_id,
    )


def _parse_hold(params: Mapping[str, str]) -> Hold | None:
    """Return the hold that a page asks for, if any. Raises BadParameterError."""
    if LEASE_PARAMETER not in params and HOLD_PARAMETER not in params:
        return None
    period_ms = parse_int64(params.get(LEASE_PARAMETER, "0"))
    if period_ms is None or not 0 <= period_ms <= LEASE_MS_MAX:
        raise BadParameterError(f"{LEASE_PARAMETER} must be from 0 to {LEASE_MS_MAX}, which is a day")
    hold_id = params.get(HOLD_PARAMETER, "")
    if hold_id and not (len(hold_id) == HOLD_ID_LENGTH and hold_id.isascii() and hold_id.isalnum()):
        raise BadParameterError(f"{HOLD_PARAMETER} must be {HOLD_ID_LENGTH} letters and digits")
    return Hold(hold_id, period_ms)
