"""Coordinator handlers for collection snapshots.

A snapshot is a retained backup point of one collection. Restoring it is a coordinator job that copies the files within
the store, or from their export location, and then commits like any other restore. A job that starts again writes
to the same file names.

A name of the form `@TIME` restores the state as of that time: from the automatic snapshot that holds it, or else from a
backup point that lasts as long as the job (`backup.history`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Final

import msgspec

from elanus.base.errors import suppress_transient
from elanus.meta.backup_manifest import (
    BackupManifest,
    CollectionBackupManifest,
    decode_backup_manifest,
    parse_backup_key,
)
from elanus.meta.catalog import StoredRecord, fetch, fetch_all
from elanus.meta.definitions import rewind_definition
from elanus.meta.records import (
    BackupPointRecord,
    Collection,
    PrincipalTags,
    RestoreRecord,
    RestoreState,
    backup_point_key,
    principals_prefix,
)
from elanus.model.errors import BadParameterError, SnapshotNotFoundError, SnapshotPinnedError
from elanus.model.history import (
    TIME_PREFIX,
    HistoryRange,
    HistoryReply,
    check_clock,
    exact_snapshot_name,
    parse_time,
    timestamp_as_of,
    unavailable_time,
)
from elanus.model.jobs import JobDescription, JobKind, JobOwner
from elanus.model.properties import history_ms
from elanus.model.requests import CollectionRequest
from elanus.model.schema import DEFAULT_DATABASE
from elanus.model.snapshots import (
    CreateSnapshotRequest,
    PinSnapshotRequest,
    RestoreExternalRequest,
    RestoreJobsRequest,
    RestoreSnapshotRequest,
    SnapshotMetadata,
    SnapshotReply,
    SnapshotRequest,
    SnapshotRestore,
    SnapshotRestoreReply,
)
from elanus.model.types import SnapshotRestoreState
from elanus.nodes.backup.restore_plan import CollectionRelocator, ExternalFileCopier, count_needed_ids, renamed
from elanus.nodes.backup.snapshot_export import as_bad_parameter, read_description, split_address
from elanus.nodes.coordinator.api.backups import Backups
from elanus.nodes.coordinator.api.base import DdlRunner, Service, confirmed, run_shielded, uninterrupted
from elanus.nodes.coordinator.backup import capture, history, restores
from elanus.nodes.coordinator.backup.definitions import protect_like
from elanus.nodes.coordinator.jobs.runner import RequestedJob
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.protocols.backup import NewCollection, Restoration, RestoreDestination, RestoreDraft, RestoreRequest
from elanus.objects.checksums import read_verified
from elanus.objects.export_locations import ExportLocation

SNAPSHOTS_MAX: Final = 1024
"""Total across all collections, without the automatic ones."""
PIN_S: Final = 3600
"""Default lifetime of a pin."""
_STATES: Final = {
    RestoreState.EXPECTED: SnapshotRestoreState.EXECUTING,
    RestoreState.FINISHING: SnapshotRestoreState.EXECUTING,
    RestoreState.DONE: SnapshotRestoreState.COMPLETED,
    RestoreState.GIVEN_UP: SnapshotRestoreState.FAILED,
}


class _RestoreJob(RequestedJob):
    """Copies a snapshot's files for a new collection, and commits it."""

    kind = JobKind.RESTORE

    def __init__(
        self,
        leader: Leader,
        restore_id: int,
        request: SnapshotRestore,
        restore: Callable[[_RestoreJob], Awaitable[None]],
    ) -> None:
        super().__init__(restore_id, leader.tasks)
        self.request = request
        self.copy: CollectionRelocator | None = None
        self.segment_count = 0
        self._leader = leader
        self._restore = restore

    @property
    def percent(self) -> int:
        return 0 if self.copy is None else 99 * self.copy.moved_segments // max(1, self.segment_count)

    def describe(self) -> JobDescription:
        request = self.request
        owner = JobOwner("RestoreExternalSnapshot", DEFAULT_DATABASE)
        if not request.file:
            database, source = self._leader.catalog.names_of(request.source_id) or (request.database, "")
            owner = JobOwner("RestoreSnapshot", database, source)
        return JobDescription(
            database=request.database,
            collection=request.collection,
            owner=owner,
            progress=self.percent / 100,
            detail=f"from snapshot {request.snapshot}",
        )

    async def step(self) -> bool:
        await self._restore(self)
        self.has_committed = True
        with suppress_transient():  # Otherwise it expires.
            await self._leader.pins.end_unless_snapshot(self.request.snapshot_id)
        return True

    async def clean_up(self, reason: str) -> None:
        pins = self._leader.pins
        await pins.end_restore(self.job_id, reason)
        self.has_committed = await pins.has_committed(self.job_id)
        if not self.has_committed:
            with suppress_transient():
                await pins.end_unless_snapshot(self.request.snapshot_id)


