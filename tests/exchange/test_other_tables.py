"""Other programs' layouts and types give the same rows through `elanus import`, `elanus.write` and a bulk import.

Each library writes its own files. `tools/engine_tables.py` does the same for Spark and Ray.
"""

from __future__ import annotations

import io
import json
import math
from collections.abc import Callable, Iterator
from contextlib import closing
from decimal import Decimal
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pymilvus import DataType, MilvusException

import elanus
from elanus.app.cli import main
from elanus.exchange import writing
from tests.exchange.test_import_sources import describe, finish, put, start_job
from tests.support.servers import LocalServer

pytestmark = pytest.mark.extended

KEY, NEW_YEAR_S, NEW_YEAR = UUID(int=2**127 + 5), 1_767_225_600, "2026-01-01T00:00:00Z"
TEXT, TIME = (DataType.VARCHAR, {"max_length": 64}), (DataType.TIMESTAMPTZ, {})
SPARK_VECTOR = pa.struct(
    {"type": pa.int8(), "size": pa.int32(), "indices": pa.list_(pa.int32()), "values": pa.list_(pa.float64())}
)
SPARK_VECTORS = pa.array(
    [{"type": 1, "values": [1.0, 2.0]}, {"type": 0, "size": 2, "indices": [1], "values": [3.0]}], SPARK_VECTOR
)
WAYS = ("job", "command", "write")


class Outcome(NamedTuple):
    """The stored rows without their `vector`, the error, and the notes."""

    rows: list[dict[str, Any]]
    error: str
    notes: str


def read_files(directory: Path) -> Iterator[pa.Table]:
    return (pq.ParquetFile(path).read() for path in sorted(directory.iterdir()))


class Loader:
    """Loads a directory into a new collection, by any of the three ways."""

    def __init__(self, client: Any, uri: str, capsys: pytest.CaptureFixture[str]) -> None:
        self.client, self._uri, self._capsys = client, uri, capsys
        self.read_tables: Callable[[Path], Any] = read_files

    def load(self, way: str, directory: Path, *, is_dynamic: bool = True, **fields: tuple[DataType, Any]) -> Outcome:
        client = self.client
        schema = client.create_schema(enable_dynamic_field=is_dynamic)
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
        indexes = client.prepare_index_params("vector")
        for name, (kind, options) in fields.items():
            schema.add_field(name, kind, nullable="VECTOR" not in kind.name, **options)
            if "VECTOR" in kind.name:
                indexes.add_index(name, metric_type="IP")
        client.create_collection("target", schema=schema, index_params=indexes, consistency_level="Strong")
        try:
            error, notes = getattr(self, f"_{way}")(directory)
            rows = client.query("target", "id >= 0", ["*"])
            return Outcome([{name: row[name] for name in row if name != "vector"} for row in rows], error, notes)
        finally:
            client.drop_collection("target")

    def _job(self, directory: Path) -> tuple[str, str]:
        job_id = start_job(self.client, "target", f"{directory}/")
        return finish(self.client, job_id), "\n".join(describe(self.client, job_id).get("notes", ()))

    def _command(self, directory: Path) -> tuple[str, str]:
        try:
            main(["import", str(directory), "--to", self._uri, "--into", "target", "--yes", "--no-wait"])
        except SystemExit:
            return self._capsys.readouterr().err, ""
        return "", self._capsys.readouterr().out

    def _write(self, directory: Path) -> tuple[str, str]:
        try:
            elanus.write(self.client, "target", self.read_tables(directory))
        except MilvusException as error:
            return error.message, ""
        return "", ""


