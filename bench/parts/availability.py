"""How long faults and planned changes stop a cluster's reads and writes, and whether a write is lost or repeated.

  python -m bench.parts.availability [EVENT ...] [--logs DIR]

The cluster has default settings, two coordinators, streaming nodes and query nodes, one data node and one proxy, on
etcd and MinIO. One collection has four shards and two replicas. Three pymilvus clients make Bounded searches, Strong
searches and single-row inserts. A cell is a client's longest time without a success, less that of a run without a
fault. The exit code is 1 if the rows are wrong afterwards, and 3 if a goal is missed or a call fails that must not.

Further events break a node and leave it so. They need root, `ip`, `nft` and nginx, and have a cluster of their own: two
processes of each role in network namespaces, one replica, and also clients for DDL and imports.

Run it on an idle machine: the processes share its cores, so other work lengthens every gap.
"""

from __future__ import annotations

import argparse
import itertools
import json
import logging
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from pymilvus import DataType, MilvusClient
from tests.cluster import broken_nodes, clusters
from tests.cluster.clusters import RoleProcess
from tests.support.services import BUCKET, Service, free_port, s3_environment, start_etcd, start_minio
from tests.support.waiting import wait_until

from bench.support.results import GOAL_MISSED, print_row, print_table

COUNTS = {"streaming": 2, "query": 2, "data": 1, "coordinator": 2, "proxy": 1}
NAME = "items"
ROWS, DIMENSIONS, SHARDS = 10_000, 32, 4
SMALL_INSERTS = 10_000
CALL_PAUSE_S = 0.05
CALL_S_MAX = 120.0
PAUSE_S = 25.0
FAILOVER_S = 20.0
JOIN_S = 15.0
DRAIN_S_MAX = 120.0
OUTAGE_S = 45.0
BASELINE_S = 10.0
STEADY_S = 3.0
NONE_S = 0.25
"""The goal where there should be no gap: the noise of the measurement."""
LEASE_S = 15.0
HEALED_S_MAX = 2 * LEASE_S + 5
BROKEN_S = 4 * LEASE_S
RETURN_S_MAX = 20 * LEASE_S
"""A node returns later after each relapse."""
STREAMS = ("Bounded", "Strong", "insert")


