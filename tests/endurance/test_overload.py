"""After a minute at five times its capacity, a server or a cluster is unharmed and answers as quickly as before."""

from __future__ import annotations

import json
import time
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from itertools import cycle, islice
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import pytest
from bench.documents.server import CHUNKS
from bench.parts.saturation import CALLERS, Target, encode_search, measure_capacity, offer_load
from pymilvus import MilvusClient

from tests.support.servers import LocalServer, cluster

pytestmark = [pytest.mark.extended, pytest.mark.soak, pytest.mark.timed]

ROW_COUNT, DIMENSION = 20_000, 128
LOAD_FACTOR = 5
OVERLOAD_S = 60.0
RECOVERY_S = 1.0
LATENCY_RATIO_MAX = 3.0
WORKLOAD = "top 100"


@pytest.fixture(params=["standalone", "cluster"])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    flags = ("--processes", "1", "--set", "memory.limit=512M")
    if request.param == "cluster":
        with cluster(tmp_path, *flags) as proxy_address:
            yield proxy_address
        return
    server = LocalServer(tmp_path, *flags).wait_ready()
    try:
        yield server.address
    finally:
        server.kill()


def read_status(address: str) -> Any:
    with urllib.request.urlopen(f"http://{address}/elanus/status", b"{}") as response:
        return json.load(response)["data"]


def measure_latency_s(target: Target) -> float:
    latencies_s = []
    with target.connect(1) as pool:
        for message in islice(target.workloads[WORKLOAD], 21):
            started_s = time.monotonic()
            pool.run([message])
            latencies_s.append(time.monotonic() - started_s)
    return median(latencies_s)


def list_memberships(status: Any) -> Any:
    """Return what a lost lease or an eviction would change."""
    nodes = [(node["id"], node["state"], node["leader"]) for node in status["nodes"]]
    return nodes, [(channel["owner"], channel["term"]) for channel in status["channels"]]


def test_a_minute_of_overload_leaves_no_trace(address: str) -> None:
    vectors = np.random.default_rng(0).random((ROW_COUNT, DIMENSION), np.float32)
    with closing(MilvusClient(f"http://{address}")) as client:
        client.create_collection(CHUNKS, DIMENSION)
        client.insert(CHUNKS, [{"id": key, "vector": vector} for key, vector in enumerate(vectors)])
        client.flush(CHUNKS)
        while client.describe_index(CHUNKS, "vector")["pending_index_rows"]:
            time.sleep(0.2)
    messages = cycle([encode_search(vector, 100, [], "", "{}") for vector in vectors[:1000]])
    target = Target(int(address.rpartition(":")[2]), (), {WORKLOAD: messages})
    capacity = max(measure_capacity(target, WORKLOAD) for _ in range(3))
    before, normal_s = read_status(address), measure_latency_s(target)

    timely_per_s = offer_load(target, WORKLOAD, LOAD_FACTOR * capacity, CALLERS, for_s=OVERLOAD_S)
    time.sleep(RECOVERY_S)
    latency_s, after = measure_latency_s(target), read_status(address)
    print(f"{timely_per_s:.0f} of {capacity:.0f} a second in time; {normal_s:.4f} s before, {latency_s:.4f} s after")

    assert latency_s < LATENCY_RATIO_MAX * normal_s
    assert list_memberships(after) == list_memberships(before)
    assert "overloaded" in [warning["kind"] for warning in after["warnings"]]
    for node in after["nodes"]:
        assert not node.get("unfit")
        assert 0 < node["residentBytes"] < node["memory"]["limitBytes"]
