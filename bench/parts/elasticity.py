"""Whether a cluster goes on serving while it changes its size, and how many bytes that moves.

  python -m bench.parts.elasticity [--rows N] [--handover-s S] [--logs DIR]

Real processes run on etcd and MinIO, with one collection of 768 dimensions in the default index and in about 24
segments. A query node hands over to one whose link to the store is slowed, so that this takes `--handover-s`. Meanwhile
clients search, insert and delete, and streaming nodes join, stop and die. Writes are refused at three unflushed
segments, which the inserts reach unless flushed rows are freed. The exit code is 1 if a result or the rows are wrong,
and 3 if a goal is missed.

Run it on an idle machine: the processes share its cores, so other work lengthens every wait.
"""

from __future__ import annotations

import argparse
import json
import logging
import random
import re
import shutil
import signal
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import numpy as np
from pymilvus import DataType, MilvusClient
from tests.cluster.clusters import RoleProcess
from tests.support.services import BUCKET, free_port, s3_environment, start_etcd, start_minio
from tests.support.waiting import wait_until

import elanus
from bench.parts.availability import Stream
from bench.support.latency_proxy import LatencyProxy
from bench.support.results import GOAL_MISSED, print_row, print_table
from elanus.base.limits import GIB, MIB
from elanus.nodes.coordinator.balance.segment_balancer import SEGMENT_WEIGHT, SegmentNodes, plan_segment_locations

NAME: Final = "items"
DIMENSIONS: Final = 768
SEGMENTS: Final = 24
INSERTED_SHARE: Final = 1 / 5
"""During the handover, clients add this share of the rows."""
INSERTS_PER_S: Final = 4
DELETE_EVERY: Final = 10
CALL_S_MAX: Final = 15.0
WAIT_S_MAX: Final = 3600.0
EVENT_S: Final = 5.0
"""How long the clients are watched after a streaming node has changed."""
QUIET_S: Final = 4.0
_HTTP: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Cluster:
    """The services and the `elanus run` processes, all on the loopback interface. Each query node has its own link."""

    def __init__(self, directory: Path, stack: ExitStack, segment_bytes: int) -> None:
        self._directory = directory
        self._stack = stack
        self._etcd, self._store = start_etcd(directory), start_minio(directory)
        stack.callback(self._etcd.kill)
        stack.callback(self._store.kill)
        self._settings = {
            "segment.flush_bytes_max": segment_bytes,
            "segment.growing_bytes_max": 3 * segment_bytes,
            "compaction.enabled": "false",
            "log.pchannel_count": 2,
            "server.stop_grace_s": 20,
        }
        self._processes: list[RoleProcess] = []
        self._metrics_ports: dict[RoleProcess, int] = {}
        self.links: dict[RoleProcess, LatencyProxy] = {}

    def add(self, role: str, link_bytes_per_s: float = 0.0) -> RoleProcess:
        """Start a process, and wait until it is ready."""
        name, metrics_port = f"{role}-{len(self._processes)}", free_port()
        command = [sys.executable, "-m", "elanus", "run", role, "--store", f"s3://{BUCKET}/store"]
        command += ["--meta", f"etcd://127.0.0.1:{self._etcd.port}/elasticity", "--cache", str(self._directory / name)]
        command += ["--metrics-port", str(metrics_port), "--log-level", "info"]
        for setting, value in self._settings.items():
            command += ["--set", f"{setting}={value}"]
        if role == "proxy":
            command += ["--port", str(free_port()), "--processes", "1"]
        link = LatencyProxy(self._store.port) if role == "query" else None
        environment = s3_environment(self._store.port if link is None else link.port)
        process = RoleProcess(name, command, environment, self._directory / f"{name}.log")
        if link is not None:
            self.links[process], link.link_bytes_per_s = link, link_bytes_per_s
        self._processes.append(process)
        self._metrics_ports[process] = metrics_port
        self._stack.callback(process.kill)
        process.start()
        process.wait_ready()
        return process

    def of(self, role: str) -> list[RoleProcess]:
        """Return the running processes of a role, oldest first."""
        return [process for process in self._processes if process.role == role and process.is_alive]

    @property
    def url(self) -> str:
        return f"http://{self.of('proxy')[0].address}"

    def post(self, route: str, **body: object) -> Any:
        """Return the data of a route below `/elanus/`, or None if it fails."""
        with _HTTP.open(f"{self.url}/elanus/{route}", json.dumps(body).encode(), timeout=60) as response:
            return json.load(response).get("data")

    def list_segments(self) -> list[Any]:
        """Return the collection's sealed segments."""
        listed = self.post("segments", collectionName=NAME) or {"segments": []}
        return [segment for segment in listed["segments"] if segment["state"] != "growing"]

    def measure_stored_bytes(self) -> int:
        """Return the size of the segments' data and index files."""
        return sum(segment["dataBytes"] + segment["indexBytes"] for segment in self.list_segments())

    def count_fetched_bytes(self) -> int:
        """Return the bytes of segments that all query nodes, also former ones, have requested."""
        requests = (request for link in self.links.values() for request in list(link.requests))
        return sum(request.size_bytes for request in requests if "/segments/" in request.path)

    def scrape_signal(self) -> float:
        """Return `elanus_loaded_bytes`."""
        port = self._metrics_ports[self.of("coordinator")[0]]
        with _HTTP.open(f"http://127.0.0.1:{port}/metrics", timeout=60) as response:
            return float(re.findall(r"^elanus_loaded_bytes (\S+)", response.read().decode(), re.MULTILINE)[0])

    def find_owner(self) -> RoleProcess:
        """Return the streaming node that owns the collection's shard."""
        (node_id,) = [channel["owner"] for channel in self.post("status")["channels"] if channel["shards"]]
        return next(process for process in self.of("streaming") if process.node_id == node_id)

    def settle(self, observe: Callable[[], object] = lambda: None) -> None:
        """Wait until live nodes serve all segments, and nothing has been built, moved or fetched for `QUIET_S`."""
        before, since_s, end_s = None, time.monotonic(), time.monotonic() + WAIT_S_MAX
        while time.monotonic() - since_s < QUIET_S:
            observe()
            segments, live_ids = self.list_segments(), {process.node_id for process in self.of("query")}
            is_served = bool(segments) and all(live_ids.intersection(segment["nodes"]) for segment in segments)
            state = (segments, self.count_fetched_bytes())
            if state != before or not is_served or self.post("status")["jobs"]:
                before, since_s = state, time.monotonic()
            if time.monotonic() > end_s:
                raise TimeoutError("the cluster does not settle")
            time.sleep(0.5)


