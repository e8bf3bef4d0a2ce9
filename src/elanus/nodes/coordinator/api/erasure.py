"""The coordinator's calls behind `elanus erase`."""

from __future__ import annotations

from msgspec.structs import replace

from elanus.meta.records import Collection
from elanus.model.erasure import ErasurePoint, ErasureStage, ErasureState
from elanus.model.errors import BadParameterError, UnsupportedError
from elanus.model.requests import CollectionRequest
from elanus.nodes.cluster.protocol_version import ERASES_ROWS
from elanus.nodes.coordinator.api.base import DdlRunner, Service, confirmed, uninterrupted
from elanus.nodes.coordinator.backup import capture
from elanus.nodes.coordinator.jobs.erasure import ErasureJob


class Erasure(Service):
    """Records a request to erase a collection's dead rows, and reports on its job."""

    def __init__(self, ddl: DdlRunner) -> None:
        super().__init__(ddl)
        self._jobs: dict[int, ErasureJob] = {}

    @uninterrupted
    async def erase(self, request: CollectionRequest) -> None:
        leader = self.leader
        if leader.context.protocol.active < ERASES_ROWS:
            raise UnsupportedError("erasure before the upgrade of the cluster is complete")
        record = leader.catalog.collection(request).record
        leader.quarantine.check(record.collection_id)
        await capture.flush_before(leader, [record])
        async with self.ddl.exclusive():
            record = leader.catalog.collection(request).record
            time_ms = leader.context.runtime.clock.now_ms()
            point = ErasurePoint(await capture.flush_through_now(leader, record), time_ms)
            await self.ddl.replace(record.collection_id, erasure=point, updated_timestamp=record.updated_timestamp)
            self._ensure_job(record.collection_id, point)

    @confirmed
    async def erasure_state(self, request: CollectionRequest) -> ErasureState:
        record = self.leader.catalog.collection(request).record
        if record.erasure is None:
            raise BadParameterError(f"no erasure of {record.name} was requested")
        job = self._ensure_job(record.collection_id, record.erasure)
        if job.error is not None:
            raise job.error.copy()
        if job.state.stage is ErasureStage.DONE:
            return await self._with_copies(job.state, record)
        return job.state

    def _ensure_job(self, collection_id: int, point: ErasurePoint) -> ErasureJob:
        """Return this leader's job for the request, and start it if there is none."""
        leader = self.leader
        self._jobs = {
            known_id: job
            for known_id, job in self._jobs.items()
            if job.leader is leader and known_id in leader.catalog.collections
        }
        job = self._jobs.get(collection_id)
        if job is not None and job.point == point:
            return job
        if job is not None:
            job.is_superseded = True
        job = self._jobs[collection_id] = ErasureJob(leader, collection_id, point)
        leader.tasks.spawn(job.run(), name="erasure")
        return job

    async def _with_copies(self, state: ErasureState, record: Collection) -> ErasureState:
        """Add the snapshots and forks. Those of other databases are only counted, as the caller may not see them."""
        snapshots = [
            snapshot.name
            for stored in await self.leader.pins.snapshots()
            if (snapshot := stored.record.snapshot) is not None and snapshot.collection_id == record.collection_id
        ]
        origin_id = record.origin_id or record.collection_id
        forks = [
            other
            for other in capture.collections_of(self.leader)
            if origin_id in (other.origin_id, other.collection_id) and other.collection_id != record.collection_id
        ]
        names = sorted(fork.name for fork in forks if fork.database_id == record.database_id)
        return replace(state, snapshots=tuple(snapshots), forks=tuple(names), forks_elsewhere=len(forks) - len(names))
