"""Restore planning: give backed-up collections new ids and channels, and copy their files."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import count
from typing import Final

import msgspec

from elanus.base.runtime.interfaces import Runtime
from elanus.meta.backup_manifest import CollectionBackupManifest
from elanus.meta.records import Collection
from elanus.model.channel import ORIGIN, Position
from elanus.model.segment import FileRef, Manifest, SegmentEntry
from elanus.nodes.protocols.backup import RestoreDestination, RestoreDraft
from elanus.objects.checksums import read_verified, write_file
from elanus.objects.export_locations import ExportLocation
from elanus.objects.file_copy import copy_file
from elanus.objects.store import Content, ObjectStore
from elanus.objects.transfers import LOCAL_REQUESTS_MAX, TransferWindow
from elanus.segment.deletes import Deletes, decode_deletes
from elanus.segment.formats.storage import SegmentDestination
from elanus.segment.restore import FileCopier, SourceShard, restore_segment

COLLECTIONS_AT_ONCE: Final = 16

Name = tuple[str, str]
"""A collection's qualified name: (database, collection)."""


def renamed(one: CollectionBackupManifest, new: Name) -> CollectionBackupManifest:
    """Return the collection under a new name, possibly in another database. Renaming drops its aliases."""
    database, name = new
    if (one.database, one.collection.name) == new:
        return one
    schema = msgspec.structs.replace(one.collection.schema, name=name)
    collection = msgspec.structs.replace(one.collection, name=name, schema=schema)
    return msgspec.structs.replace(one, database=database, collection=collection, aliases=())


def count_needed_ids(one: CollectionBackupManifest) -> int:
    """Return how many ids a collection needs for its partitions, indexes and segments."""
    segments = sum(len(manifest.segments) for manifest in one.manifests)
    return len(one.collection.partitions) + len(one.collection.indexes) + segments


class CollectionRelocator:
    """Relocates backed-up collections to the ids and channels that a `RestoreDraft` reserves for them."""

    def __init__(
        self,
        runtime: Runtime,
        carrier: FileCopier,
        draft: RestoreDraft,
        timestamp: int,
        segments_at_once: int = LOCAL_REQUESTS_MAX,
    ) -> None:
        self._segments = TransferWindow(segments_at_once)
        """Counts the scalar files, which are held in memory. The carrier bounds what it copies."""
        self._runtime = runtime
        self._copier = carrier
        self._draft = draft
        self._timestamp = timestamp
        self._ids: Iterator[int] = count(draft.first_id)
        self.moved_segments = 0

    async def all(self, collections: Sequence[CollectionBackupManifest]) -> tuple[CollectionBackupManifest, ...]:
        """Relocate every collection, including its files."""
        moves = list(zip(collections, self._draft.places, strict=True))
        return tuple(await TransferWindow(COLLECTIONS_AT_ONCE).map(lambda move: self._relocate(*move), moves))

    async def _relocate(
        self, one: CollectionBackupManifest, destination: RestoreDestination
    ) -> CollectionBackupManifest:
        old = one.collection
        partition_ids = {partition.partition_id: next(self._ids) for partition in old.partitions}
        index_ids = {index.index_id: next(self._ids) for index in old.indexes}
        collection = msgspec.structs.replace(
            old,
            collection_id=destination.collection_id,
            vchannels=destination.vchannels,
            origin_id=old.origin_id or old.collection_id,
            erasure=None,
            finished_erasure=None,
            partitions=tuple(
                msgspec.structs.replace(partition, partition_id=partition_ids[partition.partition_id])
                for partition in old.partitions
            ),
            indexes=tuple(msgspec.structs.replace(index, index_id=index_ids[index.index_id]) for index in old.indexes),
        )
        for index in old.built_indexes:
            index_ids.setdefault(index.index_id, index.index_id)
        load = one.load
        if load is not None and load.partition_ids is not None:
            loaded = tuple(partition_ids[number] for number in load.partition_ids if number in partition_ids)
            load = msgspec.structs.replace(load, collection_id=destination.collection_id, partition_ids=loaded)
        manifests = [
            await self._shard(collection, vchannel, manifest, partition_ids, index_ids)
            for vchannel, manifest in zip(destination.vchannels, one.manifests, strict=True)
        ]
        return msgspec.structs.replace(one, collection=collection, manifests=tuple(manifests), load=load)

    async def _shard(
        self,
        collection: Collection,
        vchannel: str,
        manifest: Manifest,
        partition_ids: Mapping[int, int],
        index_ids: Mapping[int, int],
    ) -> Manifest:
        """Relocate one shard's segments and return its new manifest."""
        origin = SourceShard(collection.schema.primary.field_id, self._timestamp, await self._deletes(manifest))
        segments: dict[int, SegmentEntry] = {}

        async def move(numbered_entry: tuple[int, SegmentEntry]) -> None:
            number, entry = numbered_entry
            destination = SegmentDestination(
                collection.collection_id,
                vchannel,
                number,
                partition_ids[entry.partition_id],
                ORIGIN,
                self._draft.token,
            )
            moved = await restore_segment(
                self._runtime,
                self._copier,
                entry,
                origin,
                destination,
                index_ids,
                may_write_vector=self._draft.accepts_deletion_vectors,
            )
            self.moved_segments += 1
            if moved is not None:
                segments[number] = moved

        numbered = [(next(self._ids), entry) for entry in manifest.segments if entry.partition_id in partition_ids]
        await self._segments.map(move, numbered, lambda pair: pair[1].scalars.size_bytes)
        return Manifest(
            vchannel=vchannel,
            collection_id=collection.collection_id,
            version=0,
            token="",
            term=0,
            segments=tuple(segments[number] for number in sorted(segments)),
        )

    async def _deletes(self, manifest: Manifest) -> list[tuple[Position, Deletes]]:
        return [
            (file.through, decode_deletes(await self._copier.read(file.file), file.file.key))
            for file in manifest.deletes
        ]


class ExternalFileCopier:
    """Copies files from an external location into an object store. Implements `segment.restore.FileCopier`."""

    def __init__(self, runtime: Runtime, source: ExportLocation, objects: ObjectStore) -> None:
        self._runtime = runtime
        self._source = source
        self._objects = objects

    async def read(self, file: FileRef) -> bytes:
        return await read_verified(self._runtime, self._source.objects, self._source.at(file))

    async def write(self, key: str, data: Content) -> FileRef:
        return await write_file(self._runtime, self._objects, key, data)

    async def copy(self, file: FileRef, key: str) -> FileRef:
        objects, source = self._objects, self._source
        # An export may have been edited, so only a snapshot's own files are copied without being verified.
        is_snapshot = source.objects is objects and not source.directory
        await copy_file(self._runtime, source.objects, source.at(file), objects, key, is_trusted=is_snapshot)
        return msgspec.structs.replace(file, key=key)
