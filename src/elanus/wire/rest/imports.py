"""REST handlers for bulk imports."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any, Final

from elanus.base.parse_int import parse_int64
from elanus.model.errors import ImportFailedError
from elanus.model.imports import ImportJobReply, ImportJobsRequest, ImportRequest
from elanus.wire.convert.imports import with_principal
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import RestCaller
from elanus.wire.rest.schemas import text
from elanus.wire.rpc_spec import internal_call, needs

COMMIT: Final = internal_call(
    "CommitImport", needs("Import"), lambda frontend, request: frontend.commit_import(request), mutates=True
)
ABORT: Final = internal_call(
    "AbortImport", needs("Import"), lambda frontend, request: frontend.abort_import(request), mutates=True
)


class ImportBody(b.CollectionBody, frozen=True, kw_only=True):
    """Files to import, in groups. A group is one row-based file, or one NumPy file per field."""

    files: list[list[str]]
    partition_name: str = ""
    options: dict[str, Any] = {}


class ImportJobBody(b.Body, frozen=True, kw_only=True):
    """The id of an import job."""

    job_id: b.Text


async def create(caller: RestCaller, body: ImportBody) -> Any:
    request = ImportRequest(
        database=caller.database_of(body),
        collection=body.collection_name,
        partition=body.partition_name,
        groups=tuple(map(tuple, body.files)),
        options={key: text(value) for key, value in body.options.items()},
        idempotency_key=caller.idempotency_key,
    )
    return {"jobId": str(await caller.perform("Import", with_principal(request)))}


async def list_jobs(caller: RestCaller, body: b.AliasesBody) -> Any:
    request = ImportJobsRequest(database=caller.database_of(body), collection=body.collection_name)
    replies = await caller.perform("ListImportTasks", request)
    return {"records": [_summary(reply) for reply in replies]}


def _parse_job(caller: RestCaller, body: ImportJobBody) -> ImportJobsRequest:
    job_id = parse_int64(body.job_id)
    if not job_id:
        raise ImportFailedError(f"import job does not exist, jobID={body.job_id}")
    return ImportJobsRequest(database=caller.database_of(body), job_id=job_id)


async def commit(caller: RestCaller, body: ImportJobBody) -> Any:
    await caller.make(COMMIT, _parse_job(caller, body))
    return {}


async def abort(caller: RestCaller, body: ImportJobBody) -> Any:
    await caller.make(ABORT, _parse_job(caller, body))
    return {}


async def describe(caller: RestCaller, body: ImportJobBody) -> Any:
    (reply,) = await caller.perform("GetImportState", _parse_job(caller, body))
    counted = {"importedRows": reply.row_count, "totalRows": reply.row_count, "fileSize": reply.size_bytes}
    progress = {"state": reply.state.value, "progress": reply.progress, "completeTime": _time(reply.ended_ms)}
    own = progress | counted if len(reply.groups) == 1 else progress  # Only job totals are known.
    return {
        **_summary(reply),
        **progress,
        **counted,
        **({"notes": list(reply.notes)} if reply.notes else {}),
        "createTime": _time(reply.created_ms),
        "details": [{"fileName": ",".join(group), **own} for group in reply.groups],
    }


def _summary(reply: ImportJobReply) -> dict[str, Any]:
    reason = {"reason": reply.reason} if reply.reason else {}
    return {
        "jobId": str(reply.job_id),
        "collectionName": reply.collection,
        "state": reply.state.value,
        "progress": reply.progress,
        **reason,
    }


def _time(milliseconds: int) -> str:
    """Format Unix milliseconds as UTC, or return "" for 0 (not yet)."""
    return datetime.fromtimestamp(milliseconds // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ") if milliseconds else ""
