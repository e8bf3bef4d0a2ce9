"""Rate limits and quotas of a server, through pymilvus and REST."""

from __future__ import annotations

import json
import time
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest
from pymilvus import MilvusClient, MilvusException

from tests.support.servers import LocalServer
from tests.support.waiting import wait_until

REJECTED = "request is rejected by grpc RateLimiter middleware, please retry later: rate limit exceeded"
DENIED = "quota exceeded[reason=access has been disabled by the administrator]"
AT_ONCE = {"retry_on_rate_limit": False}
LIMITS = {
    "flush_calls_s": "collection=0.5",
    "search_vectors_s": "cluster=1000 partition=4",
}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    flags = [part for name, value in LIMITS.items() for part in ("--set", f"quotas.{name}={value}")]
    running = LocalServer(tmp_path_factory.mktemp("quotas") / "data", *flags).wait_ready()
    yield running
    running.kill()


@pytest.fixture(scope="module")
def client(server: LocalServer) -> Iterator[MilvusClient]:
    connected = MilvusClient(server.uri)
    for name in ("busy", "idle"):
        connected.create_collection(name, dimension=2, consistency_level="Strong")
        connected.insert(name, {"id": 1, "vector": [0, 1]})
    yield connected
    connected.close()


def measured_bytes(server: LocalServer, collection_id: int) -> int:
    with urllib.request.urlopen(f"{server.uri}/v2/vectordb/quotacenter/describe", b"{}") as response:
        metrics = json.loads(json.load(response)["data"])["DataCoordMetrics"]
    return metrics["CollectionBinlogSize"].get(str(collection_id), 0)


def refused(call: Any, *values: Any, code: int = 8, **named: Any) -> str:
    with pytest.raises(MilvusException) as caught:
        call(*values, **named)
    assert caught.value.code == code
    return str(caught.value.message)


def test_second_flush_is_delayed(client: MilvusClient) -> None:
    """pymilvus retries calls rejected with code 8."""
    began_s = time.monotonic()
    client.flush("busy")
    assert refused(client.flush, "busy", **AT_ONCE) == f"{REJECTED}[rate=0.5]"
    client.flush("idle")
    client.flush("busy")
    assert time.monotonic() - began_s >= 1.0


def test_searches_count_their_vectors(client: MilvusClient) -> None:
    vectors = [[0.0, 1.0]] * 5
    client.search("busy", vectors, limit=1, partition_names=["_default"])
    assert "rate=4" in refused(client.search, "busy", vectors, limit=1, partition_names=["_default"], **AT_ONCE)
    assert len(client.search("busy", vectors, limit=1)) == 5, "no partition named, none limited"
    assert len(client.search("idle", vectors, limit=1, partition_names=["_default"])) == 5


def test_collection_properties_set_limits(client: MilvusClient) -> None:
    rows = [{"id": number, "vector": [0, 1], "text": "x" * 1000} for number in range(200)]
    client.alter_collection_properties("busy", {"collection.insertRate.max.mb": "0.1"})
    client.insert("busy", rows)
    assert "rate=0.1" in refused(client.insert, "busy", rows, **AT_ONCE)
    client.insert("idle", rows)
    client.upsert("busy", rows[:1])
    client.alter_collection_properties("busy", {"collection.insertRate.max.mb": "0"})
    assert refused(client.insert, "busy", rows, code=9) == DENIED
    client.drop_collection_properties("busy", ["collection.insertRate.max.mb"])
    client.insert("busy", rows)


@pytest.mark.slow
def test_collection_over_disk_quota_rejects_inserts(server: LocalServer, client: MilvusClient) -> None:
    """Reads and deletes continue."""
    client.create_collection("full", dimension=2, consistency_level="Strong")
    client.insert("full", {"id": 1, "vector": [0, 1]})
    client.flush("full")
    collection_id = client.describe_collection("full")["collection_id"]
    wait_until(lambda: measured_bytes(server, collection_id), "the flushed row to be measured")
    client.alter_collection_properties("full", {"partition.diskProtection.diskQuota.mb": "0.0001"})
    text = "quota exceeded[reason=disk quota exceeded, please allocate more resources]"
    for write in (client.insert, client.upsert):
        assert refused(write, "full", {"id": 2, "vector": [0, 1]}, code=9) == text
    client.create_partition("full", "roomy")
    client.insert("full", {"id": 2, "vector": [0, 1]}, partition_name="roomy")
    client.delete("full", ids=[1])
    assert [row["id"] for row in client.query("full", filter="id >= 0")] == [2]
    client.alter_collection_properties("full", {"collection.diskProtection.diskQuota.mb": "0.0001"})
    assert refused(client.insert, "full", {"id": 3, "vector": [0, 1]}, partition_name="roomy", code=9) == text


def test_rest_is_rate_limited_too(server: LocalServer, client: MilvusClient) -> None:
    client.alter_collection_properties("idle", {"collection.queryRate.max.qps": "0.01"})
    body = json.dumps({"collectionName": "idle", "filter": "id >= 0", "limit": 1}).encode()
    responses = []
    for _ in range(2):
        request = urllib.request.Request(f"{server.uri}/v2/vectordb/entities/query", body)
        with urllib.request.urlopen(request) as response:
            responses.append(json.load(response))
    assert responses[0]["code"] == 0
    assert responses[1]["code"] == 1807
    assert responses[1]["message"].startswith("request is rejected by limiter")
