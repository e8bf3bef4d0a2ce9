"""The coordinator's calls behind `elanus jobs`."""

from __future__ import annotations

from elanus.model.errors import BadParameterError
from elanus.model.jobs import CancelJobRequest, JobKind, JobReport, JobState
from elanus.nodes.coordinator.api.base import Service, confirmed, run_shielded
from elanus.nodes.coordinator.status.builds import list_device_builds


class JobService(Service):
    """Lists and cancels the jobs of `jobs.runner`."""

    @confirmed
    async def list_jobs(self) -> tuple[JobReport, ...]:
        return (*await list_device_builds(self.leader), *self.leader.jobs.list_all())

    @confirmed
    async def cancel_job(self, request: CancelJobRequest) -> None:
        jobs, job_id = self.leader.jobs, request.job_id
        if await run_shielded(self.leader, jobs.cancel(job_id), "cancel_job"):
            return
        job = next((job for job in await self.list_jobs() if job.job_id == job_id), None)
        if job is None:
            raise BadParameterError(f"no job {job_id} is running: list the jobs again")
        if job.kind == JobKind.ERASURE:
            raise BadParameterError("an erasure cannot be cancelled")
        if job.kind == JobKind.INDEX:
            raise BadParameterError("an index build cannot be cancelled: drop the index")
        if job.state not in (JobState.CANCELLED, JobState.FAILED):
            raise BadParameterError(f"job {job_id} has committed, and cannot be cancelled any more")
