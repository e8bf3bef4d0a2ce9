"""The catalog as an object, written after definitions have changed: with the manifests that its pointers name, all that
is needed to rebuild a meta store that was lost. The log has what was defined since the newest (`definition_log`), and
keeps it until it is told that a snapshot knows it.

A snapshot costs as much as the catalog is large, and definitions may come in thousands: those that come while one is
being written, or in the pause after it, share the next. The pause grows with the cost, so that this never takes more
than a small share of the coordinator's time. A definition is answered without waiting for its snapshot. A lead begins
with one, as the lead before may have ended before its last. The newest few are kept.
"""

from __future__ import annotations

import asyncio
from typing import Final

from elanus.base.errors import ElanusError, UnavailableError
from elanus.base.runtime.periodic import Loop, Pace
from elanus.meta.catalog import create_or_replace, fetch, run, write_snapshot
from elanus.meta.records import LAST_DEFINITION, SAVED_DEFINITION, LastDefinition, SavedDefinition
from elanus.meta.store import Compare
from elanus.nodes.coordinator.allocators import IdAllocator
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.objects import paths

KEPT: Final = 4
PAUSE_S: Final = 1.0
PAUSE_SHARE: Final = 20
"""A pause is so many times as long as the writing before it."""
FIRST_S_MAX: Final = 20.0
"""So long the first definition of a store waits for a snapshot."""


class CatalogSnapshots:
    """See the module's head."""

    def __init__(self, context: CoordinatorContext, ids: IdAllocator, guard: Compare) -> None:
        self._context = context
        self._ids = ids
        self._guard = guard
        self._are_there = asyncio.Event()
        self._loop = Loop(context.runtime, "catalog snapshots", self._write_and_rest, Pace(), context.events)

    def mark(self) -> None:
        """A definition has changed."""
        self._loop.wake()

    def start(self) -> None:
        """Write now, and whenever something has changed."""
        self._loop.start(at_once=True)

    async def wait_first(self) -> None:
        """Return when there is a snapshot. UnavailableError when none can be written."""
        if self._are_there.is_set():
            return
        if await fetch(self._context.meta, SavedDefinition, SAVED_DEFINITION) is None:
            try:
                await self._context.runtime.tasks.timeout(FIRST_S_MAX, self._are_there.wait())
            except TimeoutError:
                raise UnavailableError("the object store takes no snapshot of the catalog") from None
        self._are_there.set()

    async def _write_and_rest(self) -> None:
        clock = self._context.runtime.clock
        begun_s = clock.monotonic_s()
        try:
            await self._write()
        except ElanusError:
            await clock.sleep(PAUSE_S)
            raise
        await clock.sleep(max(PAUSE_S, PAUSE_SHARE * (clock.monotonic_s() - begun_s)))

    async def _write(self) -> None:
        context = self._context
        number = (await self._ids.allocate(1)).first
        last = await fetch(context.meta, LastDefinition, LAST_DEFINITION)
        await write_snapshot(context.runtime, context.meta, context.objects, number)
        old = await fetch(context.meta, SavedDefinition, SAVED_DEFINITION)
        new = SavedDefinition(number=0 if last is None else last.record.number)
        if old is None or old.record != new:
            await run(context.meta, create_or_replace(old, new), (self._guard,))
        self._are_there.set()
        for key in sorted(await context.objects.list(paths.CATALOG_PREFIX))[:-KEPT]:
            await context.objects.delete(key)
