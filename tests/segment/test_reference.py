"""MVCC visibility of growing and sealed segments, checked against a reference at every timestamp of any history."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from elanus.model.columns import Batch, take_across
from elanus.model.timestamp import TIMESTAMP_MAX
from elanus.segment import gathered_rows
from elanus.segment.deletes import DeleteLog, concatenate_deletes, decode_deletes, encode_deletes, never_deleted
from elanus.segment.formats.files import SegmentData, SegmentFiles, encode_segment
from elanus.segment.growing import GrowingSegment
from elanus.segment.merge import OrderedRows, merged_rows, sealed_rows
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment
from tests.segment.segment_worlds import (
    VECTOR,
    Reference,
    ReferenceDelete,
    ReferenceRow,
    batch_of,
    deletes_of,
    position,
    schema_of,
    sealed_of,
)
from tests.support.seeded_random import short_lists

KEYS = short_lists(range(10), 1, 6)
KINDS = [
    *3 * [("insert", 1), ("insert", 2), ("upsert", 1), ("upsert", 2)],
    *2 * [("delete", 0), ("delete", 1), ("delete", 2)],
]
"""The last element is the partition; 0 means all."""
RECORDS = st.lists(
    st.builds(lambda kind, keys: (kind[0], keys, kind[1]), st.sampled_from(KINDS), KEYS), min_size=1, max_size=12
)


class Written:
    """One growing segment, its reference, and the deletes by position; timestamps are 10, 20, 30 …"""

    def __init__(self, records: list[Any], strings: bool) -> None:
        self.strings = strings
        self.schema = schema_of(strings)
        self.segment = GrowingSegment(1, self.schema)
        self.reference = Reference()
        self.log = DeleteLog()
        self.end = 0
        for record in records:
            self.write(*record)

    def write(self, kind: str, keys: list[int], partition_id: int) -> None:
        self.end += 10
        at = position(self.end)
        if kind != "insert":
            deletes = deletes_of(keys, self.end, partition_id, self.strings)
            self.segment.apply_deletes(deletes)
            self.log.add(at, deletes)
            self.reference.deletes += [ReferenceDelete(key, self.end, partition_id) for key in keys]
        if kind != "delete":
            partitions = np.full(len(keys), partition_id)
            self.segment.append(batch_of(keys, self.strings), partitions, self.end, at)
            self.reference.rows += [ReferenceRow(key, self.end, partition_id) for key in keys]


def seen(
    reader: SegmentReader, at: int, partition_id: int | None = None, *, of: int | None = None
) -> list[ReferenceRow]:
    """Return the rows visible at `at`; `of` is the partition of a sealed segment."""
    if reader.row_count == 0:
        return []
    chosen = None if partition_id is None else (partition_id,)
    mask = reader.visible(Visibility(at, None if of is not None else chosen))
    rows = np.arange(reader.row_count) if mask is None else np.flatnonzero(mask)
    raw: Any = reader.keys
    keys = raw.tolist() if isinstance(raw, np.ndarray) else [int(key[1:]) for key in raw.to_pylist()]
    growing: Any = reader
    partitions = [of] * reader.row_count if of is not None else growing.segment.partition_ids(reader.row_count)
    found = [ReferenceRow(keys[row], int(reader.timestamps[row]), int(partitions[row])) for row in rows]
    if of is not None and partition_id not in (None, of):
        return []
    return sorted(found)


@pytest.mark.extended
@given(RECORDS, st.booleans())
def test_growing_segment_matches_reference(records: list[Any], strings: bool) -> None:
    written = Written(records, strings)
    reader = written.segment.reader()
    for at in range(0, written.end + 11, 5):
        assert seen(reader, at) == written.reference.alive(at)
        assert seen(reader, at, 1) == written.reference.alive(at, 1)


@pytest.mark.extended
@given(RECORDS, RECORDS, st.booleans())
def test_reader_is_unaffected_by_later_writes(before: list[Any], after: list[Any], strings: bool) -> None:
    written = Written(before, strings)
    reader, end = written.segment.reader(), written.end
    expected = [written.reference.alive(at) for at in range(0, end + 1, 5)]
    for record in after:
        written.write(*record)
    assert [seen(reader, at) for at in range(0, end + 1, 5)] == expected


@pytest.mark.extended
@given(RECORDS, RECORDS, st.booleans())
def test_sealed_rows_with_later_deletes_match_reference(records: list[Any], later: list[Any], strings: bool) -> None:
    written = Written(records, strings)
    reader, through = written.segment.reader(), written.end
    written.write("delete", [0, 1], 0)  # arrives while the files are made
    data = {part: sealed_rows([reader], part, written.schema, through, 0) for part in (1, 2)}
    for one in data.values():
        assert (
            one is None
            or one.deleted_at is None
            or not ((one.deleted_at > through) & (one.deleted_at < TIMESTAMP_MAX)).any()
        )
    segments = {part: sealed_of(one, written.schema, part, part) for part, one in data.items() if one is not None}
    rows = list(written.reference.rows)
    for record in later:
        written.write(*record)
    written.reference.rows = rows
    deletes = written.log.between(position(through), position(written.end))
    for segment in segments.values():
        if deletes is not None:
            stored = decode_deletes(memoryview(encode_deletes(deletes)), "d")
            segment.apply_deletes(stored, position(written.end))
            segment.apply_deletes(stored, position(written.end))
        assert segment.deletes_through == position(written.end)
    for at in range(0, written.end + 11, 5):
        found = sorted(row for part, one in segments.items() for row in seen(one, at, of=part))
        assert found == written.reference.alive(at)


@pytest.mark.extended
@given(RECORDS, RECORDS, st.booleans(), st.integers(0, 130), st.integers(1, 3))
def test_merged_segments_match_reference_from_purge_horizon(
    first: list[Any], second: list[Any], strings: bool, purge_before: int, share_count: int
) -> None:
    written = Written(first, strings)
    one = sealed_rows([written.segment.reader()], 1, written.schema, written.end, 0)
    written.segment = GrowingSegment(2, written.schema)
    through = written.end
    for record in second:
        written.write(*record)
    two = sealed_rows([written.segment.reader()], 1, written.schema, written.end, 0)
    parts = [sealed_of(data, written.schema, n, 1) for n, data in enumerate((one, two)) if data is not None]
    deletes = written.log.between(position(through), position(written.end))
    if one is not None and deletes is not None:
        parts[0].apply_deletes(deletes, position(written.end))
    merged = merged_rows(parts, written.schema, purge_before, 0) if parts else None
    copies = []
    if merged is not None:
        shares = merged.split_by_field(written.schema.primary.field_id, share_count) if share_count > 1 else [None]
        copies = [merged.copied(positions) for positions in shares]
    found = [sealed_of(data, written.schema, 9 + n, 1) for n, data in enumerate(copies)]
    for at in range(purge_before, written.end + 11, 5):
        assert sorted(row for segment in found for row in seen(segment, at, of=1)) == written.reference.alive(at, 1)


@pytest.mark.extended
@given(RECORDS, st.booleans(), st.integers(0, 130))
def test_expired_rows_are_omitted(records: list[Any], strings: bool, expire_before: int) -> None:
    written = Written(records, strings)
    data = sealed_rows([written.segment.reader()], 1, written.schema, written.end, 0)
    if data is None:
        return
    merged = merged_rows([sealed_of(data, written.schema, 1, 1)], written.schema, 0, expire_before)
    stamps = [] if merged is None else merged.timestamps.tolist()
    assert sorted(stamps) == sorted(
        row.timestamp for row in written.reference.rows if row.partition_id == 1 and row.timestamp >= expire_before
    )


def _table(files: SegmentFiles) -> pa.Table:
    return pq.read_table(pa.BufferReader(files.scalars))


RUNS = st.lists(st.tuples(st.integers(0, 20), st.integers(1, 9)), min_size=1, max_size=5)


@pytest.mark.extended
@given(st.lists(KEYS, min_size=1, max_size=4), RUNS, st.sampled_from([1, 2, 1000]))
def test_gathered_rows_are_written_like_copied_ones(
    parts: list[list[int]], wanted: list[tuple[int, int]], run_rows_min: int
) -> None:
    columns = [batch_of(numbers, True).columns for numbers in parts]
    count = sum(map(len, parts))
    rows = np.concatenate([np.arange(start % count, min(count, start % count + size)) for start, size in wanted])
    timestamps, schema = np.arange(len(rows), dtype=np.uint64), schema_of(True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gathered_rows, "RUN_ROWS_MIN", run_rows_min)
        data = OrderedRows(columns, rows, timestamps, never_deleted(len(rows))).copied()
    copies = {field_id: take_across([part[field_id] for part in columns], rows) for field_id in columns[0]}
    found = encode_segment(data, schema)
    expected = encode_segment(SegmentData(Batch(len(rows), copies), timestamps, None), schema)
    assert b"".join(found.vectors[VECTOR.field_id]) == b"".join(expected.vectors[VECTOR.field_id])
    assert _table(found).equals(_table(expected))
    vectors = data.batch.columns[VECTOR.field_id]
    assert np.array_equal(vectors.take(np.array([0])).values, vectors.values[:1])
    assert np.array_equal(vectors.slice(1, len(rows)).values, vectors.values[1:])
    assert vectors.nbytes == vectors.values.nbytes


@given(RECORDS, st.integers(0, 130), st.integers(0, 130))
def test_the_delete_log_gives_ranges_of_positions(records: list[Any], after: int, through: int) -> None:
    written = Written(records, False)
    found = written.log.between(position(after), position(through))
    expected = [one.timestamp for one in written.reference.deletes if after < one.timestamp <= through]
    assert ([] if found is None else found.timestamps.tolist()) == expected
    written.log.drop_through(position(after))
    assert written.log.count == sum(one.timestamp > after for one in written.reference.deletes)


def test_deletes_are_joined_in_order() -> None:
    joined = concatenate_deletes([deletes_of([1], 5, 0, True), deletes_of([2, 3], 6, 1, True)])
    assert joined.keys.values.to_pylist() == ["k001", "k002", "k003"]
    assert joined.timestamps.tolist() == [5, 6, 6]


@pytest.mark.parametrize("strings", [False, True])
def test_columns_survive_sealing(strings: bool) -> None:
    written = Written([("insert", [5, 2, 9, 4], 1)], strings)
    data = sealed_rows([written.segment.reader()], 1, written.schema, written.end, 0)
    assert data is not None
    segment = sealed_of(data, written.schema, 1, 1)
    assert segment.column(101).values.tolist() == [[2, 1], [4, 1], [5, 1], [9, 1]]
    names = segment.column(102)
    assert names.valid is not None
    assert names.valid.tolist() == [True, True, False, False]
    assert names.values.to_pylist()[:2] == ["n2", "n4"]


def test_value_sizes_are_known_without_rereading_the_column(monkeypatch: pytest.MonkeyPatch) -> None:
    written = Written([("insert", [5, 2, 9, 4], 1)], True)
    data = sealed_rows([written.segment.reader()], 1, written.schema, written.end, 0)
    assert data is not None
    segment = sealed_of(data, written.schema, 1, 1)
    fields = [field.field_id for field in written.schema.fields]
    for reader in (written.segment.reader(), segment):
        assert [reader.value_bytes(one) for one in fields] == [reader.column(one).nbytes / 4 for one in fields]
    monkeypatch.delattr(SealedSegment, "column")
    assert segment.value_bytes(VECTOR.field_id) == 8
