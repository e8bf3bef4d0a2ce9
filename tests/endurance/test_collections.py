"""Concurrent clients create, fill, flush, compact, release, load and drop collections.

Every kind of background job thus meets collections that vanish. No call may fail, the server must survive, and garbage
collection after the next restart must leave none of their files.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from pymilvus import MilvusClient

from tests.support.directories import find_files
from tests.support.servers import BUSY, LocalServer
from tests.support.waiting import wait_until

CLIENTS = 5
DIM, ROWS = 8, 700
STAYS = "stays"


class Storm:
    """The concurrent clients."""

    def __init__(self, server: LocalServer, seconds: float) -> None:
        self.server = server
        self.until = time.monotonic() + seconds
        self.rounds: Counter[int] = Counter()
        self.faults: list[str] = []

    def client(self, number: int) -> None:
        client = MilvusClient(self.server.uri, timeout=60, dedicated=True)
        try:
            while time.monotonic() < self.until and self.server.is_alive:
                self.one_life(client, number)
                self.rounds[number] += 1
        except Exception as error:
            self.faults.append(f"client {number}: {str(error)[:300]}")
        finally:
            client.close()

    def one_life(self, client: MilvusClient, number: int) -> None:
        incarnation = self.rounds[number]
        name = f"passing_{number}_{incarnation}"
        client.create_collection(name, dimension=DIM)
        vectors = np.random.default_rng(incarnation).standard_normal((3, ROWS, DIM)).astype(np.float32)
        for batch, part in enumerate(vectors):
            client.insert(name, [{"id": at + batch * ROWS, "vector": row} for at, row in enumerate(part)])
            client.flush(name)
        if incarnation % 2:
            client.compact(name)
        client.delete(name, filter="id < 300")
        if incarnation % 3 == 0:
            client.release_collection(name)
            client.load_collection(name)
        count = client.query(name, "", output_fields=["count(*)"], consistency_level="Strong")[0]["count(*)"]
        if count != 3 * ROWS - 300:
            self.faults.append(f"{name}: {count} rows")
        client.drop_collection(name)


def play(directory: Path, seconds: float) -> None:
    server = LocalServer(directory, *BUSY).wait_ready()
    try:
        client = MilvusClient(server.uri)
        client.create_collection(STAYS, dimension=DIM)
        client.close()
        storm = Storm(server, seconds)
        threads = [threading.Thread(target=storm.client, args=(number,)) for number in range(CLIENTS)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        output = server.errors()
        print(f"\ncollection stress test: {storm.rounds.total()} lifecycles, {len(storm.faults)} faults")
        assert not storm.faults, storm.faults
        assert server.is_alive and " task.failed" not in output and "call.failed" not in output, output[-2000:]
        assert server.stop() == 0
        server = LocalServer(directory, *BUSY).wait_ready()
        wait_empty(server)
    finally:
        server.kill()


def wait_empty(server: LocalServer) -> None:
    """Wait until the collections are gone from the catalog and their files are collected."""
    client = MilvusClient(server.uri)
    assert client.list_collections() == [STAYS]
    stays = str(client.describe_collection(STAYS)["collection_id"])
    client.close()
    directory = server.folder / "objects" / "collection"

    def find_left() -> list[Path]:
        return [path for path in find_files(directory) if path.relative_to(directory).parts[0] != stays]

    wait_until(lambda: not find_left(), lambda: f"the removal of {find_left()[:3]}", pause_s=0.2)


@pytest.mark.extended
@pytest.mark.alone
def test_collections_come_and_go(tmp_path: Path) -> None:
    play(tmp_path / "store", 15.0)


@pytest.mark.soak
@pytest.mark.extended
@pytest.mark.alone
def test_long_collection_churn(tmp_path: Path) -> None:
    play(tmp_path / "store", 40.0)
