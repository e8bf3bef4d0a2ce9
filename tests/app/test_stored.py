"""Stores and backups of released formats open whole.

`stored/N.tar.*` is the data directory of a server of format version N that was killed after `fill`: some rows are
flushed, indexed, deleted and replaced, and others are only in the WAL. `stored/backup-N.tar.*` holds a backup of such
a store, and `stored/bucket-N.tar.*` the objects of such a server on a bucket. From version 2, an example also has what
the function for its version adds, such as `fill_version_2`.
The release 3d98ea92 was the second to write version 2, so its examples are named by its commit.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pymilvus import DataType, Function, FunctionType, MilvusClient

from elanus import connect, import_table, search_text
from tests.support import pages, services
from tests.support.servers import LocalServer, elanus
from tests.support.waiting import wait_until
from tests.wire.rest.rest_client import RestClient

Start = Callable[[str], LocalServer]

STORED = Path(__file__).parent / "stored"
DELETED = {*range(0, 60, 6), 1, 2, 61}
LARGE_ROWS = 20_000
CHUNK_ROWS = 4200
SMALL_WRITES = 600
GRAPH_ROWS = 1200
LEARNED_ROWS = 2500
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


def text_row(key: int) -> dict[str, Any]:
    return {"id": key, "body": f"text {key} " * 3000, "vector": [key, 0]}


def fill_version_2(address: str) -> None:
    """Add a TEXT field, a snapshot that predates the last row, and a user with a role."""
    rest = RestClient(address)
    fields = [
        {"fieldName": "id", "dataType": "Int64", "isPrimary": True},
        {"fieldName": "body", "dataType": "Text"},
        {"fieldName": "vector", "dataType": "FloatVector", "elementTypeParams": {"dim": 2}},
    ]
    index = [{"fieldName": "vector", "indexName": "vector", "metricType": "L2"}]
    rest.data("collections/create", collectionName="texts", schema={"fields": fields}, indexParams=index)
    rest.data("entities/insert", collectionName="texts", data=[text_row(0), text_row(1)])
    rest.data("snapshots/create", collectionName="texts", snapshotName="two_rows")
    rest.data("entities/insert", collectionName="texts", data=[text_row(2)])
    rest.data("users/create", userName="reader", password="stored example")
    rest.data("roles/create", roleName="readers")
    rest.data(
        "roles/grant_privilege_v2", roleName="readers", privilege="Query", collectionName="texts", dbName="default"
    )
    rest.data("users/grant_role", userName="reader", roleName="readers")


def large_row(number: int) -> dict[str, Any]:
    return {"id": f"{number:08}", "owner": str(number % 2) * 50, "vector": [number % 4, 0]}


def fill_version_3(client: MilvusClient) -> None:
    """Add a row policy, and a segment that has a key index, block checksums and a deletion vector."""
    schema = client.create_schema()
    schema.add_field("id", DataType.VARCHAR, max_length=8, is_primary=True)
    schema.add_field("owner", DataType.VARCHAR, max_length=50)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    index = client.prepare_index_params("vector", index_type="FLAT", metric_type="L2")
    client.create_collection("large", schema=schema, index_params=index)
    client.insert("large", list(map(large_row, range(LARGE_ROWS))))
    client.flush("large")
    client.delete("large", ids=[large_row(3)["id"]])
    client.flush("large")
    client.alter_collection_properties("large", {"rls.enabled": "true"})
    client.create_row_policy("large", "own", "permissive", "query", "owner == $current_principal")


def chunk_row(key: int) -> dict[str, Any]:
    text = f"chapter{key % 100} verse{key // 100} " + "é and so on " * 6
    metadata = {"user": f"user {key % 50}", "path": "/folder" * 9} if key % 9 else None
    return {"id": key, "text": text, "metadata": metadata, "vector": [key % 64, key // 64] * 32}


def fill_version_4(client: MilvusClient) -> None:
    """Add a segment with row-addressed columns, compressed postings, default indexes and a graph without vectors."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=200, enable_analyzer=True, enable_match=True)
    schema.add_field("metadata", DataType.JSON, nullable=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=64)
    schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["terms"]))
    index = client.prepare_index_params("vector", index_type="HNSW", metric_type="L2", params={"M": 4})
    index.add_index("terms", index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
    client.create_collection("chunks", schema=schema, index_params=index)
    client.insert("chunks", list(map(chunk_row, range(CHUNK_ROWS))))
    client.flush("chunks")


def event_row(key: int) -> dict[str, Any]:
    return {"id": key, "tags": [key, key % 3], "vector": [key, 0]}


def fill_version_5(address: str, import_file: Callable[[bytes], str]) -> None:
    """Add rows dated at their import's commit, deletes by a filter, a small write of arrays, and a recorded pooling.

    `import_file` stores a JSON file where the server finds it, and returns its name.
    """
    client, rest = MilvusClient(f"http://{address}"), RestClient(address)
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("tags", DataType.ARRAY, element_type=DataType.INT64, max_capacity=2)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    index = client.prepare_index_params("vector", index_type="FLAT", metric_type="L2")
    client.create_collection("events", schema=schema, index_params=index, consistency_level="Strong")
    client.insert("events", list(map(event_row, range(10))))
    files = [[import_file(json.dumps(list(map(event_row, range(10, 20)))).encode())]]
    job = rest.data("jobs/import/create", collectionName="events", files=files, options={"auto_commit": "false"})
    wait_until(lambda: rest.data("jobs/import/describe", **job)["state"] == "Uncommitted")
    client.delete("events", filter="id % 5 == 0")  # It spares the rows of the import.
    client.flush("events")
    rest.data("jobs/import/commit", **job)
    wait_until(lambda: rest.data("jobs/import/describe", **job)["state"] == "Completed")
    client.insert("events", [event_row(20)])
    client.delete("events", filter="id % 10 == 1")

    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=20)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=384)
    model = {"provider": "local", "model_name": "all-MiniLM-L6-v2", "pooling": "cls"}
    schema.add_function(Function("embed", FunctionType.TEXTEMBEDDING, ["text"], ["vector"], params=model))
    index = client.prepare_index_params("vector", index_type="FLAT", metric_type="COSINE")
    client.create_collection("embedded", schema=schema, index_params=index)
    client.insert("embedded", [{"id": 1, "text": "kite"}])


