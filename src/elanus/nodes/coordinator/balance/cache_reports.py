"""Knows what each query node had in its disk cache when it joined, so that a restarted one gets its segments back.

A report is a hint. It is not kept current, and a wrong one costs a fetch.

Collections are planned one after another, and the first would fill a new node with segments that it has to fetch. So a
report starts a *reclaim*: plans then use cached copies wherever they can, and postpone the rebalancing that needs a
fetch. It ends after a pass over all open collections that used no further copy, or after `RECLAIM_S_MAX`.
Drains, failovers and flushes do not wait for it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from elanus.base.errors import ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.segment import SegmentEntry
from elanus.nodes.cluster.membership import Peers
from elanus.objects.cache import fingerprint_key

REPORT_S_MAX: Final = 1.0
"""A node that takes longer to report, fails to, or runs an older release counts as having an empty cache."""
RECLAIM_S_MAX: Final = 60.0


class CacheReports:
    """The reports of the present query nodes. `list_open` returns the ids of the collections that are served."""

    def __init__(self, runtime: Runtime, peers: Peers, list_open: Callable[[], Iterable[int]]) -> None:
        self._runtime = runtime
        self._peers = peers
        self._list_open = list_open
        self._fetch_lock = asyncio.Lock()
        self._reports: dict[int, tuple[int, ...]] = {}
        self._nodes_by_file: dict[int, list[int]] = {}
        self.reclaim_pass = 0
        """Identifies the pass in progress; 0 outside a reclaim."""
        self._pass_count = 0
        self._unplanned_ids: set[int] = set()
        self._planned_ids: set[int] = set()
        self._has_placed = False
        self._deadline_s: float | None = None

    def __bool__(self) -> bool:
        return bool(self._nodes_by_file)

    async def refresh(self) -> None:
        """Ask the nodes that have joined, forget those that have left, and end a reclaim that is overdue."""
        if self._reports.keys() != self._peers.query.keys() and self._peers.is_cluster:
            async with self._fetch_lock:
                await self._fetch_new_reports()
        if self._deadline_s is not None and self._runtime.clock.monotonic_s() >= self._deadline_s:
            self._end_reclaim()

    def find_nodes(self, entry: SegmentEntry) -> list[int]:
        """Return the nodes that have cached at least half as much of the segment as any other."""
        cached_bytes = Counter[int]()
        for file in (*entry.data_files, *(index.file for index in entry.indexes)):
            for node_id in self._nodes_by_file.get(fingerprint_key(file.key), ()):
                cached_bytes[node_id] += file.size_bytes
        most_bytes = max(cached_bytes.values(), default=0)
        return [node_id for node_id, size_bytes in cached_bytes.items() if 2 * size_bytes >= most_bytes]

    def note_plan(self, *, has_placed: bool) -> None:
        """Record that a shard was planned in a reclaim, and whether a segment went to a node that has it cached."""
        self._has_placed |= has_placed
        self._deadline_s = self._deadline_s or self._runtime.clock.monotonic_s() + RECLAIM_S_MAX

    def note_round(self, collection_id: int, reclaim_pass: int, *, is_open: bool) -> None:
        """Record the end of a round that began in this pass. A collection that `is_open` takes part in the next one."""
        if not reclaim_pass or reclaim_pass != self.reclaim_pass:
            return
        self._unplanned_ids.discard(collection_id)
        if is_open:
            self._planned_ids.add(collection_id)
        if not self._unplanned_ids:
            self._begin_pass(self._planned_ids if self._has_placed else ())

    async def _fetch_new_reports(self) -> None:
        nodes = self._peers.query
        if self._reports.keys() == nodes.keys():
            return
        new_ids = sorted(nodes.keys() - self._reports.keys())
        new_reports = await asyncio.gather(*map(self._fetch_report, new_ids))
        self._reports.update(zip(new_ids, new_reports, strict=True))
        self._reports = {node_id: report for node_id, report in self._reports.items() if node_id in nodes}
        self._nodes_by_file = {}
        for node_id, report in self._reports.items():
            for fingerprint in report:
                self._nodes_by_file.setdefault(fingerprint, []).append(node_id)
        if any(new_reports):
            self._begin_pass(self._list_open())

    async def _fetch_report(self, node_id: int) -> tuple[int, ...]:
        if (node := self._peers.query.get(node_id)) is not None:
            with suppress(ElanusError, TimeoutError):
                return await self._runtime.tasks.timeout(REPORT_S_MAX, node.list_cached_files())
        return ()

    def _begin_pass(self, collection_ids: Iterable[int]) -> None:
        self._unplanned_ids, self._planned_ids, self._has_placed = set(collection_ids), set(), False
        self._pass_count += 1
        self.reclaim_pass = self._pass_count
        if not self._unplanned_ids:
            self._end_reclaim()

    def _end_reclaim(self) -> None:
        self.reclaim_pass, self._deadline_s = 0, None
