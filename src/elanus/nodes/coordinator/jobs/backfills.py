"""Backfills the outputs of a function that was added to a collection with rows.

A segment that lacks an output is rewritten once, and takes part in no automatic merge until then. Embeddings are first
computed by `STAGE` tasks, each of which commits a bounded number of them to the segment's entry. A collection runs one
such task at a time, so a crash loses at most one task's embeddings. Backfills run even without automatic compaction.

A failed task pauses the collection's backfill. If a retry cannot help by itself, as with a wrong API key, the backfill
is reported as failed until a retry succeeds. Altering the function retries at once.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Set
from typing import Final

import msgspec

from elanus.base.errors import ElanusError, TooLargeError, is_transient
from elanus.base.limits import MIB
from elanus.meta.manifests import EditRefusal, ShardEdit
from elanus.meta.records import Collection
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import Manifest, SegmentEntry, StagedOutputs
from elanus.model.types import FunctionType
from elanus.nodes.coordinator.jobs.background_tasks import (
    RETRY_S,
    BackfillFailure,
    BackgroundTask,
    BackgroundTasks,
    TaskKind,
)
from elanus.nodes.coordinator.jobs.compaction.merges import Merges
from elanus.nodes.coordinator.jobs.term_verification import start_verification
from elanus.nodes.protocols.contracts import Data, StageOutputsTask
from elanus.nodes.task_cost import output_row_bytes

STAGE_ROWS: Final = 4096
STAGES_MAX: Final = 64
"""A larger segment gets larger tasks, since each task opens and verifies it."""
STAGE_BYTES_MAX: Final = 32 * MIB
"""Well below the cache of finished batches, so that a task that fails halfway pays for no text twice."""
STAGE_S: Final = 60.0
"""The estimated duration of a task, by which index builds and merges go first."""
RETRY_S_MAX: Final = 10.0
FAILED_RETRY_S: Final = 60.0


def pending_rows(entries: Iterable[SegmentEntry], field_id: int) -> int:
    """Return the rows that wait for a function's output. A segment counts at least one until it is rewritten."""
    return sum(max(1, one.row_count - one.staged_rows(field_id)) for one in entries if one.lacks_output(field_id))


