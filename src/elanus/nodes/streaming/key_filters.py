"""Fetches the Bloom filters that a shard's key lookups have missed from the query nodes, in the background."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final
from weakref import WeakSet

from elanus.base.errors import ElanusError
from elanus.base.process.memory_budget import BACKGROUND_SHARE
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Runtime
from elanus.model.segment import SegmentEntry
from elanus.nodes.protocols.contracts import Query
from elanus.nodes.streaming.shard import Shard, View
from elanus.segment.key_filter import filter_words

RETRY_S: Final = 10.0
"""The pause after a round in which a filter could not be had."""


class KeyFilterLoader:
    """Runs at most one round of fetches for each shard. Reads never wait for it."""

    def __init__(self, runtime: Runtime, nodes: Mapping[int, Query]) -> None:
        self._runtime = runtime
        self._nodes = nodes
        self._loading: WeakSet[Shard] = WeakSet()

    def load_soon(self, shard: Shard, view: View) -> None:
        """Start to fetch the shard's `missing` filters."""
        if shard not in self._loading:
            self._loading.add(shard)
            missing = shard.key_filters.missing
            entries = [entry for entry in view.manifest.segments if entry.segment_id in missing]
            sources = [
                (entry, node_id) for entry in entries for node_id in view.locations.get(entry.segment_id, ())[:1]
            ]
            self._runtime.tasks.spawn(self._load(shard, sources), name="key filters")

    async def _load(self, shard: Shard, sources: list[tuple[SegmentEntry, int]]) -> None:
        try:
            if not all([await self._fetch(shard, entry, node_id) for entry, node_id in sources]):
                await self._runtime.clock.sleep(RETRY_S)
        finally:
            shard.key_filters.missing.clear()
            self._loading.discard(shard)

    async def _fetch(self, shard: Shard, entry: SegmentEntry, node_id: int) -> bool:
        """Add one filter, and return whether that succeeded."""
        node, filters = self._nodes.get(node_id), shard.key_filters
        if node is not None and self._runtime.memory.free_space(8 * filter_words(entry.row_count), BACKGROUND_SHARE):
            # Lookups do without the filter if the node is gone, older or damaged. They report that themselves.
            with suppress(ElanusError), isolate_errors(self._runtime.tasks, "fetching a key filter"):
                filters.add(entry.segment_id, await node.key_filter(entry.segment_id))
        return entry.segment_id in filters.spans
