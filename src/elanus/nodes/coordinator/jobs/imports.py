"""Imports of files: jobs that whoever is coordinator carries to their ends.

A job's record says what was asked for; how far it is stands in the manifests of the collection's shards, where it is
open (`import_edits`). So a job goes on from there after any death:

1. Each shard's owner puts an empty write into the log. The rows of the import get its timestamp: a delete or an upsert
   that comes later hides them, an earlier one does not. Only then the request is answered.
2. Data nodes make segments of the files, one group at a time for each slot. A group's segments are noted in all
   manifests by one commit, or made again.
3. The segments get their indexes, unless the request doesn't wait for them.
4. One commit shows them in all shards and ends the job. It counts as completed when reads of a loaded collection find
   them.

What is wrong with a file ends the job, and nothing of it is left. What fails for now is tried again.
"""

from __future__ import annotations

import asyncio
from typing import Final

import msgspec

from elanus.base.errors import PASSING, Action, ElanusError, OutcomeUnknownError, TooLargeError
from elanus.base.limits import GIB, REASON_LENGTH_MAX
from elanus.base.runtime.error_isolation import contained
from elanus.base.runtime.futures import gather_all
from elanus.index.errors import IndexBuildError
from elanus.meta.catalog import Stored, create, elected, fetch, fetch_all, remove, replace, run
from elanus.meta.manifests import Refused, ShardEdit
from elanus.meta.records import IMPORTS, Collection, CollectionState, ImportJob, import_key
from elanus.meta.store import Transaction
from elanus.model.errors import ImportFailedError
from elanus.model.imports import (
    SEGMENTS_MAX,
    WAIT_FOR_INDEX,
    ImportedSegment,
    ImportJobReply,
    ImportShard,
    ImportState,
    ImportTask,
    timeout_s_of,
)
from elanus.model.index import IndexDefinition
from elanus.model.segment import OpenImport, SegmentEntry
from elanus.nodes.coordinator.allocators import IdAllocator
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.jobs import import_edits
from elanus.nodes.coordinator.jobs.compaction_policy import plan_builds
from elanus.nodes.coordinator.jobs.scheduler import BackgroundLimits
from elanus.nodes.coordinator.jobs.task_slots import Workers
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.nodes.coordinator.metadata.ddl_log import DefinitionLog
from elanus.nodes.protocols.contracts import Data
from elanus.nodes.task_cost import build_s

JOBS_MAX: Final = 1024
"""That are not over."""
FILE_BYTES_MAX: Final = 16 * GIB
KEPT_MS: Final = 3 * 3600 * 1000
"""So long a job that is over can be asked about."""
GROUP_S: Final = 60.0
"""What reading a group of files is taken to last, among the tasks of data nodes."""
RETRY_S: Final = 1.0
LOOK_S: Final = 0.1
SERVED_S_MAX: Final = 600.0
"""So long a job waits for its rows to be loaded."""


