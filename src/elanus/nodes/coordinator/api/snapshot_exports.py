"""Coordinator handlers for snapshot exports: jobs that copy a snapshot to an external location.

Jobs are stored in the snapshot's record, and the snapshot cannot be dropped while one is running. A job that starts
again skips the files that were already copied. The export's manifest is written last, and commits it.
"""

from __future__ import annotations

import asyncio
from typing import Final

import msgspec

from elanus.base.errors import ElanusError
from elanus.meta.backup_manifest import backup_key, backup_name
from elanus.meta.catalog import StoredRecord
from elanus.meta.records import BackupPointRecord
from elanus.model.errors import BadParameterError
from elanus.model.jobs import JobDescription, JobKind, JobOwner
from elanus.model.schema import DEFAULT_DATABASE
from elanus.model.snapshots import (
    ExportSnapshotRequest,
    SnapshotExport,
    SnapshotExportReply,
    SnapshotExportState,
    SnapshotMetadata,
)
from elanus.nodes.backup.snapshot_export import Export, split_address, strip_for_export
from elanus.nodes.coordinator.api.base import DdlRunner, Service, confirmed, run_shielded
from elanus.nodes.coordinator.api.snapshots import Snapshots
from elanus.nodes.coordinator.jobs.runner import RequestedJob
from elanus.nodes.coordinator.leader import Leader

EXPORTS_MAX: Final = 64
"""Export jobs retained per snapshot; the oldest finished jobs are discarded first."""
REMOVAL_S_MAX: Final = 20.0
"""How long a cancelled job tries to remove its files. Backups take its marker for stale after a minute."""


class _ExportJob(RequestedJob):
    """Copies one snapshot. `written_keys` are the files that it has created there under this leader."""

    kind = JobKind.EXPORT

    def __init__(
        self, service: SnapshotExports, leader: Leader, job_id: int, snapshot: SnapshotMetadata, export: SnapshotExport
    ) -> None:
        super().__init__(job_id, leader.tasks)
        self.export = export
        self.copied_count = 0
        self.written_keys: set[str] = set()
        self._service = service
        self._snapshot = snapshot

    def describe(self) -> JobDescription:
        return JobDescription(
            database=self._snapshot.database,
            collection=self._snapshot.collection,
            owner=JobOwner("ExportSnapshot", DEFAULT_DATABASE),
            progress=0.99 * self.copied_count / max(1, self.export.file_count),
            detail=f"{self.copied_count:,} of {self.export.file_count:,} files of snapshot {self._snapshot.name}",
        )

    async def step(self) -> bool:
        if not self.has_committed:
            await self._service.copy_files(self)
            self.has_committed = True
        await self._service.end_export(self.job_id)
        return True

    async def clean_up(self, reason: str) -> None:
        if self.is_cancelled:  # After a failure they stay, so that the next export goes on from there.
            await self._service.remove_files(self)
        await self._service.end_export(self.job_id, reason)


