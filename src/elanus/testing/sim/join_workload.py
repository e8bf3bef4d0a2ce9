"""An operator who waits for joins of the shared collection, and meanwhile erases, takes a snapshot or backs up.

The other clients write and read that collection throughout, so their history shows a row that a join loses or revives.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from elanus.base.errors import ElanusError
from elanus.base.thresholds import Thresholds
from elanus.index.progress import BuildProgress
from elanus.model.jobs import JobKind, JobState
from elanus.model.requests import CollectionRequest, FlushRequest
from elanus.model.segment import IndexFile
from elanus.model.snapshots import CreateSnapshotRequest, SnapshotRequest
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.backup import Backups
from elanus.nodes.protocols.contracts import BuildTask
from elanus.testing.sim.workload import MAIN, Load, Record, Site, UnknownOutcome, Worker

SEGMENT_BYTES_MAX: Final = 3500
"""A segment of a single row has over half of this, so every flush makes a full one."""
BUILD_S: Final = 0.4
"""What a join's build takes in addition, so that faults and clients meet it."""
TIME_SCALE: Final = 0.0005
"""Joins start 0.3 s after an election, and 1.8 s after a failure."""
POLL_S: Final = 0.15
LASTS_S: Final = 12.0


def with_short_waits(thresholds: Thresholds) -> Thresholds:
    """Return the thresholds under which joins happen within a run."""
    return replace(thresholds, join_time_scale=TIME_SCALE)


class SlowlyJoiningNode(DataNode):
    """A data node on which a join's build takes `BUILD_S`."""

    async def _build(self, task: BuildTask, progress: BuildProgress, *, may_copy_vectors: bool) -> IndexFile:
        if task.is_join:
            await self._runtime.clock.sleep(BUILD_S)
        return await super()._build(task, progress, may_copy_vectors=may_copy_vectors)


class JoinWorker(Worker):
    """Makes full segments, and disturbs their joins. `backups` is a proxy's backup API."""

    def __init__(self, site: Site, load: Load, record: Record, rng: random.Random, backups: Backups) -> None:
        super().__init__(site, load, record, rng, load.clients + 1)
        self._backups = backups
        self._disturbed_ids: set[int] = set()

    async def repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        """Repeat a step for `LASTS_S`, which outlasts the faults."""
        end_s = self._site.now_s() + LASTS_S
        while self._site.now_s() < end_s:
            try:
                await step()
            except ElanusError, UnknownOutcome:
                await self._site.sleep(POLL_S)
            await self._site.sleep(POLL_S)

    async def fill_segment(self) -> None:
        await self.do_insert()
        await self.do_search()
        await self._call("start flush", self._site.proxy.flush(FlushRequest(collections=(MAIN,))), "")

    async def disturb_join(self) -> None:
        """Act once during each join."""
        jobs = await self._call("list jobs", self._site.proxy.list_jobs(), "")
        running_ids = {job.job_id for job in jobs if job.kind == JobKind.JOIN and job.state == JobState.RUNNING}
        if running_ids - self._disturbed_ids:
            self._disturbed_ids |= running_ids
            await self._rng.choice((self.do_erase, self.do_snapshot, self.do_back_up, self.do_balance))()

    async def do_erase(self) -> None:
        await self._call("erase", self._site.proxy.erase(CollectionRequest(collection=MAIN)), "")

    async def do_snapshot(self) -> None:
        """Pin the join's inputs until it should have ended."""
        request = CreateSnapshotRequest(collection=MAIN, name=f"snapshot{len(self._disturbed_ids)}")
        await self._call("snapshot", self._site.proxy.create_snapshot(request), "")
        await self._site.sleep(2 * BUILD_S)
        drop = self._site.proxy.drop_snapshot(SnapshotRequest(collection=MAIN, name=request.name))
        await self._call("drop snapshot", drop, "")

    async def do_back_up(self) -> None:
        """Like `do_snapshot`, with a backup point."""
        point = await self._call("back up", self._backups.take_moment(), "")
        await self._site.sleep(2 * BUILD_S)
        await self._call("end backup", self._backups.end_moment(point.moment_id), "")
