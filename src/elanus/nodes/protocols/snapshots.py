"""The collection snapshot RPCs, mixed into the protocols in `contracts`.

A snapshot is a backup point (`protocols.backup`) of one collection, retained until it is dropped. An exported snapshot
is a backup of that collection, which any server can restore.
"""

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
    """Creates, pins, exports and restores collection snapshots."""

    async def create_snapshot(self, request: CreateSnapshotRequest) -> None:
        """Create a snapshot that contains every write acknowledged before the call."""
        ...

    @repeatable
    async def drop_snapshot(self, request: SnapshotRequest) -> None: ...

    @reads
    async def list_snapshots(self, request: CollectionRequest) -> tuple[SnapshotReply, ...]:
        """List a collection's snapshots, or the database's if no collection is named, oldest first."""
        ...

    @call(Effect.MORE)
    async def pin_snapshot(self, request: PinSnapshotRequest) -> int:
        """Pin a snapshot and return the pin id."""
        ...

    @repeatable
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
