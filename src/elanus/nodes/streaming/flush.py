"""Flush: writes a shard's growing rows to files, and commits them to its manifest with one compare-and-set.

A flush freezes the active growing segment at the last applied position n, so that `sealing` holds exactly the rows with
flushed_through < position <= n. It writes one segment per partition and one file with the deletes in that range. It
then commits a manifest edit that adds these files and sets flushed_through to n. Each attempt checks two preconditions
on the newest manifest: this term still owns the channel, and flushed_through is unchanged since the flush began, so
that a replayed or superseded flush cannot add the same rows twice.

Deletes of growing rows become delete marks in the new segments. The delete file is for older segments and running
imports, and is removed again if the newest manifest has neither. Rows deleted before the retention period are omitted
unless a reader's lease holds them, and the manifest records the timestamp from which reads are unaffected by that. It
never exceeds the last covered timestamp, so a read pinned to the shard's latest result stays possible however long the
shard is idle.

Afterwards the WAL is needed only above the *previous* manifest's flushed_through. A shard that is idle, or pins too
much, commits its manifest once more, unchanged, so that it does not block truncation of the whole channel's WAL.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import product

import msgspec
import numpy as np

from elanus.base.errors import FencedError
from elanus.base.process.memory_budget import Consumer
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import HIT_US, run_or_offload
from elanus.meta.catalog import fetch
from elanus.meta.manifests import CommitResult, Edit, EditRefusal, Manifests, RecentHeads, ShardEdit
from elanus.meta.records import Collection, Database, ReaderLeaseRecord, collection_key, database_key, reader_leases_key
from elanus.meta.store import Compare, MetaStore
from elanus.model.channel import Position
from elanus.model.health import Condition
from elanus.model.properties import history_ms
from elanus.model.schema import CollectionSchema
from elanus.model.segment import ROW_ADDRESSED_FORMAT, DeleteFile, Manifest, SegmentEntry, common_fingerprints
from elanus.model.timestamp import compose
from elanus.nodes.crash_journal import CrashJournal
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.streaming.retention import add_delete_periods
from elanus.nodes.streaming.shard import Shard
from elanus.objects import paths
from elanus.objects.checksums import write_file
from elanus.objects.paths import FencingToken
from elanus.objects.store import ObjectStore
from elanus.objects.transfers import TransferWindow, is_local
from elanus.segment.deletes import Deletes, concatenate_deletes, encode_deletes
from elanus.segment.formats.storage import SegmentDestination, write_segment
from elanus.segment.growing import GrowingReader
from elanus.segment.merge import mergeable, sealed_rows


@dataclass(frozen=True, slots=True)
class Storage:
    """A streaming node's stores. `free_bytes` returns the free space on the WAL's disk."""

    runtime: Runtime
    meta: MetaStore
    objects: ObjectStore
    free_bytes: Callable[[], int]
    crashes: CrashJournal
    conditions: Callable[[], Iterable[Condition]]
    """What the process knows about the node's local storage; reported with the node's own conditions."""


@dataclass(frozen=True, slots=True)
class _Work:
    """The input of one flush. Its rows are written with `schema`, even if the schema changes meanwhile."""

    schema: CollectionSchema
    after: Position
    through: Position
    timestamp: int
    intent_id: int
    readers: tuple[GrowingReader, ...]
    deletes: tuple[Deletes, ...]
    purge_before: int

    @property
    def last_purged(self) -> int:
        """The latest delete timestamp among the purged rows, or 0 if there are none."""
        marks = [reader.segment.deleted_at(reader.row_count) for reader in self.readers]
        return max((int(one[one <= np.uint64(self.purge_before)].max(initial=0)) for one in marks), default=0)


class Flusher:
    """Flushes the shards of one node, one flush per shard at a time."""

    def __init__(self, storage: Storage, coordinator: Coordinator, retention_ms: int) -> None:
        self._storage = storage
        self._coordinator = coordinator
        self._retention_ms = retention_ms
        self._locks: dict[str, asyncio.Lock] = {}
        self._uploads = TransferWindow()
        """Shared by all shards. It counts no bytes, since a flush is charged to the memory budget as a whole."""
        self._recent_heads = RecentHeads()
        self._backup_timestamps: dict[str, int] = {}

    async def flush(self, shard: Shard, guard: Compare, term: int) -> Manifest | None:
        """Seal everything applied so far. Return the committed manifest, or None if there was nothing to do."""
        async with self._locks.setdefault(shard.vchannel, asyncio.Lock()):
            work = self._begin(shard)
            if work is None:
                return None
            if work.deletes or work.last_purged:
                work = await self._with_history(work, shard.manifest.collection_id)
            if work.last_purged:
                work = await self._with_leases(work, shard.manifest.collection_id)
            fencing_token = paths.owner_of_term(term)
            with self._storage.runtime.memory.charge(
                Consumer.GROWING, sum(one.segment.size_bytes for one in work.readers)
            ):
                entries = await self._write_segments(shard, work, fencing_token)
            delete_file = await self._write_deletes(shard, work, fencing_token)
            edit = _flush_edit(work, entries, delete_file, term)
            manifest = await self._commit(shard, guard, edit, fencing_token, work.after)
            await self._delete_unnamed(entries, delete_file, manifest)
            return manifest

    async def _with_history(self, work: _Work, collection_id: int) -> _Work:
        """Return the work without purging what the collection's history retains."""
        meta = self._storage.meta
        collection = await fetch(meta, Collection, collection_key(collection_id))
        if collection is None:
            return work
        database = await fetch(meta, Database, database_key(collection.record.database_id))
        period_ms = history_ms(collection.record.properties, {} if database is None else database.record.properties)
        retained_from = compose(max(0, self._storage.runtime.clock.now_ms() - period_ms))
        return replace(work, purge_before=min(work.purge_before, retained_from)) if period_ms else work

    async def _with_leases(self, work: _Work, collection_id: int) -> _Work:
        """Return the work without purging what a reader still sees."""
        stored = await fetch(self._storage.meta, ReaderLeaseRecord, reader_leases_key(collection_id))
        if stored is None:
            return work
        return replace(work, purge_before=min(work.purge_before, stored.record.leases[0].first))

    async def _delete_unnamed(
        self, entries: Sequence[SegmentEntry], delete_file: DeleteFile | None, manifest: Manifest | None
    ) -> None:
        """Delete written files that the committed manifest does not reference.

        `manifest` is None if the shard was dropped meanwhile; its directory may have been emptied before they arrived.
        """
        gone = [one for one in entries if manifest is None or manifest.segment(one.segment_id) is None]
        unnamed = [file for entry in gone for file in entry.data_files]
        if delete_file is not None and (manifest is None or delete_file not in manifest.deletes):
            unnamed.append(delete_file.file)
        for file in unnamed:
            await self._storage.objects.delete(file.key)

    def keep_moment(self, vchannel: str, timestamp: int) -> None:
        """Keep rows deleted after this backup timestamp in the files that will cover it."""
        self._backup_timestamps[vchannel] = timestamp

    def forget(self, vchannel: str) -> None:
        """Drop the state kept for a shard that will not be flushed again."""
        self._locks.pop(vchannel, None)
        self._backup_timestamps.pop(vchannel, None)

    async def settle(self, shard: Shard, guard: Compare, term: int) -> Manifest | None:
        """Recommit a shard's manifest, so that the WAL records that it covers can be truncated."""
        async with self._locks.setdefault(shard.vchannel, asyncio.Lock()):
            if shard.replay_after >= shard.manifest.flushed_through:
                return None
            same: Edit = lambda manifest: msgspec.structs.replace(manifest)  # noqa: E731
            return await self._commit(shard, guard, same, paths.owner_of_term(term), shard.manifest.flushed_through)

    def _begin(self, shard: Shard) -> _Work | None:
        if not shard.has_unflushed or shard.dropped or shard.quarantine or not shard.committed:
            return None
        shard.freeze()
        after = shard.manifest.flushed_through
        readers = tuple(segment.reader() for segment in shard.sealing if segment.last_position > after)
        deletes = tuple(shard.deletes.parts_between(after, shard.last_position))
        retained_from = compose(max(0, self._storage.runtime.clock.now_ms() - self._retention_ms))
        purge_before = min(retained_from, shard.last_timestamp)
        timestamp = self._backup_timestamps.get(shard.vchannel, 0)
        if shard.manifest.timestamp_max < timestamp:
            purge_before = min(purge_before, timestamp)
        return _Work(
            shard.schema,
            after,
            shard.last_position,
            shard.last_timestamp,
            shard.intent_id,
            readers,
            deletes,
            purge_before,
        )

    async def _commit(
        self, shard: Shard, guard: Compare, edit: Edit, fencing_token: FencingToken, after: Position
    ) -> Manifest | None:
        """Commit the edit. `after` is the shard's `flushed_through` when the flush began."""
        storage = self._storage
        manifests = Manifests(storage.runtime, storage.meta, storage.objects, fencing_token, self._recent_heads)
        outcome = await manifests.commit((ShardEdit(shard.vchannel, edit),), (guard,))
        if isinstance(outcome, CommitResult):
            (manifest,) = outcome.manifests
            # If the reply was slow, the coordinator may already have installed a later manifest here.
            if manifest.version > shard.manifest.version:
                shard.install(manifest)
            return manifest
        if shard.dropped:
            return None
        # An earlier flush by this owner may have committed without it knowing.
        head = await manifests.read(shard.vchannel)
        if (
            head is not None
            and head.manifest.term <= fencing_token.number
            and head.manifest.version > shard.manifest.version
        ):
            shard.install(head.manifest)
        if shard.manifest.flushed_through == after:
            raise FencedError(f"{shard.vchannel}: {outcome.reason}")
        return shard.manifest

    # --- files ------------------------------------------------------------------------------------------------------
    async def _write_segments(self, shard: Shard, work: _Work, fencing_token: FencingToken) -> tuple[SegmentEntry, ...]:
        partition_ids = sorted(
            {partition_id for reader in work.readers for partition_id in reader.segment.row_counts()}
            - shard.dropped_partitions
        )
        runtime, objects = self._storage.runtime, self._storage.objects

        async def write(source: tuple[int, Sequence[GrowingReader]]) -> SegmentEntry | None:
            partition_id, readers = source
            data = await runtime.compute.run_background(
                sealed_rows, readers, partition_id, work.schema, work.timestamp, work.purge_before
            )
            if data is None:
                return None
            destination = SegmentDestination(
                shard.manifest.collection_id,
                shard.vchannel,
                (await self._coordinator.allocate_ids(1)).first,
                partition_id,
                work.through,
                fencing_token.token(runtime.random.token()),
                ROW_ADDRESSED_FORMAT,
            )
            entry = await write_segment(runtime, objects, data, work.schema, destination)
            return entry.with_fingerprints(common_fingerprints([reader.segment.analyzers for reader in readers]))

        window = TransferWindow(1) if is_local(objects) else self._uploads
        entries = await window.map(write, list(product(partition_ids, mergeable(work.readers))))
        return tuple(sorted(filter(None, entries), key=lambda entry: entry.segment_id))

    async def _write_deletes(self, shard: Shard, work: _Work, fencing_token: FencingToken) -> DeleteFile | None:
        if not work.deletes:
            return None
        token = fencing_token.token(self._storage.runtime.random.token())
        key = paths.deletes(shard.manifest.collection_id, shard.vchannel, work.through, token)
        count = sum(map(len, work.deletes))
        data = await run_or_offload(self._storage.runtime.compute, HIT_US * count, _delete_file, work.deletes)
        ref = await write_file(self._storage.runtime, self._storage.objects, key, data)
        has_read_timestamps = any(part.read_timestamps is not None for part in work.deletes)
        return DeleteFile(work.after, work.through, count, ref, work.timestamp, has_read_timestamps)