class Cluster:
    """The services and the `elanus run` processes, all on the loopback interface."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._directory = directory
        self.etcd = start_etcd(directory)
        stack.callback(self.etcd.kill)
        self.store = start_minio(directory)
        stack.callback(self.store.kill)
        self.meta = f"etcd://127.0.0.1:{self.etcd.port}/availability"
        self._processes: list[RoleProcess] = []
        stack.callback(lambda: [process.kill() for process in self._processes])

    def add(self, role: str) -> RoleProcess:
        """Start a process, and wait until it is ready."""
        name = f"{role}-{len(self._processes)}"
        command = [sys.executable, "-m", "elanus", "run", role, "--meta", self.meta, "--store", f"s3://{BUCKET}/store"]
        command += ["--cache", str(self._directory / name), "--metrics-port", "-1", "--log-level", "info"]
        if role == "proxy":
            command += ["--host", "127.0.0.1", "--port", str(free_port()), "--processes", "1"]
        process = RoleProcess(name, command, s3_environment(self.store.port), self._directory / f"{name}.log")
        self._processes.append(process)
        process.start()
        process.wait_ready()
        return process

    def of(self, role: str) -> list[RoleProcess]:
        """Return the running processes of a role, oldest first."""
        return [one for one in self._processes if one.role == role and one.is_alive]

    def restore(self) -> None:
        """Start or stop processes until each role has its usual number."""
        for role, count in COUNTS.items():
            while len(self.of(role)) < count:
                self.add(role)
            for surplus in self.of(role)[count:]:
                surplus.stop(DRAIN_S_MAX)

    def status(self) -> Any:
        """Return the output of `elanus status --json`."""
        command = [sys.executable, "-m", "elanus", "status", "--json", "--meta", self.meta]
        return json.loads(subprocess.run(command, capture_output=True, check=True).stdout)

    def busiest(self, role: str, status: Any) -> RoleProcess:
        """Return the process of a role that owns most shards, holds most segments, or leads."""
        work = Counter(shard["owner"] for shard in status["shards"])
        for node in status["nodes"]:
            work[node["record"]["node_id"]] += len(node["held"]["segments"]) if node["held"] else node["leads"]
        return max(self.of(role), key=lambda process: work[process.node_id])


class Stream:
    """Repeats a call on a thread, and records when it succeeded and how it failed."""

    def __init__(self, call: Callable[[], None]) -> None:
        self._succeeded_s: list[float] = []
        self._failures: list[tuple[float, str]] = []
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._repeat, args=(call,), daemon=True)
        self._thread.start()

    def _repeat(self, call: Callable[[], None]) -> None:
        while not self._stopped.wait(CALL_PAUSE_S):
            try:
                call()
                self._succeeded_s.append(time.monotonic())
            except Exception as error:
                self._failures.append((time.monotonic(), str(error)[:200]))

    def gap_s(self, since_s: float) -> float:
        """Return the longest time without a success since then, including one that still lasts."""
        times = [since_s, *(one for one in self._succeeded_s if one > since_s), time.monotonic()]
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def failures(self, since_s: float) -> list[str]:
        """Return the errors since then."""
        return [message for at_s, message in self._failures if at_s > since_s]

    def stop(self) -> None:
        """Wait for the call in flight, and make no more."""
        self._stopped.set()
        self._thread.join()


class Load:
    """A collection and its steady clients."""

    def __init__(self, uri: str) -> None:
        self._client = client = MilvusClient(uri, timeout=CALL_S_MAX)
        self._vectors = np.random.default_rng(0).random((ROWS, DIMENSIONS), np.float32).tolist()
        self._keys = itertools.count(ROWS)
        self._acknowledged = set(range(ROWS))
        self._has_long_wal = False
        index = client.prepare_index_params()
        index.add_index("vector", index_type="FLAT", metric_type="L2")
        schema = client.create_schema()
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIMENSIONS)
        client.create_collection(NAME, schema=schema, num_shards=SHARDS)
        client.create_index(NAME, index)
        client.insert(NAME, [{"id": key, "vector": vector} for key, vector in enumerate(self._vectors)])
        client.flush(NAME)
        client.load_collection(NAME, replica_number=2)
        calls = (partial(self._search, "Bounded"), partial(self._search, "Strong"), self._insert)
        self.streams = dict(zip(STREAMS, map(Stream, calls), strict=True))

    def _search(self, level: str) -> None:
        (hits,) = self._client.search(
            NAME, self._vectors[:1], f"id < {ROWS}", limit=10, consistency_level=level, timeout=CALL_S_MAX
        )
        keys = [hit["id"] for hit in hits]
        assert keys[0] == 0 and len(set(keys)) == 10, f"wrong hits: {keys}"

    def _insert(self) -> None:
        key = next(self._keys)
        self._client.insert(NAME, [{"id": key, "vector": self._vectors[key % ROWS]}], timeout=CALL_S_MAX)
        self._acknowledged.add(key)

    def lengthen_wal(self) -> None:
        """Insert many single rows one after another, once per run, so that the WAL has an object for each."""
        if not self._has_long_wal:
            for _ in range(SMALL_INSERTS):
                self._insert()
        self._has_long_wal = True

    def wait_steady(self) -> None:
        """Wait until every client has had no long gap for a while. Raises TimeoutError."""
        end_s = time.monotonic() + CALL_S_MAX
        time.sleep(STEADY_S)
        while any(one.gap_s(time.monotonic() - STEADY_S) > STEADY_S / 3 for one in self.streams.values()):
            if time.monotonic() > end_s:
                raise TimeoutError("the cluster does not recover")
            time.sleep(0.2)

    def verify(self) -> bool:
        """Stop the clients, print how the stored rows differ from the acknowledged ones, and return if they match."""
        for stream in self.streams.values():
            stream.stop()
        stored, count, end = set[int](), 0, next(self._keys)
        for start in range(0, end, ROWS):
            query = partial(self._client.query, NAME, f"{start} <= id < {start + ROWS}", consistency_level="Strong")
            stored.update(row["id"] for row in query(output_fields=["id"]))
            count += query(output_fields=["count(*)"])[0]["count(*)"]  # A query returns a repeated key only once.
        lost, repeated = len(self._acknowledged - stored), count - len(stored)
        print_table(["Acknowledged rows", "Lost", "Repeated"], [[f"{len(self._acknowledged):,}", lost, repeated]])
        return not lost and not repeated


# --- events -----------------------------------------------------------------------------------------------------------
def pause(cluster: Cluster, process: RoleProcess) -> None:
    process.signal(signal.SIGSTOP)
    time.sleep(PAUSE_S)
    process.signal(signal.SIGCONT)


def kill(cluster: Cluster, process: RoleProcess) -> None:
    process.kill()
    time.sleep(FAILOVER_S)


def join(cluster: Cluster, process: RoleProcess) -> None:
    cluster.add(process.role)
    time.sleep(JOIN_S)


def drain(cluster: Cluster, process: RoleProcess) -> None:
    assert process.stop(DRAIN_S_MAX) == 0, process.said()[-2000:]


def interrupt(service: Service) -> None:
    service.kill()
    time.sleep(OUTAGE_S)
    service.start_again()


class Event(NamedTuple):
    """What happens to the busiest process of `role`, and the longest gap allowed for each of `STREAMS`.

    Calls may fail only where the goal is None. A `loaded` event happens after `SMALL_INSERTS`, beside a busy core.
    """

    happen: Callable[[Cluster, RoleProcess], None]
    role: str
    goals_s: tuple[float | None, float | None, float | None]
    loaded: bool = False


_PLANNED = {
    f"{change.__name__}-{role}{'-loaded' * loaded}": Event(change, role, (0.5, 0.5, 0.5), loaded)
    for loaded in (False, True)
    for role in ("streaming", "query")
    for change in (join, drain)
}
EVENTS = {
    "pause-query": Event(pause, "query", (0.5, 0.5, NONE_S)),
    "kill-streaming": Event(kill, "streaming", (NONE_S, NONE_S, 3.0)),
    "pause-streaming": Event(pause, "streaming", (1.0, LEASE_S, LEASE_S)),
    "kill-coordinator": Event(kill, "coordinator", (NONE_S, NONE_S, 1.0)),
    "pause-coordinator": Event(pause, "coordinator", (NONE_S, NONE_S, 1.0)),
    "etcd-down": Event(lambda cluster, _: interrupt(cluster.etcd), "proxy", (1.0, None, None)),
    "store-down": Event(lambda cluster, _: interrupt(cluster.store), "proxy", (1.0, None, None)),
    **_PLANNED,
}


@contextmanager
def busy_core() -> Iterator[None]:
    """Keep one core busy."""
    process = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    try:
        yield
    finally:
        process.kill()
        process.wait()


def measure(name: str, cluster: Cluster, load: Load, baseline_s: list[float]) -> bool:
    """Let an event happen, print its row, and return whether it met its goals."""
    event = EVENTS[name]
    if event.happen is drain and len(cluster.of(event.role)) == COUNTS[event.role]:
        join(cluster, cluster.of(event.role)[0])  # As in a rolling restart, the replacement comes first.
    elif event.happen is not drain:
        cluster.restore()
    if event.loaded:
        load.lengthen_wal()
    load.wait_steady()
    before = cluster.status()
    with ExitStack() as stack:
        if event.loaded:
            stack.enter_context(busy_core())
        since_s = time.monotonic()
        event.happen(cluster, cluster.busiest(event.role, before))
        load.wait_steady()
    streams = load.streams.values()
    gaps_s = [max(0.0, stream.gap_s(since_s) - usual_s) for stream, usual_s in zip(streams, baseline_s, strict=True)]
    failures = [stream.failures(since_s) for stream in streams]
    is_met = all(
        goal_s is None or (gap_s <= goal_s and not failed)
        for goal_s, gap_s, failed in zip(event.goals_s, gaps_s, failures, strict=True)
    )
    cells = [
        f"{gap_s:.1f} s" + f", {len(failed)} failed" * bool(failed)
        for gap_s, failed in zip(gaps_s, failures, strict=True)
    ]
    moved = len(_locations(cluster.status()) - _locations(before))
    print_row(name, *cells, moved, "met" if is_met else "MISSED")
    for message in sorted(set(itertools.chain(*failures)))[:3]:
        print(f"  {message}", file=sys.stderr)
    return is_met


def _locations(status: Any) -> set[tuple[str, int]]:
    """Return each shard with its owner, and each segment with its nodes."""
    held = [one for one in status["nodes"] if one["held"]]
    segments = {(segment, one["record"]["node_id"]) for one in held for segment in one["held"]["segments"]}
    return segments | {(shard["vchannel"], shard["owner"]) for shard in status["shards"]}


def measure_events(names: list[str], directory: Path) -> int:
    """Print the table of these `EVENTS`, and return the exit code."""
    with ExitStack() as stack:
        cluster = Cluster(directory, stack)
        cluster.restore()
        load = Load(f"http://{cluster.of('proxy')[0].address}")
        load.wait_steady()
        since_s = time.monotonic()
        time.sleep(BASELINE_S)
        baseline_s = [stream.gap_s(since_s) for stream in load.streams.values()]
        print(f"Without a fault, the longest gaps are {', '.join(f'{one:.2f} s' for one in baseline_s)}.")
        print_table(["Event", *STREAMS, "Shards and segments moved", "Goal"])
        outcomes = [measure(name, cluster, load, baseline_s) for name in names]
        if not load.verify():
            return 1
        return 0 if all(outcomes) else GOAL_MISSED


def measure_broken_nodes(names: list[str], directory: Path) -> int:
    """Print the table of these `broken_nodes.FAULTS`, and return the exit code. Raises if a read was wrong."""

    def add_processes(cluster: clusters.Cluster) -> None:
        cluster.lease_s, cluster.settings = LEASE_S, {}
        clusters.add_two_of_each_role(cluster)

    with ExitStack() as stack:
        cluster = stack.enter_context(clusters.real_cluster(directory, start_minio, BUCKET, add_processes))
        clients = broken_nodes.Clients(cluster)
        stack.callback(clients.stop)
        clients.wait_well(CALL_S_MAX)
        since_s = time.monotonic()
        time.sleep(BASELINE_S)
        baseline_s = clients.measure_gaps(since_s)
        print_table(["Broken node", *baseline_s, "Goal"])
        outcomes = []
        for name in names:
            wait_until(lambda: clients.fetch_status()["health"] == "ok", "all nodes", within_s=RETURN_S_MAX, pause_s=1)
            time.sleep(JOIN_S)  # A node that has returned gets work again.
            with broken_nodes.broken(cluster, name):
                since_s = time.monotonic()
                time.sleep(BROKEN_S)
                gaps_s = [max(0.0, gap_s - baseline_s[kind]) for kind, gap_s in clients.measure_gaps(since_s).items()]
            outcomes.append(max(gaps_s) <= HEALED_S_MAX)
            print_row(name, *(f"{gap_s:.1f} s" for gap_s in gaps_s), "met" if outcomes[-1] else "MISSED")
        clients.verify()
        return 0 if all(outcomes) else GOAL_MISSED


def main() -> int:
    known = [*EVENTS, *broken_nodes.FAULTS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("events", nargs="*", metavar="EVENT", help=f"default: all of {', '.join(known)}")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="copy the processes' logs there afterwards")
    args = parser.parse_args()
    if unknown := set(args.events).difference(known):
        parser.error(f"no such event: {', '.join(sorted(unknown))}")
    events = [name for name in args.events or known if name in EVENTS]
    faults = [name for name in args.events or known if name not in EVENTS]
    if faults and os.geteuid():
        parser.error(f"{', '.join(faults)} need root: name other events")
    logging.disable()  # pymilvus logs a traceback for each failed call.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="elanus-availability-")))
        if args.logs:
            args.logs.mkdir(parents=True, exist_ok=True)
            stack.callback(
                lambda: [
                    shutil.copy(log, args.logs / f"{log.parent.name}-{log.name}") for log in directory.glob("*/*.log")
                ]
            )
        codes = set()
        for names, measure_all in ((events, measure_events), (faults, measure_broken_nodes)):
            if names:
                codes.add(measure_all(names, Path(tempfile.mkdtemp(prefix="cluster-", dir=directory))))
        return 1 if 1 in codes else max(codes)


if __name__ == "__main__":
    raise SystemExit(main())