class Load:
    """The collection, its clients, and the oracle: the keys whose insert or delete was acknowledged."""

    def __init__(self, url: str, rows: int, handover_s: float) -> None:
        self._client = client = MilvusClient(url)
        self._random = np.random.default_rng(0)
        self._widening = self._random.standard_normal((32, DIMENSIONS), np.float32)
        self._batch_rows = max(1, round(INSERTED_SHARE * rows / handover_s / INSERTS_PER_S))
        self._next_key, self._write_count, self._search_count = rows, 0, 0
        self._live, self._deleted = set(range(rows)), set[int]()
        self.wrong_hits = 0
        index = client.prepare_index_params()
        index.add_index("vector", index_type="AUTOINDEX", metric_type="L2")
        schema = client.create_schema().add_field("id", DataType.INT64, is_primary=True)
        client.create_collection(NAME, schema=schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIMENSIONS))
        client.create_index(NAME, index)
        self._probes: list[Any] = []
        loader = elanus.connect(url)
        for keys in np.array_split(np.arange(rows), SEGMENTS):
            batch = self._draw_rows(keys.tolist())
            self._probes.append(batch[-1])
            loader.insert(NAME, batch, timeout=WAIT_S_MAX)
            loader.flush(NAME, timeout=WAIT_S_MAX)
        client.load_collection(NAME, timeout=WAIT_S_MAX)
        self._victims = iter(
            sorted(self._live - {row["id"] for row in self._probes}, key=lambda key: key * 7919 % rows)
        )

    def _draw_rows(self, keys: list[int]) -> list[dict[str, Any]]:
        vectors = self._random.standard_normal((len(keys), len(self._widening)), np.float32) @ self._widening
        return [{"id": key, "vector": vector} for key, vector in zip(keys, vectors, strict=True)]

    def search(self) -> None:
        """Search for a row of each segment in turn. It must be among the hits, and no deleted row may be."""
        self._search_count += 1
        probe, deleted = self._probes[self._search_count % len(self._probes)], set(self._deleted)
        (hits,) = self._client.search(NAME, [probe["vector"]], limit=10, consistency_level="Strong", timeout=CALL_S_MAX)
        keys = {hit["id"] for hit in hits}
        self.wrong_hits += probe["id"] not in keys or len(keys) != 10 or not deleted.isdisjoint(keys)
        time.sleep(0.1)

    def write(self) -> None:
        """Insert a batch, and now and then delete a sealed row."""
        due_s = time.monotonic() + 1 / INSERTS_PER_S - 0.05
        keys = list(range(self._next_key, self._next_key + self._batch_rows))
        self._next_key, self._write_count = keys[-1] + 1, self._write_count + 1
        self._client.insert(NAME, self._draw_rows(keys), timeout=CALL_S_MAX)
        self._live.update(keys)
        if self._write_count % DELETE_EVERY == 0:
            victim = next(self._victims)
            self._live.remove(victim)
            self._client.delete(NAME, ids=[victim], timeout=CALL_S_MAX)
            self._deleted.add(victim)
        time.sleep(max(0.0, due_s - time.monotonic()))

    def flush(self) -> None:
        """Seal the inserted rows, so that the segments change no more."""
        self._client.flush(NAME, timeout=WAIT_S_MAX)

    def verify(self) -> bool:
        """Print how the stored rows differ from the acknowledged ones, and return whether all results were right."""
        stored, count = set[int](), 0
        for start in range(0, self._next_key, 10_000):
            arguments = {"filter": f"{start} <= id < {start + 10_000}", "consistency_level": "Strong"}
            stored.update(row["id"] for row in self._client.query(NAME, output_fields=["id"], **arguments))
            count += self._client.query(NAME, output_fields=["count(*)"], **arguments)[0]["count(*)"]
        faults = [len(self._live - stored), len(self._deleted & stored), count - len(stored), self.wrong_hits]
        print_table(["Rows", "Lost", "Back after a delete", "Repeated", "Wrong searches"], [[f"{count:,}", *faults]])
        return not any(faults)


