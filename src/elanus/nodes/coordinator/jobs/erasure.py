"""The stages of a requested erasure. It counts as committed from its start, so it never fails and is never cancelled.

The request itself is `Collection.erasure`, for which the scheduler rewrites the segments. The job hastens the other
steps that the deadline would bring, and waits for each. They are idempotent, so a new leader begins again.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from elanus.base.errors import ElanusError, InvariantError, UnavailableError
from elanus.base.runtime.backoff import Backoff
from elanus.meta.catalog import run
from elanus.meta.records import Collection, DropErasureRecord, encode
from elanus.meta.store import Delete, Put, Transaction
from elanus.model.channel import Position, pchannel_of
from elanus.model.erasure import ErasurePoint, ErasureStage, ErasureState
from elanus.model.errors import ChannelNotAvailableError
from elanus.model.history import format_time
from elanus.model.jobs import JobDescription, JobKind, JobOwner
from elanus.model.requests import CollectionRequest
from elanus.model.schema import DEFAULT_DATABASE
from elanus.model.segment import Manifest
from elanus.nodes.coordinator.jobs.compaction.policy import LiveDefinitions, has_dropped
from elanus.nodes.coordinator.jobs.runner import RequestedJob
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.protocols.contracts import Streaming
from elanus.objects import paths
from elanus.text.fields import may_have_dropped_terms

POLL_S: Final = 0.05
POLL_S_MAX: Final = 1.0
ORPHANS_SHOWN_MAX: Final = 100


Step = Callable[[], Awaitable[str]]
"""Returns what it waits for, or an empty string when it is done."""


class ErasureJob(RequestedJob):
    """An erasure under one leader. Its id is that of its collection."""

    kind = JobKind.ERASURE

    def __init__(self, leader: Leader, collection_id: int, point: ErasurePoint) -> None:
        super().__init__(collection_id, leader.tasks)
        self.has_committed = True
        self.leader = leader
        self.point = point
        self.state = ErasureState(as_of=format_time(point.time_ms))
        self.collection_id = collection_id
        self._names = leader.catalog.names_of(collection_id) or (DEFAULT_DATABASE, "")
        self._done_count = 0
        self._pauses = Backoff(None, POLL_S, POLL_S_MAX)
        self._backup_ids: set[int] | None = None
        self._purged_node_ids: set[int] = set()

    @abstractmethod
    def _steps(self) -> Sequence[tuple[ErasureStage, Step]]:
        """Return the steps in their order, each with its stage."""

    def describe(self) -> JobDescription:
        live_names = self.leader.catalog.names_of(self.collection_id)
        database, name = live_names or self._names
        state = self.state
        return JobDescription(
            database=database,
            collection=name,
            owner=JobOwner("DropCollection", database, name if live_names else ""),
            progress=(self._done_count + state.segments_total - state.segments_left)
            / (len(self._steps()) + state.segments_total),
            detail=f"waiting for {state.waiting_for}" if state.waiting_for else f"stage: {state.stage}",
        )

    async def step(self) -> bool:
        steps = self._steps()
        stage, step = steps[self._done_count]
        self._update(stage=stage)
        waiting_for = await step()
        self._update(waiting_for=waiting_for)
        if waiting_for:
            await self.leader.context.runtime.clock.sleep(self._pauses.next_s())
            return False
        self._pauses.reset()
        self._done_count += 1
        if self._done_count < len(steps):
            return False
        self._update(stage=ErasureStage.DONE)
        self.leader.context.events.info("erasure.finished", collection=self.collection_id, as_of=self.state.as_of)
        return True

    async def clean_up(self, reason: str) -> None:
        raise InvariantError("an erasure never fails")

    def _update(self, **changes: Any) -> None:
        self.state = replace(self.state, **changes)

    async def _await_backups(self) -> str:
        """Wait for the backups that pin files now; later ones cannot reference an erased row."""
        running = await self.leader.pins.running_backups()
        self._backup_ids = running if self._backup_ids is None else self._backup_ids & running
        if self._backup_ids:
            return "the end of a backup or restore"
        await self.leader.pins.delete_used_plans()
        return ""

    async def _purge_caches(self) -> str:
        for node_id, process in sorted(self.leader.peers.monitors.items()):
            if node_id not in self._purged_node_ids:
                await process.purge_own_cache()
                self._purged_node_ids.add(node_id)
        return ""


class DropErasureJob(ErasureJob):
    """Erases dropped collections. Their channels are no longer known, so it rolls all."""

    def __init__(self, leader: Leader, collection_ids: Sequence[int], database: str = "", name: str = "") -> None:
        super().__init__(leader, max(collection_ids), ErasurePoint(0, leader.context.runtime.clock.now_ms()))
        self.record = DropErasureRecord(collection_ids=tuple(collection_ids), database=database, collection=name)
        self._names = database or DEFAULT_DATABASE, name

    async def begin(self) -> None:
        """Store the job and start it."""
        await self._write(Put(self.record.key, encode(self.record)))
        self.leader.jobs.add(self)

    async def _remove_record(self) -> str:
        if self.leader.jobs.find(self.job_id) in (self, None):  # Otherwise a later request has taken it over.
            await self._write(Delete(self.record.key))
        return ""

    async def _write(self, operation: Put | Delete) -> None:
        await run(self.leader.context.meta, Transaction((), (operation,)), (self.leader.guard,))

    def _steps(self) -> Sequence[tuple[ErasureStage, Step]]:
        return (
            (ErasureStage.WAL, self._roll_wals),
            (ErasureStage.FILES, self._await_backups),
            (ErasureStage.FILES, self._check_files),
            (ErasureStage.CACHES, self._purge_caches),
            (ErasureStage.CACHES, self._remove_record),
        )

    async def _roll_wals(self) -> str:
        for pchannel in self.leader.pchannels:
            await self.leader.channels.call_owner(pchannel, partial(_roll_wal, pchannel))
        return ""

    async def _check_files(self) -> str:
        leader = self.leader
        for collection_id in self.record.collection_ids:
            await leader.reconcile(collection_id)
            keys = await leader.context.objects.list(paths.collection_prefix(collection_id))
            stored = leader.catalog.collections.get(collection_id)
            pinned = set() if stored is None else leader.collector.pinned_files(stored.record)
            if not pinned.issuperset(keys):
                if stored is None:
                    await leader.collector.collect_dropped_now(collection_id)
                _check_failure(leader.load_failure(collection_id))
                return "garbage collection"
        return ""


class RowErasureJob(ErasureJob):
    """Erases the dead rows of an existing collection. `store_end` records that nothing is left to do."""

    def __init__(
        self,
        leader: Leader,
        collection_id: int,
        point: ErasurePoint,
        store_end: Callable[[int, ErasurePoint], Awaitable[None]],
    ) -> None:
        super().__init__(leader, collection_id, point)
        self._store_end = store_end
        self._flushed_files: list[str] = []
        """What flushes had written when the job began."""
        self._flushed_through: dict[str, Position] = {}
        self._clean_versions: dict[str, int] = {}
        """By shard, the version of a manifest that references nothing to erase."""

    def _steps(self) -> Sequence[tuple[ErasureStage, Step]]:
        return (
            (ErasureStage.WAL, self._roll_wals),
            (ErasureStage.SEGMENTS, self._check_segments),
            (ErasureStage.FILES, self._await_backups),
            (ErasureStage.FILES, self._release_files),
            (ErasureStage.FILES, self._check_files),
            (ErasureStage.CACHES, self._purge_caches),
            (ErasureStage.CACHES, self._finish),
        )

    async def step(self) -> bool:
        try:
            return await super().step()
        except ElanusError:
            if self.leader.catalog.database_of(self.collection_id):
                raise
        await DropErasureJob(self.leader, (self.collection_id,), *self._names).begin()  # It replaces this job.
        return False

    async def _finish(self) -> str:
        """Orphaned files go only with the channel's next term, so the next leader has to look again."""
        if not self.state.orphaned_files:
            await self._store_end(self.collection_id, self.point)
        return ""

    @property
    def _collection(self) -> Collection:
        """Raises CollectionNotFoundError after a drop, and QuarantinedError."""
        self.leader.quarantine.check(self.collection_id)
        return self.leader.catalog.collection(CollectionRequest(collection_id=self.collection_id)).record

    async def _manifests(self) -> list[Manifest]:
        manifests = []
        for vchannel in self._collection.vchannels:
            head = await self.leader.context.manifests.read(vchannel)
            if head is None:
                raise ChannelNotAvailableError(vchannel)
            manifests.append(head.manifest)
        return manifests

    async def _list_files(self) -> list[str]:
        return await self.leader.context.objects.list(paths.collection_prefix(self.collection_id))

    async def _roll_wals(self) -> str:
        self._flushed_through = {manifest.vchannel: manifest.flushed_through for manifest in await self._manifests()}
        self._flushed_files = list(filter(_is_flushed, await self._list_files()))
        for pchannel in sorted(set(map(pchannel_of, self._flushed_through))):
            await self.leader.channels.call_owner(pchannel, partial(_roll_wal, pchannel))
        return ""

    async def _check_segments(self) -> str:
        manifests = await self._manifests()
        collection, background = self._collection, self.leader.background
        policy = background.merges.erasure_policy(collection)
        entries = [entry for manifest in manifests for entry in manifest.segments if policy.is_requested(entry)]
        self._update(segments_left=len(entries), segments_total=max(self.state.segments_total, len(entries)))
        if entries:
            output_ids = [field.field_id for field in collection.schema.fields if field.is_function_output]
            if any(entry.lacks_output(field_id) for entry in entries for field_id in output_ids):
                return "the backfill of a function"
            _check_failure(background.merge_failure(self.collection_id))
            return "the rewrite of segments"
        for manifest in manifests:
            if any(may_have_dropped_terms(entry, collection.schema) for entry in manifest.segments):
                return "the backfill of a function"
            if any(file.after < self._flushed_through[manifest.vchannel] for file in manifest.deletes):
                return "the end of a bulk import" if manifest.imports else "the resolution of deletes"
            if has_dropped(manifest, LiveDefinitions(collection.schema, collection.built_indexes)):
                return "the removal of dropped fields and indexes"
        self._clean_versions = {manifest.vchannel: manifest.version for manifest in manifests}
        return ""

    async def _release_files(self) -> str:
        collector = self.leader.collector
        for vchannel, version in self._clean_versions.items():
            await collector.supersede(vchannel, version)
        collector.schedule_scan(self._clean_versions)
        return ""

    async def _check_files(self) -> str:
        collector, vchannels = self.leader.collector, self._collection.vchannels
        await self.leader.reconcile(self.collection_id)
        if not all(collector.has_collected(vchannel, self._clean_versions[vchannel] + 1) for vchannel in vchannels):
            _check_failure(self.leader.load_failure(self.collection_id))
            return "reads that use the replaced segments"
        orphans = set(self._flushed_files)
        for vchannel in vchannels:
            orphans = collector.unknown_files(vchannel, orphans)
        orphans.intersection_update(await self._list_files())
        self._update(orphaned_files=tuple(sorted(orphans)[:ORPHANS_SHOWN_MAX]))
        return ""


def _check_failure(failure: str) -> None:
    """Raise the last error of background work that the erasure waits for, as the erasure's own."""
    if failure:
        raise UnavailableError(failure)


async def _roll_wal(pchannel: str, owner: Streaming) -> None:
    await owner.roll_wal(pchannel)


def _is_flushed(key: str) -> bool:
    """Return whether a channel's owner wrote the file. If it never commits it, the file stays until the next term."""
    token = paths.fencing_token_of(paths.token_of(key) or "")
    return token is not None and token.committer is paths.Committer.OWNER
