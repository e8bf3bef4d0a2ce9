"""Schedules compactions and index builds on data nodes, and commits their results as manifest edits.

When a collection changes, `compaction_policy` decides what each shard needs. Each piece of work that can start becomes
a separate task, which waits for a data node and is forgotten when it ends. So a long build delays only an automatic
merge that would replace its segment. When a task ends, its collection is checked again.

A task is idempotent and invisible until it commits. If its inputs have changed meanwhile, the commit is rejected and
the shard is checked again. A timer also checks a collection when deleted or expired rows can be purged. Small merges
wait until a shard has been idle for `IDLE_S`, as do builds on the segments that they would replace.

A merged segment is indexed before it replaces its inputs, which serve reads until then, so indexed data never falls
back to a scan. Deletes that arrive meanwhile stay in the manifest, because the new segment records up to which position
deletes are applied.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Sequence, Set
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import msgspec

from elanus.base.errors import TRANSIENT_ACTIONS, ElanusError, TooLargeError, check
from elanus.base.limits import MIB
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Job
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.index.errors import IndexBuildError
from elanus.meta.catalog import elected
from elanus.meta.manifests import EditRefusal, ShardEdit
from elanus.meta.records import Collection, CollectionState
from elanus.model.errors import BadParameterError
from elanus.model.index import IndexDefinition
from elanus.model.requests import CompactionState, CompactRequest
from elanus.model.schema import FieldSchema
from elanus.model.segment import IndexFile, Manifest, SegmentEntry
from elanus.model.timestamp import compose, physical_ms
from elanus.model.ttl import expire_before, expiry_of_rows, ttl_ms
from elanus.model.types import CompactionStatus
from elanus.nodes.coordinator.allocators import IdAllocator
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.jobs.clustering_compaction import order_by, plan_pass
from elanus.nodes.coordinator.jobs.compaction_policy import (
    INDEX_ROWS_MIN,
    CompactionPolicy,
    LiveDefinitions,
    add_index,
    bytes_allowed,
    drop_files,
    expiry_of,
    has_dropped,
    merged_soon,
    needs_index,
    plan_builds,
    plan_compactions,
    plan_rewrites,
    reclaimable_from,
    replace_segments,
    row_expiry_of,
    shard_reclaimable_from,
    should_delay_build,
    unapplied_deletes,
    without_segments,
)
from elanus.nodes.coordinator.jobs.delete_files import merge_delete_files, plan_delete_merge
from elanus.nodes.coordinator.jobs.manual_compaction import ManualCompactions, Merge
from elanus.nodes.coordinator.jobs.quarantine import Quarantine
from elanus.nodes.coordinator.jobs.settled_shards import SettledShards
from elanus.nodes.coordinator.jobs.task_slots import TaskSlots
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.nodes.protocols.contracts import CompactTask, Data
from elanus.nodes.task_cost import build_s, merge_s

IDLE_S: Final = 1.0
RETRY_S: Final = 1.0
NO_MEMORY_RETRY_S: Final = 60.0
"""Retry interval for work that fits in no data node's memory, even when split."""
CHECKS_MAX: Final = 8
"""Collections checked concurrently."""
TASKS_MAX: Final = 4096
"""At this many tasks, most of them waiting for a data node, no further collections are checked."""
OUTPUT_SEGMENTS_MAX: Final = 1024
"""Maximum number of output segments of a manual compaction."""
BUILD_FAILURES_MAX: Final = 1024
"""Build failures to remember; a forgotten build is retried."""


class BackgroundLimits(msgspec.Struct, frozen=True):
    """Settings for compaction and index building.

    `segment_bytes_max`: the largest segment that a merge may produce. `retention_ms`: how long deleted rows stay
    visible to reads at older timestamps. `compacts`: whether compaction runs automatically. `merge_count_min`: the
    number of small segments that triggers a merge; two suffice on an idle shard. `deleted_ratio_min`: the share of
    deleted rows that triggers a rewrite. `index_rows_min`: smaller segments get no index.
    """

    segment_bytes_max: int
    retention_ms: int
    compacts: bool = True
    merge_count_min: int = 4
    deleted_ratio_min: float = 0.2
    index_rows_min: int = INDEX_ROWS_MIN


@dataclass(slots=True, eq=False)
class _Task:
    """A planned index build, or a merge (`index_id` 0). `is_running` is set once a data node has it."""

    segment_ids: frozenset[int]
    index_id: int = 0
    is_running: bool = False
    retry_s: float = RETRY_S


