"""What the data nodes report of their running index builds."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from elanus.base.errors import ElanusError
from elanus.model.jobs import JobDescription, JobKind, JobOwner, JobReport, JobState
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.protocols.monitoring import ProcessMonitoring, ProcessReport

PROGRESS_CALL_S_MAX: Final = 0.5
"""The running builds of a data node that takes longer to answer count as not begun."""


async def request_reports(leader: Leader, node_ids: Iterable[int]) -> list[ProcessReport]:
    """Return the reports of these nodes. One that does not answer in time has an empty one."""

    async def request(monitor: ProcessMonitoring) -> ProcessReport:
        try:
            return await leader.tasks.timeout(PROGRESS_CALL_S_MAX, monitor.process_report())
        except ElanusError, TimeoutError:
            return ProcessReport()

    monitors = leader.peers.monitors
    return await asyncio.gather(*(request(monitors[one]) for one in node_ids if one in monitors))


async def list_device_builds(leader: Leader) -> list[JobReport]:
    """Return the builds that run on a GPU as jobs, whose ids are those of their segments."""
    jobs = []
    for report in await request_reports(leader, leader.peers.list_device_nodes()):
        for build in report.device_builds:
            if (stored := leader.catalog.collections.get(build.collection_id)) is None:
                continue
            database, name = leader.catalog.database_name(stored.record.database_id), stored.record.name
            description = JobDescription(
                database=database,
                collection=name,
                owner=JobOwner("IndexDetail", database, name),
                progress=build.progress,
                detail=f"{build.row_count:,} rows of the index {build.index_name}, on {build.device}",
            )
            jobs.append(
                JobReport(job_id=build.segment_id, kind=JobKind.INDEX, state=JobState.RUNNING, description=description)
            )
    return jobs
