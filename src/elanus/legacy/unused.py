"""Small released functions, methods and constants that Elanus no longer calls."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import numpy as np

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.base.runtime.thread_pools import lower_thread_priority, run_in_threads
from elanus.index.columns.sparse import Dimensions, SparseVectors
from elanus.index.contract import RowMask, Rows
from elanus.index.inverted_index.sparse_index import PostingsIndex
from elanus.index.inverted_index.sparse_interim import SparseInterim
from elanus.model.columns import Batch, Values, concatenate
from elanus.nodes.coordinator.leader import Leader
from elanus.segment.deletes import DeleteLog
from elanus.wire.telemetry.observer import RequestObserver
from elanus.wire.telemetry.shape import ReadRequest

MOVES_MAX: Final = 4
"""The most moves for each shard in one plan of 0.6.0."""


def _average_entries(self: PostingsIndex) -> float:
    return len(self._lists.rows) / max(1, self.row_count)


mean_entries = property(_average_entries)


def concatenate_batches(batches: Sequence[Batch]) -> Batch:
    """Concatenate one or more batches that have the same fields."""
    if len(batches) == 1:
        return batches[0]
    return Batch(
        sum(batch.row_count for batch in batches),
        {field_id: concatenate([batch.columns[field_id] for batch in batches]) for field_id in batches[0].columns},
    )


def may_profile(self: RequestObserver, method: str, request: ReadRequest) -> bool:
    """Return False if `begin` would not profile this read."""
    return self._is_always_alert or bool(self._reads_to_profile((method, request.database, request.collection)))


def dimensions_of(self: SparseVectors, rows: Rows) -> Dimensions:
    """Return the dimensions of all entries of these rows, in row order."""
    entries = self._entries
    starts, counts = entries.offsets[rows], np.diff(entries.offsets)[rows]
    ends = np.cumsum(counts)
    positions = np.arange(ends[-1] if len(ends) else 0) + repeat_in_chunks(starts - (ends - counts), counts)
    return np.asarray(entries.dimensions[positions])


def parts_of(self: SparseInterim, mask: RowMask | None) -> tuple[RowMask | None, RowMask | None]:
    """Split a mask into its head and tail parts."""
    if mask is None:
        return None, None
    count = self.head.row_count
    return RowMask.of(mask.keep[:count]), RowMask.of(mask.keep[count:])


def touches_since(self: DeleteLog, keys: Values, timestamp: int) -> bool:
    """Return whether any of `keys` was deleted after `timestamp`."""
    return bool(self.deleted_since(keys, timestamp).any())


async def invalidate(self: Leader, collection_id: int) -> None:
    """Evict the collection from every proxy's cache, and wait for all of them."""
    await self.caches.invalidate(collection_id)


LOWEST_NICENESS: Final = 19


def run_at_lowest_priority(call: Callable[[], object]) -> None:
    """Run a long call on its own lowest-priority thread, and re-raise its exception."""

    def lowered() -> None:
        lower_thread_priority(LOWEST_NICENESS)
        call()

    run_in_threads((lambda: None, lowered))


ANALYZED_BYTE_COST = 500
