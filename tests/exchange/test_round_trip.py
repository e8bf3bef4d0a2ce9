"""The output of `elanus export` can be imported into another collection with the same fields, for every type."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from pymilvus import DataType, MilvusClient

import elanus
from elanus.app.cli import main
from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow
SCALARS = (
    ("text", DataType.VARCHAR, {"max_length": 100, "nullable": True}),
    ("small", DataType.INT8, {}),
    ("single", DataType.FLOAT, {"nullable": True}),
    ("truth", DataType.BOOL, {"nullable": True}),
    ("document", DataType.JSON, {"nullable": True}),
    ("words", DataType.ARRAY, {"element_type": DataType.VARCHAR, "max_capacity": 10, "max_length": 20}),
    ("moment", DataType.TIMESTAMPTZ, {"nullable": True}),
    ("place", DataType.GEOMETRY, {"nullable": True}),
)
VECTORS = (
    ("vector", DataType.FLOAT_VECTOR, {"dim": 2}),
    ("half", DataType.FLOAT16_VECTOR, {"dim": 2}),
    ("bits", DataType.BINARY_VECTOR, {"dim": 16}),
    ("sparse", DataType.SPARSE_FLOAT_VECTOR, {}),
)
ROWS = [
    {
        "id": 1,
        "text": "=1+1, „two“\nlines",
        "small": -5,
        "single": 0.5,
        "truth": True,
        "document": {"a": [1, None, "x"]},
        "words": ["a", "b,c"],
        "moment": "2024-05-01T12:00:00.25Z",
        "place": "POINT (1 2)",
        "vector": [0.5, 1],
        "half": b"\x00\x3c\x00\x40",
        "bits": b"\x01\xff",
        "sparse": {3: 0.5, 70000: 2.0},
        "clips": [{"title": "x", "shape": [1, 2]}, {"title": "y", "shape": [3, 4]}],
        "colour": "red",
        "day": "2024-05-01",
    },
    {
        "id": 2,
        "text": None,
        "small": 7,
        "single": None,
        "truth": None,
        "document": '"12"',
        "words": [],
        "moment": None,
        "place": None,
        "vector": [2, 3],
        "half": b"\x00\x00\x00\x00",
        "bits": b"\x00\x00",
        "sparse": {1: 1.0},
        "clips": [],
        "Size (cm)": {"width": 3},
    },
]


def make(client: MilvusClient, name: str) -> None:
    """Create and load a collection with fields of all tested types."""
    schema = MilvusClient.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True)
    indexes = MilvusClient.prepare_index_params()
    for field, kind, more in SCALARS + VECTORS:
        schema.add_field(field, kind, **more)
    for field, kind, _ in VECTORS:
        metric = "HAMMING" if kind is DataType.BINARY_VECTOR else "IP"
        indexes.add_index(field, index_type="AUTOINDEX", metric_type=metric)
    parts = MilvusClient.create_struct_field_schema()
    parts.add_field("title", DataType.VARCHAR, max_length=20)
    parts.add_field("shape", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("clips", DataType.ARRAY, element_type=DataType.STRUCT, struct_schema=parts, max_capacity=5)
    indexes.add_index("clips[shape]", index_type="HNSW", metric_type="MAX_SIM_IP")
    client.create_collection(name, schema=schema, index_params=indexes)


def rows_of(client: MilvusClient, name: str) -> list[dict[str, Any]]:
    """Return all rows, with each row's dynamic keys as an object."""
    rows = elanus.read(client, name).read_all().to_pylist()
    return [{**row, "$meta": json.loads(row["$meta"])} for row in rows]


@pytest.mark.extended
def test_export_and_import_round_trip(server: LocalServer, client: MilvusClient, tmp_path: Path) -> None:
    make(client, "there")
    client.insert("there", ROWS)
    expected = rows_of(client, "there")
    for ending in ("parquet", "jsonl", "csv"):
        file = str(tmp_path / f"rows.{ending}")
        main(["export", "there", file, "--from", server.uri])
        make(client, ending)
        main(["import", file, "--to", server.uri, "--into", ending, "--yes"])
        assert rows_of(client, ending) == expected, ending
