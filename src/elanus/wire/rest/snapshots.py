"""REST handlers for collection snapshots and their restore and export jobs."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final

import msgspec

from elanus.base.parse_int import parse_int64
from elanus.model.errors import BadParameterError, UnsupportedError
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
    SnapshotRequest,
    SnapshotRestoreReply,
)
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import RestCaller

type _RestHandler = Callable[[RestCaller, Any], Coroutine[Any, Any, Any]]


class SnapshotBody(b.CollectionBody, frozen=True, kw_only=True):
    """A snapshot, identified by its collection and name."""

    snapshot_name: b.Text


class NewSnapshotBody(SnapshotBody, frozen=True, kw_only=True):
    """A snapshot to create. `compactionProtectionSeconds` has no effect, because a snapshot pins its own files."""

    description: str = ""
    compaction_protection_seconds: int = 0


class SnapshotPinBody(SnapshotBody, frozen=True, kw_only=True):
    """A snapshot to protect from being dropped for `ttlSeconds` (0: one hour)."""

    ttl_seconds: int = 0


class PinBody(b.Body, frozen=True, kw_only=True):
    """The pin id that pinning a snapshot returned."""

    pin_id: int | b.Text


class RestoreBody(b.Members, frozen=True, kw_only=True):
    """A snapshot to restore, and the collection to create from it."""

    snapshot_name: b.Text
    source_collection_name: b.Text
    target_collection_name: b.Text
    source_db_name: str = ""
    target_db_name: str = ""


class SnapshotJobBody(b.Body, frozen=True, kw_only=True):
    """The id of a restore or export job."""

    job_id: int | b.Text


class ExportBody(SnapshotBody, frozen=True, kw_only=True):
    """A snapshot to export.

    `targetS3Path` is a directory of the server's own object store, or a URL that the operator has allowed. The server
    uses its own credentials, so `externalSpec` must be empty.
    """

    target_s3_path: b.Text
    external_spec: str = ""


class RestoreExternalBody(b.Body, frozen=True, kw_only=True):
    """An exported snapshot to restore. `snapshotMetadataURI` comes from the export; `externalSpec` must be empty."""

    target_collection_name: b.Text
    snapshot_metadata_uri: b.Text = msgspec.field(name="snapshotMetadataURI")
    external_spec: str = ""


def _request(caller: RestCaller, body: SnapshotBody) -> dict[str, Any]:
    return {"database": caller.database_of(body), "collection": body.collection_name, "name": body.snapshot_name}


def _number(raw: int | str) -> int:
    """Parse an id sent as a number or a string. Raises BadParameterError if it is not an integer."""
    number = parse_int64(str(raw))
    if number is None:
        raise BadParameterError(f"{raw!r} is not a valid id")
    return number


def _check_specification(body: ExportBody | RestoreExternalBody) -> None:
    if body.external_spec:
        raise UnsupportedError("externalSpec")


# --- snapshots ------------------------------------------------------------------------------------------------------
async def create(caller: RestCaller, body: NewSnapshotBody) -> Any:
    request = CreateSnapshotRequest(
        **_request(caller, body), description=body.description, protection_s=body.compaction_protection_seconds
    )
    await caller.perform("CreateSnapshot", request)
    return {}


async def drop(caller: RestCaller, body: SnapshotBody) -> Any:
    await caller.perform("DropSnapshot", SnapshotRequest(**_request(caller, body)))
    return {}


async def list_snapshots(caller: RestCaller, body: b.AliasesBody) -> Any:
    request = CollectionRequest(database=caller.database_of(body), collection=body.collection_name)
    return [reply.name for reply in await caller.perform("ListSnapshots", request)]


async def describe(caller: RestCaller, body: SnapshotBody) -> Any:
    reply = await caller.perform("DescribeSnapshot", SnapshotRequest(**_request(caller, body)))
    return {
        "snapshotName": reply.name,
        "description": reply.description,
        "collectionName": reply.collection,
        "partitionNames": list(reply.partitions),
        "createTs": reply.created_ms,
        "s3Location": reply.location,
    }


async def pin(caller: RestCaller, body: SnapshotPinBody) -> Any:
    request = PinSnapshotRequest(**_request(caller, body), ttl_s=body.ttl_seconds)
    return {"pinId": await caller.perform("PinSnapshotData", request)}


async def unpin(caller: RestCaller, body: PinBody) -> Any:
    await caller.perform("UnpinSnapshotData", _number(body.pin_id))
    return {}


# --- jobs -----------------------------------------------------------------------------------------------------------
async def restore(caller: RestCaller, body: RestoreBody) -> Any:
    request = RestoreSnapshotRequest(
        database=body.source_db_name or caller.database,
        collection=body.source_collection_name,
        name=body.snapshot_name,
        new_database=body.target_db_name,
        new_name=body.target_collection_name,
    )
    return {"jobId": caller.id_of(await caller.perform("RestoreSnapshot", request))}


async def restore_external(caller: RestCaller, body: RestoreExternalBody) -> Any:
    _check_specification(body)
    request = RestoreExternalRequest(
        database=caller.database_of(body), new_name=body.target_collection_name, file=body.snapshot_metadata_uri
    )
    return {"jobId": caller.id_of(await caller.perform("RestoreExternalSnapshot", request))}


async def describe_restore(caller: RestCaller, body: SnapshotJobBody) -> Any:
    request = RestoreJobsRequest(database=caller.database_of(body), job_id=_number(body.job_id))
    return _job((await caller.perform("GetRestoreSnapshotState", request))[0])


async def list_restores(caller: RestCaller, body: b.AliasesBody) -> Any:
    request = RestoreJobsRequest(database=caller.database_of(body), collection=body.collection_name)
    return {"records": [_job(reply) for reply in await caller.perform("ListRestoreSnapshotJobs", request)]}


async def export(caller: RestCaller, body: ExportBody) -> Any:
    _check_specification(body)
    request = ExportSnapshotRequest(**_request(caller, body), place=body.target_s3_path)
    reply = await caller.perform("ExportSnapshot", request)
    return {"jobId": reply.job_id, "snapshotMetadataURI": reply.file}


async def describe_export(caller: RestCaller, body: SnapshotJobBody) -> Any:
    reply = await caller.perform("GetExportSnapshotState", _number(body.job_id))
    is_done = reply.state is SnapshotExportState.COMPLETED
    return _job(reply) | {
        "totalFiles": reply.file_count,
        "copiedFiles": reply.copied_count,
        "totalBytes": reply.size_bytes if is_done else 0,
        "snapshotMetadataURI": reply.file if is_done else "",
    }


def _job(reply: SnapshotRestoreReply | SnapshotExportReply) -> dict[str, Any]:
    return {
        "jobId": reply.job_id,
        "snapshotName": reply.snapshot,
        "dbName": reply.database,
        "collectionName": reply.collection,
        "state": reply.state.value,
        "progress": reply.progress,
        "reason": reply.reason,
        "startTime": reply.started_ms,
        "timeCost": reply.took_ms,
    }


SNAPSHOTS: Final[Mapping[str, tuple[type, _RestHandler]]] = {
    "snapshots/create": (NewSnapshotBody, create),
    "snapshots/drop": (SnapshotBody, drop),
    "snapshots/list": (b.AliasesBody, list_snapshots),
    "snapshots/describe": (SnapshotBody, describe),
    "snapshots/pin": (SnapshotPinBody, pin),
    "snapshots/unpin": (PinBody, unpin),
    "snapshots/restore": (RestoreBody, restore),
    "jobs/snapshot/describe": (SnapshotJobBody, describe_restore),
    "jobs/snapshot/list": (b.AliasesBody, list_restores),
    "jobs/snapshot/export": (ExportBody, export),
    "jobs/snapshot/export/describe": (SnapshotJobBody, describe_export),
    "jobs/snapshot/restore_external": (RestoreExternalBody, restore_external),
}
"""The body type and handler of each route."""
