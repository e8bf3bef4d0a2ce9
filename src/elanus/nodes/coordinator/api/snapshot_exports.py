"""Coordinator handlers for snapshot exports: jobs that copy a snapshot to an external location.

Jobs are stored in the snapshot's record, and the snapshot cannot be dropped while one is running. After a failover the
new leader resumes unfinished jobs and skips files that were already copied.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Final

import msgspec

from elanus.base.limits import REASON_LENGTH_MAX
from elanus.meta.backup_manifest import backup_key, backup_name
from elanus.meta.catalog import StoredRecord
from elanus.meta.records import BackupPointRecord
from elanus.model.errors import BadParameterError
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

EXPORTS_MAX: Final = 64
"""Export jobs retained per snapshot; the oldest finished jobs are discarded first."""


class SnapshotExports(Service):
    """Runs the jobs that copy a snapshot to another location."""

    def __init__(self, ddl: DdlRunner, snapshots: Snapshots) -> None:
        super().__init__(ddl)
        self._snapshots = snapshots
        self._copied = Counter[int]()
        """The number of files copied by each running job."""

    async def resume(self) -> None:
        """Continue the exports that earlier coordinators left unfinished."""
        for _, job_id, export in await self._exports():
            if export.state is SnapshotExportState.EXECUTING:
                self._spawn_export(job_id)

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
                self._spawn_export(job_id)
                begun.append(self._export_reply(job_id, changed, export))

        await run_shielded(self.leader, begin(), "export_snapshot")
        return begun[0]

    def _spawn_export(self, job_id: int) -> None:
        self._snapshots.run_job(job_id, partial(self._export, job_id), partial(self._end_export, job_id))

    async def _export(self, job_id: int) -> None:
        context = self.leader.context
        stored, _, export = await self._one_export(job_id)
        point = strip_for_export(await self._snapshots.read_backup_point(stored.record))
        location = await context.export_locations.open(export.place, writes=True)

        def copied() -> None:
            self._copied[job_id] += 1

        try:
            await Export(context.runtime, context.objects, location).copy(point, split_address(export.file)[1], copied)
            await self._end_export(job_id)
        finally:
            del self._copied[job_id]

    async def _end_export(self, job_id: int, reason: str = "") -> None:
        async with self.ddl.exclusive():
            stored, snapshot, export = await self._one_export(job_id)
            now_ms, reason = self.leader.context.runtime.clock.now_ms(), reason[:REASON_LENGTH_MAX]
            ended = msgspec.structs.replace(export, ended_ms=now_ms, reason=reason)
            changed = msgspec.structs.replace(snapshot, exports={**snapshot.exports, job_id: ended})
            await self.leader.pins.change_snapshot(stored, changed)

    @confirmed
    async def snapshot_export(self, job_id: int) -> SnapshotExportReply:
        _, snapshot, export = await self._one_export(job_id)
        return self._export_reply(job_id, snapshot, export)

    def _export_reply(self, job_id: int, snapshot: SnapshotMetadata, export: SnapshotExport) -> SnapshotExportReply:
        is_done = export.state is SnapshotExportState.COMPLETED
        copied_count = export.file_count if is_done else self._copied[job_id]
        return SnapshotExportReply(
            database=snapshot.database,
            job_id=job_id,
            snapshot=snapshot.name,
            collection=snapshot.collection,
            state=export.state,
            progress=100 if is_done else 99 * copied_count // max(1, export.file_count),
            started_ms=export.started_ms,
            ended_ms=export.ended_ms,
            reason=export.reason,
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
