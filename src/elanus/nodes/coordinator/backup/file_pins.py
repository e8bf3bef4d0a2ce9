"""Pins the files of running backups and restores so that garbage collection skips them.

Each pin is a meta store record with an expiry time. It survives failover, and is renewed as long as the client keeps
asking. When a backup's pin expires, the collector may delete its files. When a restore's pin expires, the files
uploaded for it are deleted, and its collection ids are marked as dropped so that late writes are collected too.

A restore that has begun to commit no longer expires: its DDL intent is stored and runs to completion.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from elanus.base.errors import CorruptedError, ElanusError, suppress_transient
from elanus.base.limits import REASON_LENGTH_MAX
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.meta.backup_manifest import BackupManifest, decode_backup_manifest, encode_backup_manifest
from elanus.meta.catalog import StoredRecord, create, fetch, fetch_all, remove, replace, run
from elanus.meta.records import (
    BACKUP_POINTS,
    RESTORES,
    BackupPointRecord,
    DroppedCollection,
    RestoreRecord,
    RestoreState,
    backup_point_key,
    encode,
    restore_key,
)
from elanus.meta.store import Compare, Delete, Put, Transaction
from elanus.model.segment import FileRef
from elanus.model.snapshots import SnapshotMetadata, SnapshotRestore
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.jobs.garbage_collector import Collector
from elanus.nodes.coordinator.metadata.ddl_log import DdlLog
from elanus.nodes.protocols.backup import PIN_TTL_S, LetGoError, PinnedBackupPoint
from elanus.nodes.protocols.spill import collect_expired
from elanus.objects import paths
from elanus.objects.checksums import checksum, read_verified
from elanus.objects.store import ObjectNotFoundError

PIN_TTL_MS: Final = int(1000 * PIN_TTL_S)
JOB_RETENTION_MS: Final = 3 * 3600 * 1000
"""How long the status of a finished job stays available."""
EXPIRY_CHECK_S: Final = 60.0
SECOND_READ_S: Final = 1.0
"""Pause before a manifest that was not found is read again."""


class FilePins:
    """Stores, renews and expires the pins of backup points and restores."""

    def __init__(
        self,
        context: CoordinatorContext,
        guard: Compare,
        collector: Collector,
        definitions: DdlLog,
        mark: Callable[[int], None],
    ) -> None:
        """`mark` schedules garbage collection for a collection."""
        self._context = context
        self._meta = context.meta
        self._guard = guard
        self._collector = collector
        self._ddl_log = definitions
        self._mark = mark
        self._loop = Loop(
            context.runtime, "keeping of files", self.expire_pins, LoopSchedule(EXPIRY_CHECK_S), context.events
        )

    async def start(self) -> None:
        """Reload the pins of earlier leaders and start expiring old ones. Must run before any garbage collection."""
        for stored in await fetch_all(self._meta, BackupPointRecord, BACKUP_POINTS):
            file = stored.record.file
            self._schedule_expiry(stored.record.snapshot)
            try:
                data = await self._read_manifest(file)
            except ObjectNotFoundError:  # Its writer crashed before storing the file, or the file is lost.
                if stored.record.snapshot is not None:
                    self._context.events.warning(
                        "snapshot.dropped", snapshot=stored.record.snapshot.name, missing=file.key
                    )
                await run(self._meta, remove(stored), (self._guard,))
                continue
            except CorruptedError as error:
                # Which files it pins is unknown, so it pins every file that it could name.
                self._context.events.error("file.damaged", kind="snapshot", error=error.message)
                snapshot = stored.record.snapshot
                prefix = paths.collection_prefix(snapshot.collection_id) if snapshot else paths.COLLECTIONS_PREFIX
                self._collector.keep(stored.record.moment_id, file.key, await self._context.objects.list(prefix))
                continue
            self._collector.keep(stored.record.moment_id, file.key, decode_backup_manifest(data, file.key).files)
        for restore in await fetch_all(self._meta, RestoreRecord, RESTORES):
            self._collector.expect(_plan_of(restore.record), restore.record.collection_ids)
        self._loop.start()

    async def _read_manifest(self, file: FileRef) -> bytes:
        """Read a backup point's manifest. Raises CorruptedError, or ObjectNotFoundError if a listing lacks it too."""
        runtime, objects = self._context.runtime, self._context.objects
        with suppress(ObjectNotFoundError):
            return await read_verified(runtime, objects, file)
        await runtime.clock.sleep(SECOND_READ_S)
        try:
            return await read_verified(runtime, objects, file)
        except ObjectNotFoundError:
            if file.key in await objects.list(file.key):
                raise CorruptedError(f"{file.key} is listed, but the store does not return it") from None
            raise

    def _later_ms(self) -> int:
        return self._context.runtime.clock.now_ms() + PIN_TTL_MS

    # --- backup points ----------------------------------------------------------------------------------------------
    async def keep(
        self, moment_id: int, point: BackupManifest, snapshot: SnapshotMetadata | None = None
    ) -> PinnedBackupPoint:
        """Store the backup manifest and pin its files. A snapshot's files stay pinned until it is dropped."""
        context, data = self._context, encode_backup_manifest(point)
        key = paths.backup_point(moment_id, context.runtime.random.token())
        file = FileRef(key, len(data), checksum(data))
        record = BackupPointRecord(moment_id=moment_id, file=file, kept_until_ms=self._later_ms(), snapshot=snapshot)
        transaction = create(record)
        if snapshot is not None:
            transaction = await self._ddl_log.logged(transaction)
        await run(self._meta, transaction, (self._guard,))
        self._collector.keep(moment_id, key, point.files)
        try:
            await context.objects.put(key, data)
        except ElanusError:
            with suppress_transient():  # Otherwise the next leader removes the incomplete record.
                await self.end_moment(moment_id)
            raise
        self._schedule_expiry(snapshot)
        return PinnedBackupPoint(moment_id, file)

    def _schedule_expiry(self, snapshot: SnapshotMetadata | None) -> None:
        """Wake the loop when an automatic snapshot expires, if that may be before its next turn."""
        runtime = self._context.runtime

        async def wake(wait_s: float) -> None:
            await runtime.clock.sleep(wait_s)
            self._loop.wake()

        if snapshot is not None and snapshot.expires_ms:
            wait_s = max(0, snapshot.expires_ms + 1 - runtime.clock.now_ms()) / 1000
            if wait_s < EXPIRY_CHECK_S:
                runtime.tasks.spawn(wake(wait_s), name="expiry of a snapshot")

    async def renew_backup_point(self, moment_id: int) -> None:
        """Extend a backup point's pin. Raises LetGoError if it has expired."""
        stored = await fetch(self._meta, BackupPointRecord, backup_point_key(moment_id))
        if stored is None:
            raise LetGoError("the backup expired because it was idle too long; begin again")
        if stored.record.kept_until_ms < self._later_ms() - PIN_TTL_MS // 2:
            later = msgspec.structs.replace(stored.record, kept_until_ms=self._later_ms())
            await run(self._meta, replace(stored, later), (self._guard,))

    async def snapshots(self) -> list[StoredRecord[BackupPointRecord]]:
        """Return the backup points that are snapshots, oldest first."""
        found = await fetch_all(self._meta, BackupPointRecord, BACKUP_POINTS)
        return [stored for stored in found if stored.record.snapshot is not None]

    async def running_backups(self) -> set[int]:
        """Return the ids of the backup points that are not snapshots."""
        points = await fetch_all(self._meta, BackupPointRecord, BACKUP_POINTS)
        return {stored.record.moment_id for stored in points if stored.record.snapshot is None}

    async def change_snapshot(self, stored: StoredRecord[BackupPointRecord], snapshot: SnapshotMetadata) -> None:
        """Update a snapshot's record. Raises ConflictError if it was changed concurrently."""
        changed = msgspec.structs.replace(stored.record, snapshot=snapshot)
        await run(self._meta, await self._ddl_log.logged(replace(stored, changed)), (self._guard,))

    async def end_moment(self, moment_id: int) -> None:
        """Delete a backup point and unpin its files."""
        stored = await fetch(self._meta, BackupPointRecord, backup_point_key(moment_id))
        if stored is not None:
            await self._release_backup_point(stored)

    async def end_unless_snapshot(self, moment_id: int) -> None:
        """Delete a backup point that was captured for one restore."""
        stored = await fetch(self._meta, BackupPointRecord, backup_point_key(moment_id))
        if stored is not None and stored.record.snapshot is None:
            await self._release_backup_point(stored)

    async def _release_backup_point(self, stored: StoredRecord[BackupPointRecord]) -> None:
        await self._context.objects.delete(stored.record.file.key)
        await run(self._meta, remove(stored), (self._guard,))
        for collection_id in self._collector.unpin(stored.record.moment_id):
            self._mark(collection_id)

    # --- restores ---------------------------------------------------------------------------------------------------
    async def expect(
        self, restore_id: int, collection_ids: tuple[int, ...], job: SnapshotRestore | None = None
    ) -> None:
        """Register a restore, pinning the files to be uploaded for its collections.

        With `job`, this node copies them.
        """
        record = RestoreRecord(
            restore_id=restore_id,
            collection_ids=collection_ids,
            token=self._context.runtime.random.token(),
            kept_until_ms=self._later_ms(),
            job=job,
        )
        await run(self._meta, create(record), (self._guard,))
        self._collector.expect(_plan_of(record), collection_ids)

    async def restore(self, restore_id: int) -> StoredRecord[RestoreRecord]:
        """Return a restore's record. Raises LetGoError if it has expired or was aborted."""
        stored = await fetch(self._meta, RestoreRecord, restore_key(restore_id))
        if stored is None or stored.record.state is RestoreState.GIVEN_UP:
            raise LetGoError("the restore expired because nothing arrived for it in time; begin again")
        return stored

    async def rename_plan(self, stored: StoredRecord[RestoreRecord]) -> StoredRecord[RestoreRecord]:
        """Give an uncommitted restore's plan file a new name, since a failed attempt may have written the old one."""
        record = msgspec.structs.replace(stored.record, token=self._context.runtime.random.token())
        self._collector.expect(_plan_of(record), record.collection_ids)
        await run(self._meta, replace(stored, record), (self._guard,))
        await self._context.objects.delete(_plan_of(stored.record))
        return await self.restore(record.restore_id)

    async def delete_used_plans(self) -> None:
        """Delete the plans of committed restores, whose min/max statistics would outlive the rows."""
        for stored in await fetch_all(self._meta, RestoreRecord, RESTORES):
            if stored.record.state is RestoreState.DONE:
                await self._context.objects.delete(_plan_of(stored.record))

    async def renew_restore(self, restore_id: int) -> tuple[int, ...]:
        """Extend a restore's pin and return its collection ids. Raises LetGoError if it has expired."""
        stored = await self.restore(restore_id)
        record = stored.record
        if record.state is RestoreState.EXPECTED and record.kept_until_ms < self._later_ms() - PIN_TTL_MS // 2:
            later = msgspec.structs.replace(record, kept_until_ms=self._later_ms())
            await run(self._meta, replace(stored, later), (self._guard,))
        return record.collection_ids

    async def jobs(self) -> list[RestoreRecord]:
        """Return the snapshot restore jobs, oldest first."""
        found = await fetch_all(self._meta, RestoreRecord, RESTORES)
        return [stored.record for stored in found if stored.record.job is not None]

    async def being_restored(self) -> set[int]:
        """Return the ids of the backup points that running jobs restore."""
        running = (record for record in await self.jobs() if record.state is RestoreState.EXPECTED)
        return {record.job.snapshot_id for record in running if record.job is not None}

    async def has_committed(self, restore_id: int) -> bool:
        """Return whether a restore's commit has begun, which nothing undoes."""
        stored = await fetch(self._meta, RestoreRecord, restore_key(restore_id))
        return stored is not None and stored.record.state in (RestoreState.FINISHING, RestoreState.DONE)

    async def end_restore(self, restore_id: int, reason: str = "") -> None:
        """Abort a restore that has not begun to commit."""
        stored = await fetch(self._meta, RestoreRecord, restore_key(restore_id))
        if stored is not None and stored.record.state is RestoreState.EXPECTED:
            await self._end_restore(stored, reason)

    async def _end_restore(self, stored: StoredRecord[RestoreRecord], reason: str = "") -> None:
        """Delete a restore's uncommitted files and its record. An aborted restore can no longer commit.

        A job's record is retained for a while, for status queries.
        """
        record, objects = stored.record, self._context.objects
        if record.state is RestoreState.EXPECTED:
            abandoned = ended(record, RestoreState.GIVEN_UP, self._context.runtime.clock.now_ms(), reason)
            await run(self._meta, replace(stored, abandoned), (self._guard,))
        if record.state is not RestoreState.DONE:
            for collection_id in record.collection_ids:
                mark = DroppedCollection(collection_id=collection_id)
                await run(self._meta, Transaction((), (Put(mark.key, encode(mark)),)), (self._guard,))
                for key in await objects.list(paths.collection_prefix(collection_id)):
                    await objects.delete(key)
        await objects.delete(_plan_of(record))
        if record.job is None or record.state is not RestoreState.EXPECTED:
            await run(self._meta, Transaction((), (Delete(record.key),)), (self._guard,))

    # --- expiry -----------------------------------------------------------------------------------------------------
    async def expire_pins(self) -> None:
        """End the backups and restores whose pins have expired, and drop the expired automatic snapshots."""
        now_ms = self._context.runtime.clock.now_ms()
        for point in await fetch_all(self._meta, BackupPointRecord, BACKUP_POINTS):
            snapshot = point.record.snapshot
            has_expired = point.record.kept_until_ms < now_ms if snapshot is None else snapshot.has_expired(now_ms)
            if has_expired and point.record.moment_id not in await self.being_restored():
                await self._release_backup_point(point)
        restores = await fetch_all(self._meta, RestoreRecord, RESTORES)
        for restore in restores:
            if _is_old(restore.record, now_ms):
                await self._end_restore(restore)
        if restores:
            await collect_expired(self._context.runtime, self._context.objects)


def _plan_of(record: RestoreRecord) -> str:
    """Return the key of the file that describes the restore's collections once it commits."""
    return paths.restoration(record.restore_id, record.token)


def ended(record: RestoreRecord, state: RestoreState, now_ms: int, reason: str = "") -> RestoreRecord:
    """Return the record of an ended restore, which is retained briefly for status queries."""
    job = record.job
    if job is not None:
        job = msgspec.structs.replace(job, ended_ms=now_ms, reason=reason[:REASON_LENGTH_MAX])
    retention_ms = PIN_TTL_MS if job is None else JOB_RETENTION_MS
    return msgspec.structs.replace(record, state=state, kept_until_ms=now_ms + retention_ms, job=job)


def _is_old(record: RestoreRecord, now_ms: int) -> bool:
    """Return whether a restore has expired. Running jobs and committing restores never expire."""
    is_carried = record.state is RestoreState.FINISHING or (
        record.job is not None and record.state is RestoreState.EXPECTED
    )
    return not is_carried and record.kept_until_ms < now_ms
