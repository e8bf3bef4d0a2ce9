"""Timestamp and id allocators. Values are unique across restarts and clock steps.

Each allocator stores an upper bound on its allocations in the meta store, and raises it in a leader-guarded transaction
before allocating beyond it. The next leader starts at the bound.
"""

from __future__ import annotations

import asyncio
from typing import Final

from elanus.base.limits import TIMESTAMP_WINDOW_MS
from elanus.base.runtime.interfaces import Clock
from elanus.base.telemetry.events import Events
from elanus.meta.catalog import create_or_replace, fetch, run
from elanus.meta.records import ID_BOUND, TIMESTAMP_BOUND, IdBound, TimestampBound
from elanus.meta.store import Compare, MetaStore
from elanus.model.history import ClockGap, format_time
from elanus.model.timestamp import compose, physical_ms
from elanus.nodes.protocols.contracts import Range

ID_BLOCK: Final = 1 << 16
CLOCK_WAIT_MS_MAX: Final = 5 * TIMESTAMP_WINDOW_MS
"""Timestamps that are further ahead are not waited for: the clock has stepped back."""
CLOCK_CHECK_S: Final = 5.0
CLOCK_GAPS_MAX: Final = 64
"""Beyond this number, the two gaps that are nearest to each other become one."""
ROUNDING_MS: Final = 1
"""A backup point's timestamp, and so a restore's, is rounded up to the next millisecond."""


class TimestampOracle:
    """Allocates timestamp windows that start at the current time and extend slightly into the future."""

    def __init__(self, meta: MetaStore, clock: Clock, guard: Compare, events: Events) -> None:
        self._events = events
        self._meta = meta
        self._clock = clock
        self._guard = guard
        self._floor = 0
        self._bound = 0
        self._gaps: tuple[ClockGap, ...] = ()
        self._stored_gaps: tuple[ClockGap, ...] = ()
        self._checked_ms = 0
        self._checked_s = 0.0
        """The wall and monotonic times at which the clock was last checked."""
        self._lock = asyncio.Lock()

    async def start(self) -> None:
        """Load the bound stored by earlier leaders."""
        stored = await fetch(self._meta, TimestampBound, TIMESTAMP_BOUND)
        self._floor = self._bound = 0 if stored is None else stored.record.value
        self._gaps = self._stored_gaps = () if stored is None else stored.record.clock_gaps

    async def window(self) -> Range:
        """Return a range of timestamps that a channel owner may assign to records.

        If the clock steps back, windows continue from the last one, because an owner's timestamps must not decrease.
        """
        self._note_gap()
        first = self._floor = max(compose(self._clock.now_ms()), self._floor)
        end = compose(physical_ms(first) + TIMESTAMP_WINDOW_MS)
        if end > self._bound or self._gaps != self._stored_gaps:
            async with self._lock:
                await self._raise_bound(end)
        return Range(first, end)

    async def next(self) -> int:
        """Return a timestamp above all that this oracle has issued."""
        window = await self.window()
        self._floor = max(window.first, self._floor) + 1
        return self._floor

    def clock_gaps(self) -> tuple[ClockGap, ...]:
        """Return the periods in which timestamps were ahead of the clock, oldest first."""
        if self._checked_ms:  # Otherwise this leader has issued none.
            self._note_gap()
        return self._gaps

    async def check_clock(self) -> None:
        """Record a step of the clock. Owners need no new window after a step back, so nothing else might notice."""
        if self.clock_gaps() != self._stored_gaps:
            await self.window()

    def _note_gap(self) -> None:
        now_ms, now_s = self._clock.now_ms(), self._clock.monotonic_s()
        gap = ClockGap(now_ms, physical_ms(self._floor))
        has_stepped = now_ms < self._checked_ms
        if has_stepped:
            # That was at some time since the last check, and owners may have used all of their windows by then.
            gap = ClockGap(now_ms - round(1000 * (now_s - self._checked_s)), physical_ms(self._bound))
        self._checked_ms, self._checked_s = now_ms, now_s
        ahead_ms = gap.end_ms - now_ms
        if ahead_ms <= ROUNDING_MS or (gaps := _add_gap(self._gaps, gap)) == self._gaps:
            return
        self._gaps = gaps
        if has_stepped or ahead_ms > CLOCK_WAIT_MS_MAX:
            self._events.warning("clock.behind_timestamps", until=format_time(gap.end_ms))
        else:
            self._events.info("clock.behind_timestamps", until=format_time(gap.end_ms))

    async def wait_for_clock(self) -> None:
        """Wait until timestamps tell the time again. A new leader starts at the bound, which is seconds ahead."""
        ahead_ms = physical_ms(self._floor) - self._clock.now_ms()
        if 0 < ahead_ms <= CLOCK_WAIT_MS_MAX:
            await self._clock.sleep(ahead_ms / 1000)

    async def advance_past(self, timestamp: int) -> int:
        """Advance the oracle past `timestamp` and return the next timestamp."""
        self._floor = max(self._floor, timestamp)
        return await self.next()

    async def reach(self, timestamp: int) -> bool:
        """Make all later timestamps higher than a reader's, and return True; False if it is too far in the future.

        It waits for a timestamp from a clock that is ahead, so that later ones still tell the time.
        """
        ahead_ms = physical_ms(timestamp) - max(self._clock.now_ms(), physical_ms(self._floor))
        if ahead_ms > TIMESTAMP_WINDOW_MS:
            return False
        if ahead_ms > 0:
            await self._clock.sleep(ahead_ms / 1000)
        self._floor = max(self._floor, timestamp + 1)
        if timestamp >= self._bound:
            await self.window()
        return True

    async def _raise_bound(self, end: int) -> None:
        end, gaps = max(end, self._bound), self._gaps
        if end == self._bound and gaps == self._stored_gaps:
            return
        stored = await fetch(self._meta, TimestampBound, TIMESTAMP_BOUND)
        await run(self._meta, create_or_replace(stored, TimestampBound(value=end, clock_gaps=gaps)), (self._guard,))
        self._bound, self._stored_gaps = end, gaps


