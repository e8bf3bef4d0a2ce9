"""Bulk import jobs: their records, and the steps that `runner` takes.

A job's record holds the request. Its progress is stored in the manifests of the collection's shards (`manifest_edits`),
so it resumes from there after any crash:

1. Each shard's owner appends an empty write to the WAL. That is the job's start: later deletes and upserts by key
   apply to its rows, and earlier ones do not. The job then lists its files with their versions (`listing`), and
   fails if one changes before it has been read. The request returns after that, or after `LISTED_S_MAX`.
2. Data nodes turn the files into segments, one task per slot. One commit records a task's segments in all manifests;
   without it the task is redone.
3. The segments are indexed, unless the request opts out of waiting for indexes. Small ones are merged first, since
   compaction would otherwise merge them afterwards and index their rows again.
4. With `auto_commit=false`, the job is stored as uncommitted, and waits for its client.
5. The commit is announced in the manifests and then in each WAL. From there on, repeatable reads wait for its outcome.
   All rows get the highest of these records' timestamps, which lies above that of every such read without them.
6. One commit publishes them in all shards and ends the job. If the job replaces rows, it also deletes the earlier ones
   of their keys (`replacement`). Placement loads them, and then shows them in all shards together.
7. Only once reads see the rows does the record say so, and is the job reported as completed.

An invalid file fails the job, leaving nothing behind. Like a cancellation, a client's commit is a request to the job's
own task, and returns once the record shows how the job ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final
from weakref import WeakValueDictionary

import msgspec

from elanus.base.errors import (
    CorruptedError,
    ElanusError,
    OutcomeUnknownError,
    StorageError,
    TooLargeError,
)
from elanus.base.limits import GIB
from elanus.base.runtime.interfaces import Tasks
from elanus.base.runtime.tasks import gather_all
from elanus.index.errors import IndexBuildError
from elanus.index.inverted_index.text_builds import without_shared
from elanus.index.scalars.default_indexes import is_default_index
from elanus.meta.catalog import ConflictError, StoredRecord, create, elected, fetch, fetch_all, remove, replace, run
from elanus.meta.manifests import EditRefusal, ShardEdit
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
    KeyCheckTask,
    is_upsert,
    needs_commit,
    timeout_s_of,
)
from elanus.model.index import IndexDefinition
from elanus.model.jobs import JobDescription, JobKind, JobOwner
from elanus.model.segment import ROW_ADDRESSED_FORMAT, DeletionVector, Manifest, OpenImport, SegmentEntry
from elanus.nodes.coordinator.allocators import IdAllocator
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.jobs.background_tasks import BackgroundLimits
from elanus.nodes.coordinator.jobs.compaction.policy import CompactionPolicy, plan_builds, plan_compactions
from elanus.nodes.coordinator.jobs.group_commit import GroupCommitter
from elanus.nodes.coordinator.jobs.imports import manifest_edits
from elanus.nodes.coordinator.jobs.imports.listing import (
    ImportFile,
    check_unchanged,
    describe_omissions,
    directory_values,
    find_job_files,
    load_listing,
    store_listing,
    text_columns_of,
)
from elanus.nodes.coordinator.jobs.imports.replacement import (
    SEGMENTS_CHANGED,
    Replacement,
    divide_segments,
    earlier_segments,
    plan_replacement,
)
from elanus.nodes.coordinator.jobs.runner import JobCancelledError, JobRunner, RequestedJob
from elanus.nodes.coordinator.jobs.task_slots import TaskSlots
from elanus.nodes.coordinator.key_counter import KeyCounter
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.nodes.coordinator.metadata.ddl_log import DdlLog
from elanus.nodes.protocols.contracts import CompactTask, Data, ReplacingRows, ResolveDeletesTask
from elanus.nodes.task_cost import build_s, merge_s, resolve_s
from elanus.objects.external_store import LocationRefusesError
from elanus.objects.store import ObjectNotFoundError

JOBS_MAX: Final = 1024
"""Maximum number of unfinished jobs."""
FILE_BYTES_MAX: Final = 16 * GIB
KEYED_JOB_RETENTION_MS: Final = 24 * 3600 * 1000
"""A job with an idempotency key is remembered longer, so that a retry on the next day imports nothing twice."""
JOB_RETENTION_MS: Final = 3 * 3600 * 1000
"""How long the status of a finished job stays available."""
GROUP_S: Final = 60.0
"""Estimated duration of importing one file group, for scheduling on data nodes."""
RETRY_S: Final = 1.0
CHECK_S: Final = 0.1
LISTED_S_MAX: Final = 5.0
COMMIT_SERVED_S_MAX: Final = 5.0
"""How long a client's commit waits for the rows to be loaded, so that its next read sees all but a large job's."""
UNCOMMITTED_MS_MAX: Final = 24 * 3600 * 1000
"""How long a job waits for its commit. An open import keeps its shards' delete files from being dropped."""
ABORTED: Final = "the import was aborted by a client"


