"""A data node is killed during an index build: another takes over while searches and writes continue.

Then all nodes that hold data are killed at once, and no acknowledged write is lost. Runs six processes on loopback
addresses, with etcd and MinIO. The building node is identified by its CPU time.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil  # type: ignore[import-untyped]
import pytest
from pymilvus import MilvusClient

from tests.cluster.clusters import FAULT_MARKS, LEASE_S, RoleProcess, wait_serving
from tests.support.filled import create, fill, normal_vectors
from tests.support.services import BUCKET, s3_environment, start_etcd, start_minio
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.alone]

ROWS, DIMENSION = 8_000, 64
SLOW_TO_BUILD = {"index_type": "HNSW", "metric_type": "L2", "params": {"M": 48, "efConstruction": 400}}
NAMES = ("coordinator", "streaming", "query", "data-1", "data-2", "proxy")
BUILDING_CPU_S = 0.5
"""CPU time since idle that only an index build can explain."""
CALL_S_MAX = 20.0
LEAST_CALLS = 5


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[dict[str, RoleProcess]]:
    """Yield the running processes and kill them afterwards."""
    etcd = start_etcd(tmp_path, "--unsafe-no-fsync")
    made: dict[str, RoleProcess] = {}
    try:
        (tmp_path / "store").mkdir()
        store = start_minio(tmp_path / "store")
        try:
            for name in NAMES:
                made[name] = _process(name, tmp_path, etcd.port, store.port)
                made[name].start()
            for process in made.values():
                process.wait_ready()
            yield made
        finally:
            for process in made.values():
                process.kill()
            store.kill()
    finally:
        etcd.kill()


def _process(name: str, directory: Path, etcd_port: int, store_port: int) -> RoleProcess:
    cache = directory / "cache" / name
    cache.mkdir(parents=True)
    command = [sys.executable, "-m", "elanus", "run", name.partition("-")[0]]
    command += ["--meta", f"etcd://127.0.0.1:{etcd_port}/cluster", "--store", f"s3://{BUCKET}/cluster"]
    command += ["--cache", str(cache), "--port", "0", "--metrics-port", "-1", "--lease", str(LEASE_S)]
    command += ["--log-level", "info", "--set", "index.build_threads=1"]
    return RoleProcess(name, command, s3_environment(store_port), directory / f"{name}.log")


class Caller:
    """Calls the cluster continuously from its own thread; no call may fail."""

    def __init__(self, uri: str, call: Callable[[MilvusClient], object]) -> None:
        self.succeeded = 0
        self.failure: Exception | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(uri, call), daemon=True)
        self._thread.start()

    def _run(self, uri: str, call: Callable[[MilvusClient], object]) -> None:
        client = MilvusClient(uri, timeout=CALL_S_MAX, dedicated=True)
        try:
            while not self._stop.wait(0.02):
                call(client)
                self.succeeded += 1
        except Exception as failure:
            self.failure = failure
        finally:
            client.close()

    def stop(self) -> None:
        """Stop calling and wait for the last call."""
        self._stop.set()
        self._thread.join(2 * CALL_S_MAX)
        assert not self._thread.is_alive()


def cpu_s(process: RoleProcess) -> float:
    """Return the CPU time that the process has used."""
    assert process.process is not None
    times = psutil.Process(process.process.pid).cpu_times()
    return float(times.user + times.system)


def kill_all_that_hold_data(processes: dict[str, RoleProcess]) -> None:
    """Kill and restart every node that holds data."""
    killed = [processes[name] for name in ("coordinator", "streaming", "query")]
    for process in killed:
        process.kill()
    for process in killed:
        process.start()
    for process in killed:
        process.wait_ready()


def test_another_node_takes_over_killed_index_build(processes: dict[str, RoleProcess]) -> None:
    uri = f"http://{processes['proxy'].address}"
    wait_serving(uri)
    client = MilvusClient(uri, timeout=60, dedicated=True)
    values = normal_vectors(ROWS, DIMENSION)
    create(client, "built", DIMENSION, SLOW_TO_BUILD)
    create(client, "written", 4, {"index_type": "FLAT", "metric_type": "L2"})

    def search(client: MilvusClient) -> None:
        found = client.search("built", [values[7].tolist()], limit=1, consistency_level="Strong")
        assert [hit["id"] for hit in found[0]] == [7]

    builders = {name: processes[name] for name in ("data-1", "data-2")}
    idle = {name: cpu_s(process) for name, process in builders.items()}
    fill(client, "built", values)
    callers = [
        Caller(uri, search),
        Caller(uri, lambda client: client.upsert("written", [{"id": 1, "v": [0.5] * 4}])),
    ]

    def used_s(name: str) -> float:
        return cpu_s(builders[name]) - idle[name]

    def state() -> str:
        return str(client.describe_index("built", "v")["state"])

    def each_succeeds() -> None:
        before = [caller.succeeded for caller in callers]
        wait_until(
            lambda: all(
                caller.failure is not None or caller.succeeded >= then + LEAST_CALLS
                for caller, then in zip(callers, before, strict=True)
            ),
            "searches and writes",
        )

    wait_until(lambda: max(map(used_s, builders)) > BUILDING_CPU_S, "a build")
    killed = max(builders, key=used_s)
    builders[killed].kill()
    assert state() == "InProgress", "the kill came too late"
    each_succeeds()
    other = "data-2" if killed == "data-1" else "data-1"
    wait_until(lambda: state() == "Finished", "the index")
    each_succeeds()
    for caller in callers:
        caller.stop()
    assert [caller.failure for caller in callers] == [None, None]
    assert client.describe_index("built", "v")["indexed_rows"] == ROWS
    assert used_s(other) > BUILDING_CPU_S
    found = client.search("built", values[:100].tolist(), limit=1, consistency_level="Strong")
    assert [hits[0]["id"] for hits in found] == list(range(100))
    kill_all_that_hold_data(processes)
    for name, count in (("built", ROWS), ("written", 1)):
        (row,) = client.query(name, "", output_fields=["count(*)"], consistency_level="Strong")
        assert row["count(*)"] == count
    client.close()
    output = {name: process.said() for name, process in processes.items() if name != killed}
    faults = [
        line for text in output.values() for line in text.splitlines() if any(mark in line for mark in FAULT_MARKS)
    ]
    assert not faults, "\n".join(faults[:20])
