"""The store's counter of short automatic keys (`model.automatic_keys`).

Proxies draw keys from blocks. When rows bring their own keys, by a restore, a copy or an import, moving the counter is
not enough, because a block that a proxy already holds may contain them. So each collection's view carries a *floor*,
below which a proxy draws no key for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import create_or_replace, fetch, run
from elanus.meta.records import KEY_BOUND, KeyBound
from elanus.meta.store import Compare, MetaStore
from elanus.model.automatic_keys import KEYS_END, KEYS_PER_MS, YEAR_MS, key_at_time
from elanus.model.errors import RequestError
from elanus.nodes.protocols.contracts import Range

RESERVED_AHEAD: Final = 1 << 24
"""How far the counter moves beyond a key that is ahead of it, so that rising keys do not move it with each batch."""
START_SPREAD_MS: Final = 12 * 3600 * 1000
"""A new counter starts at a random time within this much of the past, so that two stores' keys are far apart."""
SPREAD_AHEAD_MS_MAX: Final = 30 * 24 * 3600 * 1000
"""A move past a key that is further ahead of the clock is short, or many moves would take the counter a year ahead."""


class KeyCounter:
    """Allocates short keys, each block after storing its end."""

    def __init__(
        self, meta: MetaStore, runtime: Runtime, guard: Compare, announce: Callable[[int], Awaitable[object]]
    ) -> None:
        """`announce` makes the proxies fetch a collection's view again."""
        self._meta = meta
        self._clock = runtime.clock
        self._random = runtime.random
        self._guard = guard
        self._announce = announce
        self._lock = asyncio.Lock()
        self.bound = 0
        """Every key that was allocated or reserved is below it. 0 before the first."""
        self.floor = 1
        """Every reserved key is below it."""

    async def start(self) -> None:
        """Load the bound of earlier leaders. It covers their floor."""
        if (stored := await fetch(self._meta, KeyBound, KEY_BOUND)) is not None:
            self.bound = self.floor = stored.record.value

    async def allocate(self, count: int) -> Range:
        """Return `count` consecutive unused keys. Raises RequestError if the range is used up."""
        async with self._lock:
            first = self._next_key()
            if first + count > KEYS_END:
                raise RequestError("the store has used up its automatic keys: use a collection with keys of your own")
            await self._store(first + count)
            return Range(first, first + count)

    async def reserve(self, collection_id: int, key: int) -> int:
        """Make sure that the collection gets no further key up to `key`, and return the floor."""
        await self.move_past(key)
        await self._announce(collection_id)
        return self.floor

    async def move_past(self, key: int) -> None:
        """Raise the counter and the floor above `key`.

        A key is less than a year ahead of the clock, and another store's bound not much more. So the limit of two years
        only stops a damaged or edited value.
        """
        key = min(key, key_at_time(self._clock.now_ms() + 2 * YEAR_MS))
        async with self._lock:
            if key < self.floor:
                return
            first = self._next_key()
            await self._store(first if key < first else key + RESERVED_AHEAD + self._draw_distance(key))
            self.floor = self.bound

    def _draw_distance(self, key: int) -> int:
        """Return a random number of keys to skip, so that two stores that move past one key stay apart."""
        is_near = key < key_at_time(self._clock.now_ms() + SPREAD_AHEAD_MS_MAX)
        return self._random.below(START_SPREAD_MS * KEYS_PER_MS if is_near else RESERVED_AHEAD)

    def _next_key(self) -> int:
        return self.bound or key_at_time(self._clock.now_ms() - self._random.below(START_SPREAD_MS))

    async def _store(self, bound: int) -> None:
        stored = await fetch(self._meta, KeyBound, KEY_BOUND)
        if stored is None or stored.record.value < bound:
            await run(self._meta, create_or_replace(stored, KeyBound(value=bound)), (self._guard,))
        self.bound = bound
