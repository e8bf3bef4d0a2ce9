"""A whole server builds MAX_SIM's 1-bit codes once the protocol allows it, and the previous release does without."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pymilvus import DataType as ClientType
from pymilvus import MilvusClient
from pymilvus.client.embedding_list import EmbeddingList

import elanus
from elanus.index.sign_codes import SignCodes
from elanus.model.requests import SearchRequest
from elanus.model.schema import FieldSchema, StructSchema
from elanus.model.schema_changes import AddStruct, ChangeSchemaRequest
from elanus.model.types import DataType
from elanus.nodes.cluster.protocol_version import SIGN_CODES
from elanus.testing.client import STRONG, python_values
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import FIELDS, Client, row, run
from tests.nodes.test_documents import read_manifest
from tests.support.launcher import ELANUS, launch, stop
from tests.support.releases import COMMIT_0_7, previous_release
from tests.support.servers import LocalServer
from tests.support.services import free_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

ROWS, DIMENSION = 4200, 16
TOKENS = np.random.default_rng(0).standard_normal((ROWS, 2, DIMENSION), np.float32)
NAME = "tokens[vector]"


def find_best(query: np.ndarray, keys: np.ndarray) -> list[int]:
    """Return the five best of `keys` by MAX_SIM_IP."""
    return list(keys[np.argsort(-(TOKENS[keys] @ query.T).max(axis=1).sum(axis=1))[:5]])


def test_codes_wait_for_the_protocol_and_stored_graphs_go_on_serving() -> None:
    params, half = {"max_capacity": "2", "dim": str(DIMENSION)}, 1100
    part = FieldSchema(
        0, NAME, DataType.ARRAY_OF_VECTOR, element_type=DataType.FLOAT_VECTOR, type_params=params, nullable=True
    )

    async def scenario(world: World) -> None:
        client, protocol = Client(world, fields=FIELDS[:2]), world.process.leader.context.protocol
        await client.create(load=False, properties={"collection.autocompaction.enabled": "false"})
        struct = StructSchema(0, "tokens", type_params={"max_capacity": "2"}, nullable=True)
        await world.proxy.change_schema(ChangeSchemaRequest(collection="c", change=AddStruct(struct, (part,))))
        client.fields = (*client.fields, part)
        await client.index(NAME, {"index_type": "AUTOINDEX", "metric_type": "MAX_SIM_IP"})
        await client.load()
        for protocol.active, start in ((SIGN_CODES - 1, 0), (SIGN_CODES, half)):
            await client.insert([{**row(key), NAME: TOKENS[key].tobytes()} for key in range(start, start + half)])
            await client.flush()
            await world.settle()
        segments = (await read_manifest(world)).segments
        assert [index.resolved_type for entry in segments for index in entry.indexes] == ["HNSW", SignCodes.name]
        await client.delete("id % 3 == 0")
        keys = np.array([key for key in range(2 * half) if key % 3 and key % 5])
        for query in TOKENS[-4:]:
            request = SearchRequest(
                collection="c",
                queries=query.reshape(1, -1),
                query_type=DataType.ARRAY_OF_VECTOR,
                params={"topk": "5", "anns_field": NAME},
                filter="id % 5 != 0",
                consistency=STRONG,
            )
            assert python_values((await world.proxy.search(request)).keys) == find_best(query, keys)

    run(scenario, Options(codec=True))


def fill(client: MilvusClient) -> None:
    token = client.create_struct_field_schema().add_field("vector", ClientType.FLOAT_VECTOR, dim=DIMENSION)
    schema = client.create_schema().add_field("id", ClientType.INT64, is_primary=True)
    schema.add_field("place", ClientType.GEOMETRY)
    schema.add_field("tokens", ClientType.ARRAY, element_type=ClientType.STRUCT, struct_schema=token, max_capacity=2)
    index = client.prepare_index_params(NAME, index_type="AUTOINDEX", metric_type="MAX_SIM_IP")
    client.create_collection("c", schema=schema, index_params=index)
    tokens = [[{"vector": vector} for vector in vectors] for vectors in TOKENS.tolist()]
    places = [f"POINT ({key / 100} 0)" for key in range(ROWS)]
    elanus.write(client, "c", pa.table({"id": range(ROWS), "place": places, "tokens": tokens}))
    client.flush("c")


def search(client: MilvusClient, **params: Any) -> Any:
    return client.search("c", [EmbeddingList(TOKENS[7])], anns_field=NAME, limit=5, search_params={"params": params})


def check_reads(client: MilvusClient) -> None:
    assert list(search(client)[0].ids) == find_best(TOKENS[7], np.arange(ROWS))
    assert [hit["id"] for hit in client.query("c", "st_dwithin(place, 'POINT (1 0)', 1200)", ["id"])] == [99, 100, 101]


@pytest.mark.soak
def test_the_previous_release_serves_the_store_and_builds_its_graph(
    tmp_path: Path, serve: Callable[..., LocalServer]
) -> None:
    package, store = previous_release(tmp_path / "release", commit=COMMIT_0_7), tmp_path / "store"
    server = serve(directory=store)
    client = elanus.connect(server.uri)
    fill(client)
    wait_until(lambda: {file.name.split(".")[1] for file in store.rglob("index-*")} >= {"sign_codes", "rtree"})

    def explain() -> str:
        return str(client.explain("c", [EmbeddingList(TOKENS[7])], anns_field=NAME, limit=5))

    wait_until(lambda: "one-bit scan" in explain(), explain)
    check_reads(client)
    for params in ({"ef": 64}, {"retrieval_ann_ratio": 20}, {"target_recall": 0.99}):
        assert search(client, **params)[0].ids == search(client)[0].ids
    client.close()
    server.stop()

    port = free_port()
    command = [*ELANUS, "serve", f"--data={store}", f"--port={port}", "--metrics-port=-1"]
    previous = launch(command, sys.stderr, os.environ | {"PYTHONPATH": str(package.parent)}, stdout=subprocess.PIPE)
    try:
        assert previous.stdout is not None and previous.stdout.readline(), "the server announces itself"
        old_client = MilvusClient(f"http://127.0.0.1:{port}")
        check_reads(old_client)
        wait_until(lambda: old_client.describe_index("c", NAME)["indexed_rows"] == ROWS)
        assert list(store.rglob("index-*.hnsw*"))
        old_client.close()
    finally:
        stop(previous)
