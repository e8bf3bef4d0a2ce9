"""List-and-watch: a snapshot of a prefix, then its changes, and a new snapshot whenever changes were missed.

A consumer replaces its state with each `Snapshot` and updates it with each `WatchBatch`. It never needs to know that a
watch was interrupted by compaction, by a lost connection or because it read too slowly.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final

from elanus.base.errors import OverloadedError, UnavailableError
from elanus.base.runtime.interfaces import Clock
from elanus.meta.store import CompactedError, MetaStore, Snapshot, WatchBatch

RETRY_DELAY_S: Final = 0.5


async def follow(clock: Clock, store: MetaStore, prefix: str) -> AsyncIterator[Snapshot | WatchBatch]:
    """Yield snapshots and changes of the prefix indefinitely. Raises StorageError if the store has failed."""
    while True:
        try:
            taken = await store.snapshot(prefix)
            yield taken
            async for batch in store.watch(prefix, taken.revision):
                yield batch
        except CompactedError, OverloadedError, UnavailableError:
            await clock.sleep(RETRY_DELAY_S)
