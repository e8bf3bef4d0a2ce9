"""Plans, runs and commits merges, both automatic and manual. `sizing` fits them to the data nodes' memory.

A merged segment is indexed before it replaces its inputs, which serve reads until then, so indexed data never falls
back to a scan. Deletes that arrive meanwhile stay in the manifest, because the new segment records up to which position
deletes are applied.

If an index cannot be built, an ordinary merge commits without it. A rewrite of one segment is first divided, if the
build lacked memory. A long merge (`long_merges`) is abandoned rather than lose an index that its inputs have.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence, Set
from functools import partial
from typing import Final, NamedTuple

import msgspec

from elanus.base.errors import Action, ElanusError, TooLargeError, UnavailableError
from elanus.base.limits import MIB
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.index.errors import IndexBuildError
from elanus.index.scalars.default_indexes import is_default_index, list_requested_indexes
from elanus.meta.manifests import EditRefusal, ShardEdit
from elanus.meta.records import Collection
from elanus.model.errors import BadParameterError
from elanus.model.requests import CompactionState, CompactRequest
from elanus.model.schema import FieldSchema
from elanus.model.segment import ROW_ADDRESSED_FORMAT, IndexFile, Manifest, SegmentEntry
from elanus.model.timestamp import compose, physical_ms
from elanus.model.ttl import expire_before, expiry_of_rows, ttl_ms
from elanus.model.types import CompactionStatus
from elanus.nodes.coordinator.allocators import IdAllocator
from elanus.nodes.coordinator.jobs.background_tasks import RETRY_S, BackgroundTask, BackgroundTasks, TaskKind
from elanus.nodes.coordinator.jobs.compaction.clustering import order_by, plan_pass
from elanus.nodes.coordinator.jobs.compaction.erasure_policy import ErasurePolicy
from elanus.nodes.coordinator.jobs.compaction.long_merges import LongMerge, MergeStoppedError
from elanus.nodes.coordinator.jobs.compaction.manual import PARTS_MAX, ManualCompactions, Merge
from elanus.nodes.coordinator.jobs.compaction.manual_policy import is_up_to_date, largest_segment_bytes
from elanus.nodes.coordinator.jobs.compaction.policy import (
    CompactionPolicy,
    LiveDefinitions,
    awaits_busy_segment,
    bytes_allowed,
    find_burst,
    has_new_deletes,
    limit_segments,
    may_grow_while_queued,
    merged_soon,
    plan_compactions,
    plan_rewrites,
    replace_segments,
    unapplied_deletes,
    without_segments,
)
from elanus.nodes.coordinator.jobs.compaction.sizing import (
    estimate_fitting_bytes,
    inherit_refusal,
    limit_by_refusals,
    record_refusal,
    scale_to_room,
)
from elanus.nodes.coordinator.jobs.index_builds import BuildRefusal, IndexBuilds, MissingIndex
from elanus.nodes.protocols.contracts import CompactTask, Data
from elanus.nodes.shortage import read_shortage
from elanus.nodes.task_cost import backfill_bytes, build_s, merge_s

NO_MEMORY_RETRY_S: Final = 60.0
"""Retry interval for work that fits in no data node's memory, even when split."""
ROOM_CHECK_S: Final = 300.0
"""How often segments that only a lack of memory keeps apart are checked for a merge."""
OUTPUT_SEGMENTS_MAX: Final = 1024
"""Maximum number of output segments of a manual compaction."""
WATCH_S: Final = 0.5
"""How often a long merge looks for a reason to stop."""


class _MergeResult(NamedTuple):
    """A data node's merge result. `inputs` are those that still existed when it ran."""

    inputs: tuple[SegmentEntry, ...]
    outputs: tuple[SegmentEntry, ...]
    purge_before: int
    expired_ms: int

    @property
    def is_unchanged(self) -> bool:
        """Whether the inputs were left alone, and are also the outputs."""
        return any(output.segment_id == self.inputs[0].segment_id for output in self.outputs)

    def with_index(self, segment_id: int, file: IndexFile) -> _MergeResult:
        """Return the result in which one of the outputs has this index too."""
        outputs = tuple(
            msgspec.structs.replace(entry, indexes=(*entry.indexes, file)) if entry.segment_id == segment_id else entry
            for entry in self.outputs
        )
        return self._replace(outputs=outputs)