def _delete_file(parts: Sequence[Deletes]) -> memoryview:
    return memoryview(encode_deletes(concatenate_deletes(parts)))


def _flush_edit(work: _Work, entries: tuple[SegmentEntry, ...], delete_file: DeleteFile | None, term: int) -> Edit:
    def edit(manifest: Manifest) -> Manifest | EditRefusal:
        if manifest.flushed_through != work.after:
            return EditRefusal(f"flushed through {manifest.flushed_through}, this flush began at {work.after}")
        retained = tuple(entry for entry in entries if entry.partition_id not in manifest.dropped_partitions)
        deletes = manifest.deletes
        if delete_file is not None and (manifest.segments or manifest.imports):
            deletes = (*deletes, delete_file)
        return msgspec.structs.replace(
            manifest,
            term=term,
            flushed_through=work.through,
            timestamp_max=max(manifest.timestamp_max, work.timestamp),
            readable_from=max(manifest.readable_from, work.last_purged),
            intent_id=max(manifest.intent_id, work.intent_id),
            segments=manifest.segments + retained,
            deletes=deletes,
            delete_periods=add_delete_periods(manifest.delete_periods, work.deletes, work.purge_before),
        )

    return edit


def replay_position(shards: list[Shard], applied: Position) -> Position:
    """Return the position below which the WAL can be truncated.

    That is just before the first record that some shard's previous manifest does not cover, or `applied` if all shards
    are covered.
    """
    needed = [shard.replay_after for shard in shards if shard.pins_log]
    return min(needed, default=applied)
