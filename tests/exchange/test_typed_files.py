"""Typed files import exactly, and a note or an error names whatever does not."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from datetime import UTC, date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import h5py
import numpy as np
import openpyxl
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pymilvus import MilvusClient

from elanus.app.cli import main
from elanus.exchange.errors import UnreadableError
from elanus.exchange.readers.array_files import open_arrays
from tests.exchange.test_vectors import LISTS, MATRIX, assert_vectors, outcome_of, write
from tests.support.servers import LocalServer

NAN, PNG, KEY = float("nan"), b"\x89PNG\xff", UUID(int=2**127 + 5)
LEFT_OUT = object()
MAP = pa.map_(pa.string(), pa.int32())
PARQUET_TYPES: list[tuple[pa.DataType, Any, Any]] = [
    (pa.null(), None, None),
    (pa.bool_(), True, True),
    *((pa.type_for_alias(f"int{bits}"), -(2 ** (bits - 1)), -(2 ** (bits - 1))) for bits in (8, 16, 32, 64)),
    *((pa.type_for_alias(f"uint{bits}"), 2**bits - 1, 2**bits - 1) for bits in (8, 16, 32)),
    (pa.uint64(), 2**64 - 1, str(2**64 - 1)),
    *((kind, 2.5, 2.5) for kind in (pa.float16(), pa.float32(), pa.float64())),
    *((kind, NAN, None) for kind in (pa.float16(), pa.float64())),
    (pa.float64(), float("inf"), None),
    *((kind(9, 3), Decimal("1.234"), 1.234) for kind in (pa.decimal128, pa.decimal256)),
    (pa.decimal128(38, 18), Decimal(0), 0.0),
    (pa.decimal128(38, 2), Decimal("12345678901234567890.12"), "12345678901234567890.12"),
    *((kind, "é ", "é ") for kind in (pa.string(), pa.large_string(), pa.string_view())),
    (pa.dictionary(pa.int32(), pa.string()), "red", "red"),
    *((kind, b"plain", "plain") for kind in (pa.binary(), pa.large_binary(), pa.binary(5), pa.binary_view())),
    *((kind, PNG, LEFT_OUT) for kind in (pa.binary(), pa.large_binary(), pa.binary(5))),
    (pa.uuid(), KEY.bytes, str(KEY)),
    (pa.json_(), '{"a": 1}', {"a": 1}),
    *((kind, date(9999, 12, 31), "9999-12-31T00:00:00Z") for kind in (pa.date32(), pa.date64())),
    (pa.date32(), date(1, 1, 1), "0001-01-01T00:00:00Z"),
    (pa.date32(), 2**31 - 1, None),  # DuckDB's infinity
    *((pa.timestamp(unit), datetime(2024, 1, 2, 3), "2024-01-02T03:00:00Z") for unit in ("s", "ms", "us", "ns")),
    (pa.timestamp("us", "Asia/Tokyo"), datetime(9999, 12, 31, 23, tzinfo=UTC), "9999-12-31T23:00:00Z"),
    (pa.time32("ms"), time(1, 2, 3), "01:02:03.000"),
    (pa.time64("ns"), 1, "00:00:00.000000001"),
    (pa.duration("ms"), 1500, "1500"),
    (pa.list_(pa.int8()), [1, 2], [1, 2]),
    (pa.list_(pa.uint64()), [2**64 - 1], [2**64 - 1]),
    (pa.list_(pa.float16()), [1.5], [1.5]),
    (pa.large_list(pa.large_string()), ["a", "b"], ["a", "b"]),
    (pa.list_(pa.binary()), [PNG], LEFT_OUT),
    (pa.list_(pa.list_(pa.float64())), [[1.5, NAN], None], [[1.5, None], None]),
    (pa.list_(pa.timestamp("ns")), [1], ["1970-01-01T00:00:00.000000001"]),
    (pa.list_(MAP), [[("a", 1)]], [{"a": 1}]),
    (MAP, [("a", 1)], {"a": 1}),
    (MAP, [("a", 1), ("a", 2)], LEFT_OUT),
    (pa.struct({"a": pa.binary(), "b": pa.date32()}), {"a": b"x", "b": 0}, {"a": "x", "b": "1970-01-01"}),
    (pa.struct({"bytes": pa.binary(), "path": pa.string()}), {"bytes": PNG, "path": "a.png"}, LEFT_OUT),
]
"""A type, a value, and what a query returns for it."""
ARROW_TYPES = [
    *PARQUET_TYPES,
    *((kind(9, 3), Decimal("1.234"), 1.234) for kind in (pa.decimal32, pa.decimal64)),
    (pa.month_day_nano_interval(), (1, 2, 3), LEFT_OUT),
    (pa.list_view(pa.int32()), [1, 2], [1, 2]),
    (pa.list_(pa.int32(), 2), [1, 2], [1, 2]),
    (pa.run_end_encoded(pa.int32(), pa.string()), "a", "a"),
    (pa.bool8(), 1, True),
]


@pytest.mark.slow
@pytest.mark.parametrize("extension", ["parquet", "arrow"])
def test_every_type_arrives(
    server: LocalServer, tmp_path: Path, capsys: pytest.CaptureFixture[str], extension: str
) -> None:
    save, cases = (pq.write_table, PARQUET_TYPES) if extension == "parquet" else (write_arrow, ARROW_TYPES)
    columns = {f"c{number}x": pa.array([value, None], kind) for number, (kind, value, _) in enumerate(cases)}
    save(pa.table({"id": [0, 1], "vector": LISTS[:2], **columns}), path := tmp_path / f"types.{extension}")
    name = f"types_{extension}"
    main(["import", str(path), "--to", server.uri, "--into", name, "--yes", "--no-wait"])
    notes = capsys.readouterr().out
    client = MilvusClient(server.uri)  # With pymilvus 2.6, the import closes the connection of an earlier client.
    filled, empty = client.query(name, "id >= 0", output_fields=["*"], consistency_level="Strong")
    client.drop_collection(name)
    client.close()
    for column, (kind, value, expected) in zip(columns, cases, strict=True):
        assert filled.get(column, LEFT_OUT) == expected, kind
        assert empty.get(column) is None, kind
        assert (f"{column} is left out" in notes) == (expected is LEFT_OUT), kind
        if expected is None and value is not None:
            assert f"{column}: " in notes, kind


def write_arrow(table: pa.Table, sink: Any, new_writer: Callable[..., Any] = pa.ipc.new_file) -> None:
    with new_writer(sink, table.schema) as writer:
        writer.write_table(table)


def test_spark_times_keep_their_year(tmp_path: Path) -> None:
    times = [datetime(1500, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)]
    pq.write_table(
        pa.table({"x": times}), tmp_path / "t.parquet", use_deprecated_int96_timestamps=True, store_schema=False
    )
    assert outcome_of(tmp_path / "t.parquet").columns["x"] == times


@pytest.mark.parametrize(
    ("usual", "last", "expected"),
    [(1.5, NAN, [1.5, None]), (b"text", PNG, []), (Decimal(1), Decimal(10**20 + 1), ["1", str(10**20 + 1)])],
)
def test_last_chunk_decides_for_the_whole_column(tmp_path: Path, usual: Any, last: Any, expected: list[Any]) -> None:
    outcome = outcome_of(write(tmp_path, "parquet", [usual] * 4096 + [last], "x"))
    assert not outcome.faults
    assert outcome.columns.get("x", [])[::4096] == expected


def test_lists_too_long_for_json_are_found_before_writing(tmp_path: Path) -> None:
    assert len(outcome_of(write(tmp_path, "parquet", [[["a"]], [["a" * 70_000]]], "x")).faults) == 1


def test_word_among_json_numbers_is_noted(tmp_path: Path) -> None:
    assert "x has values of several types" in outcome_of(write(tmp_path, "jsonl", [1.5, "n/a"], "x")).notes


def test_objects_in_json_lists_keep_their_own_keys(tmp_path: Path) -> None:
    assert outcome_of(write(tmp_path, "jsonl", [[{"a": 1}, {"b": 2}]], "x")).columns["x"] == ['[{"a":1},{"b":2}]']


@pytest.mark.parametrize("extension", ["parquet", "feather"])
def test_pandas_range_index_is_a_column_and_periods_are_not_numbers(tmp_path: Path, extension: str) -> None:
    frame = pd.DataFrame(
        {"month": pd.period_range("2024-01", periods=3, freq="M")}, pd.RangeIndex(10, 16, 2, name="id")
    )
    getattr(frame, f"to_{extension}")(path := tmp_path / f"t.{extension}")
    outcome = outcome_of(path)
    assert outcome.columns["id"] == [10, 12, 14]
    assert "month is left out" in outcome.notes


SAVERS: dict[str, Callable[[Path, np.ndarray], None]] = {
    "npy": np.save,
    "npz": np.savez,
    "parquet": lambda path, matrix: pq.write_table(pa.table({"vector": list(matrix)}), path),
    "feather": lambda path, matrix: write_arrow(pa.table({"vector": list(matrix)}), path),
    "ipc": lambda path, matrix: write_arrow(pa.table({"vector": list(matrix)}), path, pa.ipc.new_stream),
}


@pytest.mark.parametrize("split", [1, 3, 5])
@pytest.mark.parametrize("extension", SAVERS)
def test_appended_files_are_read_whole_or_refused(tmp_path: Path, extension: str, split: int) -> None:
    path, content = tmp_path / f"t.{extension}", b""
    for part in (MATRIX[:split], MATRIX[split:]):
        SAVERS[extension](path, part)
        content += path.read_bytes()
    path.write_bytes(content)
    if extension == "ipc":
        assert_vectors(outcome_of(path), "vector")
        return
    with pytest.raises(UnreadableError, match=r"appended|more bytes"):
        outcome_of(path)


def test_npz_is_read_in_chunks(tmp_path: Path) -> None:
    matrix = np.arange(1 << 21, dtype=np.float32).reshape(-1, 16)
    np.savez(tmp_path / "t.npz", vector=matrix)
    tracemalloc.start()
    firsts = [batch["vector"][0][0].as_py() for batch in open_arrays(str(tmp_path / "t.npz")).batches()]
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert firsts == matrix[::4096, 0].tolist()
    assert peak_bytes < matrix.nbytes / 4
    np.savez_compressed(tmp_path / "t.npz", vector=np.asfortranarray(MATRIX), phase=np.ones(6, complex))
    outcome = outcome_of(tmp_path / "t.npz")
    assert_vectors(outcome, "vector")
    assert "no field type holds them: phase" in outcome.notes


def test_hdf5_group_and_unknown_distance(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "t.h5", "w") as file:
        file["data/emb"], file["data/id"], file["queries/emb"] = MATRIX, np.arange(6) + 10, MATRIX[:2]
        file.attrs["distance"] = "jaccard"
    outcome = outcome_of(tmp_path / "t.h5")
    assert_vectors(outcome, "emb")
    assert outcome.columns["id"][0] == 10
    assert "queries/emb" in outcome.notes and "jaccard" in outcome.notes


@pytest.mark.parametrize("error", ["#DIV/0!", "#NAME?", "#WERT!", "Err:502"])
def test_error_cells_are_named_however_many(tmp_path: Path, error: str) -> None:
    assert error in outcome_of(write(tmp_path, "csv", [1.5, error, error, error], "x")).notes


@pytest.mark.parametrize("error", ["#DIV/0!", "#N/A", "#SPILL!"])
def test_error_cells_of_a_workbook_are_null(tmp_path: Path, error: str) -> None:
    book = openpyxl.Workbook()
    for row in (["id", "x"], [1, 1.5], [2, error], [3, 2.5]):
        book.active.append(row)
    book.active["B3"].data_type = "e"
    book.save(tmp_path / "t.xlsx")
    outcome = outcome_of(tmp_path / "t.xlsx")
    assert outcome.columns["x"] == [1.5, None, 2.5]
    assert "B3" in outcome.notes