def fill_version_6(client: MilvusClient) -> None:
    """Add short automatic keys, and enough small writes for a bucket's WAL to merge them."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True, auto_id=True)
    schema.add_field("text", DataType.VARCHAR, max_length=20, enable_analyzer=True)
    schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["terms"]))
    index = client.prepare_index_params("terms", index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
    client.create_collection("messages", schema=schema, index_params=index, consistency_level="Strong")
    client.insert("messages", [{"text": "message 0"}])
    client.flush("messages")
    for number in range(1, SMALL_WRITES):
        client.insert("messages", [{"text": f"message {number}"}])


def graph_row(key: int) -> dict[str, Any]:
    vector = np.array([key % 32, key // 32] * 32, np.float16)
    return {"id": key, "vector": vector if key % 100 else None}


def fill_version_7(client: MilvusClient) -> None:
    """Add a graph that leaves its float16 vectors, with nulls, to the column."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT16_VECTOR, dim=64, nullable=True)
    index = client.prepare_index_params("vector", index_type="HNSW", metric_type="L2", params={"M": 4})
    client.create_collection("graph", schema=schema, index_params=index)
    client.insert("graph", list(map(graph_row, range(GRAPH_ROWS))))
    client.flush("graph")


def wine_row(key: int) -> dict[str, Any]:
    return {"id": key, "title": f"estate{key}", "tags": [f"grape{key}"], "review": "dry and light"}


def fill_version_8(client: MilvusClient) -> None:
    """Add a BM25 function with extra input fields, with flushed rows and one that is only in the WAL."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("title", DataType.VARCHAR, max_length=20)
    schema.add_field("tags", DataType.ARRAY, element_type=DataType.VARCHAR, max_capacity=1, max_length=20)
    schema.add_field("review", DataType.VARCHAR, max_length=20, enable_analyzer=True)
    schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
    params = {"extra_input_fields": "title,tags"}
    schema.add_function(Function("bm25", FunctionType.BM25, ["review"], ["terms"], params=params))
    index = client.prepare_index_params("terms", index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
    client.create_collection("wines", schema=schema, index_params=index, consistency_level="Strong")
    client.insert("wines", list(map(wine_row, range(10))))
    client.flush("wines")
    client.insert("wines", [wine_row(10)])


def fill_version_9(client: MilvusClient) -> None:
    """Add the 1-bit codes of MAX_SIM, a geometry's default index, and a function that applies its prompts."""
    pages.create(client)
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=20)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=384)
    model = {"provider": "local", "model_name": "all-MiniLM-L6-v2", "search_prompt": "Q: ", "apply_prompts": "true"}
    schema.add_function(Function("embed", FunctionType.TEXTEMBEDDING, ["text"], ["vector"], params=model))
    index = client.prepare_index_params("vector", index_type="FLAT", metric_type="COSINE")
    client.create_collection("prompted", schema=schema, index_params=index)
    client.insert("prompted", [{"id": 1, "text": "kite"}])


