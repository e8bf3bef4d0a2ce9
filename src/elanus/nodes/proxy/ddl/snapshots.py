"""The proxy's collection snapshot calls."""

from __future__ import annotations

from typing import Final

from elanus.model.errors import BadParameterError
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
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.proxy.ddl.names import check_collection, check_collection_name

NAME_LENGTH_MAX: Final = 255
DESCRIPTION_LENGTH_MAX: Final = 4096
PROTECTION_S_MAX: Final = 7 * 86_400
PIN_S_MAX: Final = 30 * 86_400


class SnapshotCalls:
    """Validates calls on snapshots, their exports and their restores."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    async def create_snapshot(self, request: CreateSnapshotRequest) -> None:
        _check(request)
        _check_between("compaction_protection_seconds", request.protection_s, PROTECTION_S_MAX)
        if len(request.description) > DESCRIPTION_LENGTH_MAX:
            raise BadParameterError(f"a description has at most {DESCRIPTION_LENGTH_MAX} characters")
        await self._coordinator.create_snapshot(request)

    async def drop_snapshot(self, request: SnapshotRequest) -> None:
        _check(request)
        await self._coordinator.drop_snapshot(request)

    async def list_snapshots(self, request: CollectionRequest) -> tuple[SnapshotReply, ...]:
        return await self._coordinator.list_snapshots(request)

    async def pin_snapshot(self, request: PinSnapshotRequest) -> int:
        _check(request)
        _check_between("ttl_seconds", request.ttl_s, PIN_S_MAX)
        return await self._coordinator.pin_snapshot(request)

    async def unpin_snapshot(self, pin_id: int) -> None:
        await self._coordinator.unpin_snapshot(pin_id)

    async def restore_snapshot(self, request: RestoreSnapshotRequest) -> int:
        _check(request)
        check_collection_name(request.new_name)
        return await self._coordinator.restore_snapshot(request)

    async def export_snapshot(self, request: ExportSnapshotRequest) -> SnapshotExportReply:
        _check(request)
        return await self._coordinator.export_snapshot(request)

    async def snapshot_export(self, job_id: int) -> SnapshotExportReply:
        return await self._coordinator.snapshot_export(job_id)

    async def restore_external_snapshot(self, request: RestoreExternalRequest) -> int:
        check_collection_name(request.new_name)
        return await self._coordinator.restore_external_snapshot(request)

    async def snapshot_restores(self, request: RestoreJobsRequest) -> tuple[SnapshotRestoreReply, ...]:
        return await self._coordinator.snapshot_restores(request)


def _check(request: SnapshotRequest) -> None:
    check_collection(request)
    if not 0 < len(request.name) <= NAME_LENGTH_MAX:
        raise BadParameterError(f"the name of a snapshot has 1 to {NAME_LENGTH_MAX} characters")


def _check_between(name: str, value: int, most: int) -> None:
    if not 0 <= value <= most:
        raise BadParameterError(f"{name} is 0 to {most}")
