"""Decodes and encodes the bulk import calls."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from elanus.model.errors import BadParameterError
from elanus.model.imports import ImportJobReply, ImportJobsRequest, ImportRequest, ImportState
from elanus.wire.convert.schemas import pairs, set_pairs
from elanus.wire.proto.messages import messages
from elanus.wire.proto.parse import parse

STATES: Final = {
    ImportState.PENDING: 0,
    ImportState.FAILED: 1,
    ImportState.IMPORTING: 2,
    ImportState.UNCOMMITTED: 2,  # The gRPC enum has no such state.
    ImportState.COMPLETED: 6,
}


def decode_import(data: bytes, database: str) -> ImportRequest:
    """Decode an Import request. All of its files form one group."""
    message = parse("ImportRequest", data)
    request = ImportRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        partition=message.partition_name,
        groups=(tuple(message.files),),
        options=pairs(message.options),
    )
    return with_principal(request)


def with_principal(request: ImportRequest) -> ImportRequest:
    """Move the options `rls_principal` and `skip_rls` into the request's own fields."""
    options = dict(request.options)
    principal, skips = options.pop("rls_principal", ""), options.pop("skip_rls", "false").lower()
    if skips not in ("true", "false"):
        raise BadParameterError("the import option skip_rls must be true or false")
    return replace(request, options=options, principal=principal, skip_rls=skips == "true")


def decode_job(data: bytes, database: str) -> ImportJobsRequest:
    """Decode a GetImportState request."""
    return ImportJobsRequest(database=database, job_id=parse("GetImportStateRequest", data).task)


def decode_jobs(data: bytes, database: str) -> ImportJobsRequest:
    """Decode a ListImportTasks request."""
    message = parse("ListImportTasksRequest", data)
    return ImportJobsRequest(
        database=message.db_name or database, collection=message.collection_name, limit=max(0, message.limit)
    )


def import_response(job_id: int) -> bytes:
    return _serialize(messages().ImportResponse(tasks=[job_id]))


def state(replies: Sequence[ImportJobReply]) -> bytes:
    (reply,) = replies
    return _serialize(_fill(messages().GetImportStateResponse(), reply))


def states(replies: Sequence[ImportJobReply]) -> bytes:
    message = messages().ListImportTasksResponse()
    for reply in replies:
        _fill(message.tasks.add(), reply).status.SetInParent()
    return _serialize(message)


def _fill(message: Any, reply: ImportJobReply) -> Any:
    message.state = STATES[reply.state]
    message.row_count = reply.row_count
    message.id = reply.job_id
    message.collection_id = reply.collection_id
    message.create_ts = reply.created_ms // 1000
    infos = {
        "files": ",".join(name for group in reply.groups for name in group),
        "collection": reply.collection,
        "partition": reply.partition,
        "progress_percent": str(reply.progress),
        "failed_reason": reply.reason,
    }
    if reply.notes:
        infos["notes"] = "\n".join(reply.notes)
    set_pairs(message.infos, infos)
    return message


def _serialize(message: Any) -> bytes:
    message.status.SetInParent()
    data: bytes = message.SerializeToString()
    return data
