"""Bulk import on a data node: turns the rows of files into sealed segments that are not yet visible.

Each chunk of a file is read, validated like an insert, completed by the schema's functions, and distributed to shards
and partitions. Rows are buffered per shard and partition until the total reaches the segment size; the largest buffer
then becomes a segment. Two workers alternate, one writing its segment while the other reads and prepares the next,
which keeps the disk busy. Memory use is thus bounded by the segment size, regardless of file size.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import numpy as np

from elanus.base.errors import Action, CorruptedError, ElanusError
from elanus.base.limits import MIB
from elanus.base.lru import LruCache
from elanus.base.process.malloc_tuning import release_memory
from elanus.base.process.memory_budget import Consumer
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import gather_all
from elanus.expr.row_policies import first_denied_row
from elanus.functions.contract import Services
from elanus.functions.schema_functions import SchemaFunctions
from elanus.model.automatic_keys import highest_near_key
from elanus.model.columns import Batch, Column, concatenate
from elanus.model.errors import ImportFailedError
from elanus.model.imports import SEGMENTS_MAX, ImportedSegment, ImportSurvey, ImportTask
from elanus.model.requests import InsertRequest
from elanus.model.segment import SegmentEntry, common_fingerprints
from elanus.nodes.data.memory import TaskMemory
from elanus.objects.checksums import map_verified
from elanus.objects.import_sources import ImportSources
from elanus.objects.store import ObjectStore
from elanus.objects.transfers import TransferWindow
from elanus.rows.defaults import as_keys, complete, fixed_bytes
from elanus.rows.files import (
    ZERO_COPY_KINDS,
    CsvFormat,
    FileChunk,
    FileKind,
    listed_kind,
    read_file_chunks,
    row_count_max,
)
from elanus.rows.from_json import WrittenValueError
from elanus.rows.integer_times import TimeColumns
from elanus.rows.parquet import READERS_MAX
from elanus.rows.routing import hashed_partitions, shards_of
from elanus.rows.rules import RowRules
from elanus.rows.validate_request import validate_request_columns
from elanus.segment.deletes import never_deleted
from elanus.segment.formats.files import SegmentData
from elanus.segment.formats.storage import SegmentDestination, write_segment
from elanus.segment.merge import OrderedRows
from elanus.segment.pk_index import sort_order
from elanus.text.fields import analyzer_fingerprints

BUFFER_BYTES_MAX: Final = 512 * MIB
"""Limit on buffered rows; at most 1/`MEMORY_PARTS` of the process's memory."""
MEMORY_PARTS: Final = 12
COPIES: Final = 3.5
"""Memory per byte of segment: the segment being written, the next one's rows, their sorted copy, and sort space."""
COMPRESSION_RATIO: Final = 8
"""Assumed for the strings, JSON values and arrays of a file."""
CHUNKS_BYTES: Final = 128 * MIB
"""Memory that each reader thread needs to read and validate chunks."""
SURVEYED_GROUPS_MAX: Final = 8
ShardPartition = tuple[int, int]
"""(shard number, partition id)."""


