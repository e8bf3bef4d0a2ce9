"""Decides whether a query node's vectors and indexes fit into the page cache, and keeps its graphs there if not.

The page cache gets the memory that the processes of the machine or the cgroup do not hold. That amount changes with
every index build, so a node uses its lowest recent measurement. To avoid flapping, files that have stopped fitting
count as fitting again only once they are well below that size, or after `REMEMBERED_CHECKS` further measurements.

The operating system evicts the pages that were used least recently, and a walk uses few. So while the files do not
fit, the node periodically touches the links and quantized vectors of its graphs. Whatever else streams through the page
cache, such as the scrubber, a compaction or a backup, then displaces only full vectors.

The smallest collections are searched as in memory whatever the others take, so the node touches all their vectors too.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from typing import Final

from elanus.base.errors import suppress_transient
from elanus.base.limits import GIB, MIB
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.index.contract import Bytes
from elanus.index.vectors import Residency
from elanus.model.segment import SegmentEntry
from elanus.model.status import StatusWarning
from elanus.segment.memory_estimate import search_footprint, walk_footprint
from elanus.segment.sealed import SealedSegment

FULL_SHARE: Final = 0.9
"""The fraction of the page cache that vectors and indexes may fill. Libraries, scalar fields and the WAL need the rest.
"""
RETURN_SHARE: Final = 0.75
"""The fraction of the page cache below which vectors and indexes must shrink to count as fitting again at once."""
SMALL_SHARE: Final = 0.1
"""The fraction of the page cache that the smallest collections keep for themselves."""
CHECK_S: Final = 2.0
"""The shortest interval between two measurements of the page cache, in seconds."""
REMEMBERED_CHECKS: Final = 300
"""The number of recent measurements of the page cache's size that are kept. The smallest is taken as its size."""
MEASURED_BYTES_MIN: Final = 32 * MIB
"""The least size of vectors and indexes, in bytes, for which the page cache is measured. Less always fits."""
PAGE_BYTES_MIN: Final = 4096
"""The smallest size of a memory page, in bytes: the stride at which graph indexes are read to keep them cached."""
TOUCHED_BYTES_PER_S: Final = 2 * GIB
"""The most bytes of graphs that are touched per second to keep them cached: about a hundredth of a core's time."""