class MergePlan(NamedTuple):
    """The outcome of planning a shard's merges.

    `replaced`: the segments that merges will replace. `idle`: the manifest with the segments that no task uses or will
    replace. `waits`: whether a merge waits for the shard to be idle.
    """

    replaced: Set[int]
    idle: Manifest
    waits: bool


class Merges:
    """Merges and rewrites segments. `manual` tracks the compactions that clients requested."""

    def __init__(self, tasks: BackgroundTasks, builds: IndexBuilds, ids: IdAllocator) -> None:
        self._tasks = tasks
        self._builds = builds
        self._ids = ids
        self._runtime = tasks.context.runtime
        self._events = tasks.context.events
        self._limits = tasks.limits
        self.manual = ManualCompactions(tasks.limits.segment_bytes_max)
        self.long_count = 0
        """The long merges of all collections."""

    def policy(self, collection: Collection) -> CompactionPolicy:
        limits, purge_ms = self._limits, self._tasks.purge_ms(collection)
        ttl = self._tasks.purge_ttl(collection)
        return CompactionPolicy(
            self._tasks.merge_limit_bytes(collection.collection_id),
            limits.merge_count_min,
            limits.deleted_ratio_min,
            expire_before(ttl_ms(ttl), purge_ms),
            tuple(field.field_id for field in collection.schema.fields if field.is_function_output),
            expiry_of_rows(ttl, collection.schema, purge_ms),
            compose(purge_ms),
            LiveDefinitions(collection.schema, collection.built_indexes),
            expects_flushes=True,
        )

    def fit_to_memory(self, collection: Collection, manifest: Manifest) -> None:
        """Size the collection's next merges to the data nodes' room, by the segments of this manifest."""
        if not manifest.segments:
            return
        room, default_bytes = self._tasks.room.latest, self._limits.segment_bytes_max
        fitting_bytes = estimate_fitting_bytes(collection, manifest.segments, room, default_bytes)
        fitting_bytes = limit_by_refusals(collection, manifest.segments, room, fitting_bytes)
        self._tasks.queue.state(collection.collection_id).fitting_bytes = fitting_bytes
        if fitting_bytes < default_bytes and self._tasks.compacts(collection):
            unlimited = msgspec.structs.replace(
                _for_idle_shard(self.policy(collection)), segment_bytes_max=default_bytes
            )
            plans = (inputs for inputs in plan_compactions(manifest, unlimited) if len(inputs) > 1)
            if any(sum(entry.size_bytes for entry in inputs) > fitting_bytes for inputs in plans):
                self._tasks.check_in(collection.collection_id, ROOM_CHECK_S)

    def start_due(
        self,
        collection: Collection,
        manifest: Manifest,
        policy: CompactionPolicy,
        is_idle: bool,
        *,
        is_ingesting: bool = False,
        burst_ids: Set[int] = frozenset(),
    ) -> MergePlan:
        """Start the merges that can run now. `is_idle` refers to the manifest, and `is_ingesting` to growing rows.

        The segments `burst_ids` are left to their index builds.
        """
        merging = self._running_inputs(collection.collection_id)
        merges = self._tasks.of(collection.collection_id, TaskKind.MERGE)
        replaced = {segment_id for task in merges for segment_id in task.segment_ids}
        for merge in self.manual.waiting(collection.collection_id, manifest):
            if replaced.isdisjoint(merge.segment_ids):
                self.manual.begin(collection.collection_id, merge)
                self._start(collection, merge)
            replaced |= merge.segment_ids
        replaced |= self.manual.in_passes(manifest)
        builds = self._tasks.of(collection.collection_id, TaskKind.BUILD)
        building = {segment_id for task in builds for segment_id in task.segment_ids}
        busy_ids = replaced | building | burst_ids
        free = without_segments(manifest, busy_ids)
        few = _for_idle_shard(policy)
        compacts = self._tasks.compacts(collection)
        eventual = policy if is_ingesting else few
        plans = plan_compactions(free, eventual if is_idle else policy) if compacts else []
        busy = [entry for entry in manifest.segments if entry.segment_id in busy_ids]
        postponed = [inputs for inputs in plans if awaits_busy_segment(inputs, busy, merging, policy)]
        plans = [inputs for inputs in plans if inputs not in postponed]
        unplanned = without_segments(free, {entry.segment_id for inputs in plans for entry in inputs})
        is_merging = any(task.vchannel == manifest.vchannel and not task.is_join for task in merges)
        queued = [inputs for inputs in plans if is_merging and self._may_grow(collection, inputs, policy)]
        plans = [inputs for inputs in plans if inputs not in queued]
        replaced |= {entry.segment_id for inputs in queued for entry in inputs}
        for inputs in plans + self._plan_erasure(collection, unplanned, policy):
            merge = self._plan_merge(collection, manifest.vchannel, inputs)
            self._start(collection, merge)
            merging.append(merge.segment_ids)
            replaced |= merge.segment_ids
        if not compacts:
            return MergePlan(replaced, msgspec.structs.replace(manifest, segments=()), False)
        waits = bool(queued or plan_compactions(without_segments(free, replaced), few))
        soon = merged_soon(manifest, merging, eventual) - replaced - burst_ids
        soon -= {entry.segment_id for inputs in postponed for entry in inputs}  # A first build does not wait for them.
        if merging:
            soon &= {entry.segment_id for entry in manifest.segments if self._may_await_merge(collection, entry)}
            waits |= bool(soon)
        replaced |= soon
        return MergePlan(replaced, without_segments(free, replaced), waits)

    def find_burst(self, collection: Collection, manifest: Manifest) -> Set[int]:
        """Return the segments of the shard's burst, if it has one: see `policy`."""
        waiting = self._builds.count_waiting_rows(collection, manifest.segments)
        if not waiting or not self._tasks.compacts(collection):
            return set()
        policy = _for_idle_shard(self.policy(collection))
        return find_burst(manifest, policy, waiting, len(collection.vchannels))

    def _plan_merge(self, collection: Collection, vchannel: str, inputs: tuple[SegmentEntry, ...]) -> Merge:
        """Return an automatic merge. A rewrite of one segment divides it if memory is short."""
        default_bytes = self._limits.segment_bytes_max
        merge = Merge(vchannel, inputs, bytes_allowed(inputs[0], default_bytes), clustered_by=inputs[0].clustered_by)
        limit_bytes = self._tasks.merge_limit_bytes(collection.collection_id)
        return merge._replace(fitting_bytes=limit_bytes) if len(inputs) == 1 and limit_bytes < default_bytes else merge

    def _may_grow(self, collection: Collection, inputs: Sequence[SegmentEntry], policy: CompactionPolicy) -> bool:
        """Return whether a merge has room for more flushes, and its newest input suggests that they will come."""
        return may_grow_while_queued(inputs, policy) and any(self._may_await_merge(collection, one) for one in inputs)

    def _may_await_merge(self, collection: Collection, entry: SegmentEntry) -> bool:
        """Return whether the segment is younger than its longest build, which waiting for a merge may save."""
        age_s = (self._runtime.clock.now_ms() - physical_ms(entry.timestamp_max)) / 1000
        return abs(age_s) < max(build_s(entry, field) for field in collection.schema.fields)

    def erasure_policy(self, collection: Collection) -> ErasurePolicy:
        return ErasurePolicy(
            collection,
            self._tasks.retained_from_ms(collection),
            self._limits.erasure_deadline_s,
            self._tasks.purge_ttl(collection),
        )

    def _plan_erasure(
        self, collection: Collection, manifest: Manifest, policy: CompactionPolicy
    ) -> list[tuple[SegmentEntry, ...]]:
        """Return the rewrites that erasure needs now, even if compaction is off, except those that a backfill does."""
        erasure = self.erasure_policy(collection)
        due = (entry for entry in manifest.segments if erasure.due_in_s(entry) <= 0)
        return [(entry,) for entry in due if not any(map(entry.lacks_output, policy.output_ids))]

    def split(self, collection: Collection, vchannel: str, refusal: BuildRefusal) -> None:
        """Divide a segment into parts whose builds fit."""
        entry = refusal.entry
        bytes_max = bytes_allowed(entry, self._limits.segment_bytes_max)
        merge = Merge(vchannel, (entry,), bytes_max, clustered_by=entry.clustered_by)
        self._start(collection, self._divide_further(collection.collection_id, merge, refusal))

    def _divide_further(self, collection_id: int, merge: Merge, refusal: BuildRefusal) -> Merge:
        """Return the rewrite of one segment with outputs small enough for the refused build, and limit other merges."""
        shortage = read_shortage(refusal.error)
        fitting_bytes = scale_to_room(merge.output_bytes, shortage)
        self._tasks.limit_merges(collection_id, fitting_bytes)
        merge = merge._replace(fitting_bytes=fitting_bytes, skips_unchanged=False)
        if shortage is None:  # Nothing tells when the parts may merge, so they stay apart until a client compacts.
            return merge._replace(bytes_max=min(merge.bytes_max, fitting_bytes))
        earlier = merge.refused_build or inherit_refusal(merge.inputs)
        refused_build = record_refusal(refusal.index_id, refusal.entry.size_bytes, shortage.needed_bytes, earlier)
        return merge._replace(refused_build=refused_build)

    def rewrite_for_backfill(self, collection: Collection, vchannel: str, entry: SegmentEntry) -> None:
        """Rewrite a segment with the function outputs that it lacks, in several parts if they make it too large."""
        merge = self._plan_merge(collection, vchannel, (entry,))
        merge = merge._replace(divides=True, added_bytes=backfill_bytes((entry,), collection.schema))
        self._start(collection, merge, is_backfill=True)

    def join(self, collection: Collection, vchannel: str, inputs: tuple[SegmentEntry, ...], long: LongMerge) -> None:
        """Start a join. Its outcome goes to `long` alone, since nothing depends on it."""
        bytes_max = max(len(inputs) * self._limits.segment_bytes_max, sum(entry.size_bytes for entry in inputs))
        merge = Merge(vchannel, inputs, bytes_max)
        task = BackgroundTask(TaskKind.MERGE, vchannel, merge.segment_ids, is_join=True)
        self._tasks.start(collection.collection_id, task, self._join(task, collection.collection_id, merge, long))

    def _running_inputs(self, collection_id: int) -> list[frozenset[int]]:
        """Return the inputs of each merge. A join does not count: no other merge is planned with its output."""
        return [task.segment_ids for task in self._tasks.of(collection_id, TaskKind.MERGE) if not task.is_join]

    def _start(self, collection: Collection, merge: Merge, *, is_backfill: bool = False) -> None:
        task = BackgroundTask(TaskKind.MERGE, merge.vchannel, merge.segment_ids, is_backfill=is_backfill)
        steps = self._merge(task, collection.collection_id, merge)
        self._tasks.start(collection.collection_id, task, steps)

    async def _merge(self, task: BackgroundTask, collection_id: int, merge: Merge) -> None:
        output_bytes = min(merge.bytes_max, sum(entry.size_bytes for entry in merge.inputs))
        try:
            if len(merge.inputs) > 1 and output_bytes > self._limits.segment_bytes_max:
                outputs = await self._run_watched(task, collection_id, merge, LongMerge())
            else:
                outputs = await self._run(task, collection_id, merge, None)
        except MergeStoppedError:
            outputs = ()
        except ElanusError as error:
            self.manual.failed(merge, error)
            if isinstance(error, TooLargeError) and not merge.compaction_id:
                may_shrink = merge.output_count(merge.inputs) < PARTS_MAX
                task.retry_s = RETRY_S if may_shrink else NO_MEMORY_RETRY_S
                smaller_bytes = scale_to_room(merge.output_bytes, read_shortage(error))
                self._tasks.limit_merges(collection_id, smaller_bytes if may_shrink else merge.output_bytes + 1)
            raise
        self.manual.completed(merge, outputs)

    async def _join(self, task: BackgroundTask, collection_id: int, merge: Merge, long: LongMerge) -> None:
        try:
            with isolate_errors(self._runtime.tasks, f"join on {merge.vchannel}"):
                if not await self._run_watched(task, collection_id, merge, long):
                    raise MergeStoppedError("its segments have changed")
        except ElanusError as error:
            long.end(error)
            if error.action is Action.FENCED:
                raise
        else:
            long.end(None)

    async def _run_watched(
        self, task: BackgroundTask, collection_id: int, merge: Merge, long: LongMerge
    ) -> tuple[SegmentEntry, ...]:
        """Run a long merge. Raises MergeStoppedError if it meets an obstacle."""

        async def watch() -> None:
            while not long.stop_reason:
                await self._runtime.clock.sleep(WATCH_S)
                long.look_for_obstacle()

        long.obstacles.insert(0, partial(self._explain_obsolete, collection_id, merge))
        watching = self._runtime.tasks.spawn(watch(), name="watch long merge")
        self.long_count += 1
        try:
            return await self._run(task, collection_id, merge, long)
        finally:
            self.long_count -= 1
            watching.cancel()

    def _explain_obsolete(self, collection_id: int, merge: Merge) -> str:
        """Return why nobody needs the merge any more, or an empty string."""
        if self._tasks.collection(collection_id) is None:
            return "the collection was dropped"
        if self.manual.is_cancelled(merge):
            return "the compaction was cancelled"
        state = self._tasks.shards.get(merge.vchannel)
        if state is not None and merge.segment_ids.isdisjoint(entry.segment_id for entry in state.manifest.segments):
            return "its segments were dropped"
        return ""

    async def _run(
        self, task: BackgroundTask, collection_id: int, merge: Merge, long: LongMerge | None
    ) -> tuple[SegmentEntry, ...]:
        """Merge, index and commit. Return the segments that now hold the rows, or none if nothing was committed."""

        async def begin(node: Data, token: str) -> _MergeResult | None:
            task.is_running = True
            collection, manifest = await self._tasks.newest(collection_id, merge.vchannel) or (None, None)
            if collection is None or manifest is None:
                return None
            left = merge.left(manifest)
            if not left or self.manual.is_cancelled(merge) or (task.is_join and len(left) < len(merge.inputs)):
                return None
            return await self._merge_at(node, token, collection, manifest, merge._replace(inputs=left), long)

        merged = await self._find_unchanged(collection_id, merge)
        try:
            merged = merged or await self._tasks.slots.run(merge.vchannel, merge_s(merge.inputs), begin, long=long)
        except TooLargeError as error:
            if not (merge.compaction_id and merge.is_divisible):  # An automatic merge is planned again.
                raise
            smaller_bytes = scale_to_room(merge.output_bytes, read_shortage(error))
            return await self._run(task, collection_id, merge._replace(fitting_bytes=smaller_bytes), None)
        if merged is None:
            return ()
        if merged.is_unchanged:
            return await self._leave_alone(merge, merged.inputs)
        if long is not None:
            merged = await self._index_in_turn(collection_id, merge, merged, long)
        else:
            merged, refusal = await self._index_outputs(collection_id, merge, merged)
            rewrite = merge._replace(inputs=merged.inputs, successors=())
            if refusal is not None and rewrite.is_divisible:
                self._abandon(merge, merged.outputs)
                segment_id, reason = merged.inputs[0].segment_id, "its index does not fit in memory"
                self._events.warning("segment.divided", shard=merge.vchannel, segment=segment_id, reason=reason)
                return await self._run(task, collection_id, self._divide_further(collection_id, rewrite, refusal), None)
        # Keep other merges off the outputs until their inputs have been recorded.
        task.segment_ids |= {entry.segment_id for entry in merged.outputs}
        return await self._replace(merge, merged)

    async def _find_unchanged(self, collection_id: int, merge: Merge) -> _MergeResult | None:
        """Return the result of a merge for which the manifest alone shows that it would change nothing."""
        newest = await self._tasks.newest(collection_id, merge.vchannel) if merge.skips_unchanged else None
        if newest is None:
            return None
        collection, manifest = newest
        left = merge.left(manifest)
        if not left or any(unapplied_deletes(entry, manifest) for entry in left):
            return None
        if not self._needs_only_deletes(collection, merge._replace(inputs=left)):
            return None
        return _MergeResult(left, left, purge_before=0, expired_ms=0)

    def _needs_only_deletes(self, collection: Collection, merge: Merge) -> bool:
        """Return whether a merge may leave its inputs alone, unless a delete file hits them."""
        if not (merge.skips_unchanged and merge.keeps_layout):
            return False
        erasure = self.erasure_policy(collection)
        return all(is_up_to_date(entry, erasure, self._runtime.thresholds) for entry in merge.inputs)

    async def _leave_alone(self, merge: Merge, inputs: tuple[SegmentEntry, ...]) -> tuple[SegmentEntry, ...]:
        """Give the inputs the size limit that outputs would have got, and return them."""
        bytes_max = self._size_limit(merge, inputs[0])
        if any(entry.bytes_max != bytes_max for entry in inputs):
            edit = limit_segments({entry.segment_id for entry in inputs}, bytes_max)
            await self._tasks.commit(ShardEdit(merge.vchannel, edit))
        return inputs

    def _size_limit(self, merge: Merge, output: SegmentEntry) -> int:
        """Return `SegmentEntry.bytes_max`. One above the default only keeps a later `compact` from splitting it."""
        default_bytes = self._limits.segment_bytes_max
        if merge.bytes_max < default_bytes:
            return merge.bytes_max
        requested_bytes = max(merge.bytes_max, *(entry.bytes_max for entry in merge.inputs))
        return requested_bytes if min(requested_bytes, output.size_bytes) > default_bytes else 0

    async def _merge_at(
        self, node: Data, token: str, collection: Collection, manifest: Manifest, merge: Merge, long: LongMerge | None
    ) -> _MergeResult:
        erasure = self.erasure_policy(collection)
        if due_through := max(map(erasure.due_through, merge.inputs)):
            await self._tasks.leases.end_before(collection, due_through)
        purge_ms = self._tasks.purge_ms(collection)
        ttl = self._tasks.purge_ttl(collection)
        ids = await self._ids.allocate(merge.output_count(merge.inputs))
        is_join = long is not None and long.is_join
        task = CompactTask(
            collection_id=collection.collection_id,
            manifest=manifest,
            inputs=tuple(entry.segment_id for entry in merge.inputs),
            output_ids=tuple(range(ids.first, ids.end)),
            schema=collection.schema,
            # A reader that starts meanwhile on an idle shard takes the timestamp of its last write.
            purge_before=min(self._tasks.purge_before(collection), manifest.timestamp_max),
            expire_before=expire_before(ttl_ms(ttl), purge_ms),
            expiry=expiry_of_rows(ttl, collection.schema, purge_ms),
            token=token,
            clustered_by=merge.clustered_by,
            cells=merge.cells,
            format_max=ROW_ADDRESSED_FORMAT,
            only_for_deletes=self._needs_only_deletes(collection, merge),
            is_long=long is not None,
            is_join=is_join,
        )
        outputs = await node.compact(task)
        if is_join or any(entry.is_joined for entry in merge.inputs):
            outputs = tuple(
                msgspec.structs.replace(entry, is_joined=entry.size_bytes > self._limits.segment_bytes_max)
                for entry in outputs
            )
        return _MergeResult(merge.inputs, outputs, task.purge_before, purge_ms)

    async def _list_needed_indexes(
        self, collection_id: int, merge: Merge, merged: _MergeResult
    ) -> list[tuple[Collection, MissingIndex]]:
        """Return the indexes that a merge's outputs need before they are committed.

        Skips outputs that will soon merge again (unless the inputs were indexed) or that the next clustering pass will
        replace.
        """
        collection, manifest = await self._tasks.newest(collection_id, merge.vchannel) or (None, None)
        if collection is None or manifest is None or self.manual.is_cancelled(merge):
            return []
        passing = self.manual.replaced_in_next_pass(merge, merged.outputs, manifest)
        needed = self._builds.missing_indexes(
            collection, [entry for entry in merged.outputs if entry.segment_id not in passing]
        )
        if not any(map(list_requested_indexes, merged.inputs)):
            waiting = await self._builds.delayed_builds(collection, merge.vchannel, needed)
            needed = [one for one in needed if one not in waiting]
        return [(collection, one) for one in needed]

    async def _build(
        self, collection: Collection, merge: Merge, merged: _MergeResult, missing: MissingIndex, long: LongMerge | None
    ) -> IndexFile | None:
        made, definition = missing

        def find(manifest: Manifest) -> SegmentEntry | None:
            return made if all(manifest.segment(entry.segment_id) for entry in merged.inputs) else None

        return await self._builds.build(collection, merge.vchannel, made, definition, find, merged.inputs, long)

    async def _index_outputs(
        self, collection_id: int, merge: Merge, merged: _MergeResult
    ) -> tuple[_MergeResult, BuildRefusal | None]:
        """Index an ordinary merge's outputs. Also return the refusal of a requested index that did not fit in memory.

        Failed builds are retried once the segments are in the manifest.
        """
        refusal = None

        async def build(collection: Collection, missing: MissingIndex) -> IndexFile | None:
            nonlocal refusal
            try:
                return await self._build(collection, merge, merged, missing, None)
            except ElanusError as error:
                made, definition = missing
                if isinstance(error, TooLargeError) and not is_default_index(definition.index_id):
                    refusal = BuildRefusal(made, definition.index_id, error)
                self._events.warning("background.task_failed", shard=merge.vchannel, error=error.message)
                return None

        needed = await self._list_needed_indexes(collection_id, merge, merged)
        files = await asyncio.gather(*(build(*one) for one in needed))
        for (_, (made, _)), file in zip(needed, files, strict=True):
            if file is not None:
                merged = merged.with_index(made.segment_id, file)
        return merged, refusal

    async def _index_in_turn(
        self, collection_id: int, merge: Merge, merged: _MergeResult, long: LongMerge
    ) -> _MergeResult:
        """Index a long merge's outputs. On any error, such as an obstacle at the end, its files are abandoned.

        Raises IndexBuildError if an index that an input has cannot be built, or any index of a join.
        """
        long.is_indexing = True
        kept_ids = {index.index_id for entry in merged.inputs for index in entry.indexes}
        try:
            # Asked again after each build, since a file may or may not serve a second index.
            while needed := await self._list_needed_indexes(collection_id, merge, merged):
                collection, (made, definition) = needed[0]
                file = await self._build(collection, merge, merged, (made, definition), long)
                failure = self._builds.build_failure(made.segment_id, definition.index_id)
                if file is not None:
                    merged = merged.with_index(made.segment_id, file)
                elif not failure:
                    long.check()
                    raise UnavailableError("the segments or the indexes have changed during the merge")
                elif long.is_join or definition.index_id in kept_ids:
                    raise IndexBuildError(failure)
            long.check()
        except ElanusError:
            self._abandon(merge, merged.outputs)
            raise
        return merged

    def _abandon(self, merge: Merge, outputs: Iterable[SegmentEntry]) -> None:
        files = [file for entry in outputs for file in (entry.scalars, *(index.file for index in entry.indexes))]
        self._tasks.slots.abandon_files(merge.vchannel, files)

    async def _replace(self, merge: Merge, merged: _MergeResult) -> tuple[SegmentEntry, ...]:
        """Commit a merge and return the new segments, or none if the inputs are gone or it was cancelled."""
        # A client's compaction starts afresh.
        refused_build = merge.refused_build or (None if merge.compaction_id else inherit_refusal(merged.inputs))
        outputs = tuple(
            msgspec.structs.replace(entry, bytes_max=self._size_limit(merge, entry), refused_build=refused_build)
            for entry in merged.outputs
        )
        edit = ShardEdit(
            merge.vchannel, replace_segments(merged.inputs, outputs, merged.purge_before, merged.expired_ms)
        )
        if self.manual.is_cancelled(merge) or isinstance(await self._tasks.commit(edit), EditRefusal):
            self._abandon(merge, outputs)
            return ()
        self._events.info("segments.compacted", shard=merge.vchannel, inputs=len(merged.inputs), outputs=len(outputs))
        return outputs

    async def plan_manual(
        self, collection: Collection, compaction_id: int, request: CompactRequest, key: FieldSchema | None
    ) -> int:
        """Plan a manual compaction, or a clustering compaction by `key`. Return the number of merges."""
        await self._tasks.room.refresh()
        states = [await self._tasks.shards.read(vchannel) for vchannel in collection.vchannels]
        manifests = [state.manifest for state in states if state is not None]
        bytes_max = self._target_bytes(collection, manifests, request.target_bytes)
        largest = max(bytes_max, self._limits.segment_bytes_max)
        merges: list[Merge] = []
        for manifest in manifests:
            cells = None
            if key is not None:
                order = await self._runtime.compute.run_background(order_by, key, manifest, largest, compaction_id)
                plans, cells = plan_pass(manifest, order, largest), order.cells
            elif request.deletes_only:
                plans = [(entry,) for entry in manifest.segments if has_new_deletes(entry, manifest)]
            else:
                merging = self._running_inputs(collection.collection_id)
                fitting_bytes = estimate_fitting_bytes(collection, manifest.segments, self._tasks.room.latest, largest)
                plans = plan_rewrites(manifest, largest if request.target_bytes else fitting_bytes, merging)
            clustered_by = 0 if key is None else key.field_id
            like = Merge(manifest.vchannel, (), bytes_max, compaction_id, clustered_by, divides=True, cells=cells)
            for inputs in plans:
                merge = like._replace(inputs=inputs)
                if key is None:
                    merge = merge._replace(clustered_by=inputs[0].clustered_by, skips_unchanged=True)
                if key is None and not request.target_bytes:  # It does not undo an earlier, larger target.
                    merge = merge._replace(bytes_max=max(bytes_max, inputs[0].bytes_max))
                merges.append(merge)
        size = sum(entry.size_bytes for merge in merges for entry in merge.inputs)
        if bytes_max < self._limits.segment_bytes_max and size // bytes_max > OUTPUT_SEGMENTS_MAX:
            least = -(-size // OUTPUT_SEGMENTS_MAX) // MIB + 1
            raise BadParameterError(
                f"target_size makes more than {OUTPUT_SEGMENTS_MAX} segments; take at least {least} MB"
            )
        if merges:
            self.manual.add(collection.collection_id, compaction_id, merges, clusters=key is not None)
        return len(merges)

    def _target_bytes(self, collection: Collection, manifests: Sequence[Manifest], requested_bytes: int) -> int:
        """Return the segment size of a manual compaction: the requested one, as far as the nodes' memory allows."""
        default_bytes = self._limits.segment_bytes_max
        if requested_bytes <= default_bytes:
            return requested_bytes or default_bytes
        entries = [entry for manifest in manifests for entry in manifest.segments]
        largest_bytes = largest_segment_bytes(collection, entries, self._tasks.slots.peers, self._tasks.room.latest)
        possible_bytes = max(default_bytes, largest_bytes)
        if requested_bytes > possible_bytes:
            self._events.warning(
                "compaction.target_size_lowered",
                collection=collection.collection_id,
                requested_mb=requested_bytes // MIB,
                lowered_mb=possible_bytes // MIB,
                note="a data node could not index a larger segment, or a query node hold it",
            )
        return min(requested_bytes, possible_bytes)

    def state(self, collection: Collection) -> CompactionState:
        """Return the collection's running and recent merges."""
        executing = len(self._running_inputs(collection.collection_id))
        goes_on = executing or self.manual.is_waiting(collection.collection_id)
        merges = self.manual.ended(collection.vchannels)
        status = CompactionStatus.EXECUTING if goes_on else CompactionStatus.COMPLETED
        return CompactionState(status, executing, len(merges), merges=merges)


def _for_idle_shard(policy: CompactionPolicy) -> CompactionPolicy:
    """Return the policy by which the last few segments are merged."""
    return msgspec.structs.replace(policy, merge_count_min=2, expects_flushes=False)
