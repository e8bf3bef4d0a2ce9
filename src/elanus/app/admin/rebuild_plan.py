"""Decides what `elanus rebuild` recovers, and proves that each shard's history is unbroken.

The bucket may be an asynchronous replica, which lacks any of the objects and may still have deleted ones. A shard is
whole if a manifest has all its data files, and the WAL has all the shard's records above that manifest:

- The manifest is the newest with all its data files. It may never have been committed. But it was built on the last
  committed one, and its writer could have committed it a moment later, so its contents are valid.
- A manifest that ends below the WAL's start belongs to an idle shard, or its successor is missing. The note of the last
  truncation tells these apart. Without a note, the checkpoint and any newer manifest are the only evidence.
- If it is too old, the truncated part of the WAL may still be there, and the replay starts earlier.
- The WAL's first absent slot is its end, unless a later slot, a later term or a manifest shows that more was written.
- An import's rows are not in the WAL, so a manifest from before an import's commit cannot stand in for a later one.

Nothing can show that the very newest objects are missing. So each shard has a recovery point: it has exactly the writes
through that timestamp.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field

import msgspec

from elanus.app.admin.catalog_replay import CatalogDraft
from elanus.app.admin.rebuild_channel import ChannelHistory
from elanus.base.errors import CorruptedError
from elanus.meta.manifests import without_index_files
from elanus.meta.records import (
    Collection,
    CollectionState,
    Database,
    DroppedCollection,
    ImportJob,
    ShardPointer,
    database_key,
    decode,
    import_key,
    shard_key,
)
from elanus.model.channel import ORIGIN, Position, pchannel_of
from elanus.model.imports import ImportState
from elanus.model.segment import FileRef, Manifest, SegmentEntry
from elanus.nodes.coordinator.metadata.ddl import without_partitions
from elanus.objects import paths
from elanus.objects.checksums import checksum
from elanus.objects.store import ObjectStore
from elanus.objects.transfers import TransferWindow


@dataclass(frozen=True, kw_only=True)
class ShardPlan:
    """How one shard is recovered."""

    collection: str
    """As `database/name`."""
    manifest: Manifest
    file: FileRef | None
    """Where the manifest is stored, or None if it must be written as the version above `version_max`."""
    version_max: int
    is_whole: bool
    """False if the shard lacks data from before its recovery point."""


@dataclass
class _Candidates:
    """A shard's newest manifest that has all its data files, and the newer ones, newest first."""

    complete: tuple[Manifest, FileRef] | None = None
    incomplete: list[Manifest] = field(default_factory=list)
    damaged_keys: list[str] = field(default_factory=list)
    version_max: int = 0


def newest_first(manifest: Manifest) -> tuple[int, int, Position, str]:
    """Return a sort key that ranks sibling manifests by how far they have advanced."""
    return len(manifest.dropped_partitions), manifest.intent_id, manifest.flushed_through, manifest.token


