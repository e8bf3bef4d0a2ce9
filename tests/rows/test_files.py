"""Import file readers: the output of `pymilvus.bulk_writer` round-trips in every format."""

from __future__ import annotations

import json
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pymilvus import DataType as Type
from pymilvus import MilvusClient

from elanus.model.columns import concatenate
from elanus.model.errors import BadParameterError, ImportFailedError
from elanus.model.requests import InsertRequest
from elanus.model.schema import CollectionSchema, FieldSchema, StructSchema
from elanus.model.types import DataType
from elanus.rows import files as module
from elanus.rows.files import CsvFormat, read_file_chunks, row_count_max
from elanus.rows.from_json import columns_of
from elanus.rows.rules import RowRules
from elanus.rows.schema import assign_field_ids
from elanus.rows.validate_request import validate_request_columns
from elanus.testing.client import python_values

ROWS = 7
SCALARS = {
    "bool": (DataType.BOOL, lambda n: n % 2 == 0),
    "int8": (DataType.INT8, lambda n: n - 4),
    "int16": (DataType.INT16, lambda n: 300 * n),
    "int32": (DataType.INT32, lambda n: -70_000 * n),
    "int64": (DataType.INT64, lambda n: (1 << 60) + n),
    "float": (DataType.FLOAT, lambda n: n / 4),
    "double": (DataType.DOUBLE, lambda n: n / 3),
    "text": (DataType.VARCHAR, lambda n: ["plain", "", 'a "quoted", one', "two\nlines", "é漢🙂", "\\", "{["][n]),
    "json": (DataType.JSON, lambda n: {"a": [n, None, "é"], "b": {"c": n / 2}}),
    "when": (DataType.TIMESTAMPTZ, lambda n: f"2024-01-0{n + 1}T00:00:00Z"),
    "place": (DataType.GEOMETRY, lambda n: f"POINT ({n} 1)"),
}
ARRAYS = {
    "flags": (DataType.BOOL, lambda n: [n > 2] * n),
    "numbers": (DataType.INT32, lambda n: list(range(n))),
    "words": (DataType.VARCHAR, lambda n: [f"w{n}", 'x"y']),
}
VECTORS = {
    "dense": (DataType.FLOAT_VECTOR, 8, lambda n: [n + one / 8 for one in range(8)]),
    "half": (DataType.FLOAT16_VECTOR, 8, lambda n: np.arange(n, n + 8, dtype=np.float16)),
    "brain": (DataType.BFLOAT16_VECTOR, 8, lambda n: np.arange(n, n + 8).astype(import_module("ml_dtypes").bfloat16)),
    "bits": (DataType.BINARY_VECTOR, 16, lambda n: bytes([n, 255 - n])),
    "bytes": (DataType.INT8_VECTOR, 8, lambda n: [n - 8] * 8),
    "sparse": (DataType.SPARSE_FLOAT_VECTOR, 0, lambda n: {n: 0.5, n + 70_000: 0.25}),
}
FORMATS = ["PARQUET", "JSON", "JSONL", "CSV", "NUMPY"]


def _written(directory: Path, kind: str) -> tuple[CollectionSchema, Any, dict[str, memoryview]]:
    """Return the Elanus schema, the pymilvus schema, and the files that hold `_rows`."""
    bulk_writer = import_module("pymilvus.bulk_writer")  # imported late: it takes a second
    theirs = MilvusClient.create_schema(enable_dynamic_field=True)
    theirs.add_field("id", Type.INT64, is_primary=True)
    fields = [FieldSchema(0, "id", DataType.INT64, is_primary=True)]
    for name, (data_type, _) in SCALARS.items():
        theirs.add_field(name, Type(int(data_type)), max_length=64)
        fields.append(FieldSchema(0, name, data_type, type_params={"max_length": "64"}))
    is_numpy = kind == "NUMPY"
    for name, (element, _) in {} if is_numpy else ARRAYS.items():
        theirs.add_field(name, Type.ARRAY, element_type=Type(int(element)), max_capacity=9, max_length=64)
        params = {"max_capacity": "9", "max_length": "64"}
        fields.append(FieldSchema(0, name, DataType.ARRAY, element_type=element, type_params=params))
    for name, (data_type, dimension, _) in VECTORS.items():
        if is_numpy and data_type is DataType.SPARSE_FLOAT_VECTOR:
            continue  # pymilvus writes none
        theirs.add_field(name, Type(int(data_type)), **({"dim": dimension} if dimension else {}))
        fields.append(FieldSchema(0, name, data_type, type_params={"dim": str(dimension)} if dimension else {}))
    schema = assign_field_ids(CollectionSchema("c", tuple(fields), enable_dynamic_field=True))
    file_type = bulk_writer.BulkFileType[kind]
    with bulk_writer.LocalBulkWriter(schema=theirs, local_path=str(directory), file_type=file_type) as writer:
        for one in _rows(schema):
            writer.append_row(one)
        writer.commit()
        paths = [Path(name) for group in writer.batch_files for name in group]
    return schema, theirs, {path.name: memoryview(path.read_bytes()) for path in paths}


