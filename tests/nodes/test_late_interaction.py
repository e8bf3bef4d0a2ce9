"""A whole server builds MAX_SIM's 1-bit codes once the protocol allows it, and the previous release does without."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from pymilvus import MilvusClient

import elanus
from elanus.index.sign_codes import SignCodes
from elanus.model.requests import SearchRequest
from elanus.model.schema import FieldSchema, StructSchema
from elanus.model.schema_changes import AddStruct, ChangeSchemaRequest
from elanus.model.types import DataType
from elanus.testing.client import STRONG, python_values
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import FIELDS, Client, row, run
from tests.nodes.test_documents import read_manifest
from tests.support import old_formats, pages
from tests.support.launcher import ELANUS, launch, stop
from tests.support.pages import DIMENSION, FIELD, TOKENS, find_best
from tests.support.releases import COMMIT_0_7, previous_release
from tests.support.servers import LocalServer
from tests.support.services import free_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


def test_stored_graphs_go_on_serving_beside_codes() -> None:
    params, half = {"max_capacity": "2", "dim": str(DIMENSION)}, 1100
    part = FieldSchema(
        0, FIELD, DataType.ARRAY_OF_VECTOR, element_type=DataType.FLOAT_VECTOR, type_params=params, nullable=True
    )

    async def scenario(world: World) -> None:
        client = Client(world, fields=FIELDS[:2])
        await client.create(load=False, properties={"collection.autocompaction.enabled": "false"})
        struct = StructSchema(0, "tokens", type_params={"max_capacity": "2"}, nullable=True)
        await world.proxy.change_schema(ChangeSchemaRequest(collection="c", change=AddStruct(struct, (part,))))
        client.fields = (*client.fields, part)
        await client.index(FIELD, {"index_type": "AUTOINDEX", "metric_type": "MAX_SIM_IP"})
        await client.load()
        for building, start in ((old_formats.graphs_for_vector_arrays, 0), (nullcontext, half)):
            with building():
                await client.insert([{**row(key), FIELD: TOKENS[key].tobytes()} for key in range(start, start + half)])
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
                params={"topk": "5", "anns_field": FIELD},
                filter="id % 5 != 0",
                consistency=STRONG,
            )
            assert python_values((await world.proxy.search(request)).keys) == find_best(query, keys)

    run(scenario, Options(codec=True))


@pytest.mark.soak
def test_the_previous_release_serves_the_store_and_builds_its_graph(
    tmp_path: Path, serve: Callable[..., LocalServer]
) -> None:
    package, store = previous_release(tmp_path / "release", commit=COMMIT_0_7), tmp_path / "store"
    server = serve(directory=store)
    client = elanus.connect(server.uri)
    pages.create(client)
    wait_until(lambda: {file.name.split(".")[1] for file in store.rglob("index-*")} >= {"sign_codes", "rtree"})
    explain = partial(pages.explain_search, client)
    wait_until(lambda: "one-bit scan" in explain(), explain)
    pages.check_reads(client)
    for params in ({"ef": 64}, {"retrieval_ann_ratio": 20}, {"target_recall": 0.99}):
        assert pages.search(client, **params)[0].ids == pages.search(client)[0].ids
    client.close()
    server.stop()

    port = free_port()
    command = [*ELANUS, "serve", f"--data={store}", f"--port={port}", "--metrics-port=-1"]
    previous = launch(command, sys.stderr, os.environ | {"PYTHONPATH": str(package.parent)}, stdout=subprocess.PIPE)
    try:
        assert previous.stdout is not None and previous.stdout.readline(), "the server announces itself"
        old_client = MilvusClient(f"http://127.0.0.1:{port}")
        pages.check_reads(old_client)
        wait_until(lambda: old_client.describe_index(pages.COLLECTION, FIELD)["indexed_rows"] == pages.ROWS)
        assert list(store.rglob("index-*.hnsw*"))
        old_client.close()
    finally:
        stop(previous)
