"""On a real server, heavy requests never block the event loop for longer than `HELD_S`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest
from pymilvus import AnnSearchRequest, DataType, MilvusClient, RRFRanker

HELD_S = 0.05
DIM = 64
ROWS = 20_000
PROGRAM = f"""
import sys
from elanus.app.cli import main
from elanus.app.server import process
from elanus.base.telemetry.loop_lag import LoopWatch
process.BLOCKED_WARNING_INTERVAL_S = 0.0
process.LoopWatch = lambda delayed, held: LoopWatch(delayed, held, 0.01, {HELD_S})
flags = ["--processes", "1", "--port", "0", "--metrics-port", "-1", "--set", "logging.format=json"]
main(["serve", *flags, "--data", sys.argv[1]])
"""


class Watched:
    """The server, a client, and the server's output."""

    def __init__(self, directory: Path) -> None:
        self._said = directory / "said"
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ELANUS_")}
        with self._said.open("a") as output:
            self._process = subprocess.Popen(
                [sys.executable, "-c", PROGRAM, str(directory / "data")],
                stdout=subprocess.PIPE,
                stderr=output,
                text=True,
                env=environment,
            )
        assert self._process.stdout is not None
        announced = self._process.stdout.readline().strip()
        assert " on 127.0.0.1:" in announced, announced + self._said.read_text()
        self.uri = "http://" + announced.partition(" on ")[2].split(",")[0]
        self.client = MilvusClient(self.uri)

    def held(self) -> list[tuple[float, str]]:
        """Return the milliseconds and the location of each step that blocked the loop since the last call."""
        events = [json.loads(line) for line in self._said.read_text().splitlines() if line.startswith("{")]
        self._said.write_text("")
        return [(event["held_ms"], event["place"]) for event in events if event["event"] == "loop.held"]

    def assert_not_blocked_by(self, requests: Callable[[], None]) -> None:
        """Run the requests. A step just over the limit gets a second run: page faults count as a thread's CPU time."""
        requests()
        held = self.held()
        if held and max(held)[0] < 2000 * HELD_S:
            requests()
            held = self.held()
        assert not held

    def stop(self) -> None:
        """Stop the server."""
        self.client.close()
        self._process.terminate()
        self._process.communicate(timeout=30)


@pytest.fixture(scope="module")
def watched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Watched]:
    server = Watched(tmp_path_factory.mktemp("watched"))
    client = server.client
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("source", DataType.INT64)
    schema.add_field("title", DataType.VARCHAR, max_length=64)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIM)
    index = client.prepare_index_params()
    index.add_index("vector", index_type="FLAT", metric_type="COSINE")
    client.create_collection("c", schema=schema, index_params=index)
    client.insert("c", rows(0, ROWS))
    client.search("c", queries(1), limit=1)
    server.held()
    yield server
    server.stop()


def queries(count: int) -> list[np.ndarray]:
    return list(np.random.default_rng(count).standard_normal((count, DIM), dtype=np.float32))


def rows(start: int, stop: int) -> list[dict[str, object]]:
    vectors = queries(stop - start)
    return [
        {"id": row, "source": row % 3, "title": f"x{row}", "vector": vectors[row - start]} for row in range(start, stop)
    ]


HEAVY = {
    "or on one field": lambda client: client.query("c", " or ".join(f"title == 'x{n}'" for n in range(5000))),
    "or on two fields": lambda client: client.query(
        "c", " or ".join(f"(source == {n % 3} and title == 'x{n}')" for n in range(2000))
    ),
    "many keys": lambda client: client.query("c", f"id in {list(range(ROWS - 10, ROWS + 500_000))}"),
    "delete of many keys": lambda client: client.delete("c", ids=list(range(ROWS, ROWS + 300_000))),
    "few groups": lambda client: client.search("c", queries(50), limit=10, group_by_field="source"),
    "hybrid": lambda client: client.hybrid_search(
        "c",
        [AnnSearchRequest(queries(10), "vector", {}, 10_000), AnnSearchRequest(queries(10), "vector", {}, 10_000)],
        RRFRanker(),
        10_000,
    ),
    "many queries": lambda client: client.search("c", queries(2000), limit=50),
    "many rows out": lambda client: client.query("c", "id >= 0", output_fields=["*"]),
    "many rows in": lambda client: client.insert("c", rows(2 * ROWS, 4 * ROWS)),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", list(HEAVY))
def test_heavy_request_does_not_block_event_loop(watched: Watched, name: str) -> None:
    def requests() -> None:
        assert HEAVY[name](watched.client) is not None
        watched.client.search("c", queries(1), limit=1)

    watched.assert_not_blocked_by(requests)


@pytest.mark.extended
def test_large_rest_requests_do_not_block_event_loop(watched: Watched) -> None:
    def requests() -> None:
        body = {"collectionName": "c", "filter": "id >= 0", "limit": ROWS // 2, "outputFields": ["vector", "title"]}
        request = urllib.request.Request(f"{watched.uri}/v2/vectordb/entities/query", json.dumps(body).encode())
        with urllib.request.urlopen(request) as response:
            found = json.load(response)["data"]
        assert len(found) == ROWS // 2
        message = {
            "collectionName": "c",
            "data": [{**row, "id": 10**6 + position, "source": 0} for position, row in enumerate(found)],
        }
        request = urllib.request.Request(f"{watched.uri}/v2/vectordb/entities/insert", json.dumps(message).encode())
        with urllib.request.urlopen(request) as response:
            assert json.load(response)["data"]["insertCount"] == ROWS // 2

    watched.assert_not_blocked_by(requests)