def _rows(schema: CollectionSchema) -> list[dict[str, Any]]:
    makers = {name: make for name, (_, make) in {**SCALARS, **ARRAYS}.items()}
    makers |= {name: make for name, (_, _, make) in VECTORS.items()}
    names = [field.name for field in schema.fields if field.name in makers]
    return [{"id": n, "extra": n, **{name: makers[name](n) for name in names}} for n in range(ROWS)]


def _read(schema: CollectionSchema, files: dict[str, memoryview], **more: Any) -> dict[str, list[Any]]:
    """Return the validated columns as Python values."""
    found: dict[str, list[Any]] = {}
    rules = RowRules(schema, {})
    for chunk in read_file_chunks(schema, files, **more):
        request = InsertRequest(fields=chunk.fields, row_count=chunk.row_count)
        for name, column in validate_request_columns(rules, request, is_upsert=False).items():
            found.setdefault(name, []).append(column)
    assert row_count_max(files) >= sum(map(len, next(iter(found.values()))))
    return {name: python_values(concatenate(columns)) for name, columns in found.items()}


@pytest.mark.slow
@pytest.mark.parametrize("kind", FORMATS)
def test_bulk_writer_output_round_trips(tmp_path: Path, kind: str) -> None:
    schema, _, files = _written(tmp_path, kind)
    found = _read(schema, files)
    rows = _rows(schema)
    # The reference for every format: the same rows as JSON, converted as REST does.
    plain = [
        {**one, "half": one["half"].tolist(), "brain": one["brain"].tolist(), "bits": list(one["bits"])} for one in rows
    ]
    request = InsertRequest(fields=columns_of(schema, plain), row_count=ROWS)
    expected = validate_request_columns(RowRules(schema, {}), request, is_upsert=False)
    assert found.keys() == expected.keys()
    for name, column in expected.items():
        values = python_values(column)
        if name in ("json", "$meta"):
            assert [json.loads(one) for one in found[name]] == [json.loads(one) for one in values], name
        else:
            assert found[name] == values, name
    assert found["text"] == [one["text"] for one in rows]


# --- files from other sources ---
PLAIN = assign_field_ids(
    CollectionSchema(
        "c",
        (
            FieldSchema(0, "id", DataType.INT64, is_primary=True),
            FieldSchema(0, "vector", DataType.FLOAT_VECTOR, type_params={"dim": "2"}),
            FieldSchema(0, "year", DataType.INT32, nullable=True),
            FieldSchema(0, "name", DataType.VARCHAR, type_params={"max_length": "32"}),
        ),
        enable_dynamic_field=True,
    )
)


def _parquet(group_rows: int | None = None, /, **columns: Any) -> dict[str, memoryview]:
    sink = pa.BufferOutputStream()
    pq.write_table(pa.table(columns), sink, row_group_size=group_rows)
    return {"a.parquet": memoryview(sink.getvalue())}


def test_tables_of_other_programs() -> None:
    vectors = pa.FixedSizeListArray.from_arrays(pa.array([0.5, 1, 2, 3], pa.float64()), 2)
    found = _read(
        PLAIN,
        _parquet(
            id=pa.array([1, 2], pa.uint8()),
            vector=vectors,
            year=pa.array([1999.0, None]),
            name=pa.array(["a", "b"]).dictionary_encode(),
            tags=pa.array([["x"], []]),
            __index_level_0__=pa.array([0, 1]),
        ),
    )
    assert found == {
        "id": [1, 2],
        "vector": [[0.5, 1.0], [2.0, 3.0]],
        "year": [1999, None],
        "name": ["a", "b"],
        "$meta": [b'{"tags":["x"]}', b'{"tags":[]}'],
    }


