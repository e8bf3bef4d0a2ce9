"""The conversions that all ways in share, on slices, nulls and malformed input."""

from __future__ import annotations

import csv
import io
import json
import random
from decimal import Decimal

import pyarrow as pa
import pytest

from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.rows.csv_escapes import has_backslash_escapes
from elanus.rows.engine_types import VariantError, convert_decimals, encode_json, unwrap_column
from elanus.rows.from_arrow import table_columns
from elanus.rows.spark_vectors import dense_vectors, sparse_vectors

SPARK_VECTOR = pa.struct(
    {"type": pa.int8(), "size": pa.int32(), "indices": pa.list_(pa.int32()), "values": pa.list_(pa.float64())}
)


@pytest.mark.parametrize("seed", range(10))
def test_spark_vectors_keep_their_numbers(seed: int) -> None:
    draw = random.Random(seed)
    lists = [None if draw.random() < 0.2 else [float(draw.randrange(3)) for _ in range(4)] for _ in range(6)]
    entries = [
        numbers and {"indices": [index for index in range(4) if numbers[index]], "values": list(filter(None, numbers))}
        for numbers in lists
    ]
    rows = [
        numbers and draw.choice([{"type": 1, "values": numbers}, {"type": 0, "size": 4, **sparse}])
        for numbers, sparse in zip(lists, entries, strict=True)
    ]
    vectors = pa.array(rows, SPARK_VECTOR).slice(seed % 3)
    assert dense_vectors(vectors).to_pylist() == lists[seed % 3 :]
    assert sparse_vectors(vectors).to_pylist() == entries[seed % 3 :]


@pytest.mark.parametrize("indices", [[2], [-1], [None], [0, 1], None])
def test_a_malformed_spark_vector_is_refused(indices: list[int | None] | None) -> None:
    with pytest.raises(ValueError, match="sparse vector"):
        dense_vectors(pa.array([{"type": 0, "size": 2, "indices": indices, "values": [1.0]}] * 2, SPARK_VECTOR))


def test_a_variant_is_refused_at_any_depth_and_a_struct_of_the_same_names_is_not() -> None:
    variant = {"metadata": b"\x01\0\0", "value": b"\x0c\x01"}
    with pytest.raises(VariantError):
        unwrap_column(pa.field("x", pa.null()), pa.array([None, variant]))
    with pytest.raises(VariantError):
        encode_json(pa.array([{"events": [variant]}]))
    assert json.loads(encode_json(pa.array([{"metadata": b"a", "value": b"b"}]))[0].as_py())["value"] == "b"


@pytest.mark.parametrize("decimal", [pa.decimal32, pa.decimal64, pa.decimal128, pa.decimal256])
def test_decimals_are_exact(decimal: type[pa.DataType]) -> None:
    prices = pa.array([Decimal(cents) / 100 for cents in range(1000)], decimal(9, 2))
    assert convert_decimals(prices, DataType.DOUBLE).to_pylist() == [cents / 100 for cents in range(1000)]
    assert convert_decimals(prices[::100], DataType.INT64).to_pylist() == list(range(10))
    with pytest.raises(pa.ArrowInvalid):
        convert_decimals(prices, DataType.INT64)


def test_standard_csv_is_never_taken_for_that_of_spark() -> None:
    draw = random.Random(0)
    for _ in range(300):
        rows = [["".join(draw.choices('a\\",\n', k=draw.randrange(5))) for _ in range(2)] for _ in range(3)]
        csv.writer(text := io.StringIO()).writerows(rows)
        assert not has_backslash_escapes(memoryview(text.getvalue().encode()), ","), rows


@pytest.mark.parametrize("value", [r'"say \"hi\" now"', r'"5\""', r'"{\"a\": \"b\\\\c\"}"', r'"\"a\""'])
def test_the_escapes_of_spark_are_found_after_many_rows(value: str) -> None:
    text = "id;text\n" + '1;"a;b"\n' * 5000 + f'2;{value}\n3;"a;b"'
    assert has_backslash_escapes(memoryview(text.encode()), ";")


def test_nanosecond_times_in_arrays_keep_their_digits_and_a_uuid_is_a_json_string() -> None:
    times = FieldSchema(100, "times", DataType.ARRAY, element_type=DataType.INT64)
    schema = CollectionSchema(name="c", fields=(times, FieldSchema(101, "document", DataType.JSON)))
    table = {
        "times": pa.array([[1_700_000_000_123_456_789]], pa.list_(pa.timestamp("ns"))),
        "document": pa.array([bytes(16)], pa.uuid()),
    }
    columns = [field.column.values.to_pylist() for field in table_columns(schema, pa.record_batch(table))]
    assert columns == [[[1_700_000_000_123_456_789]], [b'"00000000-0000-0000-0000-000000000000"']]