class ResidencyMonitor:
    """Decides whether the vectors and indexes of the loaded `segments` fit into the page cache.

    The answer is `residency`, except for the `small_collection_ids`. `on_change` is called whenever either changes.
    `list_small_parts` returns the mapped files that searches of those collections read.
    """

    def __init__(
        self,
        runtime: Runtime,
        segments: Mapping[int, SealedSegment],
        *,
        process_bytes_max: int,
        disk_cache_bytes: Callable[[], float],
        on_change: Callable[[], None],
        list_small_parts: Callable[[], Sequence[Bytes]],
    ) -> None:
        self._runtime = runtime
        self._segments = segments
        self._process_bytes_max = process_bytes_max or math.inf
        self._disk_cache_bytes = disk_cache_bytes
        self._on_change = on_change
        self._list_small_parts = list_small_parts
        self.residency = Residency.MEMORY
        self.small_collection_ids: frozenset[int] = frozenset()
        """The smallest collections, whose vectors stay in memory. It is empty unless `residency` is DISK."""
        self._collection_bytes = Counter[int]()
        self.vector_bytes = 0
        """The total size of the loaded segments' vector files, in bytes."""
        self._searched_bytes = 0
        self._walked_bytes = 0
        self._page_cache_sizes: deque[int] = deque(maxlen=REMEMBERED_CHECKS)
        self._watching: Job | None = None

    def residency_of(self, collection_id: int) -> Residency:
        """Return where the vectors of one collection are."""
        return Residency.MEMORY if collection_id in self.small_collection_ids else self.residency

    def replace_entry(self, old: SegmentEntry | None, new: SegmentEntry | None, collection_id: int = 0) -> None:
        """Account for a segment that was loaded (`old` is None), was released (`new` is None), or has changed files."""
        for entry, sign in ((old, -1), (new, 1)):
            if entry is not None:
                self.vector_bytes += sign * sum(file.size_bytes for file in entry.vectors.values())
                searched_bytes = sign * search_footprint(entry)
                self._searched_bytes += searched_bytes
                self._collection_bytes[collection_id] += searched_bytes
                if not self._collection_bytes[collection_id]:
                    del self._collection_bytes[collection_id]
                self._walked_bytes += sign * walk_footprint(entry)
        measure = self._runtime.memory.measure_page_cache
        if measure is not None and self._watching is None and self._searched_bytes >= MEASURED_BYTES_MIN:
            self._page_cache_sizes.append(measure())
            self._watching = self._runtime.tasks.spawn(self._watch(measure), name="page cache")
        self._decide()

    def warn_of_graphs(self) -> list[StatusWarning]:
        """Return a warning if the page cache cannot even hold the links and quantized vectors of the loaded graphs."""
        if self._do_graphs_fit():
            return []
        message = (
            f"the links and codes of the loaded graphs take {self._walked_bytes // MIB:,} MiB, and the page cache has "
            f"room for {int(FULL_SHARE * self._page_cache_sizes[-1]) // MIB:,} MiB, so searches wait for the disk"
        )
        advice = (
            "Add memory or query nodes, or release collections. "
            "An index that 0.5.0 or an earlier release built needs less once it is dropped and created again."
        )
        return [StatusWarning(kind="graphs_exceed_memory", message=message, advice=advice)]

    def _do_graphs_fit(self) -> bool:
        sizes = self._page_cache_sizes
        return not sizes or min(self._walked_bytes, self._disk_cache_bytes()) <= FULL_SHARE * sizes[-1]

    def _decide(self) -> None:
        disk_cache_bytes = self._disk_cache_bytes()
        room_bytes = min((self._runtime.thresholds.resident_vector_bytes_max, *self._page_cache_sizes))
        has_just_left = self.residency is Residency.DISK and len(self._page_cache_sizes) < REMEMBERED_CHECKS
        share = RETURN_SHARE if has_just_left else FULL_SHARE
        residency = Residency.MEMORY
        if min(self._searched_bytes, disk_cache_bytes) > share * room_bytes:
            residency = Residency.DISK
        elif self.vector_bytes > min(self._process_bytes_max, disk_cache_bytes, room_bytes):
            residency = Residency.UNCERTAIN
        small_ids = frozenset[int]()
        if residency is Residency.DISK:
            small_ids = self._find_smallest(SMALL_SHARE * room_bytes)
            if self.residency is not Residency.DISK:
                self._restart_measurements()
        if (residency, small_ids) != (self.residency, self.small_collection_ids):
            self.residency = residency
            self.small_collection_ids = small_ids
            self._on_change()

    def _restart_measurements(self) -> None:
        """Forget all measurements but the smallest and the latest, so that their number tells the time since now."""
        sizes = self._page_cache_sizes
        if sizes:
            self._page_cache_sizes = deque((min(sizes), sizes[-1]), REMEMBERED_CHECKS)

    def _find_smallest(self, bytes_max: float) -> frozenset[int]:
        """Return the ids of the smallest collections whose vectors and indexes take up to `bytes_max` together."""
        sizes = self._collection_bytes
        ascending = sorted(sizes, key=sizes.__getitem__)
        totals = list(accumulate(map(sizes.__getitem__, ascending)))
        return frozenset(ascending[: bisect_right(totals, bytes_max)])

    async def _watch(self, measure: Callable[[], int]) -> None:
        runtime = self._runtime
        did_fit = True
        while self._searched_bytes >= MEASURED_BYTES_MIN:
            small_bytes = sum(map(self._collection_bytes.__getitem__, self.small_collection_ids))
            await runtime.clock.sleep(max(CHECK_S, (self._walked_bytes + small_bytes) / TOUCHED_BYTES_PER_S))
            with suppress_transient():  # The thread pool may be full.
                self._page_cache_sizes.append(await runtime.compute.run_io(measure))
                self._decide()
                if self.residency is Residency.DISK or not did_fit:
                    did_fit = self._do_graphs_fit()
                    await runtime.compute.run_io(_keep_in_memory, self._list_walked_parts(), did_fit)
                if self.small_collection_ids:
                    await runtime.compute.run_io(_keep_in_memory, self._list_small_parts(), True)
        self._watching = None
        self._page_cache_sizes.clear()
        self._decide()

    def _list_walked_parts(self) -> list[Bytes]:
        return [part for segment in self._segments.values() for part in segment.walked_parts]


def _keep_in_memory(parts: Sequence[Bytes], do_fit: bool) -> None:
    """Keep memory-mapped `parts` in the page cache by touching each page, if they fit (`do_fit`).

    If they do not fit, turn read-ahead off, so that a page fault reads one page. It stays on for parts that fit,
    because with read-ahead off, Linux does not mark accessed pages as recently used, and evicts them.
    """
    for part in parts:
        SYSTEM.set_mapped_read_ahead(part.ctypes.data, part.nbytes, is_enabled=do_fit)
        if do_fit:
            part[::PAGE_BYTES_MIN].max()
