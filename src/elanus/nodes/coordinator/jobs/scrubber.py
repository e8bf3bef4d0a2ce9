"""The scrubber: a slow background pass that finds damage in files that are already loaded.

Bytes are verified on first use, but may never be read, or change on disk afterwards. In each pass, every query node
reads its own copies of the loaded segments again, one segment at a time and at a limited rate. The coordinator verifies
the manifests of all collections. Dormant ones, which no query node holds, take turns, and on a local disk it verifies
all their files. Data files of released collections are verified when they are next read.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from elanus.base.errors import CorruptedError, suppress_transient
from elanus.base.limits import MIB
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.model.segment import FileRef
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.balance.copies import Copy
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.jobs.quarantine import Quarantine
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.objects import paths
from elanus.objects.store import ObjectNotFoundError
from elanus.objects.transfers import is_local

DORMANT_EVERY: Final = 24
"""Each pass verifies one in this many dormant collections."""


@dataclass(frozen=True, slots=True)
class ScrubLimits:
    """`interval_s` is the pause between two passes; 0 turns the scrubber off."""

    interval_s: float
    bytes_per_s: int = 8 * MIB


class Scrubber:
    """Runs the passes. `changed` is called with the id of each collection that has to be placed again."""

    def __init__(
        self,
        context: CoordinatorContext,
        catalog: Catalog,
        placement: Placement,
        peers: Peers,
        quarantine: Quarantine,
        changed: Callable[[int], None],
    ) -> None:
        self._context = context
        self._catalog = catalog
        self._placement = placement
        self._peers = peers
        self._quarantine = quarantine
        self._changed = changed
        self._pass_count = 0

    def start(self, limits: ScrubLimits) -> None:
        """Run a pass every `limits.interval_s`, the first one after that time."""
        if limits.interval_s:
            pace = LoopSchedule(limits.interval_s, limits.interval_s, limits.interval_s)
            context = self._context
            Loop(context.runtime, "scrub", lambda: self._scrub(limits.bytes_per_s), pace, context.events).start()

    async def _scrub(self, bytes_per_s: int) -> None:
        self._pass_count += 1
        for number, collection_id in enumerate(sorted(self._catalog.collections), self._pass_count):
            is_dormant = collection_id in self._placement.dormant
            if is_dormant and number % DORMANT_EVERY:
                continue
            if is_dormant and is_local(self._context.objects):
                await self._scrub_dormant(collection_id, bytes_per_s)
            else:
                await self._quarantine.verify(collection_id, lambda file: paths.parse_manifest(file.key) is not None)
        held = [(node_id, one) for node_id, segments in self._placement.copies.held.items() for one in segments]
        for node_id, segment_id in held:
            with suppress_transient():
                await self._scrub_segment(node_id, segment_id, bytes_per_s)

    async def _scrub_dormant(self, collection_id: int, bytes_per_s: int) -> None:
        sizes: list[int] = []

        def count(file: FileRef) -> bool:
            sizes.append(file.size_bytes)
            return True

        await self._quarantine.verify(collection_id, count)
        await self._context.runtime.clock.sleep(sum(sizes) / bytes_per_s)

    async def _scrub_segment(self, node_id: int, segment_id: int, bytes_per_s: int) -> None:
        node, held = self._peers.query.get(node_id), self._placement.copies.find(node_id, segment_id)
        entry = None if held is None else held.entry
        if node is None or entry is None:
            return
        try:
            await self._peers.call_while_member(
                self._context.runtime.tasks, node_id, node.scrub(segment_id, bytes_per_s)
            )
        except (CorruptedError, ObjectNotFoundError) as error:
            # The node has released the segment. If only its local copy was bad, the next load fetches a new one.
            collection_id = paths.collection_of(entry.scalars.key)
            self._placement.note_lost(Copy(segment_id, node_id))
            self._context.events.warning("scrub.failed", node=node_id, segment=segment_id, error=error.message)
            self._changed(collection_id)
            await self._quarantine.investigate(collection_id, error.message)