class Snapshots(Service):
    """Creates, pins, drops and restores collection snapshots."""

    def __init__(self, ddl: DdlRunner, backups: Backups) -> None:
        super().__init__(ddl)
        self._backups = backups

    async def list_restores(self, leader: Leader) -> list[RequestedJob]:
        """Return the restores that have not begun to commit. A DDL intent completes the others."""
        records = await leader.pins.jobs()
        return [
            _RestoreJob(leader, record.restore_id, record.job, self._restore)
            for record in records
            if record.job is not None and record.state is RestoreState.EXPECTED
        ]

    # --- snapshots --------------------------------------------------------------------------------------------------
    def _collection_id(self, request: CollectionRequest) -> int:
        """Return the id of the collection that the request names now, or 0 if there is none."""
        catalog = self.leader.catalog
        home = catalog.databases.get(request.database or DEFAULT_DATABASE)
        known = None if home is None else catalog.find(home.record.database_id, request.collection)
        return request.authorized_id or (0 if known is None else known.record.collection_id)

    async def _found(
        self, request: CollectionRequest
    ) -> list[tuple[StoredRecord[BackupPointRecord], SnapshotMetadata]]:
        """Return the snapshots of the collection that the request names, or of its database if it names none.

        A snapshot belongs to its collection's id. The name that the collection had also finds it, but only for callers
        whose grant covers the database: any user could give that name to a collection of their own.
        Likewise, the name of a dropped database finds its snapshots only for those whose grant covers all databases.
        """
        catalog, database = self.leader.catalog, request.database or DEFAULT_DATABASE
        collection_id = self._collection_id(request)
        now_ms = self.leader.context.runtime.clock.now_ms()
        home = catalog.databases.get(database)

        def is_named(moment_id: int, snapshot: SnapshotMetadata) -> bool:
            if snapshot.collection_id == collection_id:
                return True
            if request.authorized_id or request.collection not in ("", snapshot.collection):
                return False
            if current_database := catalog.database_of(snapshot.collection_id):
                return current_database == database
            # Ids only rise, so a database with a higher one was created after the snapshot.
            is_same_database = home is not None and home.record.database_id < moment_id
            return snapshot.database == database and (is_same_database or not request.is_confined)

        return [
            (stored, snapshot)
            for stored in await self.leader.pins.snapshots()
            if (snapshot := stored.record.snapshot) is not None
            and not snapshot.has_expired(now_ms)
            and is_named(stored.record.moment_id, snapshot)
        ]

    async def find(self, request: SnapshotRequest) -> tuple[StoredRecord[BackupPointRecord], SnapshotMetadata]:
        """Return the newest snapshot with this name or exact name. Raises SnapshotNotFoundError if there is none."""
        found = [
            (stored, snapshot)
            for stored, snapshot in await self._found(request)
            if request.name in (snapshot.name, exact_snapshot_name(snapshot.name, snapshot.created_ms))
        ]
        if not found:
            raise SnapshotNotFoundError(request.name)
        return found[-1]

    @uninterrupted
    async def create_snapshot(self, request: CreateSnapshotRequest) -> None:
        leader = self.leader
        await capture.flush_before(leader, [leader.catalog.collection(request).record])
        async with self.ddl.exclusive():
            record = leader.catalog.collection(request).record
            if any(snapshot.name == request.name for _, snapshot in await self._found(request)):
                raise BadParameterError(f"snapshot {request.name} of {record.name} already exists")
            snapshots = [stored.record.snapshot for stored in await leader.pins.snapshots()]
            if sum(one is not None and not one.expires_ms for one in snapshots) >= SNAPSHOTS_MAX:
                raise BadParameterError(f"there are {SNAPSHOTS_MAX} snapshots: drop one first")
            snapshot = capture.describe_snapshot(leader, record, request.name, request.description)
            await capture.take(leader, [record], snapshot)

    @uninterrupted
    async def drop_snapshot(self, request: SnapshotRequest) -> None:
        async with self.ddl.exclusive():
            keeping, now_ms = self.leader.pins, self.leader.context.runtime.clock.now_ms()
            stored, snapshot = await self.find(request)
            number = stored.record.moment_id
            if snapshot.is_pinned(now_ms) or number in await keeping.being_restored():
                raise SnapshotPinnedError(request.name)
            await keeping.end_moment(number)

    @confirmed
    async def list_snapshots(self, request: CollectionRequest) -> tuple[SnapshotReply, ...]:
        found, catalog = await self._found(request), self.leader.catalog
        existing = [snapshot.collection_id for _, snapshot in found if catalog.database_of(snapshot.collection_id)]
        names = {collection_id: catalog.collections[collection_id].record.name for collection_id in existing}
        return tuple(
            SnapshotReply(
                database=snapshot.database,
                name=snapshot.name,
                description=snapshot.description,
                collection=snapshot.collection,
                partitions=snapshot.partitions,
                created_ms=snapshot.created_ms,
                location=stored.record.file.key,
                current_collection=names.get(snapshot.collection_id, ""),
                is_dropped=snapshot.collection_id not in names,
            )
            for stored, snapshot in found
        )

    async def pin_snapshot(self, request: PinSnapshotRequest) -> int:
        async with self.ddl.exclusive():
            leader = self.leader
            stored, snapshot = await self.find(request)
            now_ms, pin_id = leader.context.runtime.clock.now_ms(), await leader.ids.allocate_handle()
            pins = {number: until_ms for number, until_ms in snapshot.pins.items() if until_ms > now_ms}
            pins[pin_id] = now_ms + 1000 * (request.ttl_s or PIN_S)
            await leader.pins.change_snapshot(stored, msgspec.structs.replace(snapshot, pins=pins))
            return pin_id

    async def unpin_snapshot(self, pin_id: int) -> None:
        async with self.ddl.exclusive():
            for stored in await self.leader.pins.snapshots():
                snapshot = stored.record.snapshot
                if snapshot is not None and pin_id in snapshot.pins:
                    pins = {number: until_ms for number, until_ms in snapshot.pins.items() if number != pin_id}
                    await self.leader.pins.change_snapshot(stored, msgspec.structs.replace(snapshot, pins=pins))

    # --- history ----------------------------------------------------------------------------------------------------
    @confirmed
    async def list_history(self, request: CollectionRequest) -> HistoryReply:
        catalog, records = self.leader.catalog, self._with_history(request)
        if records and request.collection:
            period_ms = catalog.history_ms(records[0])
        else:
            home = catalog.databases.get(request.database or DEFAULT_DATABASE)
            period_ms = history_ms({}, {} if home is None else home.record.properties)
        return HistoryReply(
            ranges=tuple(one for _, one in await self._ranges(request)),
            history_s=period_ms // 1000,
            clock_gaps=self.leader.oracle.clock_gaps(),
        )

    def _with_history(self, request: CollectionRequest) -> list[Collection]:
        """Return the collection that the request names, or if it names none, those whose history is on."""
        catalog = self.leader.catalog
        if request.collection:
            collection_id = self._collection_id(request)
            return [catalog.collections[collection_id].record] if catalog.database_of(collection_id) else []
        home = catalog.databases.get(request.database or DEFAULT_DATABASE)
        inside = [] if home is None else catalog.in_database(home.record.database_id)
        return [record for record in inside if catalog.history_ms(record)]

    async def _ranges(self, request: CollectionRequest) -> list[tuple[int, HistoryRange]]:
        """Return the restorable ranges, oldest first, each with the id of its snapshot or 0."""
        leader = self.leader
        ranges = [
            (stored.record.moment_id, history.snapshot_range(leader, snapshot))
            for stored, snapshot in await self._found(request)
        ]
        ranges += [(0, await history.live_range(leader, record)) for record in self._with_history(request)]
        return [(number, one) for number, one in ranges if one is not None]

    async def _locate(self, request: RestoreSnapshotRequest, database: str) -> tuple[int, int]:
        """Return the id of the backup point to restore, and the timestamp if it is an earlier one than the point's.

        Raises SnapshotNotFoundError, or BadParameterError for a time that is not available.
        """
        try:
            return (await self.find(request))[0].record.moment_id, 0
        except SnapshotNotFoundError:
            if not request.name.startswith(TIME_PREFIX):
                raise
        time = request.name.removeprefix(TIME_PREFIX)
        time_ms = parse_time(time, self.leader.context.runtime.clock.now_ms())
        ranges = await self._ranges(request)
        if not any(held.snapshot and held.latest_ms == time_ms for _, held in ranges):  # That is a whole snapshot.
            check_clock(self.leader.oracle.clock_gaps(), time_ms)
        moment_id = next((number for number, one in ranges if one.covers(time_ms)), None)
        if moment_id is None:
            raise unavailable_time(request.collection, time, [one for _, one in ranges])
        timestamp = timestamp_as_of(time_ms)
        if not moment_id:
            restores.check_names(self.leader, [(database, request.new_name)])  # before anything is pinned
            moment_id = (await capture.take_as_of(self.leader, self._with_history(request), timestamp)).moment_id
        return moment_id, timestamp

    # --- restores ---------------------------------------------------------------------------------------------------
    async def restore_snapshot(self, request: RestoreSnapshotRequest) -> int:
        database = request.new_database or request.database or DEFAULT_DATABASE

        async def begin() -> int:
            async with self.ddl.exclusive():
                moment_id, timestamp = await self._locate(request, database)
                (one,) = (await self._backup_point(moment_id, request.name)).collections
                job = SnapshotRestore(
                    snapshot_id=moment_id,
                    snapshot=request.name,
                    source_id=one.collection.collection_id,
                    database=database,
                    collection=request.new_name,
                    started_ms=self.leader.context.runtime.clock.now_ms(),
                    timestamp=timestamp,
                )
                return await self._begin_restore(rewind_definition(one, timestamp), job)

        return await run_shielded(self.leader, begin(), "restore_snapshot")

    async def restore_external_snapshot(self, request: RestoreExternalRequest) -> int:
        begun: list[int] = []
        address, key = split_address(request.file)
        point = await read_description(await self.leader.context.export_locations.open(address, writes=False), key)
        job = SnapshotRestore(
            snapshot_id=0,
            snapshot=parse_backup_key(key),
            database=request.database or DEFAULT_DATABASE,
            collection=request.new_name,
            started_ms=self.leader.context.runtime.clock.now_ms(),
            file=request.file,
        )

        async def begin() -> None:
            async with self.ddl.exclusive():
                begun.append(await self._begin_restore(point.collections[0], job))

        await run_shielded(self.leader, begin(), "restore_external_snapshot")
        return begun[0]

    async def _begin_restore(self, one: CollectionBackupManifest, job: SnapshotRestore) -> int:
        """Start a restore job and return its id. Raises RequestError if the new name is taken."""
        requested = NewCollection(database=job.database, name=job.collection, shard_count=len(one.collection.vchannels))
        request = RestoreRequest(collections=(requested,), id_count=count_needed_ids(one))
        draft = await restores.draft(self.leader, request, job)
        self.leader.jobs.add(_RestoreJob(self.leader, draft.restore_id, job, self._restore))
        return draft.restore_id

    async def read_backup_point(self, record: BackupPointRecord) -> BackupManifest:
        context = self.leader.context
        data = await read_verified(context.runtime, context.objects, record.file)
        return decode_backup_manifest(data, record.file.key)

    async def _source(self, job: SnapshotRestore) -> tuple[BackupManifest, ExportLocation]:
        """Return a job's backup manifest and file location. Raises SnapshotNotFoundError or BadParameterError."""
        context = self.leader.context
        if job.file:
            address, key = split_address(job.file)
            location = await context.export_locations.open(address, writes=False)
            return await read_description(location, key), location
        point = await self._backup_point(job.snapshot_id, job.snapshot)
        point = msgspec.structs.replace(point, timestamp=job.timestamp or point.timestamp)
        return point, ExportLocation(context.objects)

    async def _backup_point(self, moment_id: int, name: str) -> BackupManifest:
        stored = await fetch(self.leader.context.meta, BackupPointRecord, backup_point_key(moment_id))
        if stored is None:
            raise SnapshotNotFoundError(name)
        return await self.read_backup_point(stored.record)

    async def _restore(self, running: _RestoreJob) -> None:
        restore_id = running.job_id
        stored = await self.leader.pins.restore(restore_id)
        if stored.record.state is RestoreState.DONE:
            return
        record, context, job = stored.record, self.leader.context, stored.record.job
        assert job is not None
        point, source = await running.interruptibly(self._source(job))
        one = renamed(rewind_definition(point.collections[0], job.timestamp), (job.database, job.collection))
        (collection_id,) = record.collection_ids
        vchannels = restores.new_vchannels(self.leader.pchannels, collection_id, len(one.collection.vchannels))
        draft = RestoreDraft(
            restore_id=record.restore_id,
            places=(RestoreDestination(collection_id, vchannels),),
            first_id=job.first_id,
            token=job.file_token,
        )
        moving = CollectionRelocator(
            context.runtime, ExternalFileCopier(context.runtime, source, context.objects), draft, point.timestamp
        )
        running.copy, running.segment_count = moving, sum(len(manifest.segments) for manifest in one.manifests)
        with as_bad_parameter(job.snapshot) if job.file else nullcontext():
            collections = await running.interruptibly(moving.all((one,)))
        if not job.file:
            collections = (await self._protect(collections[0], point.collections[0].collection.collection_id),)
        moved = BackupManifest(timestamp=point.timestamp, databases=point.databases, collections=collections)
        running.check_cancelled()
        await self._backups.finish_restore(Restoration(restore_id=restore_id, moment=moved))

    async def _protect(self, restored: CollectionBackupManifest, source_id: int) -> CollectionBackupManifest:
        """Apply the source's current row policies, or if it was dropped, those of its last snapshot."""
        leader = self.leader
        if leader.catalog.database_of(source_id):
            current = leader.catalog.collections[source_id].record
            principals = await fetch_all(leader.context.meta, PrincipalTags, principals_prefix(source_id))
            return protect_like(restored, current, {stored.record.name: stored.record.tags for stored in principals})
        snapshots = await self._found(CollectionRequest(authorized_id=source_id))
        if not snapshots:
            return restored
        newest, _ = snapshots[-1]
        (last,) = (await self.read_backup_point(newest.record)).collections
        return protect_like(restored, last.collection, last.principals)

    @confirmed
    async def snapshot_restores(self, request: RestoreJobsRequest) -> tuple[SnapshotRestoreReply, ...]:
        found = [
            self._reply(record, job)
            for record in reversed(await self.leader.pins.jobs())
            if (job := record.job) is not None
            and (
                record.restore_id == request.job_id
                if request.job_id is not None
                else (request.database or DEFAULT_DATABASE) == job.database
                and request.collection in ("", job.collection)
                and (not request.authorized_id or request.authorized_id in record.collection_ids)
            )
        ]
        if request.job_id is not None and not found:
            raise BadParameterError(f"restore job {request.job_id} is not known")
        return tuple(found)

    def _reply(self, record: RestoreRecord, job: SnapshotRestore) -> SnapshotRestoreReply:
        state, running = _STATES[record.state], self.leader.jobs.find(record.restore_id)
        progress = running.percent if isinstance(running, _RestoreJob) else 0
        is_executing = state is SnapshotRestoreState.EXECUTING
        return SnapshotRestoreReply(
            database=job.database,
            job_id=record.restore_id,
            snapshot=job.snapshot,
            collection=job.collection,
            source_id=job.source_id,
            state=state,
            progress=100 if state is SnapshotRestoreState.COMPLETED else progress,
            started_ms=job.started_ms,
            ended_ms=job.ended_ms,
            reason=self.leader.jobs.explain_wait(record.restore_id) if is_executing else job.reason,
        )
