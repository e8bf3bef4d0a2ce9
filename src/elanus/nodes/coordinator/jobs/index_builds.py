"""Plans, runs and commits index builds.

A build on a small segment waits while its partition has growing rows, with which the segment will soon merge.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from functools import partial
from typing import Final, NamedTuple

from elanus.base.errors import ElanusError, TooLargeError, check
from elanus.base.lru import LruCache
from elanus.index.errors import IndexBuildError
from elanus.index.inverted_index.text_builds import without_shared
from elanus.index.scalars.default_indexes import is_default_index
from elanus.meta.manifests import EditRefusal, ShardEdit
from elanus.meta.records import Collection
from elanus.model.index import IndexDefinition
from elanus.model.schema import FieldSchema
from elanus.model.segment import IndexFile, Manifest, SegmentEntry
from elanus.model.timestamp import physical_ms
from elanus.nodes.coordinator.jobs.background_tasks import BackgroundTask, BackgroundTasks, TaskKind
from elanus.nodes.coordinator.jobs.compaction.long_merges import LongMerge
from elanus.nodes.coordinator.jobs.compaction.policy import add_index, needs_index, plan_builds, should_delay_build
from elanus.nodes.coordinator.jobs.group_commit import GroupCommitter
from elanus.nodes.coordinator.jobs.index_backlog import IndexBacklog
from elanus.nodes.task_cost import build_cores, build_s

BUILD_FAILURES_MAX: Final = 1024
"""Build failures to remember; a forgotten build is retried."""

MissingIndex = tuple[SegmentEntry, IndexDefinition]
"""A segment and an index that it needs."""


class BuildRefusal(NamedTuple):
    """A segment and an index whose build a data node has refused with this error."""

    entry: SegmentEntry
    index_id: int
    error: TooLargeError


SplitSegment = Callable[[Collection, str, BuildRefusal], None]
"""Starts to split a shard's segment whose index fits in no data node's memory."""


class IndexBuilds:
    """Builds the indexes that segments lack, and remembers which builds failed."""

    def __init__(self, tasks: BackgroundTasks) -> None:
        self._tasks = tasks
        self._runtime = tasks.context.runtime
        self._events = tasks.context.events
        self._limits = tasks.limits
        self._commits = GroupCommitter(tasks.context, tasks.guard)
        self.backlog = IndexBacklog()
        self._failures: LruCache[tuple[int, int], str] = LruCache(BUILD_FAILURES_MAX)

    def needs_index(self, collection: Collection, entry: SegmentEntry, definition: IndexDefinition) -> bool:
        """Return whether the segment needs a file for this index and has no readable one."""
        return needs_index(entry, definition, collection.schema, self._limits.index_rows_min)

    def build_failure(self, segment_id: int, index_id: int) -> str:
        """Return why an index build failed, or an empty string. Failed builds are retried after a restart."""
        return self._failures.peek((segment_id, index_id)) or ""

    def record_backlog(self, collection: Collection, manifest: Manifest) -> None:
        """Record the rows that wait for a requested index. `manifest` may leave out the segments that need no work."""
        row_count = sum(self.count_waiting_rows(collection, manifest.segments).values())
        self.backlog.record(manifest.vchannel, row_count, self._runtime.clock.monotonic_s())

    def count_waiting_rows(self, collection: Collection, entries: Sequence[SegmentEntry]) -> dict[int, int]:
        """Return the row count of each segment that lacks a requested index, by its id."""
        missing = self.missing_indexes(collection, entries)
        return {entry.segment_id: entry.row_count for entry, index in missing if not is_default_index(index.index_id)}

    async def start_due(
        self, collection: Collection, manifest: Manifest, split: SplitSegment, burst_ids: Set[int] = frozenset()
    ) -> bool:
        """Start index builds. Return whether any is delayed because of growing rows, as none of a burst is."""
        tasks = self._tasks.of(collection.collection_id, TaskKind.BUILD)
        building = {(segment_id, task.index_id) for task in tasks for segment_id in task.segment_ids}
        lacking = self.missing_indexes(collection, manifest.segments)
        needed = [one for one in lacking if (one[0].segment_id, one[1].index_id) not in building]
        delayable = [one for one in needed if one[0].segment_id not in burst_ids]
        waiting = await self.delayed_builds(collection, manifest.vchannel, delayable)
        for entry, definition in needed:
            if (entry, definition) not in waiting:
                task = BackgroundTask(
                    TaskKind.BUILD, manifest.vchannel, frozenset((entry.segment_id,)), definition.index_id
                )
                self._tasks.start(collection.collection_id, task, self._run(task, collection, entry, definition, split))
        return bool(waiting)

    def missing_indexes(self, collection: Collection, entries: Sequence[SegmentEntry]) -> list[MissingIndex]:
        """Return the missing indexes, except those whose build has failed or that share the file of another."""
        builds = plan_builds(entries, collection.built_indexes, collection.schema, self._limits.index_rows_min)
        builds = [(entry, index) for entry, index in builds if not self.build_failure(entry.segment_id, index.index_id)]
        return without_shared(builds, collection.schema)

    async def delayed_builds(
        self, collection: Collection, vchannel: str, needed: Sequence[MissingIndex]
    ) -> list[MissingIndex]:
        """Return the builds to delay because their segments will merge with rows that are still growing."""
        young = [one for one in needed if self._may_wait(collection, *one)]
        if not young:
            return []
        try:
            growing = await self._tasks.owner_calls.growing_partitions(vchannel)
        except ElanusError:
            return []  # The channel has no owner, so it receives no writes.
        return [one for one in young if one[0].partition_id in growing]

    def _may_wait(self, collection: Collection, entry: SegmentEntry, definition: IndexDefinition) -> bool:
        age_s = (self._runtime.clock.now_ms() - physical_ms(entry.timestamp_max)) / 1000
        lasts_s = build_s(entry, _field(collection, definition))
        if is_default_index(definition.index_id):  # No user waits for it, so it need not precede the vector indexes.
            lasts_s = max(build_s(entry, field) for field in collection.schema.fields)
        limit_bytes = self._tasks.merge_limit_bytes(collection.collection_id)
        return self._tasks.compacts(collection) and should_delay_build(entry, limit_bytes, age_s, lasts_s)

    async def _run(
        self,
        task: BackgroundTask,
        planned: Collection,
        entry: SegmentEntry,
        definition: IndexDefinition,
        split: SplitSegment,
    ) -> None:
        vchannel = task.vchannel

        def find(manifest: Manifest) -> SegmentEntry | None:
            task.is_running = True
            return manifest.segment(entry.segment_id)

        try:
            file = await self.build(planned, vchannel, entry, definition, find)
        except TooLargeError as error:
            if is_default_index(definition.index_id):  # It is not worth a split.
                self._note_failure(vchannel, entry.segment_id, definition.index_id, error.message)
                return
            self._events.warning("segment.divided", shard=vchannel, segment=entry.segment_id, reason=error.message)
            split(planned, vchannel, BuildRefusal(entry, definition.index_id, error))
            return
        if file is not None:
            await self._add_index(planned.collection_id, vchannel, entry.segment_id, file)

    async def build(
        self,
        planned: Collection,
        vchannel: str,
        entry: SegmentEntry,
        definition: IndexDefinition,
        find: Callable[[Manifest], SegmentEntry | None],
        inputs: tuple[SegmentEntry, ...] = (),
        long: LongMerge | None = None,
    ) -> IndexFile | None:
        """Build an index on a data node. Return None if the build fails, or is obsolete by the time it gets a slot.

        `find` returns the segment's entry at that time. `inputs` are the segments that it is going to replace, in
        a merge that may be `long`.
        """

        async def newest() -> tuple[Collection, SegmentEntry] | None:
            collection, manifest = await self._tasks.newest(planned.collection_id, vchannel) or (None, None)
            found = None if manifest is None else find(manifest)
            if collection is None or found is None or definition not in collection.built_indexes:
                return None
            return (collection, found) if self.needs_index(collection, found, definition) else None

        field = _field(planned, definition)
        try:
            file = await self._tasks.slots.build(
                vchannel,
                build_s(entry, field),
                definition,
                newest,
                is_dropped=partial(self._tasks.is_index_dropped, planned.collection_id, definition.index_id),
                cores=build_cores(field),
                inputs=inputs,
                is_urgent=not inputs,
                size_ratio=entry.size_bytes / self._limits.segment_bytes_max,
                long=long,
            )
        except IndexBuildError as error:
            # The segment is searched without the index, and DescribeIndex reports the failure.
            self._note_failure(vchannel, entry.segment_id, definition.index_id, error.message)
            return None
        if file is not None:
            self._events.info(
                "index.written",
                shard=vchannel,
                segment=entry.segment_id,
                index_type=file.resolved_type,
                rows=entry.row_count,
                device=file.device or "cpu",
            )
        return file

    async def _add_index(self, collection_id: int, vchannel: str, segment_id: int, file: IndexFile) -> None:
        collection = self._tasks.collection(collection_id)
        definitions = () if collection is None else collection.built_indexes
        if all(known.index_id != file.index_id for known in definitions):
            self._tasks.slots.abandon_files(vchannel, (file.file,))
            return
        edit = ShardEdit(vchannel, add_index(segment_id, file, definitions))
        outcome = await self._commits.commit((edit,))
        if isinstance(outcome, EditRefusal):
            self._tasks.slots.abandon_files(vchannel, (file.file,))
        self._events.info("index.built", shard=vchannel, segment=segment_id, refused=isinstance(outcome, EditRefusal))

    def _note_failure(self, vchannel: str, segment_id: int, index_id: int, reason: str) -> None:
        self._events.warning("index.build_failed", shard=vchannel, segment=segment_id, error=reason)
        self._failures.put((segment_id, index_id), reason)


def _field(collection: Collection, definition: IndexDefinition) -> FieldSchema:
    field = collection.schema.field_by_id(definition.field_id)
    check(field is not None, f"no field {definition.field_id}")
    assert field is not None
    return field
