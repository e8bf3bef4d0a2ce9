"""Answers that SDKs rely on: drops in a missing database, indexes on paths, and descriptions of nodes and versions."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest
from pymilvus import DataType, MilvusClient, MilvusException
from pymilvus.grpc_gen import common_pb2, milvus_pb2

from elanus.exchange.client import MilvusServer
from tests.support.servers import LocalServer

TOKEN = "root:Milvus"


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    server = LocalServer(tmp_path_factory.mktemp("data"), "--access").wait_ready()
    yield server
    server.kill()


@pytest.fixture
def root(secured: LocalServer) -> Iterator[MilvusClient]:
    with closing(MilvusClient(secured.uri, token=TOKEN)) as client:
        yield client


@pytest.mark.slow
def test_dropping_what_is_in_a_missing_database_succeeds(root: MilvusClient, secured: LocalServer) -> None:
    root.drop_database("gone")
    with closing(MilvusClient(secured.uri, token=TOKEN, db_name="gone")) as client:
        client.drop_collection("notes")
        client.drop_alias("latest")
        with pytest.raises(MilvusException, match="database not found"):
            client.list_collections()


@pytest.mark.slow
def test_nodes_and_versions_are_described_in_full(root: MilvusClient, secured: LocalServer) -> None:
    (node,) = root.describe_resource_group("__default_resource_group").nodes
    assert (node.address, node.hostname) == (secured.address, "127.0.0.1")
    info = milvus_pb2.ConnectResponse.FromString(MilvusServer(root).call("Connect", b"")).server_info
    assert (
        all((info.build_tags, info.build_time, info.git_commit, info.go_version)) and info.deploy_mode == "STANDALONE"
    )


@pytest.mark.extended
def test_sorted_and_bitmap_indexes_on_paths(root: MilvusClient) -> None:
    part = root.create_struct_field_schema()
    part.add_field("page", DataType.INT64)
    schema = root.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("doc", DataType.JSON)
    schema.add_field("parts", DataType.ARRAY, element_type=DataType.STRUCT, struct_schema=part, max_capacity=4)
    root.create_collection("docs", schema=schema, index_params=root.prepare_index_params("vector"))
    values = [1, 2.5, "a", "b", True, None, [1], {"x": 1}, *range(3, 60)]
    documents = [{"year": values[key % 65], "kind": values[key % 7]} if key % 11 else {} for key in range(2000)]
    rows = [
        {"id": key, "vector": [1, key], "doc": doc, "parts": [{"page": key % 97}] * (key % 3), "flag": values[key % 6]}
        for key, doc in enumerate(documents)
    ]
    root.insert("docs", rows)
    filters = ['doc["year"] > 57', 'doc["year"] != 1', 'doc["kind"] == "a"', 'doc["kind"] not in ["a", "b"]']
    filters += ["flag == true", "array_contains(parts[page], 7)", "MATCH_ANY(parts, $[page] > 95)"]

    def matches() -> list[list[int]]:
        replies = (root.query("docs", text, ["id"], consistency_level="Strong") for text in filters)
        return [sorted(row["id"] for row in reply) for reply in replies]

    def create(field: str, kind: str, path: str = "", cast: str = "") -> None:
        params = {"json_path": path, "json_cast_type": cast} if path else {}
        root.create_index("docs", root.prepare_index_params(field, index_type=kind, params=params))

    scanned = matches()
    root.flush("docs")
    create("doc", "STL_SORT", 'doc["year"]', "DOUBLE")
    create("doc", "BITMAP", 'doc["kind"]', "VARCHAR")
    create("flag", "BITMAP", "flag", "bool")
    create("parts[page]", "STL_SORT")
    root.refresh_load("docs")
    assert all(scanned) and matches() == scanned
    assert all(root.describe_index("docs", name)["indexed_rows"] == 2000 for name in root.list_indexes("docs"))
    for arguments, reason in (
        (("doc", "BITMAP", 'doc["x"]', "DOUBLE"), "only BOOL and VARCHAR"),
        (("doc", "STL_SORT", 'doc["x"]', "JSON"), "only DOUBLE and VARCHAR"),
        (("id", "INVERTED", 'id["x"]', "DOUBLE"), "json_path needs a JSON field"),
        (("id", "STL_SORT", 'doc["x"]', "DOUBLE"), "json_path needs a JSON field"),
    ):
        with pytest.raises(MilvusException, match=reason):
            create(*arguments)

    nothing = common_pb2.PlaceholderGroup(placeholders=[{"tag": "$0"}]).SerializeToString()
    search = milvus_pb2.SearchRequest(
        collection_name="docs", placeholder_group=nothing, search_params=[{"key": "topk", "value": "1"}]
    )
    with pytest.raises(MilvusException, match=r"nq \[0\] is invalid"):
        MilvusServer(root).call("Search", search.SerializeToString())
