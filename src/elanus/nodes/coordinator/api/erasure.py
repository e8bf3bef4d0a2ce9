"""The coordinator's calls behind `elanus erase`.

An erasure covers a *lineage*: the collection, and the dropped ones that have shared a name or a source with it. Those
may still hold its rows in the WAL or in snapshots, and a user can no longer name them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from elanus.base.lru import LruCache
from elanus.meta.catalog import fetch_all
from elanus.meta.records import DROPPED, Collection, CollectionState, DroppedCollection
from elanus.model.erasure import ErasurePoint, ErasureStage, ErasureState
from elanus.model.errors import BadParameterError, UnsupportedError
from elanus.model.requests import CollectionRequest
from elanus.nodes.cluster.protocol_version import ERASES_ROWS
from elanus.nodes.coordinator.api.base import DdlRunner, Service, confirmed, uninterrupted
from elanus.nodes.coordinator.backup import capture
from elanus.nodes.coordinator.jobs.erasure import DropErasureJob, ErasureJob, RowErasureJob
from elanus.nodes.coordinator.jobs.garbage_collector import tombstone_of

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
        self._jobs: LruCache[int | tuple[int, ...], ErasureJob] = LruCache(JOBS_MAX)
        """By the id of a collection, or the ids of dropped ones."""

    @uninterrupted
    async def erase(self, request: CollectionRequest) -> None:
        leader = self.leader
        if leader.context.protocol.active < ERASES_ROWS:
            raise UnsupportedError("erasure before the upgrade of the cluster is complete")
        lineage = await self._find_lineage(request)
        if lineage.live is not None:
            leader.quarantine.check(lineage.live.collection_id)
            await capture.flush_before(leader, [lineage.live])
            async with self.ddl.exclusive():
                record = leader.catalog.collection(request).record
                time_ms = leader.context.runtime.clock.now_ms()
                point = ErasurePoint(await capture.flush_through_now(leader, record), time_ms)
                await self.ddl.replace(record.collection_id, erasure=point, updated_timestamp=record.updated_timestamp)
                self._start(record.collection_id, RowErasureJob(leader, record.collection_id, point))
        if lineage.dropped:
            self._start(lineage.dropped_ids, DropErasureJob(leader, lineage.dropped_ids))

    @confirmed
    async def erasure_state(self, request: CollectionRequest) -> ErasureState:
        leader = self.leader
        lineage = await self._find_lineage(request)
        jobs: list[ErasureJob] = []
        if (record := lineage.live) is not None:
            if record.erasure is None:
                raise BadParameterError(f"no erasure of {record.name} was requested")
            start_job = partial(RowErasureJob, leader, record.collection_id, record.erasure)
            job = self._resume(record.collection_id, start_job)
            jobs.append(job if job.point == record.erasure else self._start(record.collection_id, start_job()))
        if lineage.dropped:
            jobs.append(self._resume(lineage.dropped_ids, partial(DropErasureJob, leader, lineage.dropped_ids)))
        for job in jobs:
            if job.error is not None:
                raise job.error.copy()
            if job.state.stage is not ErasureStage.DONE:
                return replace(job.state, as_of=jobs[0].state.as_of)
        return await self._with_copies(jobs[0].state, lineage, is_confined=bool(request.authorized_id))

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

    def _resume(self, key: int | tuple[int, ...], make: Callable[[], ErasureJob]) -> ErasureJob:
        """Return this leader's job, after starting it if there is none."""
        job = self._jobs.get(key)
        return job if job is not None and job.leader is self.leader else self._start(key, make())

    def _start(self, key: int | tuple[int, ...], job: ErasureJob) -> ErasureJob:
        if (earlier := self._jobs.get(key)) is not None:
            earlier.is_superseded = True
        self._jobs.put(key, job)
        self.leader.tasks.spawn(job.run(), name="erasure")
        return job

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
