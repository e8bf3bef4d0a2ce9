"""Large files are verified by block: a read verifies little, and never returns a damaged byte."""

from __future__ import annotations

import io
import random
import zlib
from collections.abc import Callable
from functools import cache
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from elanus.base.errors import CorruptedError
from elanus.index.contract import ResolvedIndex
from elanus.index.registry import build, load, open_vector_blocks
from elanus.model.columns import BINARY, STRING, Batch, Column, to_arrow
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import FileRef
from elanus.model.timestamp import TIMESTAMP_MAX
from elanus.model.types import DataType, Metric
from elanus.objects import block_checksums
from elanus.objects.block_checksums import BlockVerifier, add_block_checksums
from elanus.objects.store import Content
from elanus.segment.formats import files, mapped_column
from elanus.segment.formats.files import ScalarFile, SegmentData, encode_segment, open_unverified_vectors, open_vectors
from elanus.segment.formats.key_index import add_key_index
from elanus.segment.formats.mapped_column import MappedColumn, MappedVectors
from elanus.segment.key_filter import build_filter
from elanus.segment.pk_index import KeyBound, find_rows, next_ranges
from tests.segment.segment_worlds import batch_of, in_blocks_of, schema_of

ROWS, BLOCK_BYTES = 20_000, 512
THRESHOLDS = in_blocks_of(1000)
NUMBERS = sorted(random.Random(1).choices(range(3 * ROWS), k=ROWS))


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (block_checksums, mapped_column):
        monkeypatch.setattr(module, "BLOCK_BYTES", BLOCK_BYTES)


def keys_of(numbers: list[int], strings: bool) -> Any:
    return pa.array([f"é{number:06d}" for number in numbers], pa.large_string()) if strings else np.array(numbers)


def checksummed(file: Content) -> tuple[bytes, FileRef]:
    parts, checksum = add_block_checksums(file)
    data = b"".join(parts)
    assert checksum == zlib.crc32(data)
    return data, FileRef("the-file", len(data), checksum)


@cache
def segment_files(strings: bool) -> tuple[SegmentData, tuple[bytes, FileRef], tuple[bytes, FileRef]]:
    keys, marks = keys_of(NUMBERS, strings), np.full(ROWS, TIMESTAMP_MAX, np.uint64)
    marks[[3, 7000]] = 1 << 40
    batch = Batch(ROWS, {**batch_of(NUMBERS, strings).columns, 100: Column(keys)})
    data = SegmentData(batch, np.arange(ROWS, dtype=np.uint64), marks)
    encoded = encode_segment(data, schema_of(strings), (), THRESHOLDS)
    return data, checksummed(add_key_index(memoryview(encoded.scalars), keys)), checksummed(encoded.vectors[101])


def check_damage(
    file: tuple[bytes, FileRef], read: Callable[[memoryview, BlockVerifier], Any], expected: Any, share_max: float
) -> None:
    """Check that `read` verifies at most a share of the file, and that the other blocks cannot change its result."""
    data, ref = file
    verifier = BlockVerifier.open(ref, memoryview(data))
    assert verifier is not None
    assert read(memoryview(data), verifier) == expected
    starts = range(0, block_checksums.body_bytes(data), BLOCK_BYTES)
    used = [start for start in starts if not verifier.pending_bytes(start, start + 1)]
    assert 0 < len(used) <= share_max * len(starts)
    rng, raised = random.Random(len(used)), 0
    unused = sorted(set(starts) - set(used))
    for damaged_starts in (unused, *([one] for one in rng.sample(used, min(len(used), 4))), *zip(unused[::97])):
        damaged = bytearray(data)
        for start in damaged_starts:
            size = min(BLOCK_BYTES, starts.stop - start)
            damaged[start : start + size] = rng.randbytes(size)
        view = memoryview(bytes(damaged))
        verifier = BlockVerifier.open(ref, view)
        assert verifier is not None
        try:
            found = read(view, verifier)
        except CorruptedError as error:
            assert ref.key in error.message
            raised += 1
        else:
            assert found == expected and not set(damaged_starts) & set(used)
    assert raised


