"""The REST routes behind `elanus jobs`. A user sees and cancels the jobs whose privilege they have."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from elanus.base.parse_int import parse_int64
from elanus.model.errors import BadParameterError
from elanus.model.jobs import CancelJobRequest, JobReport
from elanus.model.status import StatusValue
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import RestCaller
from elanus.wire.rest.route import Route
from elanus.wire.rpc_spec import ANYBODY, internal_call, visible_jobs

_LIST: Final = internal_call("ListJobs", ANYBODY, lambda frontend, _: frontend.list_jobs(), seen=visible_jobs)
_CANCEL: Final = internal_call(
    "CancelJob", ANYBODY, lambda frontend, request: frontend.cancel_job(request), mutates=True
)
"""Its privilege depends on the job, so `AccessGate` looks that up."""


class CancelJobBody(b.Body, frozen=True, kw_only=True):
    """The job to cancel, by the id that the list or the call that started it gives."""

    job_id: b.Text


class ListedJob(StatusValue, frozen=True, kw_only=True):
    """A job of the kind `import`, `restore`, `export`, `erasure`, `manual_compaction`, `join` or, on a GPU, `index`.

    `progress` is 0 to 1. `state` is `running`, `retrying`, `held`, `completed`, `failed` or `cancelled`. `error` is why
    it has failed, or else its last error.
    """

    id: str
    kind: str
    database: str
    collection: str
    state: str
    progress: float
    detail: str
    error: str
    can_cancel: bool


class JobList(StatusValue, frozen=True, kw_only=True):
    """The unfinished jobs, oldest first, and then the last ones that have ended under the active coordinator."""

    jobs: tuple[ListedJob, ...]


async def list_jobs(caller: RestCaller, body: b.Body) -> JobList:
    return JobList(jobs=tuple(map(_to_listed, await caller.make(_LIST, None))))


async def cancel_job(caller: RestCaller, body: CancelJobBody) -> JobList:
    job_id = parse_int64(body.job_id)
    if not job_id:
        raise BadParameterError(f"{body.job_id!r} is not a job's id, which is a number")
    await caller.make(_CANCEL, CancelJobRequest(job_id))
    return await list_jobs(caller, body)


def _to_listed(job: JobReport) -> ListedJob:
    description = job.description
    return ListedJob(
        id=str(job.job_id),
        kind=job.kind,
        database=description.database,
        collection=description.collection,
        state=job.state,
        progress=description.progress,
        detail=description.detail,
        error=job.error,
        can_cancel=job.can_cancel,
    )


JOB_PATHS: Final[Mapping[str, Route]] = {
    "jobs/list": Route(b.Body, list_jobs, "List imports, restores, exports, erasures and compactions.", JobList),
    "jobs/cancel": Route(CancelJobBody, cancel_job, "Cancel a job that has not committed, and list all.", JobList),
}
