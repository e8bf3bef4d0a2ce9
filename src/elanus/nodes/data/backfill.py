"""Computes the outputs of a function for rows that were written before it was added.

Every compaction leaves its outputs complete, apart from the rows that a model refuses. Embeddings are slow and cost
money, so `stage_outputs` computes them beforehand in bounded tasks, and the compaction takes them from those files.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import msgspec
import numpy as np

from elanus.base.runtime.interfaces import Runtime
from elanus.functions.contract import FieldFunction
from elanus.functions.schema_functions import SchemaFunctions, backfilled, calls_model
from elanus.model.columns import Batch, Column, Mask, Rows, put_rows, take_across, to_arrow
from elanus.model.schema import CollectionSchema
from elanus.model.segment import SegmentEntry, SkippedRows, StagedOutputs
from elanus.model.timestamp import TIMESTAMP_MAX
from elanus.nodes.protocols.contracts import StageOutputsTask
from elanus.objects import paths
from elanus.objects.checksums import map_verified, write_file
from elanus.objects.store import ObjectStore
from elanus.segment.deletes import Timestamps
from elanus.segment.formats.files import SegmentData, encode_vectors, open_vectors
from elanus.segment.sealed import SealedSegment

SKIPPED_KEYS_MAX: Final = 5
SKIPPED_KEY_LENGTH_MAX: Final = 64
_STALE: Final = -3
_FINAL: Final = -2
_UNTRIED: Final = -1


async def stage_outputs(
    runtime: Runtime, objects: ObjectStore, function: FieldFunction, segment: SealedSegment, task: StageOutputsTask
) -> StagedOutputs:
    """Compute and store the outputs of the task's rows, except those that have one or are deleted."""
    start = segment.entry.staged_rows(task.field_id)
    rows = np.arange(start, start + task.row_count)

    def read() -> tuple[Column, dict[int, Column], Rows]:
        stored, marks = segment.column(task.field_id).take(rows), segment.deleted_at
        inputs = {field_id: segment.column(field_id).take(rows) for field_id in function.input_ids}
        return stored, inputs, np.flatnonzero(_nulls(stored) & _is_live(None if marks is None else marks[rows]))

    column, inputs, missing = await runtime.compute.run_background(read)
    column = put_rows(column, missing, await backfilled(function, inputs, missing))
    manifest = task.manifest
    key = paths.staged_outputs(manifest.collection_id, manifest.vchannel, task.segment_id, task.field_id, task.token)
    return StagedOutputs(task.row_count, await write_file(runtime, objects, key, list(encode_vectors(column))))


class _Backfill(NamedTuple):
    """One function's backfill. Per input row, `sources` has `_FINAL`, `_UNTRIED`, `_STALE` or a row of `staged`."""

    function: FieldFunction
    sources: Rows
    staged: Sequence[Column]


class OutputFiller:
    """Fills in the function outputs that the inputs of one compaction lack."""

    def __init__(self, runtime: Runtime, backfills: Sequence[_Backfill]) -> None:
        self._runtime = runtime
        self._backfills = backfills

    @classmethod
    async def open(
        cls, runtime: Runtime, objects: ObjectStore, functions: SchemaFunctions, inputs: Sequence[SegmentEntry]
    ) -> OutputFiller:
        """Map the staged outputs of `inputs`, which must be in the order in which they are merged."""
        backfills = []
        for function in functions.all:
            (field_id,) = function.output_ids
            if any(entry.lacks_output(field_id) for entry in inputs):
                files = [one.file for entry in inputs for one in entry.staged.get(field_id, ())]
                staged = [open_vectors(await map_verified(runtime, objects, file), file.key) for file in files]
                backfills.append(_Backfill(function, _sources(inputs, field_id), staged))
        return cls(runtime, backfills)

    async def filled(self, data: SegmentData, input_rows: Rows) -> SegmentData:
        """Return the rows with their outputs. `input_rows` are their positions in the concatenated inputs."""
        columns, run = dict(data.batch.columns), self._runtime.compute.run_background
        for function, all_sources, staged in self._backfills:
            (field_id,) = function.output_ids
            column, sources = await run(_materialize, columns[field_id]), all_sources[input_rows]
            nulls = _nulls(column)
            if staged:
                rows = np.flatnonzero(nulls & (sources >= 0))
                column = await run(put_rows, column, rows, await run(take_across, staged, sources[rows]))
            is_worth_it = _is_live(data.deleted_at) if calls_model(function) else True
            is_missing = nulls & (sources == _UNTRIED) & is_worth_it
            rows = np.flatnonzero(is_missing | (sources == _STALE))
            if len(rows):
                column = await run(put_rows, column, rows, await backfilled(function, columns, rows))
            columns[field_id] = column
        return replace(data, batch=Batch(data.batch.row_count, columns))


def _materialize(column: Column) -> Column:
    """Return an ordinary column: a virtual one would not be written, and a gathered one is copied by each use."""
    return Column(column.values, column.valid)


def _sources(inputs: Sequence[SegmentEntry], field_id: int) -> Rows:
    parts, offset = [], 0
    for entry in inputs:
        sources = np.full(entry.row_count, _UNTRIED if entry.lacks_output(field_id) else _FINAL, np.int64)
        if entry.has_stale_terms(field_id):
            sources[:] = _STALE
        count = entry.staged_rows(field_id)
        sources[:count] = np.arange(offset, offset + count)
        parts.append(sources)
        offset += count
    return np.concatenate(parts)


def marked_filled(entry: SegmentEntry, data: SegmentData, schema: CollectionSchema) -> SegmentEntry:
    """Return the entry of a compaction's output, in which every null of a function's output is final."""
    skipped: Mapping[int, Rows] = {
        field_id: np.flatnonzero(_nulls(data.batch.columns[field_id]) & _is_live(data.deleted_at))
        for field_id in entry.unfilled
    }
    keys = data.batch.columns[schema.primary.field_id]

    def shown(rows: Rows) -> tuple[str, ...]:
        first = to_arrow(keys.take(rows[:SKIPPED_KEYS_MAX])).to_pylist()
        return tuple(str(key)[:SKIPPED_KEY_LENGTH_MAX] for key in first)

    found = {field_id: SkippedRows(len(rows), shown(rows)) for field_id, rows in skipped.items() if len(rows)}
    return msgspec.structs.replace(entry, unfilled=(), skipped=found)


def _nulls(column: Column) -> Mask:
    return np.zeros(len(column), np.bool_) if column.valid is None else ~column.valid


def _is_live(deleted_at: Timestamps | None) -> Mask | bool:
    return True if deleted_at is None else np.asarray(deleted_at == np.uint64(TIMESTAMP_MAX))