@pytest.mark.parametrize(
    ("columns", "text"),
    [
        ({"name": pa.array([5, 6])}, "field name takes VarChar, and the file has int64"),
        ({"year": pa.array([1.5, 2])}, "field year takes Int32"),
        ({"vector": pa.array([[1.0, 2.0], [3.0]])}, "vector 1 has 1 numbers"),
    ],
)
def test_tables_that_do_not_fit_are_refused(columns: dict[str, Any], text: str) -> None:
    plain = {"id": pa.array([1, 2]), "vector": pa.array([[1.0, 2.0], [3.0, 4.0]]), "name": pa.array(["a", "b"])}
    with pytest.raises(ImportFailedError, match=text):
        _read(PLAIN, _parquet(**{**plain, **columns}))


PEOPLE = {
    "id": list(range(23)),
    "vector": [[n, 0.5] for n in range(23)],
    "name": [f"n{n}" for n in range(23)],
    "colour": ["red", "blue"] * 11 + [None],
}


@pytest.mark.parametrize("group_rows", [1, 3, 7, 40])
def test_row_groups_are_read_concurrently_and_returned_in_order(
    group_rows: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "TABLE_CHUNK_ROWS_MAX", 4)
    files = _parquet(group_rows, **PEOPLE)
    found = [_read(PLAIN, files, threads=threads) for threads in (1, 2, 3)]
    assert found[0]["id"] == PEOPLE["id"]
    assert found[1:] == found[:1] * 2


@pytest.mark.parametrize("threads", [1, 3])
def test_error_is_raised_after_the_preceding_rows(threads: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "TABLE_CHUNK_ROWS_MAX", 4)
    vectors = [[n, 0.5] if n != 15 else [1.0] for n in range(23)]
    seen = 0
    with pytest.raises(ImportFailedError, match=r"a\.parquet, after 12 rows: field vector: vector 3 has 1 numbers"):
        for chunk in read_file_chunks(PLAIN, _parquet(4, **{**PEOPLE, "vector": vectors}), threads=threads):
            seen += chunk.row_count
    assert seen == 12


@pytest.mark.parametrize("kind", ["file", "stream", "packed"])
def test_arrow_files(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "TABLE_CHUNK_ROWS_MAX", 4)
    table, sink = pa.table(PEOPLE), pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(compression="lz4" if kind == "packed" else None)
    with (pa.ipc.new_stream if kind == "stream" else pa.ipc.new_file)(sink, table.schema, options=options) as writer:
        writer.write_table(table, max_chunksize=9)
    files = {"a.arrow": memoryview(sink.getvalue())}
    assert row_count_max(files) == len(table)
    assert _read(PLAIN, files) == _read(PLAIN, _parquet(**PEOPLE))


def test_arrow_file_with_out_of_bounds_offsets_is_rejected() -> None:
    table = pa.table({"id": [1, 2], "vector": [[1.0, 2.0], [3.0, 4.0]], "name": ["abcde", "fg"]})
    sink = pa.BufferOutputStream()
    with pa.ipc.new_file(sink, table.schema) as writer:
        writer.write_table(table)
    ends = np.array([0, 5, 7], "<i4").tobytes()
    data = sink.getvalue().to_pybytes()
    assert data.count(ends) == 1
    damaged = data.replace(ends, np.array([0, 5, 1 << 30], "<i4").tobytes())
    with pytest.raises(ImportFailedError, match=r"a\.arrow"):
        _read(PLAIN, {"a.arrow": memoryview(damaged)})


def test_spreadsheets() -> None:
    text = '\ufeffid;vector;year;name\r\n1;"[0.5, 1]";1999;"two\nlines; ""quoted"""\r\n2;[2,3];-;\r\n'
    found = _read(PLAIN, {"a.csv": memoryview(text.encode())}, form=CsvFormat(";", "-"))
    assert found["year"] == [1999, None]
    assert found["name"] == ['two\nlines; "quoted"', ""]
    assert found["vector"] == [[0.5, 1.0], [2.0, 3.0]]


