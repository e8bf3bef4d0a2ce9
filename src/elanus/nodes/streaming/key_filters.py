"""Fetches the Bloom filters that a shard's key lookups and writes have missed, in the background."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final
from weakref import WeakSet

from elanus.base.errors import ElanusError
from elanus.base.process.memory_budget import BACKGROUND_SHARE
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Runtime
from elanus.model.segment import Manifest, SegmentEntry
from elanus.nodes.protocols.contracts import Query
from elanus.nodes.streaming.shard import Shard
from elanus.objects.block_checksums import BlockVerifier
from elanus.objects.checksums import read_by_block
from elanus.objects.store import ObjectStore
from elanus.segment.formats.files import ScalarFile
from elanus.segment.key_filter import Words, filter_words

RETRY_S: Final = 10.0
"""The pause after a round in which a filter could not be had."""


class KeyFilterLoader:
    """Runs at most one round of fetches for each shard. No request waits for it."""

    def __init__(self, runtime: Runtime, objects: ObjectStore, nodes: Mapping[int, Query]) -> None:
        self._runtime = runtime
        self._objects = objects
        self._nodes = nodes
        self._loading: WeakSet[Shard] = WeakSet()

    def load_soon(self, shard: Shard, manifest: Manifest) -> None:
        """Start to fetch those of the shard's `missing` filters whose segments this manifest has."""
        if shard not in self._loading:
            self._loading.add(shard)
            entries = [entry for entry in manifest.segments if entry.segment_id in shard.key_filters.missing]
            self._runtime.tasks.spawn(self._load(shard, entries), name="key filters")

    async def _load(self, shard: Shard, entries: list[SegmentEntry]) -> None:
        try:
            if not all([await self._fetch(shard, entry) for entry in entries]):
                await self._runtime.clock.sleep(RETRY_S)
        finally:
            shard.key_filters.missing.clear()
            self._loading.discard(shard)

    async def _fetch(self, shard: Shard, entry: SegmentEntry) -> bool:
        """Add one filter, from a query node, or from the file of a segment that is not loaded. Return its success."""
        runtime, filters = self._runtime, shard.key_filters
        node_ids = () if shard.view is None else shard.view.locations.get(entry.segment_id, ())
        node = self._nodes.get(node_ids[0]) if node_ids else None
        size_bytes = entry.scalars.size_bytes if node is None else 8 * filter_words(entry.row_count)
        if runtime.memory.free_space(size_bytes, BACKGROUND_SHARE):
            # Lookups do without the filter if the node is gone or the file is damaged. They report that themselves.
            with suppress(ElanusError), isolate_errors(runtime.tasks, "fetching a key filter"):
                if node is None:
                    read = partial(runtime.compute.run_background, _read_filter, entry, shard.schema.primary.field_id)
                    words = await read_by_block(runtime, self._objects, entry.scalars, read)
                else:
                    words = await node.key_filter(entry.segment_id)
                filters.add(entry.segment_id, words)
        return entry.segment_id in filters.spans


def _read_filter(entry: SegmentEntry, primary_id: int, data: memoryview, verifier: BlockVerifier | None) -> Words:
    return ScalarFile(data, entry.scalars.key, verifier).key_index(primary_id).filter().copy()
