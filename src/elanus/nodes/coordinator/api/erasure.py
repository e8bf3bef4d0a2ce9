"""The coordinator's calls behind `elanus erase`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from elanus.base.lru import LruCache
from elanus.meta.catalog import fetch_all
from elanus.meta.records import DROPPED, Collection, CollectionState, DroppedCollection
from elanus.model.erasure import ErasurePoint, ErasureStage, ErasureState
from elanus.model.errors import BadParameterError, UnsupportedError
from elanus.model.requests import CollectionRequest
from elanus.model.schema import DEFAULT_DATABASE
from elanus.nodes.cluster.protocol_version import ERASES_ROWS
from elanus.nodes.coordinator.api.base import DdlRunner, Service, confirmed, uninterrupted
from elanus.nodes.coordinator.backup import capture
from elanus.nodes.coordinator.jobs.erasure import DropErasureJob, ErasureJob, RowErasureJob
from elanus.nodes.coordinator.jobs.garbage_collector import tombstone_of

JOBS_MAX: Final = 1024
"""The jobs to remember. Asking for a forgotten one starts it again."""


class Erasure(Service):
    """Records a request to erase a collection's dead rows, and reports on its job."""

    def __init__(self, ddl: DdlRunner) -> None:
        super().__init__(ddl)
        self._jobs: LruCache[int, ErasureJob] = LruCache(JOBS_MAX)

    @uninterrupted
    async def erase(self, request: CollectionRequest) -> None:
        leader = self.leader
        if leader.context.protocol.active < ERASES_ROWS:
            raise UnsupportedError("erasure before the upgrade of the cluster is complete")
        if dropped := await self._find_dropped(request):
            self._start(DropErasureJob(leader, [tombstone.collection_id for tombstone in dropped]))
            return
        record = leader.catalog.collection(request).record
        leader.quarantine.check(record.collection_id)
        await capture.flush_before(leader, [record])
        async with self.ddl.exclusive():
            record = leader.catalog.collection(request).record
            time_ms = leader.context.runtime.clock.now_ms()
            point = ErasurePoint(await capture.flush_through_now(leader, record), time_ms)
            await self.ddl.replace(record.collection_id, erasure=point, updated_timestamp=record.updated_timestamp)
            self._start(RowErasureJob(leader, record.collection_id, point))

    @confirmed
    async def erasure_state(self, request: CollectionRequest) -> ErasureState:
        leader = self.leader
        records: Sequence[Collection | DroppedCollection] = await self._find_dropped(request)
        if records:
            dropped_ids = [record.collection_id for record in records]
            job = self._job_of(max(dropped_ids))
            if not isinstance(job, DropErasureJob):
                job = self._start(DropErasureJob(leader, dropped_ids))
        else:
            record = leader.catalog.collection(request).record
            if record.erasure is None:
                raise BadParameterError(f"no erasure of {record.name} was requested")
            records = [record]
            job = self._job_of(record.collection_id)
            if job is None or job.point != record.erasure:
                job = self._start(RowErasureJob(leader, record.collection_id, record.erasure))
        if job.error is not None:
            raise job.error.copy()
        if job.state.stage is ErasureStage.DONE:
            return await self._with_copies(job.state, records)
        return job.state

    async def _find_dropped(self, request: CollectionRequest) -> list[DroppedCollection]:
        """Return the dropped collections of the request's name, unless an existing one has it."""
        catalog = self.leader.catalog
        database = catalog.databases.get(request.database or DEFAULT_DATABASE)
        if database is None or request.authorized_id or catalog.find(database.record.database_id, request.collection):
            return []
        records = (stored.record for stored in catalog.collections.values())
        dropped = [tombstone_of(record) for record in records if record.state is CollectionState.DROPPING]
        dropped += [stored.record for stored in await fetch_all(self.leader.context.meta, DroppedCollection, DROPPED)]
        name = (database.record.database_id, request.collection)
        return [tombstone for tombstone in dropped if (tombstone.database_id, tombstone.name) == name]

    def _job_of(self, collection_id: int) -> ErasureJob | None:
        job = self._jobs.get(collection_id)
        return job if job is not None and job.leader is self.leader else None

    def _start(self, job: ErasureJob) -> ErasureJob:
        if (earlier := self._job_of(job.collection_id)) is not None:
            earlier.is_superseded = True
        self._jobs.put(job.collection_id, job)
        self.leader.tasks.spawn(job.run(), name="erasure")
        return job

    async def _with_copies(
        self, state: ErasureState, records: Sequence[Collection | DroppedCollection]
    ) -> ErasureState:
        """Add the snapshots and forks. Those of other databases are only counted, as the caller may not see them."""
        collection_ids = {record.collection_id for record in records}
        origin_ids = {record.origin_id or record.collection_id for record in records}
        snapshots = [
            snapshot.name
            for stored in await self.leader.pins.snapshots()
            if (snapshot := stored.record.snapshot) is not None and snapshot.collection_id in collection_ids
        ]
        forks = [
            other
            for other in capture.collections_of(self.leader)
            if (other.origin_id or other.collection_id) in origin_ids and other.collection_id not in collection_ids
        ]
        names = sorted(fork.name for fork in forks if fork.database_id == records[0].database_id)
        return replace(state, snapshots=tuple(snapshots), forks=tuple(names), forks_elsewhere=len(forks) - len(names))