class Backfills:
    """Plans, runs and commits backfills."""

    def __init__(self, tasks: BackgroundTasks, merges: Merges) -> None:
        self._tasks = tasks
        self._merges = merges
        self._clock = tasks.context.runtime.clock

    def failure(self, collection: Collection) -> BackfillFailure | None:
        """Return why the collection's latest backfill task failed, unless its functions have changed since."""
        work = self._tasks.queue.states.get(collection.collection_id)
        failure = None if work is None else work.backfill_failure
        return failure if failure is not None and failure.functions == collection.schema.functions else None

    def pause_s(self, collection: Collection) -> float:
        """Return the time until a paused backfill resumes; infinite if none is paused."""
        failure = self.failure(collection)
        left_s = 0.0 if failure is None else failure.resumes_s - self._clock.monotonic_s()
        return left_s if left_s > 0 else math.inf

    def task_count(self, collection_id: int) -> int:
        """Count the collection's backfill tasks that are running or wait for a data node."""
        return sum(task.is_backfill for task in self._tasks.of(collection_id))

    def forget(self, collection_id: int) -> None:
        """End the collection's failure, and with it the pause."""
        self._tasks.queue.state(collection_id).backfill_failure = None

    def task_ended(self, collection_id: int, task: BackgroundTask, error: ElanusError | None) -> None:
        """Pause the backfill if one of its tasks failed, and end the failure if one of the same kind succeeded."""
        collection = self._tasks.collection(collection_id)
        if collection is None or isinstance(error, TooLargeError):  # `merges` makes the next attempt smaller.
            return
        earlier = self.failure(collection)
        if error is None:
            if earlier is not None and earlier.kind is task.kind:
                self.forget(collection_id)
            return
        is_lasting = not is_transient(error)
        pause_s = FAILED_RETRY_S if is_lasting else min(RETRY_S_MAX, 2 * earlier.pause_s if earlier else RETRY_S)
        resumes_s = self._clock.monotonic_s() + pause_s
        functions = collection.schema.functions
        self._tasks.queue.state(collection_id).backfill_failure = BackfillFailure(
            task.kind, error.message, is_lasting, functions, pause_s, resumes_s
        )

    async def start_due(self, collection: Collection, manifest: Manifest, replaced: Set[int]) -> set[int]:
        """Start the shard's next tasks, but none for segments that merges will replace. Return the ids to rewrite."""
        schema, rewritten = collection.schema, set[int]()
        outputs = [field.field_id for field in schema.fields if field.is_function_output]
        if any(field_id not in outputs for entry in manifest.segments for field_id in entry.staged):
            await self._tasks.commit(ShardEdit(manifest.vchannel, lambda newest: _staged_only(newest, schema)))
        if not outputs or math.isfinite(self.pause_s(collection)):
            return rewritten
        tasks = self._tasks.of(collection.collection_id)
        busy = {one for task in tasks if task.is_backfill for one in task.segment_ids} | replaced
        may_stage = all(task.kind is not TaskKind.STAGE for task in tasks)
        for entry in manifest.segments:
            if entry.segment_id in busy or not any(map(entry.lacks_output, outputs)):
                continue
            field = _unstaged_field(schema, entry)
            if field is None:
                self._merges.rewrite_for_backfill(collection, manifest.vchannel, entry)
                rewritten.add(entry.segment_id)
            elif may_stage:
                task = BackgroundTask(
                    TaskKind.STAGE, manifest.vchannel, frozenset([entry.segment_id]), is_backfill=True
                )
                self._tasks.start(collection.collection_id, task, self._stage(task, collection.collection_id))
                may_stage = False
        start_verification(self._tasks, collection, manifest, busy | rewritten)
        return rewritten

    async def _stage(self, task: BackgroundTask, collection_id: int) -> None:
        (segment_id,) = task.segment_ids

        async def begin(node: Data, token: str) -> tuple[SegmentEntry, int, StagedOutputs] | None:
            task.is_running = True
            collection, manifest = await self._tasks.newest(collection_id, task.vchannel) or (None, None)
            if collection is None or manifest is None or (entry := manifest.segment(segment_id)) is None:
                return None
            if (field := _unstaged_field(collection.schema, entry)) is None:
                return None
            rows_max = min(max(STAGE_ROWS, entry.row_count // STAGES_MAX), STAGE_BYTES_MAX // output_row_bytes(field))
            request = StageOutputsTask(
                manifest=manifest,
                segment_id=segment_id,
                field_id=field.field_id,
                row_count=min(rows_max, entry.row_count - entry.staged_rows(field.field_id)),
                schema=collection.schema,
                token=token,
            )
            return entry, field.field_id, await node.stage_outputs(request)

        if (done := await self._tasks.slots.run(task.vchannel, STAGE_S, begin)) is not None:
            outcome = await self._tasks.commit(ShardEdit(task.vchannel, lambda newest: _with_staged(newest, *done)))
            if isinstance(outcome, EditRefusal):
                self._tasks.slots.abandon_files(task.vchannel, (done[2].file,))


def _unstaged_field(schema: CollectionSchema, entry: SegmentEntry) -> FieldSchema | None:
    """Return an output of a model that the segment lacks and that is not wholly staged."""
    embeddings = (one for one in schema.functions if one.function_type == FunctionType.TEXT_EMBEDDING)
    names = {name for function in embeddings for name in function.output_field_names}
    lacking = (field for field in schema.fields if field.name in names and entry.lacks_output(field.field_id))
    return next((field for field in lacking if entry.staged_rows(field.field_id) < entry.row_count), None)


def _with_staged(
    manifest: Manifest, before: SegmentEntry, field_id: int, outputs: StagedOutputs
) -> Manifest | EditRefusal:
    """Append the outputs that a task computed for a segment in the state `before`."""
    entry = manifest.segment(before.segment_id)
    if entry is not None and outputs in entry.staged.get(field_id, ()):
        return manifest
    if entry is None or entry.staged_rows(field_id) != before.staged_rows(field_id):
        return EditRefusal(f"segment {before.segment_id} has changed")
    changed = msgspec.structs.replace(
        entry, staged=entry.staged | {field_id: (*entry.staged.get(field_id, ()), outputs)}
    )
    segments = tuple(changed if one is entry else one for one in manifest.segments)
    return msgspec.structs.replace(manifest, segments=segments)


def _staged_only(manifest: Manifest, schema: CollectionSchema) -> Manifest:
    """Remove the staged outputs of functions that were dropped."""
    outputs = {field.field_id for field in schema.fields if field.is_function_output}
    segments = tuple(
        msgspec.structs.replace(entry, staged={one: own for one, own in entry.staged.items() if one in outputs})
        for entry in manifest.segments
    )
    return msgspec.structs.replace(manifest, segments=segments)