# --- measurements -----------------------------------------------------------------------------------------------------
def change_streaming_nodes(cluster: Cluster, searches: Stream) -> dict[str, float]:
    """Let a streaming node join, and the owner stop and die. Return each event's longest time without a search."""

    def watch(event: Callable[[], object]) -> float:
        since_s = time.monotonic()
        event()
        time.sleep(EVENT_S)
        wait_until(lambda: searches.gap_s(time.monotonic() - 1) < 0.9, "a search", within_s=WAIT_S_MAX, pause_s=0.2)
        return searches.gap_s(since_s)

    gaps_s = {"joins": watch(lambda: cluster.add("streaming"))}
    gaps_s["gets SIGTERM"] = watch(lambda: cluster.find_owner().stop(WAIT_S_MAX))
    gaps_s["joins"] = max(gaps_s["joins"], watch(lambda: cluster.add("streaming")))
    gaps_s["is killed"] = watch(lambda: cluster.find_owner().kill())
    return gaps_s


def begin_handover(cluster: Cluster, handover_s: float) -> RoleProcess:
    """Replace the only query node as a rollout does, and return the old one."""
    (old,) = cluster.of("query")
    for link in cluster.links.values():
        link.link_bytes_per_s = 0.0
    cluster.add("query", (1 + INSERTED_SHARE) * cluster.measure_stored_bytes() / handover_s)
    old.signal(signal.SIGTERM)
    return old


def measure_handovers(cluster: Cluster, load: Load, handover_s: float) -> list[bool]:
    """Hand over twice: once alone, and once while streaming nodes change."""
    searches, writes = Stream(load.search), Stream(load.write)
    try:
        usual_gaps_s = change_streaming_nodes(cluster, searches)
        since_s, old = time.monotonic(), begin_handover(cluster, handover_s)
        wait_until(lambda: not old.is_alive, "the handover", within_s=WAIT_S_MAX, pause_s=0.5)
        failed, gap_s = len(writes.failures(since_s)), writes.gap_s(since_s)
        title = f"Failed writes, and the longest time without one, in a handover of {time.monotonic() - since_s:.0f} s"
        outcomes = [report(title, f"{failed}; {gap_s:.1f} s", not failed and gap_s <= 2)]
        old = begin_handover(cluster, handover_s)
        gaps_s = change_streaming_nodes(cluster, searches)
        has_overlapped = old.is_alive
        for event, gap_s in gaps_s.items():
            title = f"The longest time without a search when a streaming node {event}: in a handover; otherwise"
            figure = f"{gap_s:.1f} s; {usual_gaps_s[event]:.1f} s" + " (the handover ended first)" * (
                not has_overlapped
            )
            outcomes.append(report(title, figure, has_overlapped and gap_s <= usual_gaps_s[event] + 1))
        for link in cluster.links.values():
            link.link_bytes_per_s = 0.0
        wait_until(lambda: not old.is_alive, "the handover", within_s=WAIT_S_MAX, pause_s=0.5)
    finally:
        searches.stop()
        writes.stop()
    return outcomes


