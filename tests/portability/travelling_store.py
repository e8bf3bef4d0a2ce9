"""One stop of a store that moves between systems: `python travelling_store.py DIRECTORY STOP`.

Checks the rows of the earlier stops, adds indexed rows and rows that are only in the WAL, and kills the server.
"""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
from pymilvus import DataType, Function, FunctionType

import elanus
from elanus.app import embedded_link
from elanus.base.platform import SYSTEM

FLUSHED, ROWS = 1100, 1150
"""Per stop. The flushed rows are enough for index files."""


def row(key: int) -> dict[str, Any]:
    vector = np.random.default_rng(key).normal(size=8).astype(np.float32)
    return {"id": key, "vector": vector.tolist(), "text": f"größe\r\n日本 w{key}\n"}


def create(client: Any, name: str) -> None:
    """Create a collection for `row`s, with an HNSW and a full-text index."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=8)
    schema.add_field("text", DataType.VARCHAR, max_length=64, enable_analyzer=True, enable_match=True)
    schema.add_field("words", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["words"]))
    indexes = client.prepare_index_params()
    indexes.add_index("vector", "HNSW", metric_type="L2", params={"M": 8, "efConstruction": 32})
    indexes.add_index("words", "SPARSE_INVERTED_INDEX", metric_type="BM25")
    client.create_collection(name, schema=schema, index_params=indexes, consistency_level="Strong")


def check(client: Any, name: str, count: int) -> None:
    """Assert that the collection holds exactly the first `count` rows, and that a search finds them."""
    found = client.query(name, "id >= 0", output_fields=["vector", "text"], limit=count + 1)
    found = [{"id": one["id"], "vector": list(one["vector"]), "text": one["text"]} for one in found]
    assert sorted(found, key=lambda one: one["id"]) == [row(key) for key in range(count)]
    for key in (7, count - 1):
        assert client.search(name, [row(key)["vector"]], anns_field="vector", limit=10)[0][0]["id"] == key
        assert [one["id"] for one in client.query(name, f'text_match(text, "w{key}")')] == [key]


def forget_addresses() -> None:
    """Stop restarting the servers that this process has asked `elanus.address` for, as the commands do."""
    while embedded_link._addressed:
        embedded_link._addressed.popitem()[1].close()


def kill_server(directory: str) -> None:
    """Kill the process that has the store open, if any, and wait until it has ended."""
    forget_addresses()
    with open(Path(directory, "LOCK"), "rb") as lock, suppress(psutil.NoSuchProcess):
        with suppress(BlockingIOError):
            SYSTEM.lock(lock.fileno(), wait=False, shared=True)
            return
        server = psutil.Process(int(lock.read()))
        server.kill()
        # The main thread is a zombie before the others have ended, and the last one closes the sockets.
        while server.is_running() and (server.status() != psutil.STATUS_ZOMBIE or server.num_threads() > 1):
            with suppress(psutil.TimeoutExpired):
                server.wait(0.05)


def visit(directory: str, stop: int) -> None:
    client, first = elanus.connect(directory), stop * ROWS
    if stop:
        check(client, "travels", first)
    else:
        create(client, "travels")
    client.insert("travels", [row(key) for key in range(first, first + FLUSHED)])
    client.flush("travels")
    while client.describe_index("travels", "vector")["pending_index_rows"]:
        time.sleep(0.05)
    client.insert("travels", [row(key) for key in range(first + FLUSHED, first + ROWS)])
    kill_server(directory)


if __name__ == "__main__":
    visit(sys.argv[1], int(sys.argv[2]))