class Imports:
    """See the module's head."""

    def __init__(
        self,
        context: CoordinatorContext,
        catalog: Catalog,
        placement: Placement,
        ids: IdAllocator,
        workers: Workers,
        limits: BackgroundLimits,
    ) -> None:
        self._context = context
        self._runtime = context.runtime
        self._manifests = context.manifests
        self._catalog = catalog
        self._placement = placement
        self._guard = elected(placement.term)
        self._ids = ids
        self._workers = workers
        self._limits = limits
        self._jobs: dict[int, Stored[ImportJob]] = {}
        self._unmarked: dict[int, asyncio.Event] = {}
        """Jobs of which somebody waits to hear that they have begun."""
        self._coming: set[int] = set()
        """Jobs that are over, and whose rows are being loaded."""

    async def start(self) -> None:
        """Go on with what predecessors have begun."""
        for stored in await fetch_all(self._context.meta, ImportJob, IMPORTS):
            self._jobs[stored.record.job_id] = stored
            if not stored.record.state.is_over:
                self._spawn(stored.record.job_id)

    def works_on(self, collection_id: int) -> bool:
        """Whether files of the collection may still be written."""
        return any(
            not one.record.state.is_over for one in self._jobs.values() if one.record.collection_id == collection_id
        )

    async def begin(self, collection: Collection, job: ImportJob, definitions: DefinitionLog) -> None:
        """Store the job and set out on it. OutcomeUnknownError: the next lead does, if it is stored."""
        await self._forget_old()
        if sum(not one.record.state.is_over for one in self._jobs.values()) >= JOBS_MAX:
            raise ImportFailedError(
                f"The number of jobs has reached the limit, please try again later. If your request is set to only "
                f"import a single file, please consider importing multiple files in one request. maxJobNum={JOBS_MAX}"
            )
        edits = import_edits.opened(job.job_id, collection.vchannels)
        await self._commit(edits, await definitions.logged(create(job), collection.vchannels[0]))
        try:
            await self._refresh(job.job_id)
        except ElanusError as error:
            raise OutcomeUnknownError(f"the import has begun, and was not read back: {error.message}") from error
        self._unmarked[job.job_id] = asyncio.Event()
        self._spawn(job.job_id)

    async def wait_marked(self, job_id: int) -> None:
        """Returns when everything that is written to the collection from now on is newer than the import."""
        event = self._unmarked.get(job_id)
        if event is not None:
            await event.wait()

    def _tell_marked(self, job_id: int) -> None:
        event = self._unmarked.pop(job_id, None)
        if event is not None:
            event.set()

    async def _forget_old(self) -> None:
        before_ms = self._runtime.clock.now_ms() - KEPT_MS
        old = [one for one in self._jobs.values() if one.record.state.is_over and one.record.ended_ms < before_ms]
        for stored in old:
            await run(self._context.meta, remove(stored), (self._guard,))
            del self._jobs[stored.record.job_id]

    # --- what is asked ----------------------------------------------------------------------------------------------
    def replies(self) -> list[ImportJobReply]:
        """All jobs that are known, the newest last."""
        return [self._reply(self._jobs[job_id].record) for job_id in sorted(self._jobs)]

    def _reply(self, job: ImportJob) -> ImportJobReply:
        known = self._catalog.collections.get(job.collection_id)
        state, progress, row_count = job.state, 100, job.row_count
        if not state.is_over or job.job_id in self._coming:
            opens = [] if known is None else self._opens_as_seen(known.record, job.job_id)
            done = len(opens[0].groups) if opens else 0
            is_marked = not opens or all(one.timestamp for one in opens)
            state = ImportState.IMPORTING if is_marked else ImportState.PENDING
            progress = 99 if job.job_id in self._coming else 10 + 60 * done // len(job.groups)
            row_count = row_count or sum(entry.row_count for one in opens for entry in one.segments)
        return ImportJobReply(
            database=job.database,
            job_id=job.job_id,
            collection=job.collection if known is None else known.record.name,
            collection_id=job.collection_id,
            partition=job.partition,
            groups=job.groups,
            state=state,
            progress=progress,
            created_ms=job.created_ms,
            ended_ms=0 if job.job_id in self._coming else job.ended_ms,
            row_count=row_count,
            size_bytes=job.size_bytes,
            reason=job.reason,
        )

    def _opens_as_seen(self, collection: Collection, job_id: int) -> list[OpenImport]:
        states = [self._placement.shards.get(vchannel) for vchannel in collection.vchannels]
        found = [None if state is None else state.manifest.open_import(job_id) for state in states]
        return [one for one in found if one is not None]

    # --- carrying a job ---------------------------------------------------------------------------------------------
    def _spawn(self, job_id: int) -> None:
        self._runtime.tasks.spawn(self._carry(job_id), name=f"import {job_id}")

    async def _carry(self, job_id: int) -> None:
        """To its end, however often a step takes."""
        reason, is_outdated = "", False
        while not self._jobs[job_id].record.state.is_over:
            try:
                with contained(self._runtime.tasks, f"import {job_id}"):
                    if is_outdated:
                        await self._refresh(job_id)
                        is_outdated = False
                    else:
                        await (self._give_up(job_id, reason) if reason else self._advance(job_id))
            except ElanusError as error:
                if error.action is Action.FENCED:
                    raise
                if not reason and not _passes(error):
                    reason = error.message[:REASON_LENGTH_MAX]
                    continue
                self._context.events.info("import.step_failed", job=job_id, error=error.message)
                is_outdated = True
                await self._runtime.clock.sleep(RETRY_S)
        self._tell_marked(job_id)

    async def _refresh(self, job_id: int) -> None:
        stored = await fetch(self._context.meta, ImportJob, import_key(job_id))
        if stored is not None:
            self._jobs[job_id] = stored

    async def _commit(self, edits: list[ShardEdit], also: Transaction | None = None) -> None:
        """All or nothing. ImportFailedError when the collection, or the job, is gone."""
        outcome = await self._manifests.commit(edits, (self._guard,), also)
        if isinstance(outcome, Refused):
            raise ImportFailedError(outcome.reason)

    async def _advance(self, job_id: int) -> None:
        job = self._jobs[job_id].record
        collection = self._existing(job)
        await self._mark(collection, job_id)
        self._tell_marked(job_id)
        opens = await self._opens(collection, job_id)
        missing = sorted(set(range(len(job.groups))) - set(next(iter(opens.values())).groups))
        await gather_all([self._take_in(job, group) for group in missing])
        if job.options.get(WAIT_FOR_INDEX) != "false":
            await self._index(job)
        await self._show(job)

    def _existing(self, job: ImportJob) -> Collection:
        stored = self._catalog.collections.get(job.collection_id)
        if stored is None or stored.record.state is not CollectionState.CREATED:
            raise ImportFailedError(f"collection {job.collection} was dropped")
        timeout_s = timeout_s_of(job.options)
        if timeout_s and self._runtime.clock.now_ms() > job.created_ms + 1000 * timeout_s:
            raise ImportFailedError(f"the job has taken longer than its timeout of {job.options['timeout']}")
        if not {one.partition_id for one in stored.record.partitions} & set(job.partition_ids):
            raise ImportFailedError("where the rows belong was dropped or emptied since")
        return stored.record

    async def _opens(self, collection: Collection, job_id: int) -> dict[str, OpenImport]:
        """How far the import is, by shard."""
        found: dict[str, OpenImport] = {}
        for vchannel in collection.vchannels:
            state = await self._placement.shard(vchannel)
            one = None if state is None else state.manifest.open_import(job_id)
            if one is None:
                raise ImportFailedError("the catalog was made again from older files: see whether the rows are there")
            found[vchannel] = one
        return found

    async def _mark(self, collection: Collection, job_id: int) -> None:
        """Give the rows of each shard the timestamp of a record that stands in its log now."""
        opens = await self._opens(collection, job_id)
        version = collection.schema.version
        timestamps = {
            vchannel: await self._placement.mark_log(vchannel, version)
            for vchannel, one in opens.items()
            if not one.timestamp
        }
        if timestamps:
            await self._commit(import_edits.marked(job_id, timestamps))

    # --- files ------------------------------------------------------------------------------------------------------
    async def _take_in(self, job: ImportJob, group: int) -> None:
        """Have one group of files made into segments."""

        async def begin(node: Data, token: str) -> tuple[ImportedSegment, ...]:
            collection = self._existing(job)
            shards = tuple(
                ImportShard(vchannel, one.timestamp, one.after)
                for vchannel, one in (await self._opens(collection, job.job_id)).items()
            )
            files = job.groups[group]
            survey = await node.survey_files(files)
            if survey.size_bytes > FILE_BYTES_MAX * len(files):
                raise ImportFailedError(f"{', '.join(files)}: a file may have {FILE_BYTES_MAX // GIB} GB")
            ids = await self._ids.allocate(SEGMENTS_MAX + collection.schema.primary.auto_id * survey.row_count_max)
            return await node.import_files(
                ImportTask(
                    collection_id=collection.collection_id,
                    schema=collection.schema,
                    properties=collection.properties,
                    shards=shards,
                    partition_ids=job.partition_ids,
                    files=files,
                    options=job.options,
                    segment_bytes_max=self._limits.segment_bytes_max,
                    first_id=ids.first,
                    end_id=ids.end,
                    token=token,
                )
            )

        vchannels = self._existing(job).vchannels
        made = await self._workers.run(vchannels[0], GROUP_S, begin, vchannels[1:])
        try:
            await self._commit(import_edits.taken_in(job.job_id, group, vchannels, made))
        except ImportFailedError:
            for one in made:
                self._workers.give_up(one.vchannel, (one.entry.scalars,))
            raise

    # --- indexes ----------------------------------------------------------------------------------------------------
    async def _index(self, job: ImportJob) -> None:
        """Build what is missing. What cannot be built, or not in one piece, is left to the background."""
        collection = self._existing(job)
        opens = await self._opens(collection, job.job_id)
        await gather_all(
            [
                self._build(job, vchannel, entry, definition)
                for vchannel, one in opens.items()
                for entry, definition in plan_builds(
                    one.segments, collection.built_indexes, collection.schema, self._limits.index_rows_min
                )
            ]
        )

    async def _build(self, job: ImportJob, vchannel: str, entry: SegmentEntry, definition: IndexDefinition) -> None:
        async def newest() -> tuple[Collection, SegmentEntry]:
            return self._existing(job), entry

        field = self._existing(job).schema.field_by_id(definition.field_id)
        estimated_s = 0.0 if field is None else build_s(entry, field)
        try:
            file = await self._workers.build(vchannel, estimated_s, definition, newest)
        except (IndexBuildError, TooLargeError) as error:
            self._context.events.warning("import.not_indexed", job=job.job_id, error=error.message)
            return
        if file is not None:
            await self._commit([import_edits.indexed(job.job_id, vchannel, entry.segment_id, file)])

    # --- the end ----------------------------------------------------------------------------------------------------
    async def _show(self, job: ImportJob) -> None:
        """Let all rows be seen, and wait until they are."""
        collection = self._existing(job)
        opens = await self._opens(collection, job.job_id)
        row_count = sum(entry.row_count for one in opens.values() for entry in one.segments)
        size_bytes = sum(entry.size_bytes for one in opens.values() for entry in one.segments)
        edits = import_edits.shown(job.job_id, collection.vchannels)
        self._coming.add(job.job_id)
        try:
            await self._end(job, edits, state=ImportState.COMPLETED, row_count=row_count, size_bytes=size_bytes)
            await self._wait_served(collection)
        finally:
            self._coming.discard(job.job_id)

    async def _wait_served(self, collection: Collection) -> None:
        versions = {one: await self._placement.shard(one) for one in collection.vchannels}
        wanted = {vchannel: state.pointer.version for vchannel, state in versions.items() if state is not None}
        deadline_s = self._runtime.clock.monotonic_s() + SERVED_S_MAX
        while collection.collection_id in self._catalog.loads and self._runtime.clock.monotonic_s() < deadline_s:
            states = {one: self._placement.shards.get(one) for one in wanted}
            if all(state is None or state.served_version >= wanted[one] for one, state in states.items()):
                return
            await self._runtime.clock.sleep(LOOK_S)

    async def _give_up(self, job_id: int, reason: str) -> None:
        job = self._jobs[job_id].record
        stored = self._catalog.collections.get(job.collection_id)
        exists = stored is not None and stored.record.state is CollectionState.CREATED
        vchannels = stored.record.vchannels if stored is not None and exists else ()
        await self._end(job, import_edits.given_up(job_id, vchannels), state=ImportState.FAILED, reason=reason)

    async def _end(self, job: ImportJob, edits: list[ShardEdit], **changes: object) -> None:
        """The job is over, and so is what its manifests say of it."""
        stored = self._jobs[job.job_id]
        over = msgspec.structs.replace(stored.record, ended_ms=self._runtime.clock.now_ms(), **changes)
        await self._commit(edits, replace(stored, over))
        await self._refresh(job.job_id)


def _passes(error: ElanusError) -> bool:
    """Whether the same may succeed later."""
    return error.action in PASSING and not isinstance(error, TooLargeError)