def _add_gap(gaps: tuple[ClockGap, ...], new: ClockGap) -> tuple[ClockGap, ...]:
    """Return the sorted, disjoint gaps that cover these and a new one, which is the last to end."""
    merged = list(gaps)
    while merged and merged[-1].end_ms >= new.start_ms:
        last = merged.pop()
        new = ClockGap(min(last.start_ms, new.start_ms), max(last.end_ms, new.end_ms))
    merged.append(new)
    if len(merged) > CLOCK_GAPS_MAX:
        first = min(range(len(merged) - 1), key=lambda index: merged[index + 1].start_ms - merged[index].end_ms)
        merged[first : first + 2] = [ClockGap(merged[first].start_ms, merged[first + 1].end_ms)]
    return tuple(merged)


class IdAllocator:
    """Allocates ids in blocks. As in Milvus, the first id derives from the clock, so ids do not resemble user keys."""

    def __init__(self, meta: MetaStore, clock: Clock, guard: Compare) -> None:
        self._meta = meta
        self._clock = clock
        self._guard = guard
        self._free = Range(0, 0)
        self._lock = asyncio.Lock()

    async def allocate(self, count: int) -> Range:
        """Return `count` consecutive unused ids."""
        async with self._lock:
            if self._free.end - self._free.first < count:
                await self._extend(count)
            granted = Range(self._free.first, self._free.first + count)
            self._free = Range(granted.end, self._free.end)
            return granted

    async def allocate_handle(self) -> int:
        """Return an id for a job or a pin, which clients send back. It is exact as a JavaScript number."""
        return (await self.allocate(1)).first % 2**53

    async def _extend(self, count: int) -> None:
        stored = await fetch(self._meta, IdBound, ID_BOUND)
        first = compose(self._clock.now_ms()) if stored is None else stored.record.value
        bound = IdBound(value=first + max(count, ID_BLOCK))
        await run(self._meta, create_or_replace(stored, bound), (self._guard,))
        self._free = Range(first, bound.value)
