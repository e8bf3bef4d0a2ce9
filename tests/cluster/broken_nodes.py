"""Faults that leave a process of a real cluster alive but broken, and recorded clients that work meanwhile."""

from __future__ import annotations

import itertools
import json
import random
import shutil
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

from obstore.store import S3Store
from pymilvus import DataType, MilvusClient

from elanus.nodes.streaming.delegator import BOUNDED_STALENESS_S
from elanus.testing.sim.linearizability import ClientHistory, Read, Write, check
from tests.cluster.clusters import CLIENT_PORT, PEER_PORT, Cluster, RoleProcess
from tests.support.services import ACCESS_KEY, BUCKET, SECRET_KEY
from tests.support.waiting import wait_until

CALL_S_MAX = 8.0
SET_UP_S_MAX = 120.0
PAUSE_S = 0.2
SHARDS = 4
KEYS = range(16)
"""Enough to cover every shard."""
_HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


# --- faults -----------------------------------------------------------------------------------------------------------
class Fault(NamedTuple):
    """What breaks the active coordinator, or the first process of another role, for the duration of a block."""

    role: str
    apply: Callable[[Cluster, RoleProcess, ExitStack], None]


def cut_store(cluster: Cluster, process: RoleProcess, stack: ExitStack) -> None:
    cluster.hosts.cut(process.name, cluster.addresses["store"])


def block_peers(cluster: Cluster, process: RoleProcess, stack: ExitStack) -> None:
    cluster.hosts.block_port(process.name, PEER_PORT)


def cut_streaming_node(cluster: Cluster, process: RoleProcess, stack: ExitStack) -> None:
    cluster.hosts.cut(process.name, cluster.of("streaming")[0].name)


def break_cache(cluster: Cluster, process: RoleProcess, stack: ExitStack) -> None:
    """Put a file in the directory's place, which stops root's writes too."""
    directory = cluster.folder / "cache" / process.name / "objects"

    def replace_directory() -> None:
        shutil.rmtree(directory)
        directory.touch(exist_ok=False)  # The node may have created it again.

    wait_until(replace_directory, "the cache to be gone", ignoring=OSError)
    stack.callback(directory.unlink)


FAULTS = {
    "streaming-without-store": Fault("streaming", cut_store),
    "query-unreachable": Fault("query", block_peers),
    "query-without-store": Fault("query", cut_store),
    "query-without-disk": Fault("query", break_cache),
    "coordinator-without-store": Fault("coordinator", cut_store),
    "coordinator-unreachable": Fault("coordinator", block_peers),
    "data-without-store": Fault("data", cut_store),
    "proxy-cut-from-streaming": Fault("proxy", cut_streaming_node),
}


@contextmanager
def broken(cluster: Cluster, name: str) -> Iterator[RoleProcess]:
    """Break a process for the duration of the block, and yield it."""
    fault = FAULTS[name]
    process = cluster.active_coordinator() if fault.role == "coordinator" else cluster.of(fault.role)[0]
    with ExitStack() as stack:
        stack.callback(cluster.hosts.mend, process.name)
        fault.apply(cluster, process, stack)
        yield process


# --- clients ----------------------------------------------------------------------------------------------------------
def is_ready(cluster: Cluster, process: RoleProcess) -> bool:
    """Return whether the process passes its readiness probe."""
    try:
        with _HTTP.open(f"http://{cluster.hosts.address(process.name)}:9091/healthz", timeout=CALL_S_MAX):
            return True
    except urllib.error.HTTPError as error:
        error.close()
        return False


