"""The indexes that each release's server has built keep serving, and an upgrade rebuilds none of them."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from pymilvus import DataType, MilvusClient

from tests.support.launcher import ELANUS, launch, stop
from tests.support.releases import RELEASE_COMMITS, previous_release
from tests.support.servers import LocalServer
from tests.support.services import free_port
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.soak]

INDEX_TYPES = ("AUTOINDEX", "HNSW_SQ", "IVF_FLAT", "SCANN", "DISKANN")
"""Each has a collection of its name."""
VECTORS = np.random.default_rng(1).standard_normal((3000, 64), np.float32)


def fill(client: MilvusClient, index_type: str) -> None:
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=VECTORS.shape[1])
    index = client.prepare_index_params("vector", index_type=index_type, metric_type="L2")
    client.create_collection(index_type, schema=schema, index_params=index)
    client.insert(index_type, [{"id": key, "vector": vector} for key, vector in enumerate(VECTORS)])
    client.flush(index_type)


def wait_indexed(client: MilvusClient) -> None:
    wait_until(
        lambda: all(client.describe_index(name, "vector")["indexed_rows"] == len(VECTORS) for name in INDEX_TYPES)
    )


def write_store(package: Path, store: Path) -> None:
    """Have the release in `package` write and index the collections. Not every one knows the flags of `LocalServer`."""
    port = free_port()
    command = [*ELANUS, "serve", f"--data={store}", f"--port={port}", "--metrics-port=-1"]
    server = launch(command, sys.stderr, os.environ | {"PYTHONPATH": str(package.parent)}, stdout=subprocess.PIPE)
    try:
        assert server.stdout is not None and server.stdout.readline(), "the server announces itself"
        client = MilvusClient(f"http://127.0.0.1:{port}")
        for index_type in INDEX_TYPES:
            fill(client, index_type)
        wait_indexed(client)
        client.close()
    finally:
        stop(server)


@pytest.mark.parametrize("commit", RELEASE_COMMITS)
def test_an_upgrade_rebuilds_no_index(commit: str, tmp_path: Path, serve: Callable[..., LocalServer]) -> None:
    store = tmp_path / "store"
    write_store(previous_release(tmp_path / "release", commit=commit), store)
    index_files = set(store.rglob("index-*"))
    assert len(index_files) == len(INDEX_TYPES)

    server = serve(directory=store)
    client = MilvusClient(server.uri)
    for name in INDEX_TYPES:
        assert [hits[0]["id"] for hits in client.search(name, list(VECTORS[:5]), limit=1)] == list(range(5)), name
    wait_indexed(client)
    assert set(store.rglob("index-*")) == index_files
    assert "damaged" not in server.errors()
