"""On a real server, an interim index over growing rows preserves the visibility and recall of exact search."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from pymilvus import MilvusClient

from elanus.base.errors import OverloadedError
from elanus.testing.harness.standalone import World
from tests.nodes.node_calls import Client, rows, run
from tests.support.filled import create
from tests.support.servers import LocalServer
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

ROWS, DIMENSION, K = 4800, 2048, 10


def vectors_of(count: int, seed: int) -> np.ndarray:
    """Return vectors clustered around 40 centres."""
    random = np.random.default_rng(seed)
    centres = np.random.default_rng(0).normal(size=(40, DIMENSION))
    return np.asarray(centres[random.integers(0, 40, count)] + random.normal(size=(count, DIMENSION)), np.float32)


def insert(client: MilvusClient, values: np.ndarray, first: int) -> None:
    for start in range(0, len(values), 800):
        rows = [{"id": first + start + at, "v": row} for at, row in enumerate(values[start : start + 800])]
        client.insert("growing", rows)


def recall(client: MilvusClient, values: np.ndarray, alive: np.ndarray, filter_: str = "") -> float:
    """Return the recall against brute force over the live rows, asserting that no other row is returned."""
    queries = vectors_of(10, 77)
    found = client.search("growing", list(queries), limit=K, filter=filter_)
    # Omits the query's norm, which does not affect the order.
    distances = (values**2).sum(axis=1, dtype=np.float64) - 2 * (queries.astype(np.float64) @ values.T)
    distances[:, ~alive] = np.inf
    truth = np.argsort(distances, axis=1)[:, :K]
    ids = [[hit["id"] for hit in hits] for hits in found]
    assert all(len(set(one)) == K and alive[one].all() for one in ids)
    return float(np.mean([len(set(one) & set(true)) / K for one, true in zip(ids, truth.tolist(), strict=True)]))


@pytest.mark.extended
@pytest.mark.parametrize("enabled", ["true", "false"])
def test_interim_index_preserves_search_results(tmp_path: Path, enabled: str) -> None:
    flags = ("--set", f"index.interim_enabled={enabled}", "--set", "log.pchannel_count=1", "--log-level", "info")
    server = LocalServer(tmp_path / "data", *flags).wait_ready()
    client = MilvusClient(server.uri)
    try:
        create(client, "growing", DIMENSION, {"index_type": "HNSW", "metric_type": "L2"}, num_shards=1)
        values = vectors_of(ROWS + 200, 1)
        insert(client, values[:ROWS], 0)
        alive = np.arange(len(values)) < ROWS
        assert recall(client, values, alive) >= 0.95
        if enabled == "true":
            wait_until(lambda: "index.interim_built" in server.errors(), server.errors)
        assert recall(client, values, alive) >= 0.95
        # Inserts, deletes and upserts are each visible to the next search.
        insert(client, values[ROWS:], ROWS)
        client.delete("growing", ids=list(range(2000)))
        alive = np.arange(len(values)) >= 2000
        assert recall(client, values, alive) >= 0.95
        values[3000:3010] = vectors_of(10, 77)
        client.upsert("growing", [{"id": at, "v": values[at]} for at in range(3000, 3010)])
        assert recall(client, values, alive) >= 0.95
        found = client.search("growing", list(values[3000:3010]), limit=1)
        assert [hits[0]["id"] for hits in found] == list(range(3000, 3010))
        assert recall(client, values, alive & (np.arange(len(values)) % 50 == 0), "id % 50 == 0") >= 0.95
        assert ("index.interim_built" in server.errors()) == (enabled == "true")
    finally:
        client.close()
        server.kill()


def test_interim_build_is_postponed_when_thread_pool_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    """The build runs in its own task, whose failure would stop the server."""

    def full(*_: object) -> None:
        raise OverloadedError("serving: too many calls wait")

    monkeypatch.setattr("elanus.segment.interim_index.is_worth_a_head", lambda *_: True)
    monkeypatch.setattr("elanus.nodes.streaming.interim.build_interim_head", full)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(9)))
        for _ in range(2):
            assert len(await client.search([0.0, 0.0], 5)) == 5

    run(scenario)
