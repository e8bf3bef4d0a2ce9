"""Narrows compaction and index planning to the partitions that have changed.

A partition's plan depends on its segments, the shard's delete files, the collection's record and the time. If a shard
needed no work, a later manifest with the same deletes can only need work in partitions whose segments differ.
"""

from __future__ import annotations

import msgspec

from elanus.meta.records import Collection
from elanus.model.segment import Manifest


class SettledShards:
    """The last manifest of each shard that needed no background work."""

    def __init__(self) -> None:
        self._settled: dict[int, dict[str, tuple[Collection, Manifest]]] = {}

    def remember(self, collection: Collection, manifest: Manifest) -> None:
        """Record that this manifest needs no work."""
        self._settled.setdefault(collection.collection_id, {})[manifest.vchannel] = collection, manifest

    def forget(self, collection_id: int) -> None:
        """Have the whole collection planned next time, because time has passed or a client asked for compaction."""
        self._settled.pop(collection_id, None)

    def is_settled(self, collection: Collection, manifest: Manifest) -> bool:
        """Return whether this record and this manifest were found to need no work."""
        known = self._settled.get(collection.collection_id, {}).get(manifest.vchannel)
        return known is not None and known[0] is collection and known[1].version == manifest.version

    def unsettled(self, collection: Collection, manifest: Manifest) -> Manifest:
        """Return the manifest without the partitions that are known to need no work."""
        record, settled = self._settled.get(collection.collection_id, {}).get(manifest.vchannel, (None, manifest))
        if record is not collection or settled.deletes != manifest.deletes:
            return manifest
        before = {entry.segment_id: entry for entry in settled.segments}
        changed = {entry.partition_id for entry in manifest.segments if before.pop(entry.segment_id, None) != entry}
        changed.update(entry.partition_id for entry in before.values())
        segments = tuple(entry for entry in manifest.segments if entry.partition_id in changed)
        return msgspec.structs.replace(manifest, segments=segments)
