"""What idle collections cost: `python -m bench.parts.many_collections [FEW MANY] [--bucket]`.

One server is filled with FEW loaded and flushed collections of 50 rows, measured, filled up to MANY, and measured
again. Costs are the server's CPU time, so a busy machine changes them little. `--bucket` stores them in MinIO behind
the latency proxy, and counts requests too. `--workers` instead compares inserts with one process and with eight. The
exit code is 3 if a goal is missed. Linux only.

The largest run is `2000 50000 --set memory.limit=1G --searches 10000`.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil
import urllib3
from pymilvus import DataType, MilvusClient
from tests.support.launcher import ELANUS, serve_words
from tests.support.services import BUCKET, s3_environment, start_minio

from bench.support.latency_proxy import LatencyProxy, Traffic
from bench.support.results import GOAL_MISSED, print_row, print_table
from bench.support.server_process import Server, free_ports

DIMENSION, ROW_COUNT = 8, 50
SAMPLES = 15
FILLING_THREADS = 8
IDLE_SHARE = 0.03
"""The server counts as idle below this share of a core."""
IDLE_S = 6.0
"""Longer than a round of the coordinator's idle records."""
START_S_MAX = 600.0
FLUSH_SOON = ("segment.flush_idle_s=1", "compaction.retention_ms=1000")
"""A new collection is checked once more after the retention period."""
CALL_RATIO_MAX = 1.3
IDLE_RATIO_MAX = 2.0
START_MS_MAX = 0.3
MEMORY_KB_MAX = 10.0
WORKERS_RATIO_MAX = 1.3


class Costs(NamedTuple):
    """What is measured at each size. `ms` is CPU time; that of a start runs until the server is idle."""

    create_ms: float
    insert_and_flush_ms: float
    search_ms: float
    first_answer_s: float
    start_ms: float
    start_requests: float
    anonymous_kb: float
    idle_ms_per_s: float
    status_ms: float
    dormant_search_ms: float
    dormant_search_round_trips: float


