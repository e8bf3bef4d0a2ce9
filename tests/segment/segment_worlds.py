"""Test segments, and a naive reference of their visibility rule."""

from __future__ import annotations

import random
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from elanus.base.runtime.offload import LoopBudget
from elanus.base.thresholds import DEFAULT_THRESHOLDS, Thresholds
from elanus.expr import Filter
from elanus.model.channel import ORIGIN, Position
from elanus.model.columns import Batch, Column
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import FileRef, SegmentEntry
from elanus.model.timestamp import TIMESTAMP_MAX
from elanus.model.types import DataType
from elanus.search.masks import MaskContext
from elanus.search.plan.drivers import Steps
from elanus.search.selection import Selection
from elanus.segment.cache.derived import DerivedCache
from elanus.segment.deletes import Deletes
from elanus.segment.formats.files import ScalarFile, SegmentData, encode_segment, open_vectors
from elanus.segment.formats.open_files import ResidentFile, VectorFile
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment

VECTOR = FieldSchema(101, "vector", DataType.FLOAT_VECTOR, type_params={"dim": "2"})
NAME = FieldSchema(102, "name", DataType.VARCHAR, nullable=True)


def schema_of(strings: bool) -> CollectionSchema:
    kind = DataType.VARCHAR if strings else DataType.INT64
    return CollectionSchema("c", (FieldSchema(100, "id", kind, is_primary=True), VECTOR, NAME))


def keys_of(numbers: list[int], strings: bool) -> Column:
    if strings:
        return Column(pa.array([f"k{n:03d}" for n in numbers], pa.large_string()))
    return Column(np.array(numbers, np.int64))


def batch_of(numbers: list[int], strings: bool) -> Batch:
    vectors = np.array([[n, 1] for n in numbers], np.float32).reshape(-1, 2)
    valid = np.array([n % 2 == 0 for n in numbers], np.bool_)
    names = pa.array([f"n{n}" if n % 2 == 0 else "" for n in numbers], pa.large_string())
    columns = {100: keys_of(numbers, strings), 101: Column(vectors), 102: Column(names, valid)}
    return Batch(len(numbers), columns)


def deletes_of(numbers: list[int], timestamp: int, partition_id: int, strings: bool) -> Deletes:
    count = len(numbers)
    stamps = np.full(count, timestamp, np.uint64)
    return Deletes(keys_of(numbers, strings), stamps, np.full(count, partition_id, np.int64))


def in_blocks_of(row_count: int) -> Thresholds:
    """Return thresholds under which every column is decoded in blocks of this many rows."""
    return Thresholds(
        whole_column_bytes_max=0, eager_file_bytes_max=0, eager_column_bytes_max=0, block_rows_max=row_count
    )


def sealed_of(
    data: SegmentData,
    schema: CollectionSchema,
    segment_id: int,
    partition_id: int,
    thresholds: Thresholds = DEFAULT_THRESHOLDS,
) -> SealedSegment:
    """Write the rows to segment files and open them again."""
    files = encode_segment(data, schema, (), thresholds)
    vectors = {
        field: ResidentFile(VectorFile(open_vectors(b"".join(one), "v"), b"")) for field, one in files.vectors.items()
    }
    file = FileRef("s", files.scalars.size, 0)
    entry = SegmentEntry(
        segment_id,
        partition_id,
        data.batch.row_count,
        0,
        ORIGIN,
        int(data.timestamps.min()),
        int(data.timestamps.max()),
        file,
    )
    return SealedSegment(
        entry, schema, ResidentFile(ScalarFile(memoryview(files.scalars), "s", None, thresholds)), vectors
    )


class ReferenceRow(NamedTuple):
    """A row as written."""

    key: int
    timestamp: int
    partition_id: int


class ReferenceDelete(NamedTuple):
    """A delete of one key."""

    key: int
    timestamp: int
    partition_id: int


class Reference:
    """All rows and deletes, and the rule."""

    def __init__(self) -> None:
        self.rows: list[ReferenceRow] = []
        self.deletes: list[ReferenceDelete] = []

    def alive(self, at: int, partition_id: int | None = None) -> list[ReferenceRow]:
        return sorted(
            row
            for row in self.rows
            if row.timestamp <= at
            and partition_id in (None, row.partition_id)
            and not any(
                one.key == row.key and one.partition_id in (0, row.partition_id) and row.timestamp < one.timestamp <= at
                for one in self.deletes
            )
        )


def position(number: int) -> Position:
    return Position(1, number, 0)


def run_steps(steps: Steps[Any]) -> tuple[Any, int]:
    """Return the result of a plan's steps, and how many there were."""
    result, count = None, 0
    while True:
        try:
            _, call = steps.send(result)
        except StopIteration as end:
            return end.value, count
        result, count = call(), count + 1


def select(
    reader: SegmentReader, filter_: Filter, visibility: Visibility | None = None, masking: MaskContext | None = None
) -> Any:
    """Return the mask of the visible rows that match, or None for all. With `masking`, it is cached."""
    context = masking or MaskContext(DerivedCache(), random.Random(0))
    selection = Selection(
        filter_, visibility or Visibility(TIMESTAMP_MAX - 1), context, bool(masking and filter_.cache_key) or None
    )
    return run_steps(selection.select(reader, LoopBudget(-1.0)))[0]