class _MergeResult(NamedTuple):
    """A data node's merge result. `inputs` are those that still existed when it ran."""

    inputs: tuple[SegmentEntry, ...]
    outputs: tuple[SegmentEntry, ...]
    purge_before: int


_MissingIndex = tuple[SegmentEntry, IndexDefinition]
"""A segment and an index that it needs."""


class BackgroundScheduler:
    """Plans, runs and commits compactions and index builds."""

    def __init__(
        self,
        context: CoordinatorContext,
        catalog: Catalog,
        placement: Placement,
        ids: IdAllocator,
        workers: TaskSlots,
        limits: BackgroundLimits,
    ) -> None:
        self._context = context
        self._runtime = context.runtime
        self._manifests = context.manifests
        self._events = context.events
        self._catalog = catalog
        self._placement = placement
        self._ids = ids
        self._guard = elected(placement.term)
        self._workers = workers
        self._checking: set[int] = set()
        self._tasks: dict[int, list[_Task]] = {}
        self._task_count = 0
        self._limits = limits
        self._merged_bytes_max = limits.segment_bytes_max
        """Size limit for automatic merges; lowered when no data node has the memory for a merge or a build."""
        self._dirty: OrderedDict[int, float] = OrderedDict()
        """When each collection that awaits a look last changed, oldest first."""
        self._timers: dict[int, tuple[float, Job]] = {}
        """When a collection next has space to reclaim, and the task that marks it then."""
        self._loop = Loop(context.runtime, "background work", self._start_checks, LoopSchedule(), context.events)
        self._compactions = ManualCompactions(limits.segment_bytes_max)
        self._settled = SettledShards(limits.deleted_ratio_min)
        self._failures: dict[tuple[int, int], str] = {}

    def start(self, quarantine: Quarantine) -> None:
        self._quarantine = quarantine
        self._loop.start()

    def works_on(self, collection_id: int) -> bool:
        """Return whether a data node may be working on the collection."""
        return any(task.is_running for task in self._tasks.get(collection_id, ()))

    def tasks_of(self, collection_id: int) -> list[tuple[bool, bool]]:
        """Return for each task of the collection whether it is an index build, and whether it is running."""
        return [(bool(task.index_id), task.is_running) for task in self._tasks.get(collection_id, ())]

    def mark(self, collection_id: int) -> None:
        """Schedule a changed collection for a check."""
        self._dirty[collection_id] = self._runtime.clock.monotonic_s()
        self._dirty.move_to_end(collection_id)
        self._loop.wake()

    # --- the loop ---------------------------------------------------------------------------------------------------
    async def _start_checks(self) -> None:
        while len(self._checking) < CHECKS_MAX and self._task_count < TASKS_MAX:
            collection_id = next((one for one in self._dirty if one not in self._checking), None)
            if collection_id is None:
                break
            marked_s = self._dirty.pop(collection_id)
            self._checking.add(collection_id)
            self._runtime.tasks.spawn(self._check_collection(collection_id, marked_s), name="background look")

    async def _check_collection(self, collection_id: int, marked_s: float) -> None:
        """Start the work that the collection needs, and schedule another check if some must wait."""
        calm, again = self._runtime.clock.monotonic_s() - marked_s >= IDLE_S, False
        try:
            collection = self._existing(collection_id)
            if collection is None:
                self._compactions.forget(collection_id)
                self._settled.forget(collection_id)
                self._cancel_timer(collection_id)
                return
            if self._quarantine.reason(collection_id):
                return
            for vchannel in collection.vchannels:
                try:
                    with isolate_errors(self._runtime.tasks, f"background look at {vchannel}"):
                        again |= await self._check_shard(collection, vchannel, calm)
                except ElanusError as error:
                    again |= self._report_failure(collection_id, vchannel, error)
        finally:
            self._checking.discard(collection_id)
            self._loop.wake()
        if again:
            self._mark_later(collection_id, marked_s)

    def _report_failure(self, collection_id: int, vchannel: str, error: ElanusError) -> bool:
        """Log a failure, unless the collection has been dropped. Return whether to retry."""
        if self._existing(collection_id) is None:
            return False
        self._events.warning("background.task_failed", shard=vchannel, error=error.message)
        self._quarantine.suspect(collection_id, error)
        return error.action in TRANSIENT_ACTIONS

    def _existing(self, collection_id: int) -> Collection | None:
        stored = self._catalog.collections.get(collection_id)
        return None if stored is None or stored.record.state is not CollectionState.CREATED else stored.record

    def _mark_later(self, collection_id: int, marked_s: float, wait_s: float = RETRY_S) -> None:
        async def mark() -> None:
            await self._runtime.clock.sleep(wait_s)
            self._dirty.setdefault(collection_id, marked_s)
            self._loop.wake()

        if collection_id not in self._dirty:
            self._runtime.tasks.spawn(mark(), name="background retry")

    async def _check_shard(self, collection: Collection, vchannel: str, calm: bool) -> bool:
        """Start the work that can run on a shard now. Return whether to check again even without a change."""
        state = await self._placement.shard_as_seen(vchannel)
        if state is None:
            return False
        manifest = state.manifest
        await self._drop_files(collection, manifest)
        # A running merge may still have to read the delete files.
        if collection.collection_id not in self._tasks and (
            files := plan_delete_merge(manifest, compose(self._purge_ms()))
        ):
            await merge_delete_files(self._context, self._guard, manifest, files)
        changed = self._settled.unsettled(collection, manifest)
        replaced, merges_wait = self._begin_merges(collection, changed, self._policy(collection, manifest), calm)
        builds_wait = await self._begin_builds(collection, without_segments(changed, replaced))
        is_busy = collection.collection_id in self._tasks or self._compactions.is_waiting(collection.collection_id)
        if not (is_busy or merges_wait or builds_wait):
            self._settled.remember(collection, manifest)
        return merges_wait or builds_wait

    def _begin_merges(
        self, collection: Collection, manifest: Manifest, policy: CompactionPolicy, calm: bool
    ) -> tuple[Set[int], bool]:
        """Start merges.

        Return the segments that merges will replace, and whether one waits for the shard to be idle.
        """
        tasks = self._tasks.get(collection.collection_id, ())
        merging = [task.segment_ids for task in tasks if not task.index_id]
        replaced = {segment_id for segment_ids in merging for segment_id in segment_ids}
        for merge in self._compactions.waiting(collection.collection_id, manifest):
            if replaced.isdisjoint(merge.segment_ids):
                self._compactions.begin(collection.collection_id, merge)
                self._begin_merge(collection, merge)
            replaced |= merge.segment_ids
        replaced |= self._compactions.in_passes(manifest)
        if not self._limits.compacts:
            return replaced, False
        building = {segment_id for task in tasks if task.index_id for segment_id in task.segment_ids}
        free = without_segments(manifest, replaced | building)
        few = msgspec.structs.replace(policy, merge_count_min=2)
        for inputs in plan_compactions(free, few if calm else policy):
            bytes_max, clustered_by = bytes_allowed(inputs[0], self._merged_bytes_max), inputs[0].clustered_by
            # A single segment is split if data nodes have run out of memory.
            divides = len(inputs) == 1 and self._merged_bytes_max < self._limits.segment_bytes_max
            merge = Merge(manifest.vchannel, inputs, bytes_max, clustered_by=clustered_by, divides=divides)
            self._begin_merge(collection, merge)
            merging.append(merge.segment_ids)
            replaced |= merge.segment_ids
        waits = bool(plan_compactions(without_segments(free, replaced), few))
        replaced |= merged_soon(manifest, merging, few)
        self._await_reclaimable(collection, without_segments(free, replaced), policy)
        return replaced, waits

    async def _begin_builds(self, collection: Collection, manifest: Manifest) -> bool:
        """Start index builds. Return whether any is delayed because of growing rows."""
        tasks = self._tasks.get(collection.collection_id, ())
        building = {(segment_id, task.index_id) for task in tasks for segment_id in task.segment_ids}
        lacking = self._missing_indexes(collection, manifest.segments)
        needed = [one for one in lacking if (one[0].segment_id, one[1].index_id) not in building]
        waiting = await self._awaiting_rows(collection, manifest.vchannel, needed)
        for entry, definition in needed:
            if (entry, definition) not in waiting:
                self._begin_build(collection, manifest.vchannel, entry, definition)
        return bool(waiting)

    def _missing_indexes(self, collection: Collection, entries: Sequence[SegmentEntry]) -> list[_MissingIndex]:
        """Return the missing indexes, except those whose build has failed."""
        found = plan_builds(entries, collection.built_indexes, collection.schema, self._limits.index_rows_min)
        return [one for one in found if not self.build_failure(one[0].segment_id, one[1].index_id)]

    async def _awaiting_rows(
        self, collection: Collection, vchannel: str, needed: Sequence[_MissingIndex]
    ) -> list[_MissingIndex]:
        """Return the builds to delay because their segments will merge with rows that are still growing."""
        young = [one for one in needed if self._may_wait(collection, *one)]
        if not young:
            return []
        try:
            growing = await self._placement.growing_partitions(vchannel)
        except ElanusError:
            return []  # The channel has no owner, so it receives no writes.
        return [one for one in young if one[0].partition_id in growing]

    def _may_wait(self, collection: Collection, entry: SegmentEntry, definition: IndexDefinition) -> bool:
        age_s = (self._runtime.clock.now_ms() - physical_ms(entry.timestamp_max)) / 1000
        lasts_s = build_s(entry, _field(collection, definition))
        return self._limits.compacts and should_delay_build(entry, self._merged_bytes_max, age_s, lasts_s)

    def _policy(self, collection: Collection, manifest: Manifest) -> CompactionPolicy:
        limits, purge_ms = self._limits, self._purge_ms()
        return CompactionPolicy(
            self._merged_bytes_max,
            limits.merge_count_min,
            limits.deleted_ratio_min,
            expire_before(ttl_ms(collection.properties), purge_ms),
            tuple(field.field_id for field in collection.schema.fields if field.is_function_output),
            expiry_of_rows(collection.properties, collection.schema, purge_ms),
            compose(purge_ms),
            LiveDefinitions(collection.schema, collection.built_indexes),
            shard_reclaimable_from(manifest, limits.deleted_ratio_min),
        )

    # --- reclaiming space -------------------------------------------------------------------------------------------
    def _purge_ms(self) -> int:
        """Return the time before which deleted and expired rows may be purged; pinned reads cannot see them."""
        return max(0, self._runtime.clock.now_ms() - self._limits.retention_ms)

    def _await_reclaimable(self, collection: Collection, manifest: Manifest, policy: CompactionPolicy) -> None:
        """Look at the collection again when the first of its segments has enough deleted or expired rows to purge."""
        segments = manifest.segments
        deleted = (reclaimable_from(one, manifest, policy) for one in segments)
        times_ms: list[float] = [physical_ms(int(one)) for one in deleted if math.isfinite(one)]
        if lifetime_ms := ttl_ms(collection.properties):
            times_ms += (physical_ms(expiry_of(one)) + lifetime_ms for one in segments)
        elif (expiry := expiry_of_rows(collection.properties, collection.schema, 0)) is not None:
            times_ms += (row_expiry_of(one, expiry.field_id) / 1000 for one in segments)
        wait_s = max(1.0, (min(times_ms, default=math.inf) - self._purge_ms()) / 1000 + 1)
        collection_id, due_s = collection.collection_id, self._runtime.clock.monotonic_s() + wait_s
        if due_s < self._timers.get(collection_id, (math.inf,))[0]:
            self._cancel_timer(collection_id)
            job = self._runtime.tasks.spawn(self._mark_at(collection_id, due_s), name="expiry")
            self._timers[collection_id] = due_s, job

    async def _mark_at(self, collection_id: int, due_s: float) -> None:
        await self._runtime.clock.sleep(max(0.0, due_s - self._runtime.clock.monotonic_s()))
        del self._timers[collection_id]
        self._settled.forget(collection_id)
        self.mark(collection_id)

    def _cancel_timer(self, collection_id: int) -> None:
        if collection_id in self._timers:
            self._timers.pop(collection_id)[1].cancel()

    # --- tasks ------------------------------------------------------------------------------------------------------
    def _begin(self, collection_id: int, vchannel: str, task: _Task, steps: Coroutine[Any, Any, None]) -> None:
        async def take() -> None:
            again = False
            try:
                with isolate_errors(self._runtime.tasks, f"background task on {vchannel}"):
                    await steps
            except ElanusError as error:
                again = self._report_failure(collection_id, vchannel, error)
                if not again and not self._compactions.is_waiting(collection_id):
                    return
            finally:
                self._task_count -= 1
                self._tasks[collection_id].remove(task)
                if not self._tasks[collection_id]:
                    del self._tasks[collection_id]
                self._loop.wake()
            now_s = self._runtime.clock.monotonic_s()
            if again:
                self._mark_later(collection_id, now_s, task.retry_s)
            else:
                self._dirty.setdefault(collection_id, now_s)

        self._task_count += 1
        self._tasks.setdefault(collection_id, []).append(task)
        self._runtime.tasks.spawn(take(), name="background task")

    async def _newest(self, collection_id: int, vchannel: str) -> tuple[Collection, Manifest] | None:
        """Return the current collection and manifest, since a task may get its slot long after it was planned."""
        collection = self._existing(collection_id)
        state = None if collection is None else await self._placement.shard(vchannel)
        return None if collection is None or state is None else (collection, state.manifest)

    def _begin_build(
        self, collection: Collection, vchannel: str, entry: SegmentEntry, definition: IndexDefinition
    ) -> None:
        task = _Task(frozenset((entry.segment_id,)), definition.index_id)
        steps = self._build(task, collection, vchannel, entry, definition)
        self._begin(collection.collection_id, vchannel, task, steps)

    async def _build(
        self, task: _Task, planned: Collection, vchannel: str, entry: SegmentEntry, definition: IndexDefinition
    ) -> None:
        def find(manifest: Manifest) -> SegmentEntry | None:
            task.is_running = True
            return manifest.segment(entry.segment_id)

        try:
            file = await self._built(planned, vchannel, entry, definition, find)
        except TooLargeError as error:
            # No data node has enough memory: split the segment into halves or smaller, which are not merged again.
            self._events.warning("segment.divided", shard=vchannel, segment=entry.segment_id, reason=error.message)
            self._merged_bytes_max = min(self._merged_bytes_max, entry.size_bytes // 2 + 1)
            bytes_max, clustered_by = self._merged_bytes_max, entry.clustered_by
            self._begin_merge(planned, Merge(vchannel, (entry,), bytes_max, clustered_by=clustered_by, divides=True))
            return
        if file is not None:
            await self._add_index(planned.collection_id, vchannel, entry.segment_id, file)

    async def _built(
        self,
        planned: Collection,
        vchannel: str,
        entry: SegmentEntry,
        definition: IndexDefinition,
        find: Callable[[Manifest], SegmentEntry | None],
    ) -> IndexFile | None:
        """Build an index on a data node. Return None if the build fails, or is obsolete by the time it gets a slot.

        `find` returns the segment's entry at that time.
        """

        async def newest() -> tuple[Collection, SegmentEntry] | None:
            collection, manifest = await self._newest(planned.collection_id, vchannel) or (None, None)
            found = None if manifest is None else find(manifest)
            if collection is None or found is None or definition not in collection.built_indexes:
                return None
            return (collection, found) if self.needs_index(collection, found, definition) else None

        try:
            estimated_s = build_s(entry, _field(planned, definition))
            return await self._workers.build(vchannel, estimated_s, definition, newest)
        except IndexBuildError as error:
            # The segment is searched without the index, and DescribeIndex reports the failure.
            self._note_failure(vchannel, entry.segment_id, definition.index_id, error.message)
            return None

    async def _add_index(self, collection_id: int, vchannel: str, segment_id: int, file: IndexFile) -> None:
        definitions = self._definitions(collection_id)
        if all(known.index_id != file.index_id for known in definitions):
            self._workers.abandon_files(vchannel, (file.file,))
            return
        edit = ShardEdit(vchannel, add_index(segment_id, file, definitions))
        outcome = await self._manifests.commit((edit,), (self._guard,))
        if isinstance(outcome, EditRefusal):
            self._workers.abandon_files(vchannel, (file.file,))
        self._events.info("index.built", shard=vchannel, segment=segment_id, refused=isinstance(outcome, EditRefusal))

    def _note_failure(self, vchannel: str, segment_id: int, index_id: int, reason: str) -> None:
        self._events.warning("index.build_failed", shard=vchannel, segment=segment_id, error=reason)
        self._failures[segment_id, index_id] = reason
        while len(self._failures) > BUILD_FAILURES_MAX:
            del self._failures[next(iter(self._failures))]

    async def _drop_files(self, collection: Collection, manifest: Manifest) -> None:
        """Remove the files of dropped indexes and fields from the manifest, so they are unloaded and collected."""
        newest = self._existing(collection.collection_id) or collection
        defined = LiveDefinitions(newest.schema, newest.built_indexes)
        if has_dropped(manifest, defined):
            await self._manifests.commit((ShardEdit(manifest.vchannel, drop_files(defined)),), (self._guard,))

    def _definitions(self, collection_id: int) -> tuple[IndexDefinition, ...]:
        stored = self._catalog.collections.get(collection_id)
        return () if stored is None else stored.record.built_indexes

    def _begin_merge(self, collection: Collection, merge: Merge) -> None:
        task = _Task(merge.segment_ids)
        steps = self._merge(task, collection.collection_id, merge)
        self._begin(collection.collection_id, merge.vchannel, task, steps)

    async def _merge(self, task: _Task, collection_id: int, merge: Merge) -> None:
        async def begin(node: Data, token: str) -> _MergeResult | None:
            task.is_running = True
            collection, manifest = await self._newest(collection_id, merge.vchannel) or (None, None)
            if collection is None or manifest is None:
                return None
            left = merge.left(manifest)
            if not left:
                return None
            return await self._merge_at(node, token, collection, manifest, merge._replace(inputs=left))

        try:
            merged = await self._workers.run(merge.vchannel, merge_s(merge.inputs), begin)
            if merged is not None:
                merged = await self._index_outputs(collection_id, merge, merged)
                # Keep other merges off the outputs until their inputs have been recorded.
                task.segment_ids |= {entry.segment_id for entry in merged.outputs}
            outputs = () if merged is None else await self._replace(merge, merged)
        except ElanusError as error:
            self._compactions.failed(merge)
            if isinstance(error, TooLargeError) and not merge.compaction_id:
                task.retry_s = RETRY_S if merge.halved_bytes_max < merge.bytes_max else NO_MEMORY_RETRY_S
                self._merged_bytes_max = min(self._merged_bytes_max, merge.halved_bytes_max)
            raise
        self._compactions.completed(merge, outputs)

    async def _merge_at(
        self, node: Data, token: str, collection: Collection, manifest: Manifest, merge: Merge
    ) -> _MergeResult:
        purge_ms = self._purge_ms()
        ids = await self._ids.allocate(merge.output_count(merge.inputs))
        task = CompactTask(
            collection_id=collection.collection_id,
            manifest=manifest,
            inputs=tuple(entry.segment_id for entry in merge.inputs),
            output_ids=tuple(range(ids.first, ids.end)),
            schema=collection.schema,
            purge_before=compose(purge_ms),
            expire_before=expire_before(ttl_ms(collection.properties), purge_ms),
            expiry=expiry_of_rows(collection.properties, collection.schema, purge_ms),
            token=token,
            clustered_by=merge.clustered_by,
            cells=merge.cells,
        )
        return _MergeResult(merge.inputs, await node.compact(task), task.purge_before)

    async def _index_outputs(self, collection_id: int, merge: Merge, merged: _MergeResult) -> _MergeResult:
        """Index a merge's outputs before they are committed.

        Skips outputs that will soon merge again (unless the inputs were indexed) or that the next clustering pass will
        replace. Failed builds are retried once the segments are in the manifest.
        """
        vchannel = merge.vchannel
        collection, manifest = await self._newest(collection_id, vchannel) or (None, None)
        if collection is None or manifest is None:
            return merged
        passing = self._compactions.replaced_in_next_pass(merge, merged.outputs, manifest)
        needed = self._missing_indexes(
            collection, [entry for entry in merged.outputs if entry.segment_id not in passing]
        )
        if not any(entry.indexes for entry in merged.inputs):
            waiting = await self._awaiting_rows(collection, vchannel, needed)
            needed = [one for one in needed if one not in waiting]

        async def built(made: SegmentEntry, definition: IndexDefinition) -> IndexFile | None:
            def find(manifest: Manifest) -> SegmentEntry | None:
                return made if all(manifest.segment(entry.segment_id) for entry in merged.inputs) else None

            try:
                return await self._built(collection, vchannel, made, definition, find)
            except ElanusError as error:
                self._events.warning("background.task_failed", shard=vchannel, error=error.message)
                return None

        files = await asyncio.gather(*(built(made, definition) for made, definition in needed))
        found = [(made.segment_id, file) for (made, _), file in zip(needed, files, strict=True) if file is not None]
        outputs = tuple(
            msgspec.structs.replace(made, indexes=tuple(file for owner, file in found if owner == made.segment_id))
            for made in merged.outputs
        )
        return merged._replace(outputs=outputs)

    async def _replace(self, merge: Merge, merged: _MergeResult) -> tuple[SegmentEntry, ...]:
        """Commit a merge and return the new segments, or none if the inputs are gone."""
        bytes_max = merge.bytes_max if merge.bytes_max < self._limits.segment_bytes_max else 0
        outputs = tuple(msgspec.structs.replace(entry, bytes_max=bytes_max) for entry in merged.outputs)
        edit = ShardEdit(merge.vchannel, replace_segments(merged.inputs, outputs, merged.purge_before))
        outcome = await self._manifests.commit((edit,), (self._guard,))
        if isinstance(outcome, EditRefusal):
            files = [file for entry in outputs for file in (entry.scalars, *(index.file for index in entry.indexes))]
            self._workers.abandon_files(merge.vchannel, files)
            return ()
        self._events.info("segments.compacted", shard=merge.vchannel, inputs=len(merged.inputs), outputs=len(outputs))
        return outputs

    def needs_index(self, collection: Collection, entry: SegmentEntry, definition: IndexDefinition) -> bool:
        """Return whether the segment needs a file for this index and has no readable one."""
        return needs_index(entry, definition, collection.schema, self._limits.index_rows_min)

    def build_failure(self, segment_id: int, index_id: int) -> str:
        """Return why an index build failed, or an empty string. Failed builds are retried after a restart."""
        return self._failures.get((segment_id, index_id), "")

    # --- manual compaction ------------------------------------------------------------------------------------------
    async def compact(
        self, collection: Collection, compaction_id: int, request: CompactRequest, key: FieldSchema | None
    ) -> int:
        """Plan a manual compaction, or a clustering compaction by `key`. Return the number of merges."""
        bytes_max = min(request.target_bytes or self._limits.segment_bytes_max, self._limits.segment_bytes_max)
        merges: list[Merge] = []
        for vchannel in collection.vchannels:
            state = await self._placement.shard(vchannel)
            if state is None:
                continue
            cells = None
            if key is not None:
                manifest, largest = state.manifest, self._limits.segment_bytes_max
                order = await self._runtime.compute.run_background(order_by, key, manifest, largest, compaction_id)
                plans, cells = plan_pass(manifest, order, largest), order.cells
            elif request.deletes_only:
                plans = [(entry,) for entry in state.manifest.segments if unapplied_deletes(entry, state.manifest)]
            else:
                tasks = self._tasks.get(collection.collection_id, ())
                merging = [task.segment_ids for task in tasks if not task.index_id]
                plans = plan_rewrites(state.manifest, self._limits.segment_bytes_max, merging)
            clustered_by = 0 if key is None else key.field_id
            like = Merge(vchannel, (), bytes_max, compaction_id, clustered_by, divides=True, cells=cells)
            merges += [
                like._replace(inputs=inputs, clustered_by=clustered_by or inputs[0].clustered_by) for inputs in plans
            ]
        size = sum(entry.size_bytes for merge in merges for entry in merge.inputs)
        if bytes_max < self._limits.segment_bytes_max and size // bytes_max > OUTPUT_SEGMENTS_MAX:
            least = -(-size // OUTPUT_SEGMENTS_MAX) // MIB + 1
            raise BadParameterError(
                f"target_size makes more than {OUTPUT_SEGMENTS_MAX} segments; take at least {least} MB"
            )
        if merges:
            self._compactions.add(collection.collection_id, compaction_id, merges, clusters=key is not None)
            self._settled.forget(collection.collection_id)
            self.mark(collection.collection_id)
        return len(merges)

    def compaction_state(self, compaction_id: int) -> CompactionState:
        """Return a manual compaction's progress. An unknown one counts as completed."""
        return self._compactions.state(compaction_id)

    def compaction_tasks(self, collection: Collection) -> CompactionState:
        """See `contracts.DdlCalls`."""
        executing = sum(not task.index_id for task in self._tasks.get(collection.collection_id, ()))
        goes_on = executing or self._compactions.is_waiting(collection.collection_id)
        merges = self._compactions.ended(collection.vchannels)
        status = CompactionStatus.EXECUTING if goes_on else CompactionStatus.COMPLETED
        return CompactionState(status, executing, len(merges), merges=merges)


def _field(collection: Collection, definition: IndexDefinition) -> FieldSchema:
    field = collection.schema.field_by_id(definition.field_id)
    check(field is not None, f"no field {definition.field_id}")
    assert field is not None
    return field