class Importer:
    """Runs a data node's import tasks within its memory budget."""

    def __init__(
        self,
        runtime: Runtime,
        objects: ObjectStore,
        services: Services,
        memory: TaskMemory,
        threads: int,
        sources: ImportSources,
    ) -> None:
        self._runtime = runtime
        self._objects = objects
        self.sources = sources
        self._services = services
        self._memory = memory
        self._buffer_bytes = min(BUFFER_BYTES_MAX, runtime.memory.limit_bytes // MEMORY_PARTS or BUFFER_BYTES_MAX)
        # Together the readers use no more memory than the row buffer.
        self._readers = max(1, min(threads, READERS_MAX, self._buffer_bytes // CHUNKS_BYTES))
        self._surveyed: LruCache[tuple[str, ...], Mapping[str, memoryview]] = LruCache(SURVEYED_GROUPS_MAX)
        """The files that a survey has fetched, for the task that follows it."""

    async def survey(self, files: Sequence[str]) -> ImportSurvey:
        """Return the files' size and maximum row count. Raises ImportFailedError if one is missing or malformed."""
        self._surveyed.pop(tuple(files))
        mapped = await self._map(files)
        rows = await self._runtime.compute.run_io(_count_rows_max, mapped)
        self._surveyed.put(tuple(files), mapped)
        return ImportSurvey(sum(map(len, mapped.values())), rows)

    async def _map(self, files: Sequence[str]) -> Mapping[str, memoryview]:
        return dict(zip(files, await TransferWindow().map(self.sources.map, files), strict=True))

    async def import_files(self, task: ImportTask) -> tuple[ImportedSegment, ...]:
        """Import the task's files and return their segments. Raises ImportFailedError for an invalid row."""
        buffer_bytes = min(task.segment_bytes_max, self._buffer_bytes)
        files = self._surveyed.pop(task.files) or await self._map(task.files)
        decoded_bytes = await self._runtime.compute.run_io(_estimate_decoded_bytes, files, task)
        rows_bytes = COPIES * min(buffer_bytes, decoded_bytes)
        chunks_bytes = min(self._readers * CHUNKS_BYTES, COPIES * decoded_bytes)
        async with self._memory.reserve(Consumer.IMPORTS, int(rows_bytes + chunks_bytes)):
            found = await _ImportRun(self._runtime, self._objects, self._services, task).run(
                files, buffer_bytes, self._readers
            )
            await self._runtime.compute.run_io(release_memory)
            return found


def _split_groups(files: Mapping[str, memoryview]) -> list[Mapping[str, memoryview]]:
    """NumPy arrays are the columns of the same rows. Any other file has rows of its own."""
    if listed_kind(files) is FileKind.NUMPY:
        return [files]
    return [{name: content} for name, content in files.items()]


def _count_rows_max(files: Mapping[str, memoryview]) -> int:
    return sum(map(row_count_max, _split_groups(files)))


def _estimate_decoded_bytes(files: Mapping[str, memoryview], task: ImportTask) -> int:
    """Estimate the size of the rows, with the fixed-width fields that defaults and functions fill."""
    fields = list(task.schema.fields)
    if listed_kind(files) not in (FileKind.PARQUET, FileKind.ARROW):  # The size bounds the values that it holds.
        fields = [field for field in fields if field.nullable or field.default is not None or field.is_function_output]
    row_bytes = sum(map(fixed_bytes, fields))
    return _count_rows_max(files) * row_bytes + COMPRESSION_RATIO * sum(map(len, files.values()))


class _RowBuffer:
    """Buffered rows of one shard and partition."""

    def __init__(self) -> None:
        self.batches: list[Batch] = []
        self.size_bytes = 0

    def add(self, batch: Batch) -> None:
        self.batches.append(batch)
        self.size_bytes += batch.nbytes


class _ImportRun:
    """The state of one running import task."""

    def __init__(self, runtime: Runtime, objects: ObjectStore, services: Services, task: ImportTask) -> None:
        self._runtime = runtime
        self._objects = objects
        self._task = task
        self._rules = RowRules(task.schema, task.properties, services.limits)
        self._functions = SchemaFunctions(task.schema, services)
        self._analyzers = analyzer_fingerprints(task.schema)
        """Those that have made the terms of all rows so far. A file may supply a function's outputs."""
        self._waiting: defaultdict[ShardPartition, _RowBuffer] = defaultdict(_RowBuffer)
        self._filling = asyncio.Lock()
        self._has_failed = False
        self._segments: list[ImportedSegment] = []
        self._names = ""
        self._row_count = 0
        """The file group that is being read, and its rows so far."""
        self._end_id = task.end_id
        self._next_key, self._end_key = task.key_range or (task.first_id, task.end_id - SEGMENTS_MAX)
        self._highest_key = 0

    async def run(
        self, files: Mapping[str, memoryview], buffer_bytes: int, threads: int
    ) -> tuple[ImportedSegment, ...]:
        """Write all rows into segments."""
        chunks = self._read_chunks(files, threads)
        await gather_all([self._write_segments(chunks, buffer_bytes), self._write_segments(chunks, buffer_bytes)])
        return tuple(self._segments)

    def _read_chunks(self, files: Mapping[str, memoryview], threads: int) -> Iterator[FileChunk]:
        task = self._task
        is_below_prefix = bool(task.directory_columns)
        form = CsvFormat(task.options.get("sep", ","), task.options.get("nullkey", ""), may_be_blank=is_below_prefix)
        times = TimeColumns(task.schema)
        for group in _split_groups(files):
            self._names, self._row_count = ", ".join(group), 0
            values = task.directory_columns.get(next(iter(group)))
            yield from read_file_chunks(
                task.schema, group, form, threads, values, text_columns=task.text_columns, times=times
            )
        try:
            times.check()
        except WrittenValueError as error:
            raise ImportFailedError(f"{self._names}: {error.message}") from None

    async def _write_segments(self, chunks: Iterator[FileChunk], buffer_bytes: int) -> None:
        """Alternate between filling the buffer and writing a segment until no rows are left."""
        try:
            while True:
                async with self._filling:
                    if self._has_failed:
                        return
                    await self._fill(chunks, buffer_bytes)
                    if not self._waiting:
                        return
                    largest = max(sorted(self._waiting), key=lambda share: self._waiting[share].size_bytes)
                    batches = self._waiting.pop(largest).batches
                await self._seal(largest, batches)
        except BaseException:
            self._has_failed = True  # stops the other worker too
            raise

    async def _fill(self, chunks: Iterator[FileChunk], buffer_bytes: int) -> None:
        """Read until `buffer_bytes` are buffered or the input ends."""
        while sum(one.size_bytes for one in self._waiting.values()) < buffer_bytes:
            batch = await self._runtime.compute.run_background(self._next_batch, chunks)
            if batch is None:
                return
            whole = await self._functions.completed(batch)
            self._analyzers = common_fingerprints([self._analyzers, self._functions.fingerprint_outputs(batch)])
            await self._runtime.compute.run_background(self._distribute, whole)

    def _next_batch(self, chunks: Iterator[FileChunk]) -> Batch | None:
        """Return the next validated batch, or None at the end."""
        chunk = next(chunks, None)
        if chunk is None:
            return None
        schema, primary = self._task.schema, self._rules.primary
        request = InsertRequest(fields=chunk.fields, row_count=chunk.row_count)
        try:
            columns = complete(schema, validate_request_columns(self._rules, request, is_upsert=False), chunk.row_count)
        except ElanusError as error:
            if error.action is not Action.FIX_REQUEST:
                raise
            rows = f"{self._row_count} to {self._row_count + chunk.row_count - 1}"
            raise ImportFailedError(f"{self._names}, among rows {rows}: {error.message}") from error
        if primary.field_id not in columns:
            columns[primary.field_id] = self._draw_keys(chunk.row_count)
        elif self._task.key_range is not None:
            highest_key = highest_near_key(columns[primary.field_id], self._runtime.clock.now_ms())
            self._highest_key = max(self._highest_key, highest_key)
        batch, policy = Batch(chunk.row_count, columns), self._task.policy
        if policy and (row := first_denied_row(batch, policy, schema)) is not None:
            raise ImportFailedError(f"{self._names}: denied by RLS check expression at row {self._row_count + row}")
        self._row_count += chunk.row_count
        return batch

    def _draw_keys(self, count: int) -> Column:
        first = self._next_key
        self._next_key += count
        if self._next_key > self._end_key:
            raise ImportFailedError(f"{self._names}: there are more rows than the file declares")
        return as_keys(self._rules.primary, Column(np.arange(first, first + count)))

    def _distribute(self, batch: Batch) -> None:
        """Add each row to the buffer of its shard and partition."""
        task, count = self._task, len(self._task.shards)
        shards = shards_of(batch.columns[self._rules.primary.field_id], count)
        partitions = np.full(batch.row_count, task.partition_ids[0], np.int64)
        if self._rules.partition_key is not None:
            partitions = hashed_partitions(batch.columns[self._rules.partition_key.field_id], task.partition_ids)
        if count == 1 and len(task.partition_ids) == 1:
            self._waiting[0, task.partition_ids[0]].add(batch)
            return
        order = np.lexsort((partitions, shards))
        is_first = np.ones(batch.row_count, np.bool_)
        is_first[1:] = (np.diff(shards[order]) != 0) | (np.diff(partitions[order]) != 0)
        for rows in np.split(order, np.flatnonzero(is_first)[1:]):
            share = int(shards[rows[0]]), int(partitions[rows[0]])
            self._waiting[share].add(batch.take(rows))

    async def _seal(self, share: ShardPartition, batches: list[Batch]) -> None:
        """Write these rows as a segment, and empty `batches`."""
        shard = self._task.shards[share[0]]
        self._end_id -= 1
        destination = SegmentDestination(
            self._task.collection_id,
            shard.vchannel,
            self._end_id,
            share[1],
            shard.deletes_through,
            self._task.token,
            self._task.format_max,
        )
        primary = self._rules.primary.field_id
        data = await self._runtime.compute.run_background(sorted_rows, batches, primary, shard.timestamp)
        batches.clear()  # free the originals after copying
        entry = await write_segment(self._runtime, self._objects, data, self._task.schema, destination)
        entry = entry.with_fingerprints(self._analyzers)
        if listed_kind(self._task.files) in ZERO_COPY_KINDS:
            await self._check_written(entry)
        self._segments.append(ImportedSegment(shard.vchannel, entry, self._highest_key))

    async def _check_written(self, entry: SegmentEntry) -> None:
        """Raise ImportFailedError if a local input file changed after its vectors' checksums were computed."""
        try:
            for file in entry.vectors.values():
                if self._objects.local_path(file.key) is not None:
                    await map_verified(self._runtime, self._objects, file)
        except CorruptedError:
            raise ImportFailedError(f"{', '.join(self._task.files)} changed while it was imported") from None


def sorted_rows(batches: Sequence[Batch], primary_id: int, timestamp: int) -> SegmentData:
    """Return the rows sorted by primary key, all with one timestamp and none deleted."""
    order = sort_order(concatenate([batch.columns[primary_id] for batch in batches]).values)
    timestamps = np.full(len(order), timestamp, np.uint64)
    return OrderedRows([batch.columns for batch in batches], order, timestamps, never_deleted(len(order))).copied()