def product_row(key: int) -> dict[str, Any]:
    return {"id": key, "review": "dry and light, with a long finish", "Product Name": f"estate{key}"}


def learned_row(key: int) -> dict[str, Any]:
    return {"id": key, "terms": {key + term: 1.0 for term in range(100)}}


def fill_version_10(client: MilvusClient) -> None:
    """Add an imported table whose BM25 function reads the dynamic field, and a sparse index with block checksums."""
    import_table(client, "products", list(map(product_row, range(10))))
    client.flush("products")
    import_table(client, "products", [product_row(10)])

    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
    index = client.prepare_index_params("terms", index_type="SPARSE_INVERTED_INDEX", metric_type="IP")
    client.create_collection("learned", schema=schema, index_params=index)
    client.insert("learned", list(map(learned_row, range(LEARNED_ROWS))))
    client.flush("learned")


def fill_version_11(client: MilvusClient) -> None:
    """Add a collection whose inserts replace rows. A delete from two of its partitions is flushed, and one is not."""
    client.create_collection("tenants", dimension=2, consistency_level="Strong")
    client.create_partition("tenants", "other")
    for version in (1, 2):
        for tenant in ("_default", "other"):
            rows = [{"id": key, "vector": [key, 1], "name": f"{tenant} {key} v{version}"} for key in range(6)]
            client.insert("tenants", rows, partition_name=tenant)
    client.delete("tenants", filter='name in ["_default 0 v2", "other 1 v2"]')
    client.flush("tenants")
    client.delete("tenants", filter='name in ["_default 2 v2", "other 3 v2"]')


def list_cases(*names: str) -> list[object]:
    """Return the test cases of these examples: each store, and in the extended tier its backup and any bucket."""
    others = [f"backup-{name}" for name in names]
    others += [f"bucket-{name}" for name in names if name in ("4", "5", "6", "7", "8", "9", "10", "11")]
    return [*names, *(pytest.param(name, marks=pytest.mark.extended) for name in others)]


@pytest.fixture
def start(tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Return a function that starts a server on an example, which it first puts into MinIO if it is a bucket."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")

    def start_example(example: str) -> LocalServer:
        if not example.startswith("bucket"):
            return start_on_a_directory(tmp_path, example)
        minio = services.start_minio(tmp_path)
        request.addfinalizer(minio.kill)
        for name, value in services.s3_environment(minio.port).items():
            monkeypatch.setenv(name, value)
        shutil.unpack_archive(STORED / f"{example}.tar.xz", objects := tmp_path / "objects")
        client = pytest.importorskip("boto3").client("s3")
        for path in filter(Path.is_file, objects.rglob("*")):
            key = f"store/{path.relative_to(objects).as_posix()}"
            client.put_object(Bucket=services.BUCKET, Key=key, Body=path.read_bytes())
        return LocalServer(f"s3://{services.BUCKET}/store", "--cache", str(tmp_path / "cache")).wait_ready()

    return start_example


def start_on_a_directory(directory: Path, example: str) -> LocalServer:
    """Start a server on a stored example, or on a new store into which a stored backup is restored."""
    is_backup = example.startswith("backup")
    (archive,) = STORED.glob(f"{example}.tar.*")
    shutil.unpack_archive(archive, directory / ("backup" if is_backup else "store"))
    server = LocalServer(directory / "store").wait_ready()
    if (
        is_backup
        and (restored := elanus("restore", str(directory / "backup"), "--to", server.uri, "--access")).returncode
    ):
        server.kill()
        pytest.fail(restored.stderr)
    return server


