"""Decodes and encodes the collection snapshot calls of Milvus 3."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from elanus.model.errors import SnapshotNotFoundError
from elanus.model.requests import CollectionRequest
from elanus.model.snapshots import (
    CreateSnapshotRequest,
    ExportSnapshotRequest,
    PinSnapshotRequest,
    RestoreExternalRequest,
    RestoreJobsRequest,
    RestoreSnapshotRequest,
    SnapshotExportReply,
    SnapshotExportState,
    SnapshotReply,
    SnapshotRequest,
    SnapshotRestoreReply,
)
from elanus.model.types import SnapshotRestoreState
from elanus.nodes.protocols.contracts import Frontend
from elanus.wire.proto.messages import messages
from elanus.wire.proto.parse import parse

_STATES: Final = {
    SnapshotRestoreState.EXECUTING: 2,
    SnapshotRestoreState.COMPLETED: 3,
    SnapshotRestoreState.FAILED: 4,
    SnapshotExportState.EXECUTING: 2,
    SnapshotExportState.COMPLETED: 3,
    SnapshotExportState.FAILED: 4,
}


# --- requests -------------------------------------------------------------------------------------------------------
def _snapshot(message: Any, database: str) -> dict[str, Any]:
    """Return the database, collection and snapshot name of a request."""
    return {"database": message.db_name or database, "collection": message.collection_name, "name": message.name}


def decode_create(data: bytes, database: str) -> CreateSnapshotRequest:
    message = parse("CreateSnapshotRequest", data)
    return CreateSnapshotRequest(
        **_snapshot(message, database),
        description=message.description,
        protection_s=message.compaction_protection_seconds,
    )


def decode_snapshot(request_name: str, data: bytes, database: str) -> SnapshotRequest:
    """Decode a DropSnapshot or DescribeSnapshot request."""
    message = parse(request_name, data)
    return SnapshotRequest(**_snapshot(message, database))


def decode_list(data: bytes, database: str) -> CollectionRequest:
    message = parse("ListSnapshotsRequest", data)
    return CollectionRequest(database=message.db_name or database, collection=message.collection_name)


def decode_pin(data: bytes, database: str) -> PinSnapshotRequest:
    message = parse("PinSnapshotDataRequest", data)
    return PinSnapshotRequest(
        **_snapshot(message, database),
        ttl_s=message.ttl_seconds,
    )


def decode_unpin(data: bytes, database: str) -> int:
    return int(parse("UnpinSnapshotDataRequest", data).pin_id)


def decode_restore(data: bytes, database: str) -> RestoreSnapshotRequest:
    message = parse("RestoreSnapshotRequest", data)
    return RestoreSnapshotRequest(
        **_snapshot(message, database),
        new_database=message.target_db_name,
        new_name=message.target_collection_name,
    )


def decode_export(data: bytes, database: str) -> ExportSnapshotRequest:
    message = parse("ExportSnapshotRequest", data)
    return ExportSnapshotRequest(
        **_snapshot(message, database),
        place=message.target_s3_path,
    )


def export_job(data: bytes, database: str) -> int:
    return int(parse("GetExportSnapshotStateRequest", data).job_id)


def decode_restore_external(data: bytes, database: str) -> RestoreExternalRequest:
    message = parse("RestoreExternalSnapshotRequest", data)
    return RestoreExternalRequest(
        database=message.db_name or database,
        new_name=message.target_collection_name,
        file=message.snapshot_metadata_uri,
    )


def job(data: bytes, database: str) -> RestoreJobsRequest:
    return RestoreJobsRequest(database=database, job_id=parse("GetRestoreSnapshotStateRequest", data).job_id)


def jobs(data: bytes, database: str) -> RestoreJobsRequest:
    message = parse("ListRestoreSnapshotJobsRequest", data)
    return RestoreJobsRequest(database=message.db_name or database, collection=message.collection_name)


async def describe(frontend: Frontend, request: SnapshotRequest) -> SnapshotReply:
    """Return the named snapshot. Raises SnapshotNotFoundError if it does not exist."""
    known = request.about_same(CollectionRequest)
    found = [reply for reply in await frontend.list_snapshots(known) if reply.name == request.name]
    if not found:
        raise SnapshotNotFoundError(request.name)
    return found[-1]


# --- replies --------------------------------------------------------------------------------------------------------
def names(replies: Sequence[SnapshotReply]) -> bytes:
    message = messages().ListSnapshotsResponse(snapshots=[reply.name for reply in replies])
    for reply in replies:
        message.snapshot_summaries.add(
            name=reply.name,
            description=reply.description,
            create_ts=reply.created_ms,
            create_utc_ts=reply.created_ms,
        )
    return _serialize(message)


def description(reply: SnapshotReply) -> bytes:
    return _serialize(
        messages().DescribeSnapshotResponse(
            name=reply.name,
            description=reply.description,
            collection_name=reply.collection,
            partition_names=reply.partitions,
            create_ts=reply.created_ms,
            s3_location=reply.location,
        )
    )


def pin(pin_id: int) -> bytes:
    return _serialize(messages().PinSnapshotDataResponse(pin_id=pin_id))


def restore_response(job_id: int) -> bytes:
    return _serialize(messages().RestoreSnapshotResponse(job_id=job_id))


def external_restore_response(job_id: int) -> bytes:
    return _serialize(messages().RestoreExternalSnapshotResponse(job_id=job_id))


def export_response(reply: SnapshotExportReply) -> bytes:
    """Encode an ExportSnapshot response, including the metadata URI that early Milvus 3 clients read from it."""
    return _serialize(messages().ExportSnapshotResponse(job_id=reply.job_id, snapshot_metadata_uri=reply.file))


def export_state(reply: SnapshotExportReply) -> bytes:
    message = messages().GetExportSnapshotStateResponse()
    info = message.info
    _fill(info, reply)
    info.total_files, info.copied_files = reply.file_count, reply.copied_count
    if reply.state is SnapshotExportState.COMPLETED:
        info.snapshot_metadata_uri, info.total_bytes = reply.file, reply.size_bytes
    return _serialize(message)


def state(replies: Sequence[SnapshotRestoreReply]) -> bytes:
    message = messages().GetRestoreSnapshotStateResponse()
    _fill(message.info, replies[0])
    return _serialize(message)


def states(replies: Sequence[SnapshotRestoreReply]) -> bytes:
    message = messages().ListRestoreSnapshotJobsResponse()
    for reply in replies:
        _fill(message.jobs.add(), reply)
    return _serialize(message)


def _fill(message: Any, reply: SnapshotRestoreReply | SnapshotExportReply) -> None:
    message.job_id = reply.job_id
    message.snapshot_name = reply.snapshot
    message.db_name = reply.database
    message.collection_name = reply.collection
    message.state = _STATES[reply.state]
    message.progress = reply.progress
    message.reason = reply.reason
    message.start_time = reply.started_ms
    message.time_cost = reply.took_ms


def _serialize(message: Any) -> bytes:
    message.status.SetInParent()
    data: bytes = message.SerializeToString()
    return data