class RebuildPlanner:
    """Completes a catalog draft from the channels' histories, and adds every loss to `draft.lost`. Writes nothing."""

    def __init__(
        self, objects: ObjectStore, keys: Sequence[str], draft: CatalogDraft, channels: Mapping[str, ChannelHistory]
    ) -> None:
        self._objects = objects
        self._keys = set(keys)
        self._draft = draft
        self._channels = channels
        self._manifest_keys: dict[str, dict[int, list[str]]] = defaultdict(dict)
        """By vchannel and version."""
        for key in keys:
            if (name := paths.parse_manifest(key)) is not None:
                self._manifest_keys[name.vchannel].setdefault(name.version, []).append(key)

    async def plan(self) -> list[ShardPlan]:
        """Return the plans of all shards."""
        await self._replay_ddl()
        collections = self._surviving_collections()
        candidates = {vchannel: _Candidates() for collection in collections for vchannel in collection.vchannels}
        await TransferWindow().map(lambda item: self._read_manifests(*item), list(candidates.items()))
        shards = [
            await self._plan_shard(collection, vchannel, candidates[vchannel])
            for collection in collections
            for vchannel in collection.vchannels
        ]
        for channel in self._channels.values():
            if channel.fault:
                self._draft.lost.append(f"{channel.lost_part} of {channel.name}: {channel.fault}")
        return shards

    # --- the catalog ------------------------------------------------------------------------------------------------
    async def _replay_ddl(self) -> None:
        draft = self._draft
        checkpointed = draft.last_ddl_number
        for channel in self._channels.values():
            if channel.note is not None and channel.note.ddl_number > checkpointed:
                await channel.reach_back(channel.checkpoint_start)
        draft.take_changes()
        if any(channel.note and channel.note.ddl_number > draft.last_ddl_number for channel in self._channels.values()):
            draft.lost.append(f"DDL operations after {draft.name}: a newer catalog checkpoint is missing or damaged")
        # Collections and DDL operations are numbered by one counter.
        known = {collection.collection_id for collection in draft.collections()} | draft.changed_collections
        names = filter(None, map(paths.parse_manifest, self._keys))
        used = {name.collection_id for name in names if name.version or name.vchannel in draft.written_shards}
        for number in sorted(used - known):
            if number > checkpointed and DroppedCollection(collection_id=number).key not in draft.values:
                draft.lost.append(f"collection {number}: it was written to, but the record of its creation is missing")

    def _surviving_collections(self) -> list[Collection]:
        draft, surviving = self._draft, []
        with_files = set(map(paths.collection_of, self._keys))
        for collection in draft.collections():
            if collection.state is CollectionState.DROPPING:
                draft.drop(collection)
            elif collection.collection_id in with_files or not draft.written_shards.isdisjoint(collection.vchannels):
                surviving.append(collection)
            else:
                draft.lost.append(
                    f"collection {collection.name} ({collection.collection_id}): it has no files: dropped"
                )
                draft.drop(collection)
        return surviving

    # --- shards -----------------------------------------------------------------------------------------------------
    async def _read_manifests(self, vchannel: str, candidates: _Candidates) -> None:
        versions = self._manifest_keys.get(vchannel, {})
        pointer = self._draft.get(ShardPointer, shard_key(vchannel))
        candidates.version_max = max([0 if pointer is None else pointer.version, *versions])
        for version in sorted(versions, reverse=True):
            siblings = []
            for key in versions[version]:
                data = await self._objects.get(key)
                try:
                    siblings.append((decode(Manifest, data, key), FileRef(key, len(data), checksum(data))))
                except CorruptedError:
                    candidates.damaged_keys.append(key)
            for manifest, file in sorted(siblings, key=lambda sibling: newest_first(sibling[0]), reverse=True):
                if not self._missing_data(manifest):
                    candidates.complete = manifest, file
                    return
                candidates.incomplete.append(manifest)

    def _missing(self, manifest: Manifest) -> set[FileRef]:
        return {file for file in manifest.files if file.key not in self._keys}

    def _missing_data(self, manifest: Manifest) -> set[FileRef]:
        """Return the missing files that cannot be computed again."""
        return self._missing(without_index_files(self._missing(manifest))(manifest))

    async def _plan_shard(self, collection: Collection, vchannel: str, candidates: _Candidates) -> ShardPlan:
        draft, channel = self._draft, self._channels[pchannel_of(vchannel)]
        database = draft.get(Database, database_key(collection.database_id))
        name = collection.name if database is None else f"{database.name}/{collection.name}"
        stored, file = candidates.complete or (Manifest(vchannel, collection.collection_id, 0, "", 0), None)
        is_whole = (
            file is not None
            and not self._may_lack_import(stored, candidates)
            and (self._joins_wal(stored, candidates) or await channel.reach_back(stored.flushed_through))
        )
        manifest = stored
        if not is_whole:
            manifest, loss = self._salvage(stored, candidates)
            draft.lost.append(f"{name}, shard {vchannel}: {loss}")
        for newer in (stored, *candidates.incomplete):
            channel.expect(newer.flushed_through)
        manifest = self._without_dropped_partitions(collection, manifest)
        if missing_indexes := self._missing(manifest):
            manifest = without_index_files(missing_indexes)(manifest)
        # A rejected manifest must never become the newest again, as when its files arrive late.
        is_final = manifest == stored and stored.version == candidates.version_max and not candidates.incomplete
        return ShardPlan(
            collection=name,
            manifest=manifest,
            file=file if is_final and channel.holds(manifest.flushed_through) else None,
            version_max=candidates.version_max,
            is_whole=is_whole,
        )

    def _joins_wal(self, manifest: Manifest, candidates: _Candidates) -> bool:
        """Return whether the shard has no record between the manifest and the start of the WAL."""
        channel = self._channels[pchannel_of(manifest.vchannel)]
        pointer = self._draft.get(ShardPointer, shard_key(manifest.vchannel))
        flushed = [ORIGIN if pointer is None else pointer.flushed_through]
        if channel.note is not None:
            flushed.append(channel.note.flushed_through.get(manifest.vchannel, ORIGIN))
        elif candidates.damaged_keys:
            flushed.append(channel.start)
        else:
            flushed += (newer.flushed_through for newer in candidates.incomplete)
        return manifest.flushed_through >= min(channel.start, max(flushed))

    def _may_lack_import(self, manifest: Manifest, candidates: _Candidates) -> bool:
        """Return whether an import may have been committed after the manifest."""
        for job_id in {job.job_id for known in (manifest, *candidates.incomplete) for job in known.imports}:
            job = self._draft.get(ImportJob, import_key(job_id))
            if job is None or job.state is ImportState.COMPLETED:
                return True
        # An import takes at least two versions, the first of which lists it.
        seen = {newer.version for newer in candidates.incomplete}
        return any(version not in seen for version in range(manifest.version + 1, candidates.version_max))

    def _salvage(self, complete: Manifest, candidates: _Candidates) -> tuple[Manifest, str]:
        """Return the newest manifest without what is missing, and a description of the loss."""
        if not candidates.incomplete:
            cause = (
                ", ".join(f"{key} is damaged" for key in candidates.damaged_keys) or "its newest manifest is missing"
            )
            return complete, f"an unknown number of rows and deletes: {cause}"
        newest = candidates.incomplete[0]
        missing = self._missing_data(newest)
        imports = tuple(msgspec.structs.replace(job, segments=_intact(job.segments, missing)) for job in newest.imports)
        salvaged = msgspec.structs.replace(
            newest,
            segments=_intact(newest.segments, missing),
            deletes=tuple(deletes for deletes in newest.deletes if deletes.file not in missing),
            imports=imports,
        )
        row_count = sum(entry.row_count for entry in newest.segments if missing.intersection(entry.data_files))
        delete_count = sum(deletes.row_count for deletes in newest.deletes if deletes.file in missing)
        delete_count += sum(vector.row_count for vector in newest.deletion_vectors if vector.file in missing)
        return salvaged, (
            f"at least the files of {row_count} rows and {delete_count} deletes: it has no manifest whose files are "
            f"all there and that the WAL continues; "
            f"{len(missing)} are missing, such as {min(file.key for file in missing)}"
        )

    def _without_dropped_partitions(self, collection: Collection, manifest: Manifest) -> Manifest:
        """Remove the partitions whose drop was logged, but whose manifest may be missing."""
        unknown = {entry.partition_id for entry in manifest.segments}
        unknown -= {partition.partition_id for partition in collection.partitions}
        dropped = {number for number in unknown if number < self._draft.last_ddl_number}
        dropped |= self._draft.dropped_partitions.get(collection.collection_id, set())
        return manifest if dropped <= set(manifest.dropped_partitions) else without_partitions(dropped)(manifest)


def _intact(segments: Sequence[SegmentEntry], missing: Set[FileRef]) -> tuple[SegmentEntry, ...]:
    return tuple(
        msgspec.structs.replace(
            entry, deletion_vectors=tuple(vector for vector in entry.deletion_vectors if vector.file not in missing)
        )
        for entry in segments
        if missing.isdisjoint(entry.data_files)
    )