class Subject:
    """A server and its client. Its store is in `directory`, or behind `proxy`."""

    def __init__(self, directory: Path, flags: Sequence[str], proxy: LatencyProxy | None = None) -> None:
        self._directory = directory
        self._flags = flags
        self._proxy = proxy
        vectors = np.random.default_rng(0).random((ROW_COUNT, DIMENSION)).tolist()
        self._rows = [{"id": key, "vector": vector} for key, vector in enumerate(vectors)]
        self.count = 0
        self.start()

    def start(self) -> None:
        """Start the server and wait until it listens."""
        (port,) = free_ports(1)
        data, flags, environment = str(self._directory / "data"), [*self._flags, "--port", str(port)], dict(os.environ)
        if self._proxy is not None:
            data, environment = f"s3://{BUCKET}/store", environment | s3_environment(self._proxy.port)
            flags += ["--cache", tempfile.mkdtemp(dir=self._directory)]
        log = self._directory / "server.log"
        self.server = Server([*ELANUS, *serve_words(data, *flags)], log, environment, self._directory)
        deadline_s = time.monotonic() + START_S_MAX
        while b" serves " not in log.read_bytes():
            self.server.check_alive()
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"the server did not start: see {log}")
            time.sleep(0.01)
        self._uri = f"http://127.0.0.1:{port}"
        self.client = MilvusClient(self._uri, dedicated=True)

    def cpu_ms(self) -> float:
        """Return the CPU time of all the server's processes, from their CPU clocks."""
        pids = [self.server.pid, *(child.pid for child in psutil.Process(self.server.pid).children(recursive=True))]
        return 1000 * sum(time.clock_gettime((~pid << 3) | 2) for pid in pids)

    def measure_idle_ms(self, seconds: float) -> float:
        """Return the CPU time of each second without requests."""
        before_ms = self.cpu_ms()
        time.sleep(seconds)
        return (self.cpu_ms() - before_ms) / seconds

    def settle(self) -> None:
        """Wait until the server is idle."""
        while self.measure_idle_ms(1) >= 1000 * IDLE_SHARE:
            pass

    def fill(self, count: int) -> None:
        """Create collections until there are this many, several at a time."""
        with ThreadPoolExecutor(FILLING_THREADS) as pool:
            list(pool.map(self._create, range(self.count, count)))
        self.count = max(self.count, count)

    def _create(self, number: int) -> None:
        """Create, index, load and fill a collection."""
        name, client = f"c{number}", self.client
        schema = client.create_schema().add_field("id", DataType.INT64, is_primary=True)
        client.create_collection(name, schema=schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIMENSION))
        indexes = client.prepare_index_params()
        indexes.add_index("vector", index_type="FLAT", metric_type="L2")
        client.create_index(name, indexes, sync=False)
        client.load_collection(name, _async=True)
        client.insert(name, self._rows)

    def search(self, number: int) -> None:
        """Search one collection."""
        (hits,) = self.client.search(f"c{number}", [self._rows[7]["vector"]], limit=1, consistency_level="Strong")
        assert hits[0]["id"] == 7

    def _fetch_status(self) -> None:
        """Ask for the status as the console's overview does."""
        response = urllib3.request("POST", f"{self._uri}/elanus/status", json={"collections": False})
        assert response.json()["data"]["totals"]["collections"] == self.count

    def _flush(self, number: int) -> None:
        self.client.insert(f"c{number}", [{"id": -1, "vector": [9.0] * DIMENSION}])
        self.client.flush(f"c{number}")

    def mean_ms(self, call: Callable[[int], object], count: int) -> float:
        """Return the cost of a call, with the background work that it causes."""
        self.settle()
        before_ms = self.cpu_ms()
        for number in range(count):
            call(number)
        time.sleep(0.2)
        return (self.cpu_ms() - before_ms) / count

    @contextmanager
    def _record(self, slowdown: float) -> Iterator[Traffic]:
        with ExitStack() as stack:
            yield Traffic() if self._proxy is None else stack.enter_context(self._proxy.record(slowdown))

    def measure(self, search_count: int) -> Costs:
        """Measure everything; this restarts the server."""
        create_ms = self.mean_ms(lambda number: self._create(self.count + number), 4 * SAMPLES)
        self.count += 4 * SAMPLES
        flush_ms = self.mean_ms(lambda number: self._flush(self.count - 1 - number), SAMPLES)
        search_ms = self.mean_ms(lambda number: self.search(self.count - 1 - number % SAMPLES), 40 * SAMPLES)
        time.sleep(2 * IDLE_S)
        self.stop()
        with self._record(0) as start_traffic:
            begun_s = time.monotonic()
            self.start()
            self.search(self.count - 1)
            first_s = time.monotonic() - begun_s
            self.settle()
        start_ms, memory = self.cpu_ms(), psutil.Process(self.server.pid).memory_info()
        idle_ms = self.measure_idle_ms(IDLE_S)
        status_ms = self.mean_ms(lambda _: self._fetch_status(), SAMPLES)
        self.client.describe_collection("c0")
        with self._record(3) as search_traffic:
            self.search(0)
        round_trips = Traffic(request for request in search_traffic if "/collection/" in request.path).round_trips
        numbers = np.random.default_rng(1).permutation(self.count)[:search_count].tolist()
        dormant_ms = self.mean_ms(lambda number: self.search(numbers[number]), len(numbers))
        memory_kb = (memory.rss - memory.shared) / 1000
        start_costs = first_s, start_ms, len(start_traffic), memory_kb, idle_ms, status_ms
        return Costs(create_ms, flush_ms, search_ms, *start_costs, dormant_ms, round_trips)

    def stop(self) -> None:
        """Stop the server."""
        self.client.close()
        self.server.stop()


