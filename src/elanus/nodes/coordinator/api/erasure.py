"""The coordinator's calls behind `elanus erase`.

An erasure covers a *lineage*: the collection, and the dropped ones that have shared a name or a source with it. Those
may still hold its rows in the WAL or in snapshots, and a user can no longer name them.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec.structs import replace

from elanus.base.lru import LruCache
from elanus.meta.catalog import fetch_all
from elanus.meta.records import (
    DROP_ERASURES,
    DROPPED,
    Collection,
    CollectionState,
    DropErasureRecord,
    DroppedCollection,
)
from elanus.model.erasure import ErasurePoint, ErasureStage, ErasureState
from elanus.model.errors import BadParameterError
from elanus.model.history import format_time
from elanus.model.requests import CollectionRequest
from elanus.nodes.coordinator.api.base import DdlRunner, Service, confirmed, uninterrupted
from elanus.nodes.coordinator.backup import capture
from elanus.nodes.coordinator.jobs.erasure import DropErasureJob, ErasureJob, RowErasureJob
from elanus.nodes.coordinator.jobs.garbage_collector import tombstone_of
from elanus.nodes.coordinator.jobs.runner import RequestedJob, is_lasting
from elanus.nodes.coordinator.leader import Leader

JOBS_MAX: Final = 1024
"""The jobs to remember. Asking for a forgotten one starts it again."""


class _Lineage(NamedTuple):
    """A collection, unless it was dropped, and its dropped relatives."""

    database_id: int
    live: Collection | None
    dropped: list[DroppedCollection]

    @property
    def dropped_ids(self) -> tuple[int, ...]:
        return tuple(sorted(tombstone.collection_id for tombstone in self.dropped))


class Erasure(Service):
    """Records a request to erase a collection's dead rows, and reports on its jobs."""

    def __init__(self, ddl: DdlRunner) -> None:
        super().__init__(ddl)
        self._jobs: LruCache[int, ErasureJob] = LruCache(JOBS_MAX)
        """The latest jobs by their id, also those that have ended."""

    async def list_erasures(self, leader: Leader) -> list[RequestedJob]:
        """Return the unfinished erasures."""
        jobs: list[ErasureJob] = []
        for stored in leader.catalog.collections.values():
            record = stored.record
            if record.erasure is not None and record.erasure != record.finished_erasure:
                jobs.append(RowErasureJob(leader, record.collection_id, record.erasure, self._store_end))
        for dropped in await fetch_all(leader.context.meta, DropErasureRecord, DROP_ERASURES):
            request = dropped.record
            jobs.append(DropErasureJob(leader, request.collection_ids, request.database, request.collection))
        for job in jobs:
            self._jobs.put(job.job_id, job)
        return list(jobs)

    @uninterrupted
    async def erase(self, request: CollectionRequest) -> None:
        leader = self.leader
        lineage = await self._find_lineage(request)
        if lineage.live is not None:
            leader.quarantine.check(lineage.live.collection_id)
            await capture.flush_before(leader, [lineage.live])
            async with self.ddl.exclusive():
                record = leader.catalog.collection(request).record
                time_ms = leader.context.runtime.clock.now_ms()
                point = ErasurePoint(await capture.flush_through_now(leader, record), time_ms)
                await self.ddl.replace(record.collection_id, erasure=point, updated_timestamp=record.updated_timestamp)
                self._erase_rows(record.collection_id, point)
        if lineage.dropped:
            await self._erase_dropped(lineage, request)

    @confirmed
    async def erasure_state(self, request: CollectionRequest) -> ErasureState:
        leader = self.leader
        lineage = await self._find_lineage(request)
        states: dict[int, ErasureState] = {}
        if (record := lineage.live) is not None:
            states[record.collection_id] = self._describe_rows(record)
        if lineage.dropped:
            job = self._find_job(max(lineage.dropped_ids))
            if not isinstance(job, DropErasureJob) or job.record.collection_ids != lineage.dropped_ids:
                job = await self._erase_dropped(lineage, request)
            states[job.job_id] = job.state
        first = next(iter(states.values()))
        for job_id, state in states.items():
            if (error := leader.jobs.last_error(job_id)) is not None and is_lasting(error):
                raise error.copy()
            if cause := leader.jobs.explain_wait(job_id):
                state = replace(state, waiting_for=f"a retry: {cause}")
            if state.stage is not ErasureStage.DONE:
                return replace(state, as_of=first.as_of)
        return await self._with_copies(first, lineage, is_confined=bool(request.authorized_id))

    def _describe_rows(self, record: Collection) -> ErasureState:
        if record.erasure is None:
            raise BadParameterError(f"no erasure of {record.name} was requested")
        job = self._find_job(record.collection_id)
        if job is not None and job.point == record.erasure:
            return job.state
        if record.finished_erasure == record.erasure:
            return ErasureState(as_of=format_time(record.erasure.time_ms), stage=ErasureStage.DONE)
        return self._erase_rows(record.collection_id, record.erasure).state

    async def _find_lineage(self, request: CollectionRequest) -> _Lineage:
        """Raises CollectionNotFoundError if no collection has had the request's name."""
        catalog = self.leader.catalog
        records = (stored.record for stored in catalog.collections.values())
        dropped = [tombstone_of(record) for record in records if record.state is CollectionState.DROPPING]
        dropped += [stored.record for stored in await fetch_all(self.leader.context.meta, DroppedCollection, DROPPED)]
        database = catalog.database(request.database).record
        names = {(database.name, request.collection)}
        live = None
        is_known = request.authorized_id or catalog.find(database.database_id, request.collection)
        if is_known or not any(self._names_of(tombstone) & names for tombstone in dropped):
            live = catalog.collection(request).record
            names = self._names_of(tombstone_of(live))
        namesakes = [tombstone for tombstone in dropped if self._names_of(tombstone) & names]
        origin_ids = {_origin_of(record) for record in (*namesakes, live) if record is not None}
        relatives = {tombstone.collection_id: tombstone for tombstone in dropped if _origin_of(tombstone) in origin_ids}
        return _Lineage(database.database_id, live, list(relatives.values()))

    def _names_of(self, tombstone: DroppedCollection) -> set[tuple[str, str]]:
        """Return each database and name that a collection has had."""
        databases = (stored.record for stored in self.leader.catalog.databases.values())
        homes = (database.name for database in databases if database.database_id == tombstone.database_id)
        return {(home, tombstone.name) for home in homes}.union(tombstone.past_names)

    def _find_job(self, job_id: int) -> ErasureJob | None:
        """Return this leader's job of this id."""
        job = self.leader.jobs.find(job_id) or self._jobs.get(job_id)
        if not isinstance(job, ErasureJob) or job.leader is not self.leader:
            return None
        self._jobs.put(job_id, job)
        return job

    def _erase_rows(self, collection_id: int, point: ErasurePoint) -> ErasureJob:
        job = RowErasureJob(self.leader, collection_id, point, self._store_end)
        self._jobs.put(job.job_id, job)
        self.leader.jobs.add(job)
        return job

    async def _erase_dropped(self, lineage: _Lineage, request: CollectionRequest) -> ErasureJob:
        database = self.leader.catalog.database_name(lineage.database_id)
        job = DropErasureJob(self.leader, lineage.dropped_ids, database, request.collection)
        await job.begin()
        self._jobs.put(job.job_id, job)
        return job

    async def _store_end(self, collection_id: int, point: ErasurePoint) -> None:
        async with self.ddl.exclusive():
            record = self.leader.catalog.collection(CollectionRequest(collection_id=collection_id)).record
            if record.erasure == point:
                await self.ddl.replace(
                    collection_id, is_addition=True, finished_erasure=point, updated_timestamp=record.updated_timestamp
                )

    async def _with_copies(self, state: ErasureState, lineage: _Lineage, *, is_confined: bool) -> ErasureState:
        """Add the snapshots and forks. Those that the caller may not see are only counted.

        `is_confined` means that its grant covers only this collection, and not whatever had its name before.
        """
        members = [record for record in (lineage.live, *lineage.dropped) if record is not None]
        member_ids = {record.collection_id for record in members}
        origin_ids = set(map(_origin_of, members))
        visible = [record for record in members if record.database_id == lineage.database_id]
        if is_confined and lineage.live is not None:
            visible = [record for record in visible if _origin_of(record) == _origin_of(lineage.live)]
        visible_ids = {record.collection_id for record in visible}
        snapshots = [
            snapshot
            for stored in await self.leader.pins.snapshots()
            if (snapshot := stored.record.snapshot) is not None and snapshot.collection_id in member_ids
        ]
        snapshot_names = tuple(snapshot.name for snapshot in snapshots if snapshot.collection_id in visible_ids)
        forks = [
            other
            for other in capture.collections_of(self.leader)
            if _origin_of(other) in origin_ids and other.collection_id not in member_ids
        ]
        fork_names = sorted(fork.name for fork in forks if fork.database_id == lineage.database_id)
        return replace(
            state,
            snapshots=snapshot_names,
            snapshots_elsewhere=len(snapshots) - len(snapshot_names),
            forks=tuple(fork_names),
            forks_elsewhere=len(forks) - len(fork_names),
        )


def _origin_of(record: Collection | DroppedCollection) -> int:
    return record.origin_id or record.collection_id
