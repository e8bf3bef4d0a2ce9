"""`elanus.write` and `elanus.read` on a real server: all types and table libraries, consistent reads, and errors."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pymilvus import DataType, MilvusClient, MilvusException

import elanus
from elanus.exchange import reading, writing
from elanus.wire.proto import writer
from elanus.wire.proto.messages import messages

pytestmark = pytest.mark.slow
ROWS = 3000


def collection(client: MilvusClient, name: str, *fields: tuple[str, DataType, dict[str, Any]], **options: Any) -> str:
    """Create and load a collection with these fields."""
    schema = MilvusClient.create_schema(**options)
    indexes = MilvusClient.prepare_index_params()
    for field, kind, more in fields:
        schema.add_field(field, kind, **more)
        if DataType.BINARY_VECTOR <= kind <= DataType.INT8_VECTOR:
            metric = "HAMMING" if kind is DataType.BINARY_VECTOR else "IP"
            indexes.add_index(field, index_type="AUTOINDEX", metric_type=metric)
    client.create_collection(name, schema=schema, index_params=indexes)
    return name


KEY = ("id", DataType.INT64, {"is_primary": True})
VECTOR = ("vector", DataType.FLOAT_VECTOR, {"dim": 2})


def vectors(rows: int, width: int, dtype: str) -> pa.Array:
    """Return vectors of small integers, which every vector type represents exactly."""
    return pa.FixedSizeListArray.from_arrays(pa.array((np.arange(rows * width) % 100).astype(dtype)), width)


def without_some(values: list[Any], every: int) -> list[Any]:
    """Replace every `every`-th value with null."""
    return [None if position % every == 0 else value for position, value in enumerate(values)]


@pytest.mark.parametrize("length", range(1, 9))
def test_large_columns_are_aligned_for_zero_copy(length: int) -> None:
    head = writing.RequestHead(writer.integer(1, 400), writer.text(3, "n" * length))
    parts = [writer.integer(7, 5), *writer.wrap(9, [b"v" * 100])]
    begin = head.before(parts)
    assert b"".join((begin, *parts)).index(b"vv") % 4 == 0
    assert messages().InsertRequest.FromString(begin).collection_name == "n" * length


@pytest.mark.extended
def test_every_type_round_trips(client: MilvusClient) -> None:
    name = collection(
        client,
        "types",
        KEY,
        ("text", DataType.VARCHAR, {"max_length": 100, "nullable": True}),
        ("small", DataType.INT8, {}),
        ("single", DataType.FLOAT, {"nullable": True}),
        ("double", DataType.DOUBLE, {}),
        ("truth", DataType.BOOL, {}),
        ("document", DataType.JSON, {"nullable": True}),
        ("words", DataType.ARRAY, {"element_type": DataType.VARCHAR, "max_capacity": 10, "max_length": 20}),
        ("moment", DataType.TIMESTAMPTZ, {"nullable": True}),
        ("place", DataType.GEOMETRY, {"nullable": True}),
        ("vector", DataType.FLOAT_VECTOR, {"dim": 4}),
        ("half", DataType.FLOAT16_VECTOR, {"dim": 4}),
        ("brain", DataType.BFLOAT16_VECTOR, {"dim": 4}),
        ("bits", DataType.BINARY_VECTOR, {"dim": 16}),
        ("bytes", DataType.INT8_VECTOR, {"dim": 4}),
        ("sparse", DataType.SPARSE_FLOAT_VECTOR, {}),
        enable_dynamic_field=True,
    )
    rows = range(ROWS)
    table = pa.table(
        {
            "id": pa.array(rows),
            "text": without_some([f"Zeile {row} „€“" for row in rows], 7),
            "small": pa.array([row % 256 - 128 for row in rows], pa.int8()),
            "single": pa.array(without_some([row / 2 for row in rows], 5), pa.float32()),
            "double": [row / 3 for row in rows],
            "truth": [row % 2 == 0 for row in rows],
            "document": without_some([f'{{"k":{row}}}' for row in rows], 9),
            "words": [["x", "yy"][: row % 3] for row in rows],
            "moment": pa.array(without_some([1_000_001 * row for row in rows], 11), pa.timestamp("us", "UTC")),
            "place": without_some([f"POINT (1 {row})" for row in rows], 3),
            "vector": vectors(ROWS, 4, "f4"),
            "half": vectors(ROWS, 4, "f2"),
            "brain": vectors(ROWS, 4, "f4"),
            "bits": vectors(ROWS, 2, "u1"),
            "bytes": vectors(ROWS, 4, "i1"),
            "sparse": [{"indices": [1, row + 2], "values": [0.5, 0.25]} for row in rows],
            "colour": [f"c{row % 3}" for row in rows],
        }
    )
    assert elanus.write(client, name, table) == (ROWS, None)
    back = elanus.read(client, name).read_all()
    for column in set(table.column_names) - {"colour"}:
        assert back[column].to_pylist() == table[column].to_pylist(), column
    assert back["$meta"][1].as_py() == '{"colour":"c1"}'
    copied = collection(client, "types_again", KEY, VECTOR, enable_dynamic_field=True)
    renamed = (
        elanus.read(client, name, columns=["id", "$meta"]).read_all().append_column("vector", vectors(ROWS, 2, "f4"))
    )
    elanus.write(client, copied, renamed)
    (found,) = client.query(copied, "id == 7", output_fields=["colour"])
    assert found["colour"] == "c1"


def test_arrays_of_structs(client: MilvusClient) -> None:
    parts = MilvusClient.create_struct_field_schema()
    parts.add_field("title", DataType.VARCHAR, max_length=20)
    parts.add_field("shape", DataType.FLOAT_VECTOR, dim=2)
    structs = {"element_type": DataType.STRUCT, "struct_schema": parts, "max_capacity": 5}
    schema = MilvusClient.create_schema()
    for field, kind, more in (KEY, VECTOR, ("clips", DataType.ARRAY, structs)):
        schema.add_field(field, kind, **more)
    indexes = MilvusClient.prepare_index_params("vector", index_type="FLAT", metric_type="L2")
    indexes.add_index("clips[shape]", index_type="HNSW", metric_type="MAX_SIM_IP")
    client.create_collection("structs", schema=schema, index_params=indexes)
    clips = [[{"title": f"t{row}", "shape": [row, position]} for position in range(row % 3)] for row in range(90)]
    table = {"id": np.arange(90), "vector": np.zeros((90, 2), np.float32), "clips": clips}
    elanus.write(client, "structs", table)
    assert elanus.read(client, "structs", columns=["clips"]).read_all()["clips"].to_pylist() == clips


MATRIX = np.arange(8, dtype=np.float32).reshape(4, 2)
PLAIN = {"id": [1, 2, 3, 4], "vector": MATRIX.tolist(), "more": [{"a": 1}, {"b": 2}, None, {"a": 3}]}


DOCUMENTS = ['{"a":1}', '{"b":2}', None, '{"a":3}']
TABLES: dict[str, Callable[[], Any]] = {
    "pandas": lambda: pd.DataFrame(PLAIN),
    "pandas_with_an_index": lambda: pd.DataFrame(PLAIN).set_index("id"),
    "polars": lambda: import_module("polars").DataFrame({**PLAIN, "more": DOCUMENTS}),
    "numpy": lambda: {"id": np.arange(1, 5), "vector": MATRIX, "more": DOCUMENTS},
    "reader": lambda: pa.table({**PLAIN, "more": DOCUMENTS}).to_reader(max_chunksize=1),
    "iterator": lambda: (pd.DataFrame(PLAIN)[place : place + 2] for place in (0, 2)),
}


@pytest.mark.extended
def test_every_kind_of_table(client: MilvusClient) -> None:
    name = collection(client, "kinds", KEY, VECTOR, ("more", DataType.JSON, {"nullable": True}))
    for kind, make in TABLES.items():
        client.create_partition(name, kind)
        assert elanus.write(client, name, make(), partition=kind).row_count == 4
        back = elanus.read(client, name, partitions=[kind]).read_all().to_pydict()
        assert back == {**PLAIN, "more": DOCUMENTS}, kind


def test_read_uses_one_timestamp(client: MilvusClient) -> None:
    name = collection(client, "moment", KEY, VECTOR)
    table = {"id": np.arange(ROWS), "vector": np.zeros((ROWS, 2), np.float32)}
    elanus.write(client, name, table)
    reader = elanus.read(client, name, filter="id >= 10", columns=["id"])
    first = reader.read_next_batch()
    assert first.num_rows < ROWS - 10
    client.delete(name, filter=f"id >= {ROWS // 2}")
    elanus.write(client, name, {**table, "id": np.arange(ROWS) + ROWS})
    assert pa.Table.from_batches([first, *reader])["id"].to_pylist() == list(range(10, ROWS))
    assert len(elanus.read(client, name).read_all()) == ROWS // 2 + ROWS


def test_pagination_by_string_keys(client: MilvusClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reading, "PAGE_ROWS_MAX", 1)
    monkeypatch.setattr(reading, "FIRST_PAGE_ROWS", 1)
    keys = sorted(['a"b', "a\\", "a\\n", "a\nb", "a'", "a{x}", "a\x01", "€", "日本", "%", "😀"], key=str.encode)
    name = collection(client, "texts", ("id", DataType.VARCHAR, {"is_primary": True, "max_length": 20}), VECTOR)
    elanus.write(client, name, {"id": keys, "vector": np.zeros((len(keys), 2), np.float32)})
    assert elanus.read(client, name, filter='id != "x"').read_all()["id"].to_pylist() == keys


def test_errors_identify_the_invalid_rows(client: MilvusClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writing, "REQUEST_ROWS_MAX", 10)
    name = collection(client, "faults", KEY, VECTOR, ("text", DataType.VARCHAR, {"max_length": 5}))
    table = {"id": np.arange(40), "vector": np.zeros((40, 2), np.float32), "text": ["short"] * 25 + ["longer"] * 15}
    with pytest.raises(MilvusException, match=r"rows 20 to 29: .*row number: 5.*\(20 rows before them are written\)"):
        elanus.write(client, name, table)
    assert client.query(name, output_fields=["count(*)"]) == [{"count(*)": 20}]
    with pytest.raises(MilvusException, match="field text takes no nulls, and row 1 "):
        elanus.write(client, name, {"id": [50, 51], "vector": np.zeros((2, 2)), "text": ["a", None]})
    with pytest.raises(MilvusException, match="nothing_here"):
        elanus.write(client, "nothing_here", table)
    with pytest.raises(TypeError, match=r"Rows go to client\.insert"):
        elanus.write(client, name, [{"id": 1}])


def test_auto_ids_and_upsert(client: MilvusClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writing, "REQUEST_ROWS_MAX", 7)
    provided = collection(client, "given", ("id", DataType.INT64, {"is_primary": True, "auto_id": True}), VECTOR)
    matrix = np.arange(60, dtype=np.float32).reshape(30, 2)
    written = elanus.write(client, provided, {"vector": matrix})
    assert written.keys is not None
    found = {row["id"]: row["vector"] for row in client.query(provided, "id > 0", output_fields=["vector"])}
    assert [found[key] for key in written.keys.to_pylist()] == matrix.tolist()
    replaced = collection(client, "replaced", KEY, VECTOR)
    elanus.write(client, replaced, {"id": np.arange(30) % 5, "vector": matrix}, upsert=True)
    assert elanus.read(client, replaced).read_all()["vector"].to_pylist() == matrix[-5:].tolist()


def test_with_embedded_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELANUS_RUNTIME_DIR", str(tmp_path / "run"))
    client = elanus.connect(tmp_path / "store")
    name = collection(client, "notes", KEY, VECTOR)
    elanus.write(client, name, {"id": [1], "vector": MATRIX[:1]})
    assert elanus.read(client, name).read_all().num_rows == 1
    client.close()
