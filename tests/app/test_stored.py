"""Stores of released formats open whole.

`stored/1.tar.gz` is a folder that `fill` filled, as it was when its server was killed: rows flushed, indexed, deleted
and replaced, and others only in the log. `stored/backup-1.tar.gz` is a place with a backup of such a store.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
from pymilvus import DataType, MilvusClient

from tests.support.servers import LocalServer, elanus

STORED = Path(__file__).parent / "stored"
DELETED = {*range(0, 60, 6), 1, 2, 61}
REPLACED = set(range(1, 60, 10))


def row(key: int) -> dict[str, Any]:
    return {
        "id": key,
        "word": f"word {key % 7}",
        "number": None if key % 5 == 0 else key / 4,
        "tags": [key, key + 1][: key % 3],
        "note": {"deep": {"i": key}},
        "dense": [key, key % 2, key % 3, key % 5],
        "sparse": {key % 11: 1.0, 100: key + 0.5},
        "free": f"free {key}",
    }


def fill(client: MilvusClient) -> None:
    schema = client.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("word", DataType.VARCHAR, max_length=64, is_partition_key=True)
    schema.add_field("number", DataType.DOUBLE, nullable=True)
    schema.add_field("tags", DataType.ARRAY, element_type=DataType.INT32, max_capacity=4)
    schema.add_field("note", DataType.JSON)
    schema.add_field("dense", DataType.FLOAT_VECTOR, dim=4)
    schema.add_field("sparse", DataType.SPARSE_FLOAT_VECTOR)
    index = client.prepare_index_params()
    index.add_index("dense", index_type="HNSW", metric_type="L2", params={"M": 8, "efConstruction": 40})
    index.add_index("sparse", index_type="SPARSE_INVERTED_INDEX", metric_type="IP")
    index.add_index("word", index_type="INVERTED")
    client.create_collection("everything", schema=schema, index_params=index, num_shards=2, num_partitions=2)
    client.insert("everything", [row(key) for key in range(60)])
    client.flush("everything")
    client.delete("everything", ids=list(range(0, 60, 6)))
    client.upsert("everything", [{**row(key), "word": "new"} for key in REPLACED])
    client.flush("everything")
    client.insert("everything", [row(key) for key in range(60, 90)])
    client.delete("everything", ids=[1, 2, 61])
    client.create_alias("everything", "all")
    client.create_database("second")
    client.use_database("second")
    client.create_collection("plain", dimension=2)
    client.insert("plain", [{"id": 1, "vector": [1, 2], "x": "é 😀"}])


def unpack(folder: Path) -> None:
    shutil.unpack_archive(STORED / "1.tar.gz", folder)


def write_today(folder: Path) -> None:
    server = LocalServer(folder).wait_ready()
    try:
        fill(MilvusClient(server.uri))
    finally:
        server.kill()


def restore(folder: Path) -> None:
    """A store into which the backup is brought."""
    place = folder.parent / "place"
    shutil.unpack_archive(STORED / "backup-1.tar.gz", place)
    server = LocalServer(folder).wait_ready()
    try:
        restored = elanus("restore", str(place), "--to", server.uri)
        assert restored.returncode == 0, restored.stderr
    finally:
        server.kill()


@pytest.mark.parametrize("write", [unpack, write_today, pytest.param(restore, marks=pytest.mark.extended)])
def test_a_store_opens_with_all_that_was_acknowledged(tmp_path: Path, write: Any) -> None:
    write(tmp_path / "store")
    expected = [{**row(key), "word": "new"} if key in REPLACED else row(key) for key in range(90) if key not in DELETED]
    server = LocalServer(tmp_path / "store").wait_ready()
    try:
        client = MilvusClient(server.uri)
        found = client.query("all", filter="", limit=100, output_fields=["*", "free"], consistency_level="Strong")
        found = [{**one, "tags": list(one["tags"])} for one in found]
        assert sorted(found, key=lambda one: one["id"]) == expected
        (hits,) = client.search("everything", [row(70)["dense"]], anns_field="dense", limit=1)
        assert [hit["id"] for hit in hits] == [70]
        (hits,) = client.search("everything", [{100: 1.0}], anns_field="sparse", limit=2, filter="word == 'new'")
        assert [hit["id"] for hit in hits] == [51, 41]
        client.insert("everything", [row(0)])
        again = client.query("everything", ids=[0], output_fields=["free"], consistency_level="Strong")
        assert list(again) == [{"id": 0, "free": "free 0"}]
        second = MilvusClient(server.uri, db_name="second")
        assert list(second.get("plain", ids=[1])) == [{"id": 1, "vector": [1.0, 2.0], "x": "é 😀"}]
    finally:
        server.kill()