@pytest.mark.parametrize("strings", [False, True])
def test_other_readers_skip_the_checksums_and_the_key_index(strings: bool, tmp_path: Any) -> None:
    data, (scalars, _), (vectors, _) = segment_files(strings)
    keys = data.batch.columns[100].values.tolist()
    assert pq.read_table(io.BytesIO(scalars))["id"].to_pylist() == keys
    (path := tmp_path / "scalars.parquet").write_bytes(scalars)
    assert [
        key for (key,) in duckdb.connect().execute("select id from read_parquet(?)", [str(path)]).fetchall()
    ] == keys
    assert np.array_equal(open_vectors(vectors, "v").values, data.batch.columns[101].values)


def test_a_table_that_does_not_match_the_manifest_is_not_used() -> None:
    (data, ref), (other, _) = segment_files(False)[1:]
    assert BlockVerifier.open(ref, memoryview(other)) is None
    assert BlockVerifier.open(FileRef(ref.key, ref.size_bytes, ref.checksum ^ 1), memoryview(data)) is None
    end = block_checksums.body_bytes(data)
    last_entry = end + 4 * -(-end // BLOCK_BYTES)
    for position in (end, end + 40, last_entry, *range(last_entry + 4, len(data), 211), *range(-12, 0)):
        damaged = bytearray(data)
        damaged[position] ^= 0x10
        assert BlockVerifier.open(ref, memoryview(damaged)) is None


@pytest.mark.parametrize("strings", [False, True])
@pytest.mark.parametrize("count", [1, 3, 30, 5000])
def test_key_lookups(strings: bool, count: int) -> None:
    data, file, _ = segment_files(strings)
    rng = random.Random(count)
    probes = keys_of([rng.choice(NUMBERS), *rng.choices(range(-5, 3 * ROWS + 5), k=count - 1)], strings)

    def read(view: memoryview, verifier: BlockVerifier) -> Any:
        index = ScalarFile(view, file[1].key, verifier, THRESHOLDS).key_index(100)
        positions, rows = index.find(probes)
        return positions.tolist(), rows.tolist(), index.column.take(rows).values.tolist(), index.has_duplicates

    positions, rows = find_rows(data.batch.columns[100].values, probes)
    expected = positions.tolist(), rows.tolist(), data.batch.columns[100].take(rows).values.tolist(), True
    check_damage(file, read, expected, {1: 0.05, 3: 0.06}.get(count, 0.9))


@pytest.mark.parametrize("strings", [False, True])
def test_key_ranges_and_the_stored_filter(strings: bool) -> None:
    data, file, _ = segment_files(strings)
    keys = data.batch.columns[100].values
    bounds = [
        None,
        *(KeyBound(key, bool(at % 2)) for at, key in enumerate(keys_of([9, 9000, 1 << 19], strings).tolist())),
    ]

    def read(view: memoryview, verifier: BlockVerifier) -> Any:
        index = ScalarFile(view, file[1].key, verifier, THRESHOLDS).key_index(100)
        found = [index.rows_by_key(bound, 50) for bound in bounds]
        return [(rows.tolist(), last) for rows, last in found], index.filter().tolist()

    ranges = [next_ranges([keys], bound, 50) for bound in bounds]
    expected = [(list(range(ROWS)[part]), last) for (part,), last in ranges], build_filter(keys).tolist()
    check_damage(file, read, expected, 0.25)


def test_scalar_blocks() -> None:
    data, file, _ = segment_files(False)
    rows = np.array([12_346, 5])

    def read(view: memoryview, verifier: BlockVerifier) -> Any:
        scalars = ScalarFile(view, file[1].key, verifier, THRESHOLDS)
        names = scalars.lazy_column(102, 1).take(rows).values.tolist()
        return names, scalars.timestamps_at(rows).tolist(), scalars.marked_rows().rows.tolist()

    check_damage(file, read, (data.batch.columns[102].take(rows).values.tolist(), rows.tolist(), [3, 7000]), 0.1)


@pytest.mark.parametrize(("count", "share_max"), [(2, 0.05), (40, 0.2), (ROWS, 1.0)])
def test_vectors(count: int, share_max: float) -> None:
    data, _, file = segment_files(False)
    rows = np.array(random.Random(2).sample(range(ROWS), count))

    def read(view: memoryview, verifier: BlockVerifier) -> Any:
        column = open_unverified_vectors(view, file[1].key, verifier, THRESHOLDS)
        assert isinstance(column, MappedColumn)
        return MappedVectors(column).take(rows).tolist(), column.slice(9000, 9200).values.tolist()

    values = data.batch.columns[101].values
    check_damage(file, read, (values[rows].tolist(), values[9000:9200].tolist()), share_max)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "params"), [("IVF_FLAT", {}), ("IVF_SQ8", {}), ("IVF_PQ", {"m": 2, "nbits": 4})], ids=["flat", "sq8", "pq"]
)
def test_ivf_lists(kind: str, params: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elanus.index.inverted_file.list_ranges._HEADERS_BYTES", 0)
    vectors = np.random.default_rng(0).random((4000, 4), np.float32)
    file = checksummed(build(ResolvedIndex(kind, Metric.L2, {"nlist": 32, **params}, needs_file=True), vectors, 1))

    def search(index: Any) -> Any:
        return [part.tolist() for part in index.search(vectors[:2], 5, None, {"nprobe": 2})]

    expected = search(load(memoryview(file[0])))
    check_damage(file, lambda view, verifier: search(open_vector_blocks(view, verifier)), expected, 0.3)


@pytest.mark.parametrize("strings", [False, True])
@pytest.mark.parametrize("count", [1, 30])
def test_rows_of_included_columns_are_read_without_decoding(strings: bool, count: int) -> None:
    data, rows = segment_files(strings)[0], np.array(random.Random(count).sample(range(ROWS), count))
    included = files.choose_included(data, 0, THRESHOLDS)  # The keys serve as a column of each kind.
    assert {100, files.TIMESTAMP_ID} <= included.keys() and 101 not in included
    scalars = memoryview(encode_segment(data, schema_of(strings), (), THRESHOLDS).scalars)
    file = checksummed(add_key_index(scalars, included[100], included))

    def read(view: memoryview, verifier: BlockVerifier) -> Any:
        opened = ScalarFile(view, file[1].key, verifier, THRESHOLDS)
        found = {one: opened.lazy_column(one, 8 * ROWS).take(rows).values.tolist() for one in included}
        assert not opened.decoded_bytes
        return found

    check_damage(file, read, {one: Column(values).take(rows).values.tolist() for one, values in included.items()}, 0.2)


@pytest.mark.parametrize("data_type", [DataType.VARCHAR, DataType.JSON])
@pytest.mark.parametrize("count", [1, 70])
def test_row_addressed_columns_are_stored_once_and_read_by_row(data_type: DataType, count: int) -> None:
    rng, row_count = np.random.default_rng(count), 3000
    valid = rng.random(row_count) < 0.9
    texts = [f'"é{rng.bytes(row % 200).hex()}"' if valid[row] else "" for row in range(row_count)]
    column = Column(pa.array(["sliced off", *texts], BINARY if data_type is DataType.JSON else STRING)[1:], valid)
    schema = CollectionSchema("c", (schema_of(False).primary, FieldSchema(101, "text", data_type, nullable=True)))
    keys = np.arange(row_count)
    data = SegmentData(Batch(row_count, {100: Column(keys), 101: column}), keys.astype(np.uint64), None)
    chosen = files.choose_row_addressed(data, schema)
    parquet = memoryview(encode_segment(data, schema, chosen, THRESHOLDS).scalars)
    with pytest.raises(CorruptedError, match="columns are missing"):
        ScalarFile(parquet, "the-file")
    file = checksummed(add_key_index(parquet, keys, chosen))
    assert pq.read_table(io.BytesIO(file[0])).column_names == ["id", "$timestamp"]
    rows = rng.integers(row_count, size=count)

    def read(view: memoryview, verifier: BlockVerifier) -> Any:
        scalars = ScalarFile(view, file[1].key, verifier, THRESHOLDS)
        return to_arrow(scalars.lazy_column(101, column.nbytes).take(rows)).to_pylist(), scalars.decoded_bytes

    check_damage(file, read, (to_arrow(column.take(rows)).to_pylist(), 0), 0.02 + count / 500)