@pytest.fixture(scope="module")
def lake(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("lake")


@pytest.fixture(scope="module")
def uri(lake: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    server = LocalServer(tmp_path_factory.mktemp("store"), f"--set=storage.import_sources={lake}")
    yield server.wait_ready().uri
    server.kill()


@pytest.fixture
def loader(uri: str, capsys: pytest.CaptureFixture[str]) -> Iterator[Loader]:
    with closing(elanus.connect(uri)) as client:
        yield Loader(client, uri, capsys)


@pytest.fixture
def directory(lake: Path) -> Path:
    path = next(path for number in count() if not (path := lake / str(number)).exists())
    path.mkdir()
    return path


def table_of(*keys: int, **columns: Any) -> pa.Table:
    return pa.table({"id": keys, "vector": [[1.0, 2.0]] * len(keys), **columns})


def parquet(*keys: int, **columns: Any) -> bytes:
    pq.write_table(table_of(*keys, **columns), sink := io.BytesIO())
    return sink.getvalue()


# --- types ----------------------------------------------------------------------------------------------------------
PRICES = pa.array([Decimal("9.99"), None], pa.decimal128(10, 2))
DOCUMENTS = pa.array(['{"year": 2026}', "[1]"], pa.json_())
UUIDS = pa.array([KEY.bytes, None], pa.uuid())
NANOSECONDS = pa.array([NEW_YEAR_S * 10**9 + 123_456_789, None], pa.timestamp("ns", "UTC"))
BOOL8 = pa.array([2, 0], pa.bool8())
NESTED = pa.StructArray.from_arrays([PRICES, DOCUMENTS, UUIDS, NANOSECONDS], ["price", "document", "key", "at"])
NESTED_VALUES = [
    {"price": 9.99, "document": {"year": 2026}, "key": str(KEY), "at": "2026-01-01T00:00:00.123456789+00:00"},
    {"price": None, "document": [1], "key": None, "at": None},
]
TYPES: dict[str, tuple[pa.Array, tuple[DataType, Any] | None, list[Any]]] = {
    "json": (DOCUMENTS, (DataType.JSON, {}), [{"year": 2026}, [1]]),
    "json_dynamic": (DOCUMENTS, None, [{"year": 2026}, [1]]),
    "json_text": (DOCUMENTS, TEXT, DOCUMENTS.to_pylist()),
    "json_invalid": (pa.array(["{", '"a"'], pa.json_()), None, ["{", "a"]),
    "uuid": (UUIDS, TEXT, [str(KEY), None]),
    "uuid_dynamic": (UUIDS, None, [str(KEY), None]),
    "uuid_array": (
        pa.ListArray.from_arrays([0, 1, 1], UUIDS),
        (DataType.ARRAY, {"element_type": DataType.VARCHAR, "max_length": 36, "max_capacity": 2}),
        [[str(KEY)], []],
    ),
    "decimal": (PRICES, (DataType.DOUBLE, {}), [9.99, None]),
    "decimal_dynamic": (PRICES, None, [9.99, None]),
    "decimal_text": (PRICES, TEXT, ["9.99", None]),
    "decimal_integer": (pa.array([2**62 + 1, -1], pa.decimal128(38, 0)), (DataType.INT64, {}), [2**62 + 1, -1]),
    "decimal_whole": (pa.array([7, 0], pa.decimal128(38, 18)), (DataType.INT32, {}), [7, 0]),
    "decimal_array": (
        pa.ListArray.from_arrays([0, 1, 1], PRICES),
        (DataType.ARRAY, {"element_type": DataType.DOUBLE, "max_capacity": 2}),
        [[9.99], []],
    ),
    "nanoseconds": (NANOSECONDS, TIME, ["2026-01-01T00:00:00.123456Z", None]),
    "nanoseconds_dynamic": (NANOSECONDS, None, ["2026-01-01T00:00:00.123456Z", None]),
    "microseconds": (pa.array([NEW_YEAR_S * 10**6, 10**6]), TIME, [NEW_YEAR, "1970-01-01T00:00:01Z"]),
    "zeros": (pa.array([0, None]), TIME, ["1970-01-01T00:00:00Z", None]),
    "bool8": (BOOL8, (DataType.BOOL, {}), [True, False]),
    "bool8_dynamic": (BOOL8, None, [True, False]),
    "spark_dense": (SPARK_VECTORS, (DataType.FLOAT_VECTOR, {"dim": 2}), [[1.0, 2.0], [0.0, 3.0]]),
    "spark_sparse": (SPARK_VECTORS, (DataType.SPARSE_FLOAT_VECTOR, {}), [{0: 1.0, 1: 2.0}, {1: 3.0}]),
    "nested": (NESTED, (DataType.JSON, {}), NESTED_VALUES),
    "nested_dynamic": (NESTED, None, NESTED_VALUES),
}
"""A column, its field if it has one, and what a query returns for it."""


@pytest.mark.parametrize("way", WAYS)
def test_every_type_arrives(way: str, loader: Loader, directory: Path) -> None:
    columns = {name: array for name, (array, _, _) in TYPES.items()}
    put(directory / "part.parquet", parquet(0, 1, **columns, id=pa.array([0, 1], pa.decimal128(38, 0))))
    outcome = loader.load(way, directory, **{name: field for name, (_, field, _) in TYPES.items() if field})
    assert not outcome.error
    for name, (_, _, expected) in TYPES.items():
        assert [row.get(name) for row in outcome.rows] == expected, name


@pytest.mark.parametrize("way", WAYS)
def test_the_types_of_duckdb(way: str, loader: Loader, directory: Path) -> None:
    import duckdb

    columns = f"""1::DECIMAL(38,0) AS id, [0.5, 1.5] AS vector, '{{"a": 1}}'::JSON AS document, '{KEY}'::UUID AS key,
        1.50 AS price, TIMESTAMP_NS '2026-01-01 00:00:00.000000001' AS "at" """
    duckdb.sql(f"COPY (SELECT {columns}) TO '{directory}/part.parquet'")
    outcome = loader.load(way, directory, document=(DataType.JSON, {}), key=TEXT, at=TIME)
    assert outcome[:2] == ([{"id": 1, "document": {"a": 1}, "key": str(KEY), "price": 1.5, "at": NEW_YEAR}], "")
    duckdb.sql(f"COPY (SELECT 1 AS id, [0.5, 1.5] AS vector, {{'a': 1}}::VARIANT AS x) TO '{directory}/part.parquet'")
    outcome = loader.load(way, directory)
    assert "VARIANT" in (outcome.notes if way == "command" else outcome.error)
    assert outcome.rows == ([{"id": 1}] if way == "command" else [])


def test_the_types_of_polars(loader: Loader, directory: Path) -> None:
    import polars

    frame = polars.DataFrame(table_of(0, 1, price=PRICES, at=NANOSECONDS, tags=[None, ["a"]], kind=["x", None]))
    frame = frame.with_columns(polars.col("kind").cast(polars.Categorical), nested=polars.struct("price", "tags"))
    frame.write_parquet(directory / "part.parquet")
    fields = {"at": TIME, "kind": TEXT, "tags": TYPES["uuid_array"][1], "price": (DataType.DOUBLE, {})}
    outcomes = [loader.load(way, directory, **fields) for way in WAYS]
    loader.read_tables = lambda _: frame  # Its own Arrow types are not those of its files.
    outcomes.append(loader.load("write", directory, **fields))
    first = {"id": 0, "price": 9.99, "at": "2026-01-01T00:00:00.123456Z", "tags": None, "kind": "x"}
    second = {"id": 1, "price": None, "at": None, "tags": ["a"], "kind": None}
    expected = [{**row, "nested": {"price": row["price"], "tags": row["tags"]}} for row in (first, second)]
    assert [outcome[:2] for outcome in outcomes] == [(expected, "")] * 4


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("factor", "unit"), [(1, "seconds"), (10**3, "milliseconds"), (10**9, "nanoseconds")])
def test_integer_times_in_another_unit_are_refused(
    way: str, factor: int, unit: str, loader: Loader, directory: Path
) -> None:
    put(directory / "part.parquet", parquet(0, 1, 2, at=[0, NEW_YEAR_S * factor, None]))
    outcome = loader.load(way, directory, at=TIME)
    assert f"column at seem to be {unit}" in outcome.error and not outcome.rows


@pytest.mark.parametrize("way", WAYS)
def test_the_whole_column_decides_whether_times_in_1970_are_meant(
    way: str, loader: Loader, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writing, "REQUEST_ROWS_MAX", 1)
    for key, microseconds in enumerate([10**6, NEW_YEAR_S * 10**6, 10**6]):
        put(directory / f"{key}.parquet", parquet(key, at=[microseconds]))
    times = [row["at"] for row in loader.load(way, directory, at=TIME).rows]
    assert times == ["1970-01-01T00:00:01Z", NEW_YEAR, "1970-01-01T00:00:01Z"]


# --- layouts --------------------------------------------------------------------------------------------------------
PARTITIONED = table_of(0, 1, month=["09", "10"], day=[9, 10], city=["São Paulo", "a/b"])
PARTITIONS = ["month", "day", "city"]


def write_with_pyarrow(directory: Path) -> None:
    pq.write_to_dataset(PARTITIONED, directory, partition_cols=PARTITIONS)


def write_with_duckdb(directory: Path) -> None:
    import duckdb

    duckdb.from_arrow(PARTITIONED).write_parquet(str(directory), partition_by=PARTITIONS)


def write_with_polars(directory: Path) -> None:
    import polars

    polars.DataFrame(PARTITIONED).write_parquet(directory, partition_by=PARTITIONS)


@pytest.mark.parametrize("write", [write_with_pyarrow, write_with_duckdb, write_with_polars])
def test_partition_columns_have_one_type(write: Callable[[Path], None], loader: Loader, directory: Path) -> None:
    write(directory)
    for way in ("job", "command"):
        assert loader.load(way, directory)[:2] == (PARTITIONED.drop_columns("vector").to_pylist(), ""), way


@pytest.mark.parametrize("way", ["job", "command"])
def test_directories_fill_the_fields_that_have_no_column(way: str, loader: Loader, directory: Path) -> None:
    table = directory / "tenant=acme/run=7/region=eu"
    put(table / "dt=2026-01-01/month=09/a.parquet", parquet(0))
    put(table / "dt=2026-01-01/month=10/a.parquet", parquet(1, region=["us"], month=[11]))
    fields = {"tenant": TEXT, "region": TEXT, "month": (DataType.INT64, {})}
    expected = [
        {"id": 0, "tenant": "acme", "region": "eu", "month": 9},
        {"id": 1, "tenant": "acme", "region": "us", "month": 11},
    ]
    outcome = loader.load(way, table, is_dynamic=False, **fields)
    assert outcome[:2] == (expected, "")
    assert "no field for" in outcome.notes and " dt" in outcome.notes
    assert loader.load(way, table, **fields).rows == [{**row, "dt": "2026-01-01"} for row in expected]


@pytest.mark.parametrize("way", ["job", "command"])
def test_parquet_is_known_by_its_first_bytes_and_the_rest_is_named(way: str, loader: Loader, directory: Path) -> None:
    parts = ["part-0.parquet", "20260101_00007_abcde_bucket-00000", "v=1.5/000000_0", "a.parq", "b.parquet.gzip"]
    for key, name in enumerate(parts):
        put(directory / name, parquet(key))
    others = {"README.md": b"a table", "_old.parquet": parquet(9), "empty.parquet": b""}
    markers = {"_SUCCESS": b"", "part-0.parquet.md5": b"0", "_started_1": b"", "_committed_1": b'{"removed": ["x"]}'}
    for name, content in (others | markers).items():
        put(directory / name, content)
    (directory / "source=faq.json").mkdir()
    (directory / "_temporary/0").mkdir(parents=True)
    outcome = loader.load(way, directory)
    assert ([row["id"] for row in outcome.rows], outcome.error) == (list(range(len(parts))), "")
    assert all(name in outcome.notes for name in (others | markers if way == "job" else others))


@pytest.mark.parametrize("name", ["part-1.orc", "000000_0", "part-0.parquet.tmp", "more.tsv"])
def test_a_file_that_may_hold_rows_fails_a_job(name: str, loader: Loader, directory: Path) -> None:
    put(directory / "part-0.parquet", parquet(0))
    put(directory / name, parquet(0) if name.endswith(".tmp") else b"rows")
    outcome = loader.load("job", directory)
    assert name in outcome.error and not outcome.rows
    outcome = loader.load("command", directory)
    assert name in outcome.notes and outcome.rows == [{"id": 0}]


def test_a_delta_table_is_refused_and_its_own_reader_gives_the_rows(loader: Loader, directory: Path) -> None:
    from deltalake import DeltaTable, write_deltalake

    write_deltalake(directory, table_of(0, 1, 2, day=[1, 1, 2]), partition_by=["day"])
    DeltaTable(directory).delete("id = 0")
    for way in ("job", "command"):
        for path in (directory, directory / "day=1"):
            outcome = loader.load(way, path)
            assert "Delta Lake" in outcome.error and not outcome.rows
    loader.client.create_collection("delta", dimension=2, consistency_level="Strong")
    elanus.write(loader.client, "delta", DeltaTable(directory).to_pyarrow_dataset().scanner())
    assert [row["id"] for row in loader.client.query("delta", "id >= 0")] == [1, 2]


@pytest.mark.parametrize(
    ("sign", "reason"),
    [
        ("metadata/v1.metadata.json", "Iceberg"),
        (".hoodie/hoodie.properties", "Hudi"),
        ("data/day=1/base_0000005/000000_0", "Hive"),
        ("data/day=1/delta_0000001_0000001_0000/000000_0", "Hive"),
        ("data/day=1/delete_delta_0000001_0000004_v0000123/bucket_00000", "Hive"),
        ("_spark_metadata/0", "Spark stream"),
        ("_temporary/0/task_1/part-1.parquet", "has not committed"),
        ("data/day=1/_started_7", "has not committed"),
        ("data/day=1/_committed_7", "has replaced"),
    ],
)
def test_a_log_or_an_open_run_is_refused(sign: str, reason: str, loader: Loader, directory: Path) -> None:
    put(directory / "data/day=1/part-0.parquet", parquet(0))
    put(directory / sign, json.dumps({"removed": ["part-0.parquet"]}).encode())
    put(directory / "exports/day=1/part-0.parquet", parquet(1))
    for way in ("job", "command"):
        for path in (directory, directory / "data/day=1"):
            outcome = loader.load(way, path)
            assert reason in outcome.error and not outcome.rows, (way, path)
        assert loader.load(way, directory / "exports/day=1").rows == [{"id": 1}]


@pytest.mark.parametrize("way", ["job", "command"])
def test_a_run_or_a_file_that_concerns_other_data_is_no_refusal(way: str, loader: Loader, directory: Path) -> None:
    put(directory / "day=1/part-0.parquet", parquet(0))
    put(directory / "day=1/_SUCCESS", b"")
    put(directory / "_temporary/0/task_1/day=2/part-0.parquet", parquet(1))
    put(directory / "metadata/model.metadata.json", b"{}")
    assert loader.load(way, directory / "day=1").rows == [{"id": 0}]
    put(directory / "_temporary/0/task_1/day=1/part-1.parquet", parquet(2))
    assert "has not committed" in loader.load(way, directory / "day=1").error


@pytest.mark.parametrize("way", ["job", "command"])
def test_the_csv_of_spark(way: str, loader: Loader, directory: Path) -> None:
    put(directory / "part-0.csv", b'id,vector,text\n0,"[1,2]","C:\\dir, \\"\n1,"[1,2]","say ""hi"""\n')
    put(directory / "part-1.csv", b"")
    put(directory / "part-2.csv", b"id,vector,text\n")
    outcome = loader.load(way, directory)
    assert [row["text"] for row in outcome.rows] == ["C:\\dir, \\", 'say "hi"'], outcome.error
    assert "part-1.csv" in outcome.notes
    put(directory / "part-0.csv", b'id,vector,text\n0,"[1,2]","say \\"hi\\" now"\n')
    outcome = loader.load(way, directory)
    assert "part-0.csv" in outcome.error and "backslash" in outcome.error and not outcome.rows


def test_a_job_of_empty_parts_completes(loader: Loader, directory: Path) -> None:
    put(directory / "part-0.json", b"")
    assert "no file to import" in loader.load("job", directory)[1]
    put(directory / "_SUCCESS", b"")
    assert loader.load("job", directory)[:2] == ([], "")


# --- wide tables ----------------------------------------------------------------------------------------------------
def test_further_columns_go_into_the_dynamic_field(
    loader: Loader, uri: str, directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    answers = {f"Answer {first}{second}": [1, None] for first in "abcdefgh" for second in "klmnopqrst"}
    pq.write_table(pa.table({**answers, "id": [0, 1], "comment": ["a long remark " * 99] * 2}), directory / "t.parquet")
    for repeats in (False, True):
        main(["import", str(directory), "--to", uri, "--into", "wide", "--yes", "--no-wait"])
        assert ("go into the dynamic field: Answer gl" in capsys.readouterr().out) != repeats
        (row,) = loader.client.query("wide", '$meta["Answer ht"] == 1', ["*"], consistency_level="Strong")
        assert sum(value == 1 for value in row.values()) == len(answers)
    names = [field["name"] for field in loader.client.describe_collection("wide")["fields"]]
    assert len(names) == 64 and {"id", "comment", "words"} <= set(names)


@pytest.mark.parametrize("way", ["job", "command"])
def test_directories_named_by_dates_or_sizes_are_no_hive_table(way: str, loader: Loader, directory: Path) -> None:
    names = "base_1", "base_20260101", "delta_20260101_20260102", "base_1000000", "delta_1000000_2000000"
    for key, name in enumerate(names):
        put(directory / name / "part-0.parquet", parquet(key))
    assert len(loader.load(way, directory).rows) == len(names)


@pytest.mark.parametrize("way", ["job", "write"])
@pytest.mark.parametrize(
    ("field", "value"),
    [
        ((DataType.DOUBLE, {}), math.nan),
        ((DataType.INT64, {}), math.nan),
        ((DataType.ARRAY, {"element_type": DataType.FLOAT, "max_capacity": 2}), [math.nan]),
        ((DataType.FLOAT_VECTOR, {"dim": 2}), [1, math.nan]),
        ((DataType.BFLOAT16_VECTOR, {"dim": 2}), [1, math.nan]),
        ((DataType.SPARSE_FLOAT_VECTOR, {}), {"indices": [1], "values": [math.nan]}),
    ],
)
def test_error_for_a_nan_names_its_column(way: str, field: Any, value: Any, loader: Loader, directory: Path) -> None:
    pq.write_table(table_of(1, price=[value]), directory / "a.parquet")
    assert "price" in loader.load(way, directory, price=field).error