def measure_restart(cluster: Cluster) -> bool:
    """Kill the coordinator and the query nodes, and start them again with their caches."""
    processes = [*cluster.of("query"), *cluster.of("coordinator")]
    for process in reversed(processes):
        process.kill()
    before_bytes = cluster.count_fetched_bytes()
    for process in [*reversed(processes[:-1]), processes[-1]]:
        process.restart()
    cluster.settle()
    ratio = (cluster.count_fetched_bytes() - before_bytes) / cluster.measure_stored_bytes()
    return report(
        "Bytes fetched when the cluster restarts with its caches, over the data", f"{ratio:.2f}", ratio <= 0.1
    )


def measure_signal(cluster: Cluster) -> bool:
    """Sample the autoscaler's signal while one query node leaves, and after another is killed."""
    usual = cluster.scrape_signal()
    for link in cluster.links.values():
        link.link_bytes_per_s = cluster.measure_stored_bytes() / 40

    def watch(number: int) -> float:
        changes: list[float] = []
        cluster.of("query")[0].signal(number)
        cluster.settle(lambda: changes.append(cluster.scrape_signal() / usual - 1))
        return max(changes, key=abs)

    changes = [watch(signal.SIGTERM), watch(signal.SIGKILL)]
    figure = "; ".join(f"{100 * change:+.1f} %" for change in changes)
    return report("`elanus_loaded_bytes` in a scale-in; after a kill", figure, max(map(abs, changes)) <= 0.02)


def measure_planner(before: int = 2, after: int = 8) -> bool:
    """Count what the planner has new nodes fetch, for a shard of 240 segments of up to 1 GiB.

    Nodes fetch concurrently, so a plan takes as long as the node that fetches most.
    """
    draw = random.Random(1)
    sizes = {segment_id: int(draw.uniform(0.7, 1) * GIB) for segment_id in range(240)}

    def weigh(locations: SegmentNodes) -> Counter[int]:
        weights = Counter[int]()
        for segment_id, (node_id,) in locations.items():
            weights[node_id] += sizes[segment_id] + SEGMENT_WEIGHT
        return weights

    locations = plan_segment_locations(sizes, {}, (tuple(range(before)),), {})
    fetched_bytes = serial_bytes = 0
    while (planned := plan_segment_locations(sizes, locations, (tuple(range(after)),), weigh(locations))) != locations:
        fetched = weigh({segment_id: nodes for segment_id, nodes in planned.items() if nodes != locations[segment_id]})
        fetched_bytes += fetched.total()
        serial_bytes += max(fetched.values())
        locations = planned
    share_bytes = weigh(locations).total() / after
    bytes_ratio, time_ratio = fetched_bytes / share_bytes / (after - before), serial_bytes / share_bytes
    title = f"{before} to {after} query nodes, by the planner: bytes and time over those for even shares"
    return report(title, f"{bytes_ratio:.2f}; {time_ratio:.2f}", bytes_ratio <= 1.2 and time_ratio <= 2)


def report(title: str, figure: str, is_met: bool) -> bool:
    """Print a row, and return `is_met`."""
    print_row(title, figure, "met" if is_met else "MISSED")
    return is_met


def measure(directory: Path, stack: ExitStack, rows: int, handover_s: float) -> int:
    """Print the tables, and return the exit code."""
    cluster = Cluster(directory, stack, segment_bytes=max(MIB, int(1.1 * rows * DIMENSIONS * 4 / SEGMENTS)))
    for role in ("coordinator", "streaming", "query", "data", "proxy"):
        cluster.add(role)
    load = Load(cluster.url, rows, handover_s)
    cluster.settle()
    print_table([f"{rows:,} rows, {cluster.measure_stored_bytes() / MIB:,.0f} MiB", "Result", "Goal"])
    outcomes = measure_handovers(cluster, load, handover_s)
    load.flush()
    cluster.add("query")
    cluster.add("query")
    cluster.settle()
    outcomes += [measure_restart(cluster), measure_signal(cluster), measure_planner()]
    if not load.verify():
        return 1
    return 0 if all(outcomes) else GOAL_MISSED


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=200_000)
    parser.add_argument("--handover-s", type=float, default=120.0, metavar="S")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="copy the processes' logs there afterwards")
    args = parser.parse_args()
    logging.disable()  # pymilvus logs a traceback for each failed call.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="elanus-elasticity-")))
        if args.logs:
            args.logs.mkdir(parents=True, exist_ok=True)
            stack.callback(lambda: [shutil.copy(log, args.logs) for log in directory.glob("*.log")])
        return measure(directory, stack, args.rows, args.handover_s)


if __name__ == "__main__":
    raise SystemExit(main())
