"""Writes catalog checkpoints to the object store after DDL.

A checkpoint and the manifests that its pointers reference suffice to rebuild a lost meta store. The WAL holds the DDL
since the newest checkpoint (`ddl_log`), and retains it until a checkpoint covers it.

A checkpoint's cost grows with the catalog, and DDL operations can come in thousands, so those that arrive during a
write or the following pause share the next checkpoint. The pause is proportional to the checkpoint's size and write
time, which keeps checkpoints to a small, constant share of the coordinator's time and disk bandwidth. DDL returns
without waiting for its checkpoint. Each leader starts with one, since its predecessor may have ended before writing its
last. The newest few are retained.
"""

from __future__ import annotations

import asyncio
from typing import Final

from elanus.base.errors import ElanusError, UnavailableError
from elanus.base.limits import KIB
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.meta.catalog import create_or_replace, fetch, run, write_catalog_checkpoint
from elanus.meta.records import LAST_DEFINITION, SAVED_DEFINITION, LastDefinition, SavedDefinition
from elanus.meta.store import Compare
from elanus.nodes.coordinator.allocators import IdAllocator
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.objects import paths
from elanus.objects.store import ObjectStore

RETAINED_COUNT: Final = 4
PAUSE_S: Final = 1.0
PAUSE_SHARE: Final = 20
"""The pause after a checkpoint, as a multiple of its write time."""
BYTES_PER_S: Final = 128 * KIB
"""The average write rate that checkpoints do not exceed during continuous DDL."""
FIRST_S_MAX: Final = 20.0
"""How long a store's first DDL operation waits for the first checkpoint."""


class CatalogCheckpoints:
    """Writes catalog checkpoints in the background and deletes old ones."""

    def __init__(self, context: CoordinatorContext, ids: IdAllocator, guard: Compare) -> None:
        self._context = context
        self._ids = ids
        self._guard = guard
        self._are_there = asyncio.Event()
        self._loop = Loop(context.runtime, "catalog snapshots", self._write_and_rest, LoopSchedule(), context.events)

    def mark(self) -> None:
        """Schedule a checkpoint because the catalog has changed."""
        self._loop.wake()

    def start(self) -> None:
        """Write a checkpoint now and after every change."""
        self._loop.start(at_once=True)

    async def wait_first(self) -> None:
        """Wait until a checkpoint exists. Raises UnavailableError if none can be written in time."""
        if self._are_there.is_set():
            return
        if await fetch(self._context.meta, SavedDefinition, SAVED_DEFINITION) is None:
            try:
                await self._context.runtime.tasks.timeout(FIRST_S_MAX, self._are_there.wait())
            except TimeoutError:
                raise UnavailableError("no snapshot of the catalog could be written to the object store") from None
        self._are_there.set()

    async def _write_and_rest(self) -> None:
        clock = self._context.runtime.clock
        begun_s = clock.monotonic_s()
        try:
            size_bytes = await self._write()
        except ElanusError:
            await clock.sleep(PAUSE_S)
            raise
        await clock.sleep(max(PAUSE_S, size_bytes / BYTES_PER_S, PAUSE_SHARE * (clock.monotonic_s() - begun_s)))

    async def _write(self) -> int:
        """Write a checkpoint and return its size."""
        context = self._context
        number = (await self._ids.allocate(1)).first
        last = await fetch(context.meta, LastDefinition, LAST_DEFINITION)
        file = await write_catalog_checkpoint(context.runtime, context.meta, context.objects, number)
        old = await fetch(context.meta, SavedDefinition, SAVED_DEFINITION)
        new = SavedDefinition(number=0 if last is None else last.record.number)
        if old is None or old.record != new:
            await run(context.meta, create_or_replace(old, new), (self._guard,))
        self._are_there.set()
        for key in (await checkpoint_keys(context.objects))[:-RETAINED_COUNT]:
            await context.objects.delete(key)
        return file.size_bytes


async def checkpoint_keys(objects: ObjectStore) -> list[str]:
    """Return the keys of the stored checkpoints, oldest first, without any other file in their directory."""
    return sorted(filter(paths.parse_catalog_snapshot, await objects.list(paths.CATALOG_PREFIX)))