def start_on_a_new_store(directory: Path) -> LocalServer:
    server = LocalServer(directory / "store").wait_ready()
    try:
        fill(MilvusClient(server.uri))
    finally:
        server.kill()
    return LocalServer(directory / "store").wait_ready()


@pytest.mark.slow
@pytest.mark.parametrize("example", list_cases("2", "3d98ea92"))
def test_text_fields_snapshots_and_users_of_version_2_open(start: Start, example: str) -> None:
    server = start(example)
    try:
        rest = RestClient(server.address)

        def rows_of(name: str) -> list[dict[str, Any]]:
            rest.data("collections/load", collectionName=name)
            return rest.data("entities/query", collectionName=name, filter="id >= 0", outputFields=["*"])

        assert rows_of("texts") == [text_row(key) for key in range(3)]
        assert rest.data("users/describe", userName="reader") == ["readers"]
        assert [grant["privilege"] for grant in rest.data("roles/describe", roleName="readers")] == ["Query"]
        if not example.startswith("backup"):  # A backup does not include snapshots.
            names = {"sourceCollectionName": "texts", "targetCollectionName": "restored"}
            job = rest.data("snapshots/restore", snapshotName="two_rows", **names)
            describe = partial(rest.data, "jobs/snapshot/describe", jobId=job["jobId"])
            wait_until(lambda: describe()["state"] != "RestoreSnapshotExecuting")
            assert rows_of("restored") == [text_row(0), text_row(1)]
    finally:
        server.kill()