def compare_sizes(subject: Subject, arguments: argparse.Namespace) -> bool:
    """Print the costs at both sizes, and return whether they meet the goals."""
    subject.settle()
    empty_ms = subject.measure_idle_ms(IDLE_S)
    measured, counts = [], []
    for count in (arguments.few, arguments.many):
        subject.fill(count)
        measured.append(subject.measure(arguments.searches))
        counts.append(subject.count)
    few, many = measured
    print_table(["Cost", *(f"{count:,} collections" for count in counts)])
    for name, *costs in zip(Costs._fields, few, many, strict=True):
        if arguments.bucket or not name.endswith(("requests", "trips")):
            print_row(name.replace("_", " "), *(f"{cost:,.1f}" for cost in costs))
    added = counts[1] - counts[0]
    goals = {
        "create, many over few": (many.create_ms / few.create_ms, CALL_RATIO_MAX),
        "flush, many over few": (many.insert_and_flush_ms / few.insert_and_flush_ms, CALL_RATIO_MAX),
        "search, many over few": (many.search_ms / few.search_ms, CALL_RATIO_MAX),
        "idle CPU time, over an empty server's": (many.idle_ms_per_s / empty_ms, IDLE_RATIO_MAX),
        "start, CPU ms for each added collection": ((many.start_ms - few.start_ms) / added, START_MS_MAX),
        "memory, kB for each added collection": ((many.anonymous_kb - few.anonymous_kb) / added, MEMORY_KB_MAX),
    }
    print_table(["Growth", "Measured", "Goal"])
    for name, (value, bound) in goals.items():
        print_row(name, f"{value:.2f}", f"{bound:g}")
    return all(value <= bound for value, bound in goals.values())


def compare_workers(directory: Path, flags: Sequence[str]) -> bool:
    """Print what inserts cost with one process and with eight without readers. Return whether the goal is met."""
    vectors = np.random.default_rng(0).random((100, 768)).tolist()

    def measure(process_count: int) -> float:
        home = Path(tempfile.mkdtemp(dir=directory))
        subject = Subject(home, [*flags, "--processes", str(process_count)])
        try:
            subject.client.create_collection("c", dimension=len(vectors[0]), auto_id=True)
            return subject.mean_ms(lambda _: subject.client.insert("c", [{"vector": row} for row in vectors]), 100)
        finally:
            subject.stop()

    one_ms, eight_ms = measure(1), measure(8)
    print_table(["CPU ms of an insert of 100 rows", "1 process", "8 processes", "Ratio"])
    print_row("no readers", f"{one_ms:.1f}", f"{eight_ms:.1f}", f"{eight_ms / one_ms:.2f}")
    return eight_ms <= WORKERS_RATIO_MAX * one_ms


def main() -> int:
    """Measure and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("few", type=int, nargs="?", default=1000)
    parser.add_argument("many", type=int, nargs="?", default=10_000)
    parser.add_argument("--folder", type=Path, help="an empty directory in which to keep the store")
    parser.add_argument("--bucket", action="store_true")
    parser.add_argument("--workers", action="store_true")
    parser.add_argument("--searches", type=int, default=100, help="random collections to search after each start")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="a setting of the server")
    arguments = parser.parse_args()
    with ExitStack() as stack:
        directory = arguments.folder or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        directory.mkdir(parents=True, exist_ok=True)
        flags = [f"--set={setting}" for setting in arguments.set]
        if arguments.workers:
            return 0 if compare_workers(directory, flags) else GOAL_MISSED
        proxy = None
        if arguments.bucket:
            store = start_minio(directory)
            stack.callback(store.kill)
            proxy = LatencyProxy(store.port)
            stack.callback(proxy.shutdown)
        subject = Subject(directory, [*(f"--set={setting}" for setting in FLUSH_SOON), *flags], proxy)
        stack.callback(subject.stop)
        return 0 if compare_sizes(subject, arguments) else GOAL_MISSED


if __name__ == "__main__":
    sys.exit(main())
