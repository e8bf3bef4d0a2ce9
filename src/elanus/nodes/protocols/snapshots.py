"""Calls of clients about snapshots of collections; a part of `contracts`.

A snapshot is a moment (`backup_contracts`) of one collection that is kept until it is dropped. Exported, it is a backup
of that collection elsewhere, which any server can restore."""

from __future__ import annotations

from typing import Protocol

from elanus.model.requests import CollectionRequest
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
from elanus.nodes.protocols.call_traits import Effect, call, reads, repeatable


class Snapshots(Protocol):
    """See the module's head."""

    async def create_snapshot(self, request: CreateSnapshotRequest) -> None:
        """Everything that was acknowledged before is in it."""
        ...

    @repeatable
    async def drop_snapshot(self, request: SnapshotRequest) -> None: ...

    @reads
    async def list_snapshots(self, request: CollectionRequest) -> tuple[SnapshotReply, ...]:
        """Of a collection, or of a database where none is named; the oldest first."""
        ...

    @call(Effect.MORE)
    async def pin_snapshot(self, request: PinSnapshotRequest) -> int:
        """The pin's id."""
        ...

    @repeatable
    async def unpin_snapshot(self, pin_id: int) -> None: ...

    @call(Effect.MORE)
    async def restore_snapshot(self, request: RestoreSnapshotRequest) -> int:
        """The id of the job."""
        ...

    @call(Effect.MORE)
    async def export_snapshot(self, request: ExportSnapshotRequest) -> SnapshotExportReply:
        """The job, as it begins."""
        ...

    @reads
    async def snapshot_export(self, job_id: int) -> SnapshotExportReply: ...

    @call(Effect.MORE)
    async def restore_external_snapshot(self, request: RestoreExternalRequest) -> int:
        """The id of the job, one of `snapshot_restores`."""
        ...

    @reads
    async def snapshot_restores(self, request: RestoreJobsRequest) -> tuple[SnapshotRestoreReply, ...]:
        """The newest first."""
        ...