class SnapshotExports(Service):
    """Starts and reports the jobs that copy a snapshot to another location."""

    def __init__(self, ddl: DdlRunner, snapshots: Snapshots) -> None:
        super().__init__(ddl)
        self._snapshots = snapshots
        self._removal_lock = asyncio.Lock()
        """Held while a cancelled job removes files, which no other job may then count as copied."""

    async def list_exports(self, leader: Leader) -> list[RequestedJob]:
        """Return the unfinished exports."""
        return [
            _ExportJob(self, leader, job_id, snapshot, export)
            for stored in await leader.pins.snapshots()
            if (snapshot := stored.record.snapshot) is not None
            for job_id, export in snapshot.exports.items()
            if export.state is SnapshotExportState.EXECUTING
        ]

    async def _exports(self) -> list[tuple[StoredRecord[BackupPointRecord], int, SnapshotExport]]:
        """Return every retained job with its snapshot record."""
        return [
            (stored, job_id, export)
            for stored in await self.leader.pins.snapshots()
            for job_id, export in (stored.record.snapshot.exports if stored.record.snapshot else {}).items()
        ]

    async def _one_export(
        self, job_id: int
    ) -> tuple[StoredRecord[BackupPointRecord], SnapshotMetadata, SnapshotExport]:
        """Look up a job. Raises BadParameterError if it is unknown."""
        for stored, found, export in await self._exports():
            if found == job_id and stored.record.snapshot is not None:
                return stored, stored.record.snapshot, export
        raise BadParameterError(f"export job {job_id} is not known")

    async def export_snapshot(self, request: ExportSnapshotRequest) -> SnapshotExportReply:
        begun: list[SnapshotExportReply] = []
        self.leader.context.export_locations.check(request.place)

        async def begin() -> None:
            async with self.ddl.exclusive():
                leader, runtime = self.leader, self.leader.context.runtime
                stored, snapshot = await self._snapshots.find(request)
                point = strip_for_export(await self._snapshots.read_backup_point(stored.record))
                job_id = await leader.ids.allocate_handle()
                export = SnapshotExport(
                    place=request.place,
                    file=f"{request.place.rstrip('/')}/{backup_key(backup_name(point, runtime.random.token()))}",
                    file_count=len(point.files),
                    size_bytes=sum(file.size_bytes for file in point.files.values()),
                    started_ms=runtime.clock.now_ms(),
                )
                changed = msgspec.structs.replace(snapshot, exports={**_retained_exports(snapshot), job_id: export})
                await leader.pins.change_snapshot(stored, changed)
                leader.jobs.add(_ExportJob(self, leader, job_id, changed, export))
                begun.append(self._export_reply(job_id, changed, export))

        await run_shielded(self.leader, begin(), "export_snapshot")
        return begun[0]

    async def copy_files(self, job: _ExportJob) -> None:
        """Copy the job's files, and then its manifest."""
        context = self.leader.context
        stored, _, export = await self._one_export(job.job_id)
        point = strip_for_export(await self._snapshots.read_backup_point(stored.record))
        location = await job.interruptibly(context.export_locations.open(export.place, writes=True))
        async with self._removal_lock:
            job.copied_count = 0

        def count_file() -> None:
            job.copied_count += 1

        copy = Export(context.runtime, context.objects, location, job.written_keys)
        await job.interruptibly(copy.copy(point, split_address(export.file)[1], count_file))

    async def remove_files(self, job: _ExportJob) -> None:
        """Remove what a cancelled job has written, as far as its location allows, and no other export needs it."""
        context = self.leader.context

        async def remove() -> None:
            location = await context.export_locations.open(job.export.place, writes=True)
            await Export(context.runtime, context.objects, location, job.written_keys).remove_written()

        async with self._removal_lock:
            places = [
                export.place.strip("/")
                for _, job_id, export in await self._exports()
                if job_id != job.job_id and export.state is SnapshotExportState.EXECUTING
            ]
            if not job.written_keys or job.export.place.strip("/") in places:
                return
            try:
                await context.runtime.tasks.timeout(REMOVAL_S_MAX, remove())
            except (ElanusError, TimeoutError) as error:
                context.events.warning("export.files_left", job=job.job_id, error=str(error) or "no answer")
            job.written_keys.clear()

    async def end_export(self, job_id: int, reason: str = "") -> None:
        """Store that a job has ended, unless an earlier attempt has, after which the snapshot may be gone."""
        async with self.ddl.exclusive():
            for stored, known_id, export in await self._exports():
                snapshot = stored.record.snapshot
                if known_id == job_id and snapshot is not None and not export.ended_ms:
                    now_ms = self.leader.context.runtime.clock.now_ms()
                    ended = msgspec.structs.replace(export, ended_ms=now_ms, reason=reason)
                    changed = msgspec.structs.replace(snapshot, exports={**snapshot.exports, job_id: ended})
                    await self.leader.pins.change_snapshot(stored, changed)

    @confirmed
    async def snapshot_export(self, job_id: int) -> SnapshotExportReply:
        _, snapshot, export = await self._one_export(job_id)
        return self._export_reply(job_id, snapshot, export)

    def _export_reply(self, job_id: int, snapshot: SnapshotMetadata, export: SnapshotExport) -> SnapshotExportReply:
        is_done = export.state is SnapshotExportState.COMPLETED
        running = self.leader.jobs.find(job_id)
        copied_count = running.copied_count if isinstance(running, _ExportJob) else 0
        if is_done:
            copied_count = export.file_count
        return SnapshotExportReply(
            database=snapshot.database,
            job_id=job_id,
            snapshot=snapshot.name,
            collection=snapshot.collection,
            state=export.state,
            progress=100 if is_done else 99 * copied_count // max(1, export.file_count),
            started_ms=export.started_ms,
            ended_ms=export.ended_ms,
            reason=export.reason if export.ended_ms else self.leader.jobs.explain_wait(job_id),
            file_count=export.file_count,
            copied_count=copied_count,
            size_bytes=export.size_bytes,
            file=export.file,
        )


def _retained_exports(snapshot: SnapshotMetadata) -> dict[int, SnapshotExport]:
    """Return the jobs to retain when adding one. Raises BadParameterError if too many are running."""
    over = [job_id for job_id, export in snapshot.exports.items() if export.ended_ms]
    excess = len(snapshot.exports) - EXPORTS_MAX + 1
    if excess > len(over):
        raise BadParameterError(f"{EXPORTS_MAX} exports of this snapshot are running: wait for one to end")
    forgotten = set(over[: max(0, excess)])
    return {job_id: export for job_id, export in snapshot.exports.items() if job_id not in forgotten}
