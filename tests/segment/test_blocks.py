"""Scalar files of many blocks: reads and filters decode only the blocks that they need, and give the same results."""

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from elanus.expr import evaluate, parse_filter
from elanus.index.registry import build_scalar, load_scalar
from elanus.model.columns import Batch, Column, to_arrow
from elanus.model.index import IndexDefinition
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import IndexFile
from elanus.model.types import DataType
from elanus.search import masks
from elanus.search.sizing import taken_bytes
from elanus.segment.formats.files import SegmentData
from elanus.segment.formats.open_files import ResidentFile
from elanus.segment.min_max_stats import value_ranges
from elanus.segment.sealed import BuiltScalar, SealedSegment
from tests.segment.segment_worlds import in_blocks_of, sealed_of, select

ROWS, BLOCK_ROWS = 4000, 50
SCHEMA = CollectionSchema(
    "c",
    (
        FieldSchema(100, "id", DataType.INT64, is_primary=True),
        FieldSchema(101, "time", DataType.INT32, nullable=True),
        FieldSchema(102, "name", DataType.VARCHAR, nullable=True),
        FieldSchema(103, "price", DataType.FLOAT),
        FieldSchema(104, "odd", DataType.DOUBLE),
        FieldSchema(105, "tags", DataType.ARRAY, element_type=DataType.INT64),
        FieldSchema(106, "tenant", DataType.INT64),
        FieldSchema(107, "last", DataType.BOOL),
    ),
)


def make_data() -> SegmentData:
    numbers = np.arange(ROWS)
    valid = (numbers % 7 != 0) & (numbers // BLOCK_ROWS != 3)  # One block has only nulls.
    names = [f"{number:04d}" + "é" * (number % 90) if valid[number] else "" for number in range(ROWS)]
    columns = {
        100: Column(numbers),
        101: Column(np.where(valid, numbers - 100, 0).astype(np.int32), valid),
        102: Column(pa.array(names, pa.large_string()), valid),
        103: Column((numbers / 10).astype(np.float32)),
        104: Column(np.where(numbers == 77, np.nan, 1.0)),
        105: Column(pa.array([[number] * (number % 3) for number in range(ROWS)], pa.large_list(pa.int64()))),
        106: Column(numbers * 37 % 500),
        107: Column(numbers >= ROWS - 3),
    }
    return SegmentData(Batch(ROWS, columns), numbers.astype(np.uint64) + np.uint64(1 << 63), None)


DATA = make_data()


@pytest.fixture
def segment() -> SealedSegment:
    made = sealed_of(DATA, SCHEMA, 1, 1, in_blocks_of(BLOCK_ROWS))
    made.entry = msgspec.structs.replace(
        made.entry, ranges=value_ranges(DATA.batch, SCHEMA), scalar_bytes=DATA.batch.nbytes
    )
    made.forget_derived()
    assert len(made.block_bounds) == ROWS // BLOCK_ROWS + 1
    return made


@pytest.mark.parametrize("field_id", range(101, 108))
def test_any_rows_are_taken_as_from_the_whole_column(segment: SealedSegment, field_id: int) -> None:
    rng, expected = np.random.default_rng(field_id), DATA.batch.columns[field_id]
    for count in (0, 1, 3, 40, 900, 900, 5, ROWS):
        rows = rng.integers(0, ROWS, count)
        column = segment.column(field_id)
        for found, whole in ((column.take(rows), expected.take(rows)), (column.slice(49, 52), expected.slice(49, 52))):
            assert str(to_arrow(found).to_pylist()) == str(to_arrow(whole).to_pylist())
        assert np.array_equal(segment.timestamps_at(rows), DATA.timestamps[rows])
        if count <= 3:
            assert segment.derived_bytes < (expected.nbytes + DATA.timestamps.nbytes) / 8


def test_sizes_are_known_without_decoding_the_column(segment: SealedSegment) -> None:
    rows, names = np.array([3999, 1, 2, 88]), DATA.batch.columns[102]
    cold_us = segment.decode_us([102], ROWS)
    assert taken_bytes(segment, [102], rows) == sum(len(names.values[row].as_py().encode()) for row in rows)
    assert segment.value_bytes(106) == 8 and segment.derived_bytes < names.nbytes / 8
    assert 0 < segment.decode_us([102], 1) < cold_us / 8
    assert len(segment.column(102).values) == ROWS and segment.decode_us([102], ROWS) == 0


@pytest.mark.parametrize(
    ("text", "is_pruned"),
    [
        ("id < 10", True),
        ("time >= 3890 or time < -95", True),
        ("time in [50, 51, 49, 100] and tenant >= 0", True),
        ("not (time > -90)", True),
        ("time > 5000", True),
        ("price > 399.8", True),
        ("last == true", True),
        ('name like "0089%"', True),
        (f'name >= "3959{"é" * 89}"', True),
        ("odd != 1.0", False),
        ("not (odd == 1.0)", False),
        ("time is null", False),
        ("tenant == 7", False),
    ],
)
def test_statistics_skip_only_blocks_without_a_match(segment: SealedSegment, text: str, is_pruned: bool) -> None:
    filter_ = parse_filter(text, SCHEMA)
    mask = masks.filter_mask(segment, filter_)
    assert (masks._rows_of_candidate_blocks(segment, filter_) is not None) == is_pruned
    assert np.array_equal(mask.keep, evaluate(filter_, segment))


@pytest.mark.parametrize("text", ["tenant == 7", "tenant in [1, 9] and price > 100", "tenant < 2 or tenant == 499"])
def test_an_indexed_selective_filter_makes_no_dense_mask(segment: SealedSegment, text: str) -> None:
    definition = IndexDefinition(1, "", 106, "tenant", {"index_type": "INVERTED"})
    filter_, field = parse_filter(text, SCHEMA), SCHEMA.fields[6]
    expected = np.flatnonzero(evaluate(filter_, segment))
    index = load_scalar("INVERTED", memoryview(b"".join(build_scalar(definition, field, DATA.batch.columns[106]))))
    segment.scalar_indexes = (
        BuiltScalar(IndexFile(1, 106, "INVERTED", "", segment.entry.scalars), ResidentFile(index)),
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("elanus.index.scalars.postings.Postings.mask", lambda *_: pytest.fail("a mask was built"))
        mask = select(segment, filter_)
    assert not mask.is_dense and np.array_equal(mask.rows, expected) and len(expected)
