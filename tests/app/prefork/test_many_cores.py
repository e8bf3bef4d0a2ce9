"""The default server on 16 cores: its eight processes have one set of models, quotas and shared pages."""

from __future__ import annotations

import http.client
import json
import re
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest
from pymilvus import DataType, Function, FunctionType, MilvusClient

from elanus.base.limits import GIB, KIB, MIB
from elanus.base.platform.cgroups import read_counter
from elanus.functions.encoders.names import DEFAULT_EMBEDDING, DEFAULT_RERANKER
from elanus.quotas.limiter import BURST_S
from elanus.wire.rest.dispatch import LIMITED
from tests.access.served import call
from tests.app.prefork.test_launch import OWN_CONNECTION
from tests.support import servers
from tests.support.packages import python_path
from tests.support.servers import LocalServer, elanus, has_exited
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.long]

PROCESSES = 8
CONNECTIONS = 32
PASSAGE = "A small kite hovers over the field and looks for mice. " * 20
STARTUP = """
import os
os.sched_getaffinity = lambda pid: set(range(16))
os.sched_setaffinity = lambda pid, cores: None
os.nice = lambda increment: 0  # On a busy machine, ingestion would starve.
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    directory = tmp_path_factory.mktemp("cores")
    (directory / "sitecustomize.py").write_text(STARTUP)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", python_path(directory))
        patch.setenv("MALLOC_ARENA_MAX", "128")  # glibc's default for 16 cores
        running = LocalServer(directory / "data", "--processes", str(PROCESSES), "--metrics-port", "0")
    try:
        yield running.wait_ready()
    finally:
        running.kill()


def measure_memory(processes: list[psutil.Process]) -> int:
    return KIB * sum(read_counter(Path(f"/proc/{process.pid}/smaps_rollup"), "Pss_Anon:") for process in processes)


def list_pool(server: LocalServer) -> list[psutil.Process]:
    return [psutil.Process(server.process.pid), *server.list_listeners()]


def list_models(server: LocalServer) -> list[psutil.Process]:
    family = psutil.Process(server.process.pid).children(recursive=True)
    return [process for process in family if "providers.worker" in str(process.as_dict(["cmdline"]))]


def report_memory(server: LocalServer) -> dict[str, Any]:
    nodes = json.loads(elanus("status", server.uri, "--json").stdout)["nodes"]
    return next(node["memory"] for node in nodes if "read worker" not in node["roles"])


def count_calls(server: LocalServer, method: str) -> float:
    """Return how often the primary has served a call."""
    port = re.search(r"metrics on port (\d+)", server.announcement)[1]
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as response:
        page = response.read().decode()
    return sum(map(float, re.findall(rf'^elanus_calls_total{{method="{method}".* (\S+)$', page, re.MULTILINE)))


def count_admitted(server: LocalServer, collection: str, search_count: int) -> int:
    """Search on a new connection, with ten vectors at a time."""
    body, codes = json.dumps({"collectionName": collection, "data": [[0, 1]] * 10}), []
    with closing(http.client.HTTPConnection(server.address)) as connection:
        for _ in range(search_count):
            connection.request("POST", "/v2/vectordb/entities/search", body)
            codes.append(json.load(connection.getresponse())["code"])
    assert set(codes) <= {0, LIMITED}
    return codes.count(0)


def test_shared_pages_count_once(server: LocalServer) -> None:
    def compare() -> None:
        assert report_memory(server)["usedBytes"] == pytest.approx(measure_memory(list_pool(server)), rel=0.1)

    wait_until(compare, ignoring=AssertionError, pause_s=0.5)


def test_clients_share_the_whole_quota(server: LocalServer) -> None:
    searches_per_s, properties = 10, {"collection.searchRate.max.vps": "100"}
    call(server, "collections/create", collectionName="limited", dimension=2)
    call(server, "collections/alter_properties", collectionName="limited", properties=properties)
    began_s = time.monotonic()
    admitted_count = count_admitted(server, "limited", searches_per_s)
    assert admitted_count == searches_per_s, "one connection gets all of a second's quota"
    with ThreadPoolExecutor(CONNECTIONS) as pool:
        admitted_count += sum(pool.map(partial(count_admitted, server, "limited"), [10] * CONNECTIONS))
    assert admitted_count <= searches_per_s * (time.monotonic() - began_s + BURST_S) + 1
    assert count_calls(server, "Primary.take_tokens")


def test_search_without_a_limit_takes_no_tokens(server: LocalServer) -> None:
    call(server, "collections/create", collectionName="free", dimension=2)
    earlier_count = count_calls(server, "Primary.take_tokens")
    for properties in ({"owner": "ada"}, {"collection.queryRate.max.qps": "1"}):
        call(server, "collections/alter_properties", collectionName="free", properties=properties)
        assert all(count_admitted(server, "free", 2) == 2 for _ in range(PROCESSES))
    assert count_calls(server, "Primary.take_tokens") == earlier_count


def create_notes(client: MilvusClient) -> None:
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=2000)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=384)
    model = {"provider": "local", "model_name": DEFAULT_EMBEDDING}
    schema.add_function(Function("embed", FunctionType.TEXTEMBEDDING, ["text"], ["vector"], params=model))
    indexes = client.prepare_index_params("vector", metric_type="L2")
    client.create_collection("notes", schema=schema, index_params=indexes, consistency_level="Strong")


def use_models(server: LocalServer, passage: str, key: int) -> None:
    """Insert, search and rerank a text on a new connection."""
    query = f"which bird hunts? {key}"
    model = {"reranker": "model", "provider": "local", "model_name": DEFAULT_RERANKER, "queries": [query]}
    ranker = Function("rank", FunctionType.RERANK, ["text"], params=model)
    with closing(MilvusClient(server.uri, **OWN_CONNECTION)) as client:
        client.insert("notes", {"id": key, "text": f"{key} {passage}"})
        assert client.search("notes", [query], filter=f"id == {key}", ranker=ranker)[0][0]["id"] == key


def test_models_exist_once_and_outlast_crashes(server: LocalServer) -> None:
    with closing(MilvusClient(server.uri)) as client:
        create_notes(client)
    with ThreadPoolExecutor(CONNECTIONS) as pool:
        list(pool.map(partial(use_models, server, PASSAGE), range(CONNECTIONS)))
    models = list_models(server)
    assert len(models) == 3, "ingestion, queries and the reranker"
    model_bytes, pool_bytes = measure_memory(models), measure_memory(list_pool(server))
    print(f"the models hold {model_bytes // MIB} MiB, and the other processes {pool_bytes // MIB} MiB")
    assert model_bytes + pool_bytes < GIB
    assert report_memory(server)["modelBytes"] == pytest.approx(model_bytes, rel=0.1)
    assert "models (outside the limit)" in elanus("status", server.uri).stdout
    test_shared_pages_count_once(server)

    worker = next(process for process in server.list_listeners() if process != models[0].parent())
    for process in (worker, models[0]):
        process.kill()
        wait_until(partial(has_exited, process))
    for key in range(CONNECTIONS, CONNECTIONS + PROCESSES):
        use_models(server, "owls", key)
    assert set(list_models(server)) & set(models) == set(models[1:])


def test_the_tests_can_steer_all_connections_to_a_read_worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(servers, "USES_READ_WORKER", True)
    with ExitStack() as stack:
        steered = LocalServer(tmp_path / "data")
        stack.callback(steered.kill)
        worker = max(steered.wait_ready().list_listeners(), key=psutil.Process.create_time)
        for _ in range(10):
            client = stack.enter_context(closing(MilvusClient(steered.uri, **OWN_CONNECTION)))
            (node,) = client.describe_resource_group("__default_resource_group").nodes
            assert node.address == steered.address
        assert sum(bound.status == psutil.CONN_ESTABLISHED for bound in worker.net_connections("tcp")) >= 10
