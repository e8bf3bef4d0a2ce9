"""The work that an embedded store's helper finishes before it exits, so that a store of short scripts gets indexed.

It flushes the shards that are slow to replay, and waits for index builds, compactions and clients' jobs, which run on
low-priority threads. It also does what the erasure deadline has made due, and deletes replaced files, since no timer
fires in so short a life. What it leaves undone starts again with the next helper. A join is
abandoned.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Hashable
from contextlib import suppress
from typing import Final

from elanus.app.server.roles import AllRoles
from elanus.base.errors import ElanusError
from elanus.base.limits import MIB
from elanus.meta.records import SHARDS
from elanus.model.collection_pages import NO_COLLECTIONS
from elanus.model.status import JobSummary, StatusReport

FLUSH_BYTES_MIN: Final = MIB
"""A shard that pins less WAL replays in milliseconds, and a flush would only leave a tiny segment to merge."""
POLL_S: Final = 0.25
STALL_S: Final = 30.0
"""The helper gives up after this long without progress."""
COMPUTING_CPU_S_MIN: Final = 0.5
"""This much CPU time on other threads counts as progress, since not every step of a build reports its own."""
SILENT_CPU_S_MAX: Final = 900.0
"""But only up to this much in a row: the job may be in an endless loop, or fail and start again."""
_AWAITED_JOBS: Final = ("index", "compaction")


async def finish_jobs(roles: AllRoles) -> None:
    """Flush what is worth it, and return once no job is left or none progresses. Cancelling this stops no job."""
    background = roles.coordinator.leader.background
    background.is_exiting = True
    try:
        await _await_jobs(roles)
    finally:
        background.is_exiting = False


async def has_running_jobs(roles: AllRoles) -> bool:
    """Return whether an exit would interrupt a job. One that only waits, perhaps for a model's key, loses nothing."""
    report = await roles.known_coordinator.status_report(NO_COLLECTIONS)
    return any(job.running > 0 and job.kind != "load" for job in report.jobs)


async def _await_jobs(roles: AllRoles) -> None:
    watch = ProgressWatch()
    while True:
        flushing = await _flushing_shards(roles)
        report = await roles.known_coordinator.status_report(NO_COLLECTIONS)
        flushing += await _start_flushes(roles, report)
        if not flushing and not any(map(_is_awaited, report.jobs)) and await _finish_erasure(roles):
            return
        if watch.is_stalled(_state(report), time.monotonic(), time.process_time() - time.thread_time()):
            return
        await asyncio.sleep(POLL_S)


async def _finish_erasure(roles: AllRoles) -> bool:
    """Roll the WALs that are due, and release replaced files. Return whether nothing was left to do."""
    leader = roles.coordinator.leader
    if leader.is_reconciling or leader.background.is_busy:
        return False
    pointers = await leader.context.meta.range(SHARDS)
    await roles.streaming.roll_due_wals()
    await leader.collector.supersede_all()
    return pointers == await leader.context.meta.range(SHARDS)


def _is_awaited(job: JobSummary) -> bool:
    """A backfill that needs a model has no task while the helper is unattended, and a read-only store runs no job."""
    return job.kind in _AWAITED_JOBS or (job.kind != "load" and job.running > 0)


async def _flushing_shards(roles: AllRoles) -> int:
    """Count the shards that are being flushed, and bring the coordinator up to date with the others' manifests."""
    leader, count = roles.coordinator.leader, 0
    vchannels = {shard.vchannel for shard in roles.streaming.shards()}
    for collection_id in leader.idle.active_ids:
        vchannels.update(leader.catalog.collections[collection_id].record.vchannels)
    for vchannel in sorted(vchannels):
        with suppress(ElanusError):  # A quarantined or dropped shard has no work to finish.
            status, known = await roles.streaming.status(vchannel), leader.shards.get(vchannel)
            count += status.is_sealing
            if known is None or known.manifest.version < status.manifest_version:
                await leader.shards.read(vchannel)
    return count


async def _start_flushes(roles: AllRoles, report: StatusReport) -> int:
    """Flush the shards with a long WAL, and those whose index builds may wait for their growing rows. Count them."""
    unindexed = {int(one.id) for one in report.collections if one.unindexed_rows}
    usage, count = await roles.streaming.wal_usage(), 0
    for shard in roles.streaming.shards():
        pinned = usage.shards.get(shard.vchannel)
        if pinned is None or shard.quarantine:
            continue
        if pinned.wal_bytes >= FLUSH_BYTES_MIN or (pinned.rows and shard.manifest.collection_id in unindexed):
            with suppress(ElanusError):
                await roles.streaming.flush(shard.vchannel)
                count += 1
    return count


def _state(report: StatusReport) -> Hashable:
    """Return a value that changes with each committed file, and with each percent of a job."""
    percents = (round(100 * (job.progress or 0)) for job in report.jobs if _is_awaited(job))
    return report.totals.segments, report.totals.disk_bytes, *percents


class ProgressWatch:
    """Tells work that progresses from work that hangs or repeats itself."""

    def __init__(self) -> None:
        self._seen: set[Hashable] = set()
        self._progressed_s = self._progressed_cpu_s = self._changed_cpu_s = 0.0

    def is_stalled(self, state: Hashable, now_s: float, cpu_s: float) -> bool:
        """Return whether there was no progress for `STALL_S`: no new `state`, and no growth of `cpu_s`."""
        is_new = state not in self._seen
        if is_new:
            self._seen.add(state)
            self._changed_cpu_s = cpu_s
        if is_new or self._progressed_cpu_s + COMPUTING_CPU_S_MIN <= cpu_s <= self._changed_cpu_s + SILENT_CPU_S_MAX:
            self._progressed_s, self._progressed_cpu_s = now_s, cpu_s
        return now_s - self._progressed_s > STALL_S
