"""Describes the jobs that clients have asked for, and warns of those that keep failing."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from elanus.model.history import format_time
from elanus.model.jobs import JobReport, JobState
from elanus.model.status import JobSummary, StatusWarning

FAILING_MS_MIN: Final = 5000
"""A step may fail once whenever a channel moves."""
WARNINGS_MAX: Final = 8


def summarize_job(job: JobReport) -> JobSummary:
    """Return an unfinished job's line of the status."""
    is_held = job.state == JobState.HELD
    return JobSummary(
        kind=job.kind,
        id=str(job.job_id),
        database=job.description.database,
        collection=job.description.collection,
        running=int(not is_held),
        waiting=int(is_held),
        retrying=int(job.state == JobState.RETRYING),
        progress=job.description.progress,
        detail=job.description.detail,
        error=job.error,
    )


def warn_of_jobs(jobs: Iterable[JobReport], now_ms: int) -> Iterator[StatusWarning]:
    """Yield a warning for each of the first jobs that have been failing for a while."""
    failing = [job for job in jobs if 0 < job.failing_since_ms <= now_ms - FAILING_MS_MIN]
    for job in failing[:WARNINGS_MAX]:
        name = f"{job.kind.replace('_', ' ')} {job.job_id} of {job.description.database}.{job.description.collection}"
        advice = "It goes on once the cause is mended."
        if job.can_cancel:
            advice += f" To end it instead, run `elanus jobs --cancel {job.job_id}`."
        yield StatusWarning(
            kind="job_failing",
            message=f"{name} has been failing since {format_time(job.failing_since_ms)}: {job.error}",
            advice=advice,
        )