class _RunningImport(RequestedJob):
    """An unfinished import. `is_marked` is set once its start has its timestamps."""

    kind = JobKind.IMPORT
    cancel_reason = ABORTED

    def __init__(self, job_id: int, tasks: Tasks, imports: ImportManager) -> None:
        super().__init__(job_id, tasks)
        self.wants_commit = False
        self.is_marked = asyncio.Event()
        self.is_listed = asyncio.Event()
        self._imports = imports

    def describe(self) -> JobDescription:
        return self._imports.describe(self.job_id)

    async def step(self) -> bool:
        return await self._imports.take_step(self.job_id)

    async def clean_up(self, reason: str) -> None:
        await self._imports.fail(self.job_id, reason)


class ImportManager:
    """Stores and reports import jobs, and implements their steps."""

    def __init__(
        self,
        context: CoordinatorContext,
        catalog: Catalog,
        placement: Placement,
        ids: IdAllocator,
        workers: TaskSlots,
        limits: BackgroundLimits,
        *,
        keys: KeyCounter,
        runner: JobRunner,
    ) -> None:
        self.runner = runner
        self._keys = keys
        self._context = context
        self._runtime = context.runtime
        self._manifests = context.manifests
        self._catalog = catalog
        self._placement = placement
        self._shards = placement.shards
        self._owner_calls = placement.owner_calls
        self._guard = elected(placement.term)
        self._commits = GroupCommitter(context, self._guard)
        self._ids = ids
        self._workers = workers
        self._limits = limits
        self._jobs: dict[int, StoredRecord[ImportJob]] = {}
        self._running: dict[int, _RunningImport] = {}
        self.sources = context.import_sources
        self._commit_locks: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()
        """By collection. Jobs commit in the order of their timestamps, so that one that replaces rows misses none."""

    async def load(self) -> None:
        """Load the jobs of earlier leaders, and give the unfinished ones to the runner."""
        for stored in await fetch_all(self._context.meta, ImportJob, IMPORTS):
            job = stored.record
            if job.is_loading and self.runner.is_read_only:  # No shard has an earlier view, so its rows are shown.
                job = msgspec.structs.replace(job, is_loading=False)
            self._jobs[job.job_id] = StoredRecord(job, stored.create_revision, stored.mod_revision)
            if job.is_loading:
                self._placement.begin_import(job.job_id, job.collection_id)
            if _has_work(job):
                self._run(job)

    def _run(self, job: ImportJob) -> None:
        running = self._running[job.job_id] = _RunningImport(job.job_id, self._runtime.tasks, self)
        running.has_committed = job.state is ImportState.COMPLETED
        self.runner.add(running)

    def works_on(self, collection_id: int) -> bool:
        """Return whether an import may still write files for the collection."""
        return any(
            not one.record.state.is_over for one in self._jobs.values() if one.record.collection_id == collection_id
        )

    def job_with_key(self, collection_id: int, idempotency_key: str) -> int | None:
        """Return the id of the collection's job that was started with this key, if it is still known."""
        jobs = (one.record for one in self._jobs.values() if idempotency_key)
        same = (job for job in jobs if (job.collection_id, job.idempotency_key) == (collection_id, idempotency_key))
        return next((job.job_id for job in same), None)

    async def begin(self, collection: Collection, job: ImportJob, definitions: DdlLog) -> None:
        """Store the job and start it. After an OutcomeUnknownError, the next leader starts it if it was stored."""
        await self._forget_old()
        if sum(not one.record.state.is_over for one in self._jobs.values()) >= JOBS_MAX:
            raise ImportFailedError(
                f"The number of jobs has reached the limit, please try again later. If your request is set to only "
                f"import a single file, please consider importing multiple files in one request. maxJobNum={JOBS_MAX}"
            )
        edits = manifest_edits.open_edits(job.job_id, collection.vchannels, replaces_rows=job.replaces_rows)
        await self._commit(edits, await definitions.logged(create(job), collection.vchannels[0]))
        try:
            await self._refresh(job.job_id)
        except ElanusError as error:
            raise OutcomeUnknownError(
                f"the import has begun, but reading its record back failed: {error.message}"
            ) from error
        self._run(job)

    async def wait_marked(self, job_id: int) -> None:
        """Wait until all future writes to the collection are newer than the imported rows, and the files are listed.

        A source that does not answer must not keep the job's id from its client, so the second wait is limited.
        """
        if (running := self._running.get(job_id)) is not None:
            await running.is_marked.wait()
            with suppress(TimeoutError):
                await self._runtime.tasks.timeout(LISTED_S_MAX, running.is_listed.wait())

    async def _forget_old(self) -> None:
        now_ms = self._runtime.clock.now_ms()
        for stored in list(self._jobs.values()):
            job = stored.record
            retention_ms = KEYED_JOB_RETENTION_MS if job.idempotency_key else JOB_RETENTION_MS
            if not _has_work(job) and job.ended_ms < now_ms - retention_ms:
                await run(self._context.meta, remove(stored), (self._guard,))
                del self._jobs[job.job_id]

    # --- clients' requests ------------------------------------------------------------------------------------------
    async def commit(self, job_id: int) -> None:
        """Publish an uncommitted job's rows. Raises ImportFailedError if the job is not ready, or has failed."""
        job = self._find_job(job_id)
        if not needs_commit(job.options):
            raise ImportFailedError(f"import job {job_id} commits itself; only one with auto_commit=false waits")
        if job.state is ImportState.UNCOMMITTED:
            self._running[job_id].wants_commit = True
        elif not job.state.is_over:
            raise ImportFailedError(f"import job {job_id} is still running; commit it once its state is Uncommitted")
        job = await self._wait_ended(job_id)
        if job.state is ImportState.FAILED:
            raise ImportFailedError(f"import job {job_id} has failed and cannot be committed: {job.reason}")
        clock = self._runtime.clock
        deadline_s = clock.monotonic_s() + COMMIT_SERVED_S_MAX
        while self._find_job(job_id).is_loading and clock.monotonic_s() < deadline_s:
            await clock.sleep(CHECK_S)

    async def abort(self, job_id: int) -> None:
        """End a job without its rows. Raises ImportFailedError if they have been published."""
        await self.runner.cancel(self._find_job(job_id).job_id)
        job = await self._wait_ended(job_id)
        if job.state is ImportState.COMPLETED:
            raise ImportFailedError(f"import job {job_id} is completed and cannot be aborted; delete its rows instead")

    def _find_job(self, job_id: int) -> ImportJob:
        if job_id not in self._jobs:
            raise ImportFailedError(f"import job does not exist, jobID={job_id}")
        return self._jobs[job_id].record

    async def _wait_ended(self, job_id: int) -> ImportJob:
        while not self._find_job(job_id).state.is_over:
            await self._runtime.clock.sleep(CHECK_S)
        return self._find_job(job_id)

    # --- status -----------------------------------------------------------------------------------------------------
    def replies(self) -> list[ImportJobReply]:
        """Describe all known jobs, oldest first."""
        return [self._reply(self._jobs[job_id].record) for job_id in sorted(self._jobs)]

    def _reply(self, job: ImportJob) -> ImportJobReply:
        known = self._catalog.collections.get(job.collection_id)
        state, progress, row_count = job.state, 100, job.row_count
        if _has_work(job):
            opens = [] if known is None else self._opens_as_seen(known.record, job.job_id)
            done = len(opens[0].groups) if opens else 0
            is_started = job.is_loading or (job.listing and all(progress.timestamp for progress in opens))
            state = ImportState.IMPORTING if is_started else ImportState.PENDING
            progress = 99 if job.is_loading else 10 + 60 * done // (job.task_count or len(job.groups))
            row_count = row_count or sum(entry.row_count for one in opens for entry in one.segments)
        if job.state is ImportState.UNCOMMITTED:
            state = job.state
            progress = 99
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
            ended_ms=0 if job.is_loading else job.ended_ms,
            row_count=row_count,
            size_bytes=job.size_bytes,
            reason=job.reason or self.runner.explain_wait(job.job_id),
            notes=job.notes,
        )

    def _opens_as_seen(self, collection: Collection, job_id: int) -> list[OpenImport]:
        states = [self._shards.get(vchannel) for vchannel in collection.vchannels]
        found = [None if state is None else state.manifest.open_import(job_id) for state in states]
        return [one for one in found if one is not None]

    def describe(self, job_id: int) -> JobDescription:
        """Implement `RequestedJob.describe`."""
        job = self._jobs[job_id].record
        reply, database = self._reply(job), self._catalog.database_of(job.collection_id)
        detail = f"{reply.row_count:,} rows written"
        return JobDescription(
            database=database or job.database,
            collection=reply.collection,
            owner=JobOwner("Import", database or job.database, reply.collection if database else ""),
            progress=0.0 if job.state is ImportState.FAILED else reply.progress / 100,
            detail=f"{detail}; it waits for its commit" if job.state is ImportState.UNCOMMITTED else detail,
        )

    # --- steps ------------------------------------------------------------------------------------------------------
    async def take_step(self, job_id: int) -> bool:
        """Implement `RequestedJob.step`."""
        job = await self._refresh(job_id)  # The last commit may have had an unknown outcome.
        if not job.state.is_over:
            await self._advance(job)
            return False
        if job.is_loading:
            await self._wait_served(job)
            await self._update(job, is_loading=False)
        self._release(job_id)
        return True

    async def fail(self, job_id: int, reason: str) -> None:
        """Implement `RequestedJob.clean_up`."""
        job = await self._refresh(job_id)
        if not job.state.is_over:
            stored = self._catalog.collections.get(job.collection_id)
            exists = stored is not None and stored.record.state is CollectionState.CREATED
            vchannels = stored.record.vchannels if stored is not None and exists else ()
            await self._end(job, manifest_edits.abort_edits(job_id, vchannels), state=ImportState.FAILED, reason=reason)
        if job.state is not ImportState.COMPLETED:
            self._release(job_id)

    def _release(self, job_id: int) -> None:
        """End all waits for a job that has ended."""
        running = self._running.pop(job_id)
        running.is_marked.set()
        running.is_listed.set()
        self._placement.end_import(job_id)

    async def _run_abortable[T](self, job: ImportJob, call: Coroutine[Any, Any, T]) -> T:
        return await self._running[job.job_id].interruptibly(call)

    async def _refresh(self, job_id: int) -> ImportJob:
        stored = await fetch(self._context.meta, ImportJob, import_key(job_id))
        if stored is not None:
            self._jobs[job_id] = stored
        job = self._jobs[job_id].record
        if job.state is ImportState.COMPLETED and job_id in self._running:
            self._running[job_id].has_committed = True
        return job

    async def _commit(self, edits: list[ShardEdit], also: Transaction | None = None) -> None:
        """Commit the edits atomically. Raises ImportFailedError if the collection or the job is gone."""
        alone = also is not None
        outcome = await (self._manifests.commit(edits, (self._guard,), also) if alone else self._commits.commit(edits))
        if outcome == SEGMENTS_CHANGED:
            raise ConflictError(SEGMENTS_CHANGED.reason)
        if isinstance(outcome, EditRefusal):
            raise ImportFailedError(outcome.reason)

    async def _advance(self, job: ImportJob) -> None:
        job_id, running = job.job_id, self._running[job.job_id]
        collection = self._existing(job)
        await self._mark(collection, job_id)
        running.is_marked.set()
        if not job.listing and job.state is not ImportState.UNCOMMITTED:
            listed = await running.interruptibly(find_job_files(self.sources, job.groups))
            stored = await store_listing(self._context, listed.listing)
            notes = describe_omissions(listed, collection.schema)
            job = await self._update(job, listing=stored, task_count=len(listed.listing), notes=notes)
        running.is_listed.set()
        opens = await self._opens(collection, job_id)
        if any(progress.commits_after for progress in opens.values()):  # Reads are waiting for it.
            await self._publish(job)
            return
        if job.state is ImportState.UNCOMMITTED:
            await self._wait_for_commit(job)
            await self._publish(job)
            return
        finished = set(next(iter(opens.values())).groups)
        listing = await load_listing(self._context.objects, job.listing)
        import_group = partial(self._import_group, job, text_columns_of(listing))
        await gather_all([import_group(group, files) for group, files in enumerate(listing) if group not in finished])
        if job.replaces_rows:
            await self._check_keys(job)
        if job.options.get(WAIT_FOR_INDEX) != "false":
            with suppress(TooLargeError):  # Compaction splits such work.
                await self._merge_small_segments(job)
            await self._index(job)
        await (self._prepare(job) if needs_commit(job.options) else self._publish(job))

    def _existing(self, job: ImportJob) -> Collection:
        """Return the job's collection. Raises ImportFailedError or JobCancelledError if the job must not go on."""
        self._running[job.job_id].check_cancelled()
        stored = self._catalog.collections.get(job.collection_id)
        if stored is None or stored.record.state is not CollectionState.CREATED:
            raise ImportFailedError(f"collection {job.collection} was dropped")
        timeout_s = timeout_s_of(job.options)
        if timeout_s and self._runtime.clock.now_ms() > job.created_ms + 1000 * timeout_s:
            raise ImportFailedError(f"the job has taken longer than its timeout of {job.options['timeout']}")
        if not {one.partition_id for one in stored.record.partitions} & set(job.partition_ids):
            raise ImportFailedError("the target partition was dropped or truncated during the import")
        return stored.record

    async def _opens(self, collection: Collection, job_id: int) -> dict[str, OpenImport]:
        """Return the import's progress by shard."""
        found: dict[str, OpenImport] = {}
        for vchannel in collection.vchannels:
            state = await self._shards.read(vchannel)
            one = None if state is None else state.manifest.open_import(job_id)
            if one is None:
                raise ImportFailedError(
                    "the catalog was rebuilt from older files; check whether the rows were imported"
                )
            found[vchannel] = one
        return found

    async def _mark(self, collection: Collection, job_id: int) -> None:
        """Append an empty record to each shard's WAL and record its timestamp as the job's start."""
        opens = await self._opens(collection, job_id)
        version = collection.schema.version
        timestamps = {
            vchannel: await self._owner_calls.mark_log(vchannel, version)
            for vchannel, one in opens.items()
            if not one.timestamp
        }
        if timestamps:
            await self._commit(manifest_edits.timestamp_edits(job_id, timestamps))

    # --- files ------------------------------------------------------------------------------------------------------
    async def _import_group(
        self, job: ImportJob, text_columns: tuple[str, ...], group: int, listed: Sequence[ImportFile]
    ) -> None:
        """Import one task's files on a data node and commit their segments."""
        files = tuple(file.name for file in listed)

        async def check_files() -> None:
            await self._run_abortable(job, check_unchanged(self.sources, listed))

        for file in listed:
            if file.size_bytes > FILE_BYTES_MAX:
                raise ImportFailedError(f"{file.name}: a file may have at most {FILE_BYTES_MAX // GIB} GB")

        async def begin(node: Data, token: str) -> tuple[ImportedSegment, ...]:
            collection = self._existing(job)
            shards = tuple(
                ImportShard(vchannel, one.timestamp, one.after)
                for vchannel, one in (await self._opens(collection, job.job_id)).items()
            )
            survey = await node.survey_files(files)
            ids = await self._ids.allocate(SEGMENTS_MAX + collection.schema.primary.auto_id * survey.row_count_max)
            key_range = None
            if collection.has_short_keys:
                key_range = msgspec.structs.astuple(await self._keys.allocate(survey.row_count_max))
            return await node.import_files(
                ImportTask(
                    collection_id=collection.collection_id,
                    schema=collection.schema,
                    properties=collection.properties,
                    shards=shards,
                    partition_ids=job.partition_ids,
                    files=files,
                    directory_columns=directory_values(listed, collection.schema),
                    text_columns=text_columns,
                    options=job.options,
                    policy=job.policy,
                    segment_bytes_max=self._limits.segment_bytes_max,
                    format_max=ROW_ADDRESSED_FORMAT,
                    first_id=ids.first,
                    end_id=ids.end,
                    key_range=key_range,
                    token=token,
                )
            )

        vchannels = self._existing(job).vchannels
        try:
            made = await self._run_abortable(job, self._workers.run(vchannels[0], GROUP_S, begin, vchannels[1:]))
        except ImportFailedError, CorruptedError, StorageError:
            await check_files()  # A change would be the real cause.
            raise
        try:
            await check_files()
            highest_key = max((segment.highest_key for segment in made), default=0)
            if highest_key:
                await self._keys.reserve(job.collection_id, highest_key)
            await self._commit(manifest_edits.add_group_edits(job.job_id, group, vchannels, made))
        except ImportFailedError, JobCancelledError, LocationRefusesError:
            for one in made:
                self._workers.abandon_files(one.vchannel, (one.entry.scalars,))
            raise

    async def _check_keys(self, job: ImportJob) -> None:
        """Raise ImportFailedError if a key repeats within the job."""
        collection = self._existing(job)

        def check(vchannel: str, segments: tuple[SegmentEntry, ...]) -> Coroutine[Any, Any, None]:
            task = KeyCheckTask(collection.schema.primary.field_id, segments)
            call = self._workers.run(vchannel, resolve_s(segments), lambda node, _: node.check_imported_keys(task))
            return self._run_abortable(job, call)

        opens = await self._opens(collection, job.job_id)
        await gather_all([check(vchannel, progress.segments) for vchannel, progress in opens.items()])

    # --- indexes ----------------------------------------------------------------------------------------------------
    async def _merge_small_segments(self, job: ImportJob) -> None:
        """Run the merges that compaction would run among the job's segments, if they would discard an index."""
        policy = CompactionPolicy(self._limits.segment_bytes_max, merge_count_min=2)
        while self._limits.compacts:
            collection, merges = self._existing(job), []
            for vchannel, one in (await self._opens(collection, job.job_id)).items():
                # No delete applies yet: those after `one.after` stay in the shard's manifest.
                own = Manifest(vchannel, job.collection_id, 0, "", 0, one.after, segments=one.segments)
                merges += [
                    self._merge(job, msgspec.structs.replace(own, segments=inputs))
                    for inputs in plan_compactions(own, policy)
                    if len(inputs) > 1 and self._missing_indexes(collection, inputs)
                ]
            if not merges:
                return
            await gather_all(merges)

    async def _merge(self, job: ImportJob, inputs: Manifest) -> None:
        """Merge the segments of `inputs` into one. Raises TooLargeError if no data node has the memory."""

        async def begin(node: Data, token: str) -> tuple[SegmentEntry, ...]:
            return await node.compact(
                CompactTask(
                    format_max=ROW_ADDRESSED_FORMAT,
                    collection_id=job.collection_id,
                    manifest=inputs,
                    inputs=tuple(entry.segment_id for entry in inputs.segments),
                    output_ids=((await self._ids.allocate(1)).first,),
                    schema=self._existing(job).schema,
                    purge_before=0,
                    expire_before=0,
                    token=token,
                )
            )

        outputs = await self._run_abortable(job, self._workers.run(inputs.vchannel, merge_s(inputs.segments), begin))
        edit = manifest_edits.merged(job.job_id, inputs.vchannel, inputs.segments, outputs)
        is_refused = isinstance(await self._manifests.commit((edit,), (self._guard,)), EditRefusal)
        # The collector may not have seen the inputs in any manifest. It spares what is still referenced.
        self._workers.abandon_files(
            inputs.vchannel, [one.scalars for one in (outputs if is_refused else inputs.segments)]
        )

    def _missing_indexes(
        self, collection: Collection, entries: Sequence[SegmentEntry]
    ) -> list[tuple[SegmentEntry, IndexDefinition]]:
        awaited = [index for index in collection.built_indexes if not is_default_index(index.index_id)]
        builds = plan_builds(entries, awaited, collection.schema, self._limits.index_rows_min)
        return without_shared(builds, collection.schema)

    async def _index(self, job: ImportJob) -> None:
        """Build the missing indexes. Builds that fail or lack memory are left to the background scheduler."""
        collection = self._existing(job)
        opens = await self._opens(collection, job.job_id)
        await gather_all(
            [
                self._build(job, vchannel, entry, definition)
                for vchannel, one in opens.items()
                for entry, definition in self._missing_indexes(collection, one.segments)
            ]
        )

    async def _build(self, job: ImportJob, vchannel: str, entry: SegmentEntry, definition: IndexDefinition) -> None:
        async def newest() -> tuple[Collection, SegmentEntry]:
            return self._existing(job), entry

        field = self._existing(job).schema.field_by_id(definition.field_id)
        estimated_s = 0.0 if field is None else build_s(entry, field)
        is_dropped = partial(self._catalog.is_index_dropped, job.collection_id, definition.index_id)
        try:
            build = self._workers.build(vchannel, estimated_s, definition, newest, is_dropped=is_dropped)
            file = await self._run_abortable(job, build)
        except (IndexBuildError, TooLargeError) as error:
            self._context.events.warning("import.not_indexed", job=job.job_id, error=error.message)
            return
        if file is not None:
            await self._commit([manifest_edits.indexed(job.job_id, vchannel, entry.segment_id, file)])

    # --- completion -------------------------------------------------------------------------------------------------
    async def _prepare(self, job: ImportJob) -> None:
        """Store that only the client's commit is missing."""
        await self._update(job, state=ImportState.UNCOMMITTED, prepared_ms=self._runtime.clock.now_ms())

    async def _update(self, job: ImportJob, **changes: object) -> ImportJob:
        """Store the job with these fields changed, and return it."""
        await self._commit([], replace(self._jobs[job.job_id], msgspec.structs.replace(job, **changes)))
        return await self._refresh(job.job_id)

    async def _wait_for_commit(self, job: ImportJob) -> None:
        """Wait until a client commits the job. Raises ImportFailedError if it is aborted or expires first."""
        while not self._running[job.job_id].wants_commit:
            self._existing(job)
            if self._runtime.clock.now_ms() > job.prepared_ms + UNCOMMITTED_MS_MAX:
                raise ImportFailedError("the import was not committed within a day")
            await self._runtime.clock.sleep(RETRY_S)

    async def _publish(self, job: ImportJob) -> None:
        """Publish all rows."""
        collection = self._existing(job)
        opens = await self._opens(collection, job.job_id)
        row_count = sum(entry.row_count for one in opens.values() for entry in one.segments)
        size_bytes = sum(entry.size_bytes for one in opens.values() for entry in one.segments)
        async with self._commit_locks.setdefault(job.collection_id, asyncio.Lock()):
            await self._commit_rows(job, row_count, size_bytes)

    async def _commit_rows(self, job: ImportJob, row_count: int, size_bytes: int) -> None:
        vchannels = self._existing(job).vchannels
        committed_at = await self._take_commit_timestamp(job)
        replacements: dict[str, Replacement] = {}

        async def plan(vchannel: str) -> None:
            replacements[vchannel] = await self._find_replaced_rows(job, vchannel, committed_at)

        if job.replaces_rows:
            await gather_all(list(map(plan, vchannels)))
        edits = manifest_edits.publish_edits(
            job.job_id, vchannels, committed_at, replacements, is_upsert=is_upsert(job.options)
        )
        self._placement.begin_import(job.job_id, job.collection_id)
        try:
            await self._end(
                job, edits, state=ImportState.COMPLETED, row_count=row_count, size_bytes=size_bytes, is_loading=True
            )
        except ConflictError, ImportFailedError:
            for vchannel, replacement in replacements.items():
                successors = replacement.successors.values()
                self._workers.abandon_files(vchannel, [entry.deletion_vectors[-1].file for entry in successors])
            raise

    async def _find_replaced_rows(self, job: ImportJob, vchannel: str, committed_at: int) -> Replacement:
        collection = self._existing(job)
        state = await self._shards.read(vchannel)
        progress = None if state is None else state.manifest.open_import(job.job_id)
        if state is None or progress is None:
            raise ImportFailedError(f"collection {job.collection} was dropped")
        manifest = state.manifest
        searched = earlier_segments(manifest, committed_at)
        replacing = ReplacingRows(progress.segments, committed_at, manifest.flushed_through)
        if job.replaces_in_partition:
            searched = [entry for entry in searched if entry.partition_id in job.partition_ids]
            replacing = msgspec.structs.replace(replacing, staged_at=progress.timestamp)
        vectors: dict[int, tuple[DeletionVector, ...]] = {}

        async def resolve(segments: tuple[SegmentEntry, ...], node: Data, token: str) -> None:
            oldest = min(progress.after, *(entry.deletes_through for entry in segments))
            task = ResolveDeletesTask(
                collection_id=job.collection_id,
                vchannel=vchannel,
                primary_id=collection.schema.primary.field_id,
                files=tuple(file for file in manifest.deletes if file.through > oldest),
                segments=segments,
                token=token,
                replacing=replacing,
            )
            vectors.update(await node.resolve_deletes(task))

        calls = [
            self._workers.run(vchannel, 0.0, partial(resolve, segments), is_urgent=True)  # Reads wait for it.
            for segments in divide_segments(searched)
        ]
        try:
            await gather_all([self._run_abortable(job, call) for call in calls])
        except ObjectNotFoundError as error:
            newest = await self._shards.read(vchannel)
            if newest is None or newest.manifest.version == manifest.version:
                raise
            raise ConflictError(SEGMENTS_CHANGED.reason) from error  # A compaction's inputs were collected.
        return plan_replacement(manifest, committed_at, vectors, (await self._ids.allocate(len(vectors) or 1)).first)

    async def _take_commit_timestamp(self, job: ImportJob) -> int:
        """Announce the commit, and return a timestamp for it that every shard has reached."""
        owners = self._owner_calls
        collection = self._existing(job)
        vchannels = collection.vchannels
        schema_version = collection.schema.version
        read_through = {vchannel: (await owners.status(vchannel)).last_timestamp for vchannel in vchannels}
        announced = await self._manifests.commit(
            manifest_edits.announce_edits(job.job_id, read_through), (self._guard,)
        )
        if isinstance(announced, EditRefusal):
            raise ImportFailedError(announced.reason)
        # A delegator learns of that manifest late, but of a WAL record before it serves any later timestamp.
        marks = {}
        for manifest in announced.manifests:
            vchannel = manifest.vchannel
            marks[vchannel] = await owners.mark_log(vchannel, schema_version, awaited_version=manifest.version)
        committed_at = max(marks.values())
        for vchannel in vchannels:
            if marks[vchannel] < committed_at:
                await owners.mark_log(vchannel, schema_version, after_timestamp=committed_at)
            # A merge forgets the job's start, so it must find the deletes since then in the manifest.
            while not await owners.flush_deletes(vchannel, committed_at, with_rows=job.replaces_rows):
                self._existing(job)
                await self._runtime.clock.sleep(CHECK_S)
        return committed_at

    async def _wait_served(self, job: ImportJob) -> None:
        """Wait until every shard serves a manifest with the job's rows, or the collection is not loaded."""
        known = self._catalog.collections.get(job.collection_id)
        versions = {one: await self._shards.read(one) for one in (known.record.vchannels if known else ())}
        needed = {vchannel: state.pointer.version for vchannel, state in versions.items() if state is not None}
        while job.collection_id in self._catalog.loads:
            states = {one: self._shards.get(one) for one in needed}
            if all(state is None or state.served_version >= needed[one] for one, state in states.items()):
                return
            await self._runtime.clock.sleep(CHECK_S)

    async def _end(self, job: ImportJob, edits: list[ShardEdit], **changes: object) -> None:
        """Mark the job as ended, atomically with the given manifest edits."""
        stored = self._jobs[job.job_id]
        over = msgspec.structs.replace(stored.record, ended_ms=self._runtime.clock.now_ms(), **changes)
        await self._commit(edits, replace(stored, over))
        await self._refresh(job.job_id)


def _has_work(job: ImportJob) -> bool:
    return job.is_loading or not job.state.is_over