@pytest.mark.slow
@pytest.mark.parametrize("example", list_cases("3"))
def test_large_segments_and_row_policies_of_version_3_open(start: Start, example: str) -> None:
    server = start(example)
    try:
        query = partial(MilvusClient(server.uri).query, "large", rls_principal=large_row(1)["owner"])
        assert list(query(ids=[large_row(number)["id"] for number in range(6)])) == [large_row(1), large_row(5)]
        assert list(query(output_fields=["count(*)"])) == [{"count(*)": LARGE_ROWS // 2 - 1}]
    finally:
        server.kill()


@pytest.mark.slow
@pytest.mark.parametrize("example", list_cases("4"))
def test_documents_of_version_4_open(start: Start, example: str) -> None:
    server = start(example)
    try:
        client = MilvusClient(server.uri)
        query = partial(client.query, "chunks", output_fields=["text", "metadata", "vector"])
        assert list(query("id >= 0")) == list(map(chunk_row, range(CHUNK_ROWS)))
        expected = [chunk_row(key) for key in range(7, CHUNK_ROWS, 50) if key % 9]
        assert list(query('metadata["user"] == "user 7"')) == expected
        assert list(query('phrase_match(text, "chapter34 verse12")')) == [chunk_row(1234)]
        for field, value in (("terms", "verse12 chapter34"), ("vector", chunk_row(1234)["vector"])):
            (hits,) = client.search("chunks", [value], anns_field=field, limit=1)
            assert [hit["id"] for hit in hits] == [1234]
        assert "damaged" not in server.errors()
    finally:
        server.kill()


@pytest.mark.slow
@pytest.mark.parametrize("example", list_cases("5"))
def test_imports_deletes_by_a_filter_and_pooling_of_version_5_open(start: Start, example: str) -> None:
    server = start(example)
    try:
        client = MilvusClient(server.uri)
        events = client.query("events", "id >= 0", ["tags", "vector"])
        expected = [event_row(key) for key in range(21) if key not in (0, 5, 1, 11)]
        assert [{**event, "tags": list(event["tags"])} for event in events] == expected
        (function,) = client.describe_collection("embedded")["functions"]
        assert function["params"]["pooling"] == "cls"
        assert list(client.query("embedded", "id >= 0", ["text"])) == [{"id": 1, "text": "kite"}]
    finally:
        server.kill()


@pytest.mark.slow
@pytest.mark.parametrize("example", list_cases("6"))
def test_small_writes_and_short_keys_of_version_6_open(start: Start, example: str) -> None:
    server = start(example)
    try:
        client = MilvusClient(server.uri)
        client.insert("messages", [{"text": f"message {SMALL_WRITES}"}])
        messages = client.query("messages", "id >= 0", ["text"])  # In the order of their keys.
        assert [message["text"] for message in messages] == [f"message {number}" for number in range(SMALL_WRITES + 1)]
        assert messages[-1]["id"] < 2**53
        (hits,) = client.search("messages", ["400"], anns_field="terms")
        assert [hit["id"] for hit in hits] == [messages[400]["id"]]
    finally:
        server.kill()


@pytest.mark.slow
@pytest.mark.parametrize("example", list_cases("7"))
def test_graphs_of_version_7_open(start: Start, example: str) -> None:
    server = start(example)
    try:
        client = MilvusClient(server.uri)
        (hits,) = client.search("graph", [graph_row(777)["vector"]], limit=1, search_params={"params": {"ef": 16}})
        assert [(hit["id"], hit["distance"]) for hit in hits] == [(777, 0)]
        (hits,) = client.search("graph", [np.zeros(64, np.float16)], limit=2)
        assert {hit["id"] for hit in hits} == {1, 32}, "row 0 is null"
        assert "damaged" not in server.errors()
    finally:
        server.kill()


@pytest.mark.slow
@pytest.mark.parametrize("example", list_cases("8"))
def test_extra_input_fields_of_version_8_open(start: Start, example: str) -> None:
    server = start(example)
    try:
        client = MilvusClient(server.uri)
        client.insert("wines", [wine_row(11)])
        results = client.search("wines", ["estate3", "grape10", "estate11"], anns_field="terms")
        assert [[hit["id"] for hit in hits] for hits in results] == [[3], [10], [11]]
    finally:
        server.kill()


@pytest.mark.slow
@pytest.mark.parametrize("example", list_cases("9"))
def test_sign_codes_and_prompts_of_version_9_open(start: Start, example: str) -> None:
    server = start(example)
    try:
        client = connect(server.uri)
        explain = partial(pages.explain_search, client)
        wait_until(lambda: "one-bit scan" in explain(), explain)
        pages.check_reads(client)
        (function,) = client.describe_collection("prompted")["functions"]
        assert function["params"]["apply_prompts"] == "true"
        assert list(client.query("prompted", "id >= 0", ["text"])) == [{"id": 1, "text": "kite"}]
        assert "damaged" not in server.errors()
    finally:
        server.kill()


@pytest.mark.slow
@pytest.mark.parametrize("example", list_cases("10"))
def test_searched_dynamic_fields_and_sparse_blocks_of_version_10_open(start: Start, example: str) -> None:
    server = start(example)
    try:
        client = connect(server.uri)
        import_table(client, "products", [product_row(11)])
        for key in (3, 10, 11):
            assert [hit["id"] for hit in search_text(client, "products", f"estate{key}")] == [key]
        (hits,) = client.search("learned", [learned_row(1234)["terms"]], limit=1)
        assert [(hit["id"], hit["distance"]) for hit in hits] == [(1234, 100)]
        assert "damaged" not in server.errors()
    finally:
        server.kill()


@pytest.mark.slow
@pytest.mark.parametrize("example", list_cases("11"))
def test_replaced_keys_and_deletes_by_partition_of_version_11_open(start: Start, example: str) -> None:
    server = start(example)
    try:
        client = MilvusClient(server.uri)
        client.insert("tenants", [{"id": 5, "vector": [5, 1], "name": "other 5 v3"}], partition_name="other")
        for tenant, versions in (("_default", {1: 2, 3: 2, 4: 2, 5: 2}), ("other", {0: 2, 2: 2, 4: 2, 5: 3})):
            rows = client.query("tenants", "id >= 0", ["name"], partition_names=[tenant])
            assert [row["name"] for row in rows] == [f"{tenant} {key} v{version}" for key, version in versions.items()]
        assert list(client.query("tenants", output_fields=["count(*)"])) == [{"count(*)": 8}]
    finally:
        server.kill()


@pytest.mark.slow
@pytest.mark.parametrize("example", [*list_cases("1", "2", "3d98ea92", *map(str, range(3, 12))), "new"])
def test_a_store_opens_with_all_acknowledged_rows(tmp_path: Path, start: Start, example: str) -> None:
    expected = [{**row(key), "word": "new"} if key in REPLACED else row(key) for key in range(90) if key not in DELETED]
    server = start_on_a_new_store(tmp_path) if example == "new" else start(example)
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