class Clients:
    """Clients of each kind at each proxy. Like a load balancer, they leave a proxy while it is not ready.

    Writes and reads go to a history, which `verify` checks as the simulator does.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._proxies = cluster.of("proxy")
        self._connections = {proxy.name: MilvusClient(self._url(proxy), dedicated=True) for proxy in self._proxies}
        self._history, self._history_lock = ClientHistory(), threading.Lock()
        self._numbers = itertools.count(1)
        self._violations: list[str] = []
        self._stopped = threading.Event()
        endpoint = f"http://127.0.0.1:{cluster.store.port}"
        keys: Any = {"access_key_id": ACCESS_KEY, "secret_access_key": SECRET_KEY, "region": "us-east-1"}
        self._store = S3Store(BUCKET, prefix="cluster", endpoint=endpoint, client_options={"allow_http": True}, **keys)
        first, second = self._proxies
        for name in ("registers", "imported"):
            self._create(first, name, SHARDS, SET_UP_S_MAX)
        self._write(first)
        self._connections[first.name].flush("registers", timeout=SET_UP_S_MAX)
        kinds = {
            "write": self._write,
            "Strong": partial(self._read, "Strong"),
            "Bounded": partial(self._read, "Bounded"),
        }
        calls = {(kind, proxy): call for kind, call in kinds.items() for proxy in self._proxies}
        calls |= {
            ("DDL", first): self._define,
            ("import", first): self._import,
            ("imported", second): self._read_import,
        }
        self._successes: dict[tuple[str, RoleProcess], list[tuple[float, float]]] = {key: [] for key in calls}
        """When each successful call began and ended."""
        self.last_errors: dict[str, str] = {}
        self._threads = [threading.Thread(target=self._repeat, args=(*key, calls[key]), daemon=True) for key in calls]
        for thread in self._threads:
            thread.start()

    def _url(self, proxy: RoleProcess) -> str:
        return f"http://{self._cluster.hosts.address(proxy.name)}:{CLIENT_PORT}"

    def _choose_proxy(self, preferred: RoleProcess) -> RoleProcess:
        return next(proxy for proxy in (preferred, *self._proxies) if is_ready(self._cluster, proxy))

    def _repeat(self, kind: str, preferred: RoleProcess, call: Callable[[RoleProcess], None]) -> None:
        while not self._stopped.wait(PAUSE_S):
            began_s = time.monotonic()
            try:
                call(self._choose_proxy(preferred))
            except Exception as error:
                self.last_errors[kind] = repr(error)[:200]
            else:
                self._successes[kind, preferred].append((began_s, time.monotonic()))

    def _post(self, proxy: RoleProcess, route: str, **body: Any) -> Any:
        with _HTTP.open(f"{self._url(proxy)}/{route}", json.dumps(body).encode(), timeout=CALL_S_MAX) as response:
            reply = json.load(response)
        if reply["code"]:
            raise RuntimeError(reply["message"])
        return reply["data"]

    def _create(self, proxy: RoleProcess, name: str, shard_count: int, timeout_s: float) -> None:
        client = self._connections[proxy.name]
        schema = client.create_schema()
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("value", DataType.INT64)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
        index = client.prepare_index_params()
        index.add_index("vector", index_type="FLAT", metric_type="L2")
        client.create_collection(name, schema=schema, index_params=index, num_shards=shard_count, timeout=timeout_s)

    def _query(self, proxy: RoleProcess, name: str, level: str) -> dict[int, int]:
        client = self._connections[proxy.name]
        found = client.query(name, "id >= 0", ["value"], timeout=CALL_S_MAX, consistency_level=level)
        return {row["id"]: row["value"] for row in found}

    def _write(self, proxy: RoleProcess) -> None:
        """A call that fails may still take effect, at any later time."""
        value = next(self._numbers)
        with self._history_lock:
            begun = self._history.tick()
            writes = [Write(proxy.name, key, value, begun) for key in KEYS]
            for write in writes:
                self._history.wrote(write)
        self._connections[proxy.name].upsert("registers", _rows(value), timeout=CALL_S_MAX)
        with self._history_lock:
            ended, ended_s = self._history.tick(), time.monotonic()
            for write in writes:
                write.ended, write.ended_s = ended, ended_s

    def _read(self, level: str, proxy: RoleProcess) -> None:
        with self._history_lock:
            begun, begun_s = self._history.tick(), time.monotonic()
        values = self._query(proxy, "registers", level)
        with self._history_lock:
            ended = self._history.tick()
            for key in random.sample(KEYS, 4):  # The check's cost grows with the reads of a key.
                self._history.read(Read(proxy.name, key, values.get(key), begun, ended, begun_s, level.upper()))
        if values.keys() != set(KEYS):
            self._violations.append(f"a {level} read lacks rows: {values}")

    def _define(self, proxy: RoleProcess) -> None:
        name = f"new_{next(self._numbers)}"
        self._create(proxy, name, 1, CALL_S_MAX)
        self._connections[proxy.name].drop_collection(name, timeout=CALL_S_MAX)
        self._stopped.wait(1.0)

    def _import(self, proxy: RoleProcess) -> None:
        """Replace all rows, and wait until the job has ended, so that jobs commit in the order of their values."""
        value = next(self._numbers)
        self._store.put(f"import/{value}.json", json.dumps(_rows(value)).encode())
        request = {
            "collectionName": "imported",
            "files": [[f"import/{value}.json"]],
            "options": {"write_mode": "upsert"},
        }
        self._post(proxy, "v2/vectordb/jobs/import/create", **request)

        def have_ended() -> bool:
            """A request that failed may have started a job too."""
            reply = self._post(self._choose_proxy(proxy), "v2/vectordb/jobs/import/list", collectionName="imported")
            self._violations += [f"an import failed: {job}" for job in reply["records"] if job["state"] == "Failed"]
            return all(job["state"] in ("Completed", "Failed") for job in reply["records"])

        wait_until(have_ended, "the imports", ignoring=(OSError, RuntimeError), within_s=SET_UP_S_MAX, pause_s=PAUSE_S)
        self._read_import(self._choose_proxy(proxy), must_exist=True)

    def _read_import(self, proxy: RoleProcess, *, must_exist: bool = False) -> None:
        values = self._query(proxy, "imported", "Strong")
        if (values or must_exist) and (values.keys() != set(KEYS) or len(set(values.values())) != 1):
            self._violations.append(f"a Strong read saw a part of an import: {values}")

    def fetch_status(self) -> Any:
        """Return the status report."""
        return self._post(self._choose_proxy(self._proxies[0]), "elanus/status")

    def wait_well(self, within_s: float) -> None:
        """Wait until every client has made a whole call since now."""
        now_s = time.monotonic()

        def list_waiting() -> list[str]:
            return [kind for (kind, _), spans in self._successes.items() if not spans or spans[-1][0] < now_s]

        wait_until(lambda: not list_waiting(), lambda: (list_waiting(), self.last_errors), within_s=within_s)

    def measure_gaps(self, since_s: float) -> dict[str, float]:
        """Return, by kind, the longest time since then in which a client had no success."""
        gaps_s: dict[str, float] = {}
        for (kind, _), spans in self._successes.items():
            times = [since_s, *(ended_s for _, ended_s in spans if ended_s > since_s), time.monotonic()]
            gaps_s[kind] = max(gaps_s.get(kind, 0.0), *(end - start for start, end in itertools.pairwise(times)))
        return gaps_s

    def stop(self) -> None:
        """Wait for the calls in flight, and make no more."""
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        for connection in self._connections.values():
            connection.close()

    def verify(self) -> None:
        """Raise if a read has not kept its consistency level, or an import was not atomic."""
        assert not self._violations, self._violations[:5]
        with self._history_lock:
            check(self._history, BOUNDED_STALENESS_S)


def _rows(value: int) -> list[dict[str, Any]]:
    return [{"id": key, "value": value, "vector": [1.0, float(key)]} for key in KEYS]