def test_arrays_of_structs() -> None:
    params = {"max_capacity": "4", "max_length": "8", "dim": "2"}
    fields = (
        *PLAIN.fields[:2],
        FieldSchema(0, "parts[word]", DataType.ARRAY, element_type=DataType.VARCHAR, type_params=params),
        FieldSchema(
            0, "parts[place]", DataType.ARRAY_OF_VECTOR, element_type=DataType.FLOAT_VECTOR, type_params=params
        ),
    )
    schema = assign_field_ids(CollectionSchema("c", fields, structs=(StructSchema(0, "parts"),)))
    rows = [
        {
            "id": 1,
            "vector": [1.0, 2.0],
            "parts": [{"word": "a", "place": [1.0, 2.0]}, {"word": "b", "place": [3.0, 4.0]}],
        },
        {"id": 2, "vector": [1.0, 2.0], "parts": []},
    ]
    lines = "\n".join(map(json.dumps, rows)).encode()
    expected = {
        "parts[word]": [["a", "b"], []],
        "parts[place]": [np.array([1, 2, 3, 4], "<f4").tobytes(), b""],
    }
    for files in ({"a.jsonl": memoryview(lines)}, _parquet(**pa.Table.from_pylist(rows).to_pydict())):
        found = _read(schema, files)
        assert {name: found[name] for name in expected} == expected


def test_null_elements() -> None:
    """Allowed only if the schema says so; omitted struct sub-fields are null too."""
    params = {"max_capacity": "4", "max_length": "8", "dim": "2"}
    parts = [
        FieldSchema(0, f"parts[{name}]", kind, element_type=element, element_nullable=name != "n", type_params=params)
        for name, kind, element in (
            ("n", DataType.ARRAY, DataType.INT64),
            ("word", DataType.ARRAY, DataType.VARCHAR),
            ("place", DataType.ARRAY_OF_VECTOR, DataType.FLOAT_VECTOR),
        )
    ]
    tags = FieldSchema(0, "tags", DataType.ARRAY, element_type=DataType.INT8, element_nullable=True, type_params=params)
    schema = assign_field_ids(
        CollectionSchema("c", (*PLAIN.fields[:2], tags, *parts), structs=(StructSchema(0, "parts"),))
    )
    structs = [{"n": 1, "word": None, "place": [1.0, 2.0]}, {"n": 2, "word": "b", "place": None}, {"n": 3}]
    row = {"id": 1, "vector": [1.0, 2.0], "tags": [1, None], "parts": structs}
    expected = {
        "tags": [[1, None]],
        "parts[n]": [[1, 2, 3]],
        "parts[word]": [[None, "b", None]],
        "parts[place]": [np.array([1, 2, *[np.nan] * 4], "<f4").tobytes()],
    }
    for files in (
        {"a.jsonl": memoryview(json.dumps(row).encode())},
        _parquet(**pa.Table.from_pylist([row]).to_pydict()),
    ):
        found = _read(schema, files)
        assert {name: found[name] for name in expected} == expected
    strict = assign_field_ids(
        CollectionSchema("c", (*PLAIN.fields[:2], msgspec.structs.replace(tags, element_nullable=False)))
    )
    lines = memoryview(b'{"id": 1, "vector": [1, 2], "tags": [1, null]}')
    for files in ({"a.jsonl": lines}, _parquet(id=[1], vector=[[1.0, 2.0]], tags=[[1, None]])):
        with pytest.raises((ImportFailedError, BadParameterError), match="field tags"):
            _read(strict, files)


def test_the_csv_null_key_takes_the_default_of_a_string_field() -> None:
    strings = [
        FieldSchema(0, name, DataType.VARCHAR, type_params={"max_length": "9"}, **options)
        for name, options in {"required": {}, "default": {"default": "en"}, "nullable": {"nullable": True}}.items()
    ]
    schema = assign_field_ids(CollectionSchema("c", (*PLAIN.fields[:2], *strings)))
    text = b'id,vector,required,default,nullable\n1,"[1,2]",NULL,NULL,NULL\n2,"[1,2]",a,"NULL","NULL"\n'
    read = _read(schema, {"rows.csv": memoryview(text)}, form=CsvFormat(null="NULL"))
    assert [read[field.name] for field in strings] == [["NULL", "a"], ["en", "NULL"], [None, "NULL"]]
