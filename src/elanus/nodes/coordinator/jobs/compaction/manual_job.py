"""A client's `compact()` as a job. `manual` queues its merges, and the scheduler runs them.

The record holds only the request. A new leader plans it again, and so does this one after a transient failure; that
leaves alone the segments that are compacted already. A completed job's record is removed, so an unknown id counts as
completed. A failed job's record stays for `FAILED_RETENTION_MS`.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from elanus.meta.catalog import fetch, fetch_all, run
from elanus.meta.records import COMPACTIONS, Collection, CompactionRecord, compaction_key, encode
from elanus.meta.store import Delete, Put, Transaction
from elanus.model.errors import UnsupportedError
from elanus.model.jobs import JobDescription, JobKind, JobOwner
from elanus.model.requests import CompactionState, CompactRequest
from elanus.model.types import CompactionStatus, DataType
from elanus.nodes.coordinator.jobs.runner import RequestedJob
from elanus.nodes.coordinator.leader import Leader
from elanus.rows.schema import UNCLUSTERED_TYPES

UNORDERED_TYPES: Final = UNCLUSTERED_TYPES | {DataType.ARRAY, DataType.JSON, DataType.GEOMETRY}
FAILED_RETENTION_MS: Final = 24 * 3600 * 1000
FAILED_RECORDS_MAX: Final = 1024
POLL_S: Final = 0.05


async def begin_compaction(leader: Leader, collection: Collection, request: CompactRequest) -> tuple[int, int]:
    """Start a compaction. Return its id and its number of merges; without any, there is no job."""
    leader.quarantine.check(collection.collection_id)
    record = CompactionRecord(
        compaction_id=await leader.ids.allocate_handle(),
        collection_id=collection.collection_id,
        database=leader.catalog.database_name(collection.database_id),
        collection=collection.name,
        major=request.major,
        deletes_only=request.deletes_only,
        target_bytes=request.target_bytes,
    )
    merge_count = await _plan(leader, collection, record)
    if merge_count:
        await _write(leader, Put(record.key, encode(record)))
        leader.jobs.add(CompactionJob(leader, record, is_planned=True))
    return record.compaction_id, merge_count


async def list_compactions(leader: Leader) -> list[RequestedJob]:
    """Return the unfinished compactions."""
    return [CompactionJob(leader, record) for record in await _remove_expired(leader) if not record.ended_ms]


async def describe_compaction(leader: Leader, compaction_id: int) -> CompactionState:
    """Return a compaction's state. As in Milvus, one that has failed is completed, with a failed merge."""
    state = leader.background.compaction_state(compaction_id)
    if leader.jobs.find(compaction_id) is not None:
        return replace(state, state=CompactionStatus.EXECUTING)
    stored = None
    if compaction_id > 0:
        stored = await fetch(leader.context.meta, CompactionRecord, compaction_key(compaction_id))
    if stored is None or not stored.record.ended_ms:
        return state
    return replace(state, state=CompactionStatus.COMPLETED, executing=0, failed=max(1, state.failed))


class CompactionJob(RequestedJob):
    """Waits for the merges of one request. Each commits alone, so a cancellation keeps those that have ended."""

    kind = JobKind.COMPACTION

    def __init__(self, leader: Leader, record: CompactionRecord, *, is_planned: bool = False) -> None:
        super().__init__(record.compaction_id, leader.tasks)
        self._leader = leader
        self._record = record
        self._manual = leader.background.merges.manual
        self._is_planned = is_planned

    def describe(self) -> JobDescription:
        record, state = self._record, self._manual.state(self.job_id)
        database, name = self._leader.catalog.names_of(record.collection_id) or (record.database, record.collection)
        merge_count = state.completed + state.executing + state.failed
        return JobDescription(
            database=database,
            collection=name,
            owner=JobOwner("Compaction", database, name if self._find_collection() else ""),
            progress=state.completed / max(1, merge_count),
            detail=f"{state.completed:,} of {merge_count:,} merges",
        )

    async def step(self) -> bool:
        while (collection := self._find_collection()) is not None:
            self.check_cancelled()
            self._leader.quarantine.check(collection.collection_id)
            if not self._is_planned:
                self._manual.remove(self.job_id)
                await _plan(self._leader, collection, self._record)
                self._is_planned = True
            if self._manual.state(self.job_id).state is CompactionStatus.COMPLETED:
                if (error := self._manual.last_error(self.job_id)) is None:
                    break
                self._is_planned = False
                raise error.copy()
            await self._leader.context.runtime.clock.sleep(POLL_S)
        await _write(self._leader, Delete(self._record.key))
        return True

    async def clean_up(self, reason: str) -> None:
        self._manual.cancel(self.job_id)
        self._leader.background.replan(self._record.collection_id)  # Other work has waited for its segments.
        ended = replace(self._record, ended_ms=self._leader.context.runtime.clock.now_ms(), reason=reason)
        await _write(self._leader, Put(ended.key, encode(ended)))
        await _remove_expired(self._leader)

    def _find_collection(self) -> Collection | None:
        catalog, collection_id = self._leader.catalog, self._record.collection_id
        return catalog.collections[collection_id].record if catalog.database_of(collection_id) else None


async def _plan(leader: Leader, collection: Collection, record: CompactionRecord) -> int:
    """Queue the merges that the request needs now, and return their number."""
    key = None
    if record.major:
        key = next((field for field in collection.schema.fields if field.is_clustering_key), None)
        if key is None:
            return 0
        if key.data_type in UNORDERED_TYPES:
            raise UnsupportedError(f"clustering by a field of type {key.data_type.label}")
    request = CompactRequest(major=record.major, deletes_only=record.deletes_only, target_bytes=record.target_bytes)
    async with leader.quarantine.reading_manifests(collection.collection_id):
        return await leader.background.compact(collection, record.compaction_id, request, key)


async def _remove_expired(leader: Leader) -> list[CompactionRecord]:
    """Remove the failed jobs that are too old or too many. Return all records as they were."""
    records = [stored.record for stored in await fetch_all(leader.context.meta, CompactionRecord, COMPACTIONS)]
    failed = sorted((record for record in records if record.ended_ms), key=lambda record: -record.ended_ms)
    oldest_ms = leader.context.runtime.clock.now_ms() - FAILED_RETENTION_MS
    for rank, record in enumerate(failed):
        if rank >= FAILED_RECORDS_MAX or record.ended_ms < oldest_ms:
            await _write(leader, Delete(record.key))
    return records


async def _write(leader: Leader, operation: Put | Delete) -> None:
    await run(leader.context.meta, Transaction((), (operation,)), (leader.guard,))
