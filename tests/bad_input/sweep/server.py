"""The server of the sweep, and the measurement of one request beside another user's small queries."""

from __future__ import annotations

import base64
import http.client
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

import grpc
import numpy as np
import psutil
from pymilvus import DataType, Function, FunctionType, MilvusClient

import elanus
from elanus.base.limits import MIB
from elanus.wire.proto.messages import SERVICE, messages
from tests.access.served import ROOT
from tests.bad_input.sweep.cases import ARRAY_DIMENSION, ARRAYS, COLLECTION, DIMENSION
from tests.bad_input.sweep.encoding import Request
from tests.support.servers import LocalServer
from tests.support.waiting import wait_until

ROW_COUNT = 50_000
PASSWORD = "a password"
MEMORY_MIB_MAX = 1536
TIMEOUT_S = 6.0
RUNS_ON_CPU_S_MAX = 8.0
"""A server that is still busy so long after a request's end is started again."""
_POLL_S = 0.02


@dataclass
class Measurement:
    """One request's cost. All times are the server's CPU time, which a busy machine does not lengthen."""

    outcome: str = ""
    cpu_s: float = 0.0
    runs_on_s: float = 0.0
    longest_wait_s: float = 0.0
    memory_mib: int = 0


class SweptServer:
    """A server with a budget of 1 GiB, whose `reader` may read everything, and whose `nobody` has no privilege."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._start()
        with closing(elanus.connect(self.server.uri, token=ROOT)) as root:
            _fill(root)
            for user in ("reader", "neighbour", "nobody"):
                root.create_user(user, PASSWORD)
            root.create_role("readers")
            root.grant_privilege_v2("readers", "CollectionReadOnly", "*", "default")
            for user in ("reader", "neighbour"):
                root.grant_role(user, "readers")
        self._warm_up()

    def _start(self) -> None:
        flags = "--access", "--processes", "1", "--set", "memory.limit=1G"
        self.server = LocalServer(self._directory, *flags, spawn=True).wait_ready()
        self._process = psutil.Process(self.server.process.pid)

    def _warm_up(self) -> None:
        for user in ("reader", "neighbour", "nobody"):
            with closing(http.client.HTTPConnection(self.server.address)) as connection:
                _post(connection, user, "collections/list", b"{}")
        with closing(MilvusClient(self.server.uri, token=ROOT)) as root:
            for name in root.list_collections():
                root.load_collection(name)

    def _cpu_s(self) -> float:
        times = self._process.cpu_times()
        return float(times.user + times.system)

    def measure(self, user: str, request: Request, data: bytes) -> Measurement:
        """Send the request, and watch the server until it is idle again."""
        found, is_done = Measurement(), threading.Event()
        with ThreadPoolExecutor(2) as pool, suppress(psutil.NoSuchProcess):
            watchers = [pool.submit(watch, found, is_done) for watch in (self._watch_memory, self._watch_waits)]
            try:
                began_s = self._cpu_s()
                found.outcome = (self._send_grpc if request.is_grpc else self._send_rest)(user, request.route, data)
                found.cpu_s = self._cpu_s() - began_s
                found.runs_on_s = self._wait_until_idle()
            finally:
                is_done.set()
            for watcher in watchers:
                watcher.result()
        if found.runs_on_s >= RUNS_ON_CPU_S_MAX or not self.server.is_alive:
            found.outcome = found.outcome if self.server.is_alive else "the server has ended"
            self.server.kill()
            self._start()
            self._warm_up()
        return found

    def _wait_until_idle(self) -> float:
        began_s = last_s = self._cpu_s()
        while last_s - began_s < RUNS_ON_CPU_S_MAX and self.server.is_alive:
            time.sleep(0.15)
            before_s, last_s = last_s, self._cpu_s()
            if last_s - before_s <= 0.02:
                break
        return last_s - began_s

    def _watch_memory(self, found: Measurement, is_done: threading.Event) -> None:
        while not is_done.wait(_POLL_S) and self.server.is_alive:
            memory = self._process.memory_info()
            found.memory_mib = max(found.memory_mib, (memory.rss - memory.shared) // MIB)
            if found.memory_mib > MEMORY_MIB_MAX:
                self._process.kill()

    def _watch_waits(self, found: Measurement, is_done: threading.Event) -> None:
        body = json.dumps({"collectionName": "small", "filter": "id == 1"}).encode()
        with closing(http.client.HTTPConnection(self.server.address)) as connection:
            while not is_done.wait(_POLL_S) and self.server.is_alive:
                began_s = self._cpu_s()
                outcome = _post(connection, "neighbour", "entities/query", body)
                assert outcome in ("ok", "disconnected"), outcome
                found.longest_wait_s = max(found.longest_wait_s, self._cpu_s() - began_s)

    def _send_rest(self, user: str, route: str, data: bytes) -> str:
        with closing(http.client.HTTPConnection(self.server.address)) as connection:
            return _post(connection, user, route, data, TIMEOUT_S)

    def _send_grpc(self, user: str, method: str, data: bytes) -> str:
        options = ("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0)
        login = ("authorization", base64.b64encode(f"{user}:{PASSWORD}".encode()).decode())
        with grpc.insecure_channel(self.server.address, options) as channel:
            try:
                reply = channel.unary_unary(f"/{SERVICE}/{method}")(data, TIMEOUT_S, metadata=[login])
            except grpc.RpcError as error:
                return str(error.details())
        response = messages().methods[method].response.FromString(reply)
        status = getattr(response, "status", response)
        return f"{status.code}: {status.reason[:200]}" if status.code else "ok"


def _post(connection: http.client.HTTPConnection, user: str, route: str, data: bytes, timeout_s: float = 600) -> str:
    path = route if route.startswith("/") else f"/v2/vectordb/{route}"
    try:
        connection.request(
            "POST", path, data, {"Authorization": f"Bearer {user}:{PASSWORD}", "Request-Timeout": str(timeout_s)}
        )
        response = connection.getresponse().read()
    except OSError, http.client.HTTPException:
        connection.close()
        return "disconnected"
    return "ok" if response.startswith(b'{"code":0') else response[len('{"code":') : 200].decode(errors="replace")


def _fill(root: MilvusClient) -> None:
    rng = np.random.default_rng(0)
    schema, indexes = root.create_schema(enable_dynamic_field=True), root.prepare_index_params()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("n", DataType.INT64)
    schema.add_field("text", DataType.VARCHAR, max_length=500, enable_analyzer=True, enable_match=True)
    schema.add_field("label", DataType.VARCHAR, max_length=100)
    schema.add_field("tags", DataType.ARRAY, element_type=DataType.INT64, max_capacity=4)
    schema.add_field("meta", DataType.JSON)
    schema.add_field("place", DataType.GEOMETRY)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIMENSION)
    schema.add_field("words", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_field("sparse", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["words"]))
    for field, metric in (("vector", "L2"), ("words", "BM25"), ("sparse", "IP")):
        indexes.add_index(field, metric_type=metric)
    indexes.add_index("label", index_type="INVERTED")
    root.create_collection(COLLECTION, schema=schema, index_params=indexes)
    rows = [
        {
            "id": key,
            "n": key % 100,
            "text": " ".join(f"w{word}" for word in rng.integers(5000, size=15)),
            "label": " ".join(f"w{word}" for word in rng.integers(2000, size=8)) if key % 2 else "",
            "tags": [key % 7, key % 11],
            "meta": {"a": key % 10},
            "place": "POINT ({:.4f} {:.4f})".format(*rng.random(2)),
            "vector": rng.random(DIMENSION).tolist(),
            "sparse": {key % 1000: 1.0},
            "k1": key,
        }
        for key in range(ROW_COUNT)
    ]
    root.insert(COLLECTION, rows)

    schema, indexes, token = root.create_schema(), root.prepare_index_params(), root.create_struct_field_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    token.add_field("float", DataType.FLOAT_VECTOR, dim=ARRAY_DIMENSION)
    token.add_field("bits", DataType.BINARY_VECTOR, dim=ARRAY_DIMENSION)
    schema.add_field("tokens", DataType.ARRAY, element_type=DataType.STRUCT, struct_schema=token, max_capacity=16)
    indexes.add_index("tokens[float]", metric_type="MAX_SIM_COSINE")
    indexes.add_index("tokens[bits]", metric_type="MAX_SIM_HAMMING")
    root.create_collection(ARRAYS, schema=schema, index_params=indexes)
    vectors = rng.standard_normal((2000, 8, ARRAY_DIMENSION)).tolist()
    arrays = [[{"float": vector, "bits": rng.bytes(ARRAY_DIMENSION // 8)} for vector in row] for row in vectors]
    root.insert(ARRAYS, [{"id": key, "tokens": array} for key, array in enumerate(arrays)])

    root.create_collection("small", dimension=2)
    root.insert("small", [{"id": key, "vector": [key, 1]} for key in range(100)])
    for name in (COLLECTION, ARRAYS):
        root.flush(name)
        for index in root.list_indexes(name):
            wait_until(lambda: not root.describe_index(name, index)["pending_index_rows"], index)  # noqa: B023
