"""A channel's timestamps: strictly increasing, close to the clock, and within a window granted by the coordinator.

The window ends below the oracle's persisted bound, so timestamps never repeat. The floor keeps them increasing across
owners: a new owner raises it above everything in the manifests and the replay before it requests a window.

The local clock may differ from the coordinator's by any amount. It is ignored while it is ahead of the window. A lead
that a grant reveals is subtracted for as long as that window lasts, or every write would ask for another.

A window has 786 million timestamps. So if the clock has left it and no coordinator grants another, the owner can count
on within it. Such timestamps are as unique and ordered as any, but *lag* behind the time, so a row whose TTL counts
from its timestamp must not get one.
"""

from __future__ import annotations

import asyncio
from typing import Final

from elanus.base.errors import ElanusError, UnavailableError, check, is_transient
from elanus.base.limits import TIMESTAMP_WINDOW_MS
from elanus.base.runtime.interfaces import Clock, Tasks
from elanus.base.runtime.tasks import create_detached_future, settle_by, spawn_awaiting, wait_shielded
from elanus.model.timestamp import compose, physical_ms
from elanus.nodes.protocols.contracts import Coordinator, Range

_FAR_AHEAD: Final = compose(24 * 60 * 60 * 1000)
"""Assumed upper bound on clock skew within a cluster: one day."""
RENEWAL_WAIT_S: Final = 0.25
"""How long writes that may lag wait for a new window."""
LAG_S_MAX: Final = 300.0
"""A window that was granted longer ago is not counted on in."""


class TimestampAllocator:
    """A channel's timestamp allocator. Only the appender allocates; reads merely raise the floor."""

    def __init__(self, clock: Clock, coordinator: Coordinator) -> None:
        self._clock = clock
        self._coordinator = coordinator
        self._last = 0
        self._window = Range(0, 0)
        self._clock_limit = 0
        self._granted_s = float("-inf")
        self._lead_ms = 0
        """How far the local clock was ahead of the coordinator's at the last grant, at least."""
        self._renewal: asyncio.Future[None] | None = None
        self._wait_until_s: float | None = None
        """Set while the window is overdue: until when writes wait for a new one."""

    @property
    def last(self) -> int:
        """The floor: every later record gets a higher timestamp."""
        return self._last

    def raise_floor(self, timestamp: int) -> None:
        """Make all later timestamps higher than this one."""
        self._last = max(self._last, timestamp)

    def is_granted(self, timestamp: int) -> bool:
        """Return whether the oracle is known to have passed `timestamp`."""
        return timestamp < self._window.end

    def is_far_ahead(self, timestamp: int) -> bool:
        """Return whether `timestamp` is too far in the future to be worth waiting for."""
        return timestamp > self._soonest(self._clock_timestamp()) + _FAR_AHEAD

    async def reserve(self, count: int) -> None:
        """Ensure that `count` timestamps can be drawn now, renewing the window if it is exhausted."""
        if self._soonest(self._clock_timestamp()) + count >= self._window.end:
            await self._renew()
            check(self._has_room(count), "timestamp window ends below the channel's floor")
        self._clock_limit = self._window.end - count

    async def reserve_or_lag(self, count: int, tasks: Tasks) -> bool:
        """Like `reserve`, but count on in the old window if a new one is late. Return whether timestamps lag."""
        now_s = self._clock.monotonic_s()
        is_overdue = self._soonest(self._clock_timestamp()) + count >= self._window.end
        if is_overdue and self._has_room(count) and now_s - self._granted_s <= LAG_S_MAX:
            is_renewed = await self._try_renewal(tasks)
            if self._has_room(count):  # A read may have raised the floor meanwhile.
                self._clock_limit = self._window.end - count
                return not is_renewed
        await self.reserve(count)
        return False

    def _has_room(self, count: int) -> bool:
        return self._soonest(0) + count < self._window.end

    async def _try_renewal(self, tasks: Tasks) -> bool:
        """Renew the window in the background, and return whether that succeeded soon. Writes wait once per outage."""
        now_s = self._clock.monotonic_s()
        if self._wait_until_s is None:
            self._wait_until_s = now_s + RENEWAL_WAIT_S
        if self._renewal is None or self._renewal.done():
            self._renewal = create_detached_future()
            renew = self._renew()
            spawn_awaiting(tasks, settle_by(self._renewal, renew), renew, name="renew timestamps")
        if now_s < self._wait_until_s:
            try:
                await tasks.timeout(self._wait_until_s - now_s, wait_shielded(self._renewal))
            except TimeoutError:
                pass
            except ElanusError as error:
                if not is_transient(error):
                    self._wait_until_s = None
                    raise
        return self._wait_until_s is None

    async def reach(self, timestamp: int) -> None:
        """Confirm that the oracle has passed `timestamp`. Raises UnavailableError if it has not."""
        if not self.is_granted(timestamp):
            await self._renew()
        if not self.is_granted(timestamp):
            raise UnavailableError(f"timestamp {timestamp} lies ahead of the cluster's time")

    async def _renew(self) -> None:
        requested_ms = self._clock.now_ms()
        window = await self._coordinator.allocate_timestamps()
        self._lead_ms = max(0, requested_ms - physical_ms(window.first))
        self._granted_s, self._wait_until_s = self._clock.monotonic_s(), None
        if window.end > self._window.end:  # otherwise a later request's reply arrived first
            self._window = window

    def draw(self) -> int:
        """Return the next timestamp; `reserve` must be called first.

        It is the clock's time, or the last timestamp plus one if the clock has since left the window.
        """
        now = self._clock_timestamp()
        self._last = self._soonest(now if now < self._clock_limit else 0)
        check(self._last < self._window.end, "more timestamps drawn than reserved")
        return self._last

    def _clock_timestamp(self) -> int:
        # The lead expires by the monotonic clock, since the wall clock may be corrected at any time.
        if self._lead_ms and 1000 * (self._clock.monotonic_s() - self._granted_s) < TIMESTAMP_WINDOW_MS:
            return compose(self._clock.now_ms() - self._lead_ms)
        return compose(self._clock.now_ms())

    def _soonest(self, at_least: int) -> int:
        return max(self._last + 1, self._window.first, at_least)
