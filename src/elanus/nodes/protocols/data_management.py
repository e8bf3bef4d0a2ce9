"""The RPCs for schema changes, bulk imports, snapshots and erasure, mixed into the protocols in `contracts`.

A snapshot is a backup point (`protocols.backup`) of one collection, retained until it is dropped. An exported snapshot
is a backup of that collection, which any server can restore.
"""

from __future__ import annotations

from typing import Protocol

from elanus.model.erasure import ErasureState
from elanus.model.history import HistoryReply
from elanus.model.imports import (
    ImportedSegment,
    ImportJobReply,
    ImportJobsRequest,
    ImportRequest,
    ImportSurvey,
    ImportTask,
    KeyCheckTask,
)
from elanus.model.jobs import CancelJobRequest, JobReport
from elanus.model.requests import AddFieldRequest, ChangeFunctionRequest, CollectionRequest, EndLeaseRequest
from elanus.model.schema_changes import ChangeSchemaRequest
from elanus.model.snapshots import (
    CreateSnapshotRequest,
    ExportSnapshotRequest,
    PinSnapshotRequest,
    RestoreExternalRequest,
    RestoreJobsRequest,
    RestoreSnapshotRequest,
    SnapshotExportReply,
    SnapshotReply,
    SnapshotRequest,
    SnapshotRestoreReply,
)
from elanus.model.status import LeaseStatus
from elanus.nodes.protocols.call_traits import Effect, call, idempotent, reads


class SchemaChanges(Protocol):
    """Schema changes. Each is atomic, and has reached every shard and proxy when it returns."""

    async def add_field(self, request: AddFieldRequest) -> None: ...

    async def change_function(self, request: ChangeFunctionRequest) -> None:
        """Add a function to existing fields, or remove it."""
        ...

    async def change_schema(self, request: ChangeSchemaRequest) -> None: ...


class ImportJobs(Protocol):
    """Client calls, which a proxy validates and forwards to the coordinator."""

    @call(Effect.MORE)
    async def begin_import(self, request: ImportRequest) -> int:
        """Start an import and return the job id. All later writes are newer than the imported rows."""
        ...

    @idempotent
    async def commit_import(self, request: ImportJobsRequest) -> None:
        """Publish the rows of the uncommitted job `request.job_id`."""
        ...

    @idempotent
    async def abort_import(self, request: ImportJobsRequest) -> None:
        """End the job `request.job_id`, and discard its rows."""
        ...

    @reads
    async def import_jobs(self, request: ImportJobsRequest) -> tuple[ImportJobReply, ...]:
        """List import jobs, newest first."""
        ...


class ImportTasks(Protocol):
    """The data node's import calls."""

    @reads
    async def survey_files(self, files: tuple[str, ...]) -> ImportSurvey: ...

    @call(Effect.SAME, lasts=True)
    async def import_files(self, task: ImportTask) -> tuple[ImportedSegment, ...]: ...

    @call(Effect.SAME, lasts=True)
    async def check_imported_keys(self, task: KeyCheckTask) -> None:
        """Raise ImportFailedError if a key repeats."""
        ...


class Snapshots(Protocol):
    """Creates, pins, exports and restores collection snapshots."""

    async def create_snapshot(self, request: CreateSnapshotRequest) -> None:
        """Create a snapshot that contains every write acknowledged before the call."""
        ...

    @idempotent
    async def drop_snapshot(self, request: SnapshotRequest) -> None: ...

    @reads
    async def list_snapshots(self, request: CollectionRequest) -> tuple[SnapshotReply, ...]:
        """List a collection's snapshots, or the database's if no collection is named, oldest first."""
        ...

    @reads
    async def list_history(self, request: CollectionRequest) -> HistoryReply:
        """List the times as of which a collection can be restored, or the database's collections if none is named."""
        ...

    @call(Effect.MORE)
    async def pin_snapshot(self, request: PinSnapshotRequest) -> int:
        """Pin a snapshot and return the pin id."""
        ...

    @idempotent
    async def unpin_snapshot(self, pin_id: int) -> None: ...

    @call(Effect.MORE)
    async def restore_snapshot(self, request: RestoreSnapshotRequest) -> int:
        """Start a restore and return the job id."""
        ...

    @call(Effect.MORE)
    async def export_snapshot(self, request: ExportSnapshotRequest) -> SnapshotExportReply:
        """Start an export and return the job's initial state."""
        ...

    @reads
    async def snapshot_export(self, job_id: int) -> SnapshotExportReply: ...

    @call(Effect.MORE)
    async def restore_external_snapshot(self, request: RestoreExternalRequest) -> int:
        """Start restoring an exported snapshot. Return the job id, for use with `snapshot_restores`."""
        ...

    @reads
    async def snapshot_restores(self, request: RestoreJobsRequest) -> tuple[SnapshotRestoreReply, ...]:
        """List restore jobs, newest first."""
        ...


class Erasures(Protocol):
    """Erases a collection's dead rows now, instead of by their deadline."""

    async def erase(self, request: CollectionRequest) -> None:
        """End the collection's history, and start to erase the rows that were dead before the call."""
        ...

    @idempotent
    async def erasure_state(self, request: CollectionRequest) -> ErasureState:
        """Return the progress of the last erasure. Raises its last error, unless that is transient."""
        ...


class Jobs(Protocol):
    """Lists and cancels the jobs of all kinds that clients have asked for."""

    @reads
    async def list_jobs(self) -> tuple[JobReport, ...]:
        """Return the unfinished jobs, oldest first, and then those that have ended lately."""
        ...

    @idempotent
    async def cancel_job(self, request: CancelJobRequest) -> None:
        """Cancel a job, and wait for its end. Raises BadParameterError if it has committed."""
        ...


class Leases(Protocol):
    """Lists and ends the leases of long reads."""

    @reads
    async def list_leases(self, request: CollectionRequest) -> tuple[LeaseStatus, ...]:
        """Return the collection's leases, oldest first."""
        ...

    @idempotent
    async def end_lease(self, request: EndLeaseRequest) -> bool:
        """End a hold or a lease, and return whether it existed."""
        ...
