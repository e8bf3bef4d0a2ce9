"""Plans, runs and commits the resolution of a shard's delete files into deletion vectors (Milvus's L0 compaction).

One commit gives the segments their new vectors, advances their `deletes_through`, and drops the delete files that no
segment or running import needs any more. The inputs of a merge are left out, so the files stay until its outputs have
resolved them too. No merge starts in a shard while its deletes are being resolved.

Resolving reads the keys of every segment that the deletes may hit. So a few deletes in a large shard wait for more.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from elanus.meta.manifests import Edit, EditRefusal, ShardEdit
from elanus.meta.records import Collection
from elanus.model.channel import Position
from elanus.model.segment import DeleteFile, DeletionVector, Manifest, SegmentEntry
from elanus.model.timestamp import physical_ms
from elanus.nodes.coordinator.jobs.background_tasks import BackgroundTask, BackgroundTasks, TaskKind
from elanus.nodes.coordinator.jobs.compaction.policy import DELETE_FILES_MAX, with_segments, without_segments
from elanus.nodes.protocols.contracts import Data, ResolveDeletesTask
from elanus.nodes.task_cost import SHORT_S_MAX, resolve_s

DELETES_MAX: Final = 1_000_000
"""Deletes per task, unless one file has more. Bounds a data node's memory."""
SEGMENTS_MAX: Final = 256
"""Segments per task."""
DELAY_RATIO: Final = 10
"""Deletes wait this many times the estimated duration of their resolution, which bounds its share of a core."""
PROMPT_SHARE: Final = 0.01
"""Deletes that number this share of the rows do not wait."""


class Resolution(NamedTuple):
    """Consecutive delete files, and segments that lack some of them but none before them."""

    files: tuple[DeleteFile, ...]
    segments: tuple[SegmentEntry, ...]

    @property
    def due_ms(self) -> float:
        """The Unix time from which the resolution is worth its cost."""
        row_count = sum(entry.row_count for entry in self.segments)
        delete_count = sum(file.row_count for file in self.files)
        if len(self.files) >= DELETE_FILES_MAX or delete_count >= PROMPT_SHARE * row_count:
            return 0
        return physical_ms(self.files[0].timestamp_max) + 1000 * DELAY_RATIO * resolve_s(self.segments)


def plan_resolution(manifest: Manifest) -> Resolution | None:
    """Return the oldest deletes that a segment has not resolved, or None if there are none."""
    oldest = min((entry.deletes_through for entry in manifest.segments), default=manifest.flushed_through)
    files: list[DeleteFile] = []
    count = 0
    for file in (file for file in manifest.deletes if file.through > oldest):
        count += file.row_count
        if files and count > DELETES_MAX:
            break
        files.append(file)
    if not files:
        return None
    behind = (entry for entry in manifest.segments if entry.deletes_through < files[-1].through)
    return Resolution(tuple(files), tuple(sorted(behind, key=lambda entry: entry.deletes_through)[:SEGMENTS_MAX]))


def add_deletion_vectors(
    inputs: Sequence[SegmentEntry], through: Position, vectors: Mapping[int, tuple[DeletionVector, ...]]
) -> Edit:
    """Return the edit that commits a resolution. `vectors` replace those of the segments that lost rows."""
    read = {entry.segment_id: (entry.deletes_through, entry.deletion_vectors) for entry in inputs}

    def resolved(entry: SegmentEntry) -> SegmentEntry:
        own = vectors.get(entry.segment_id, entry.deletion_vectors)
        return msgspec.structs.replace(entry, deletes_through=through, deletion_vectors=own)

    def edit(manifest: Manifest) -> Manifest | EditRefusal:
        found = {entry.segment_id: (entry.deletes_through, entry.deletion_vectors) for entry in manifest.segments}
        if any(found.get(segment_id) != deletes for segment_id, deletes in read.items()):
            return EditRefusal("a segment is gone, or has resolved other deletes meanwhile")
        return with_segments(manifest, [resolved(one) if one.segment_id in read else one for one in manifest.segments])

    return edit


class DeleteResolver:
    """Runs at most one resolution per shard."""

    def __init__(self, tasks: BackgroundTasks) -> None:
        self._tasks = tasks

    def is_resolving(self, collection_id: int, vchannel: str) -> bool:
        """Return whether the shard has a planned or running resolution."""
        return any(task.vchannel == vchannel for task in self._tasks.of(collection_id, TaskKind.RESOLVE))

    def start_due(self, collection: Collection, manifest: Manifest) -> float:
        """Start a resolution if one is due. Return the seconds until a delayed one is, or infinity."""
        merges = self._tasks.of(collection.collection_id, TaskKind.MERGE)
        plan = plan_resolution(without_segments(manifest, {one for task in merges for one in task.segment_ids}))
        if plan is None:
            return math.inf
        if (wait_ms := plan.due_ms - self._tasks.context.runtime.clock.now_ms()) > 0:
            return wait_ms / 1000
        task = BackgroundTask(TaskKind.RESOLVE, manifest.vchannel, frozenset(one.segment_id for one in plan.segments))
        self._tasks.start(collection.collection_id, task, self._resolve(task, collection, plan))
        return math.inf

    async def _resolve(self, task: BackgroundTask, collection: Collection, plan: Resolution) -> None:
        async def begin(node: Data, token: str) -> dict[int, tuple[DeletionVector, ...]] | None:
            task.is_running = True
            # The files of an outdated plan may have been collected.
            newest = await self._tasks.newest(collection.collection_id, task.vchannel)
            if newest is None or isinstance(add_deletion_vectors(plan.segments, through, {})(newest[1]), EditRefusal):
                return None
            return await node.resolve_deletes(
                ResolveDeletesTask(
                    collection_id=collection.collection_id,
                    vchannel=task.vchannel,
                    primary_id=collection.schema.primary.field_id,
                    files=plan.files,
                    segments=plan.segments,
                    token=token,
                )
            )

        through = plan.files[-1].through
        # Always a short task, since the shard's merges wait for it.
        vectors = await self._tasks.slots.run(task.vchannel, min(resolve_s(plan.segments), SHORT_S_MAX), begin)
        if vectors is None:
            return
        outcome = await self._tasks.commit(
            ShardEdit(task.vchannel, add_deletion_vectors(plan.segments, through, vectors))
        )
        if isinstance(outcome, EditRefusal):
            self._tasks.slots.abandon_files(task.vchannel, [own[-1].file for own in vectors.values()])
        else:
            events = self._tasks.context.events
            events.info("deletes.resolved", shard=task.vchannel, files=len(plan.files), segments=len(vectors))
