"""Runs a store within a memory limit, fills it, and measures its searches."""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import numpy as np
import psutil  # type: ignore[import-untyped]
import urllib3
from pymilvus import DataType, MilvusClient

import elanus
from bench.millions.workload import BUCKETS, DIMENSION, FILTER, Workload
from bench.support.memory_limit import create_cgroup, evict_files, in_cgroup
from bench.support.server_process import Launch, Server, wrap_command
from bench.support.workload import Floats, Ints
from bench.systems.client import COLLECTION, wait_for
from bench.systems.servers import ELANUS, System

IDLE_CORE_SHARE: Final = 0.05
LOAD_S_MAX: Final = 300


class Figures(NamedTuple):
    """The server's mean CPU time and disk reads for a search, the client's wall time, and the recall."""

    cpu_ms: float
    read_mb: float
    median_ms: float
    p99_ms: float
    recall: float


class Sample(NamedTuple):
    """The sums of the server's CPU time, disk reads and recall over some searches, and each one's wall time."""

    cpu_s: float
    read_bytes: float
    recall_sum: float
    times_ms: list[float]


def summarize(samples: Sequence[Sample]) -> Figures:
    """Return the figures of all searches of these samples."""
    times_ms = [time_ms for sample in samples for time_ms in sample.times_ms]
    cpu_s, read_bytes, recall = (np.sum([sample[:3] for sample in samples], axis=0) / len(times_ms)).tolist()
    median_ms, p99_ms = np.percentile(times_ms, (50, 99)).tolist()
    return Figures(1000 * cpu_s, read_bytes / 1e6, median_ms, p99_ms, recall)


class Store:
    """A store of Elanus or Milvus in `directory`, searched by pymilvus. `settings` are Elanus's."""

    server: Server
    client: Any
    cgroup: Path
    uri: str
    index_type = "AUTOINDEX"

    def __init__(self, system: System, directory: Path, settings: Sequence[str] = ()) -> None:
        system.setup()
        self.system = system
        self.directory = directory
        self._settings = settings

    def clear(self) -> None:
        """Remove what an interrupted load has left."""
        if self.directory.exists():
            shutil.rmtree(self.directory)

    @property
    def width_name(self) -> str:
        """The search parameter that takes the `ef` of a measurement."""
        return "ef"

    @property
    def file_bytes(self) -> int:
        """The size of the vector and index files of Elanus."""
        return sum(file.stat().st_size for kind in ("vector", "index") for file in self.directory.rglob(f"{kind}-*"))

    @contextmanager
    def serving(self, limit_bytes: int = 0) -> Iterator[Self]:
        """Run the server. With a limit, which includes the page cache, none of its files is cached at first."""
        self.directory.mkdir(exist_ok=True)
        launch = self._prepare_launch(limit_bytes)
        with ExitStack() as stack:
            if limit_bytes:
                evict_files(self.directory)
                if (cgroup := create_cgroup(limit_bytes)) is None:
                    raise SystemExit("bench: cannot create a memory cgroup: run as root")
                self.cgroup = cgroup
                stack.callback(cgroup.rmdir)
                stack.callback(wait_for, lambda: not (cgroup / "cgroup.procs").read_text(), "the server's exit")
                command = in_cgroup(cgroup, wrap_command(launch.command, launch.user))
                launch = replace(launch, command=tuple(command), user=None)
            self.server = stack.enter_context(launch.start())
            while not self.system.client(launch.port).answers():
                self.server.check_alive()
                time.sleep(0.1)
            self.uri = f"http://127.0.0.1:{launch.port}"
            self.client = self._connect(launch.port)
            stack.callback(self.client.close)
            yield self

    @contextmanager
    def serving_loaded(self, limit_bytes: int = 0) -> Iterator[Self]:
        """Like `serving`, once the collection is loaded."""
        with self.serving(limit_bytes):
            self.load_collection()
            yield self

    def load_collection(self) -> None:
        self.client.load_collection(COLLECTION, timeout=LOAD_S_MAX)

    def _prepare_launch(self, limit_bytes: int) -> Launch:
        launch = self.system.launch(self.directory)
        options = [f"--set={setting}" for setting in self._settings]
        if self.system is ELANUS:
            options.append("--log-level=info")  # For `count_indexed_rows`.
        return replace(launch, command=(*launch.command, *options))

    def _connect(self, port: int) -> Any:
        return MilvusClient(f"http://127.0.0.1:{port}")

    def create(self) -> None:
        """Create the collection with its index, and load it."""
        schema = self.client.create_schema()
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("bucket", DataType.INT64)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIMENSION)
        index = self.client.prepare_index_params("vector", index_type=self.index_type, metric_type="COSINE")
        self.client.create_collection(COLLECTION, schema=schema, index_params=index)

    def insert(self, keys: Ints, vectors: Floats) -> None:
        elanus.write(self.client, COLLECTION, {"id": keys, "bucket": keys % BUCKETS, "vector": vectors})

    def finish_load(self) -> None:
        """Return when all rows are flushed and indexed."""
        self.client.flush(COLLECTION)
        (name,) = self.client.list_indexes(COLLECTION)
        while self.client.describe_index(COLLECTION, name)["pending_index_rows"]:
            time.sleep(1)

    def fill(self, workload: Workload) -> None:
        """Create the collection, and insert and index all rows."""
        self.create()
        for batch in workload.make_batches():
            self.insert(*batch)
        self.finish_load()

    def compact(self, **options: int) -> None:
        job = self.client.compact(COLLECTION, **options)
        while self.client.get_compaction_state(job) != "Completed":
            time.sleep(1)

    def read_status(self) -> Any:
        """Return what `elanus status --json` shows."""
        return urllib3.request("POST", f"{self.uri}/elanus/status", json={}).json()["data"]

    def count_segments(self) -> int:
        return len(self.client.list_persistent_segments(COLLECTION))

    def count_indexed_rows(self) -> int:
        """Return the rows of all graphs that Elanus has built since its start."""
        log = (self.directory / "server.log").read_text()
        return sum(map(int, re.findall(r"index\.written.*index_type=HNSW rows=(\d+)", log)))

    def search(self, query: list[float], k: int, condition: str, ef: int) -> list[int]:
        """Return the hits' keys. An `ef` of 0 leaves the search's depth to the store."""
        params = {"metric_type": "COSINE", "params": {self.width_name: ef} if ef else {}}
        (hits,) = self.client.search(COLLECTION, [query], condition, k, search_params=params, anns_field="vector")
        return list(hits.ids)

    def wait_idle(self, quiet_s: float) -> None:
        """Return when the server has done no background work for this long."""
        while True:
            before_s = self.server.cpu_s()
            time.sleep(quiet_s)
            if self.server.cpu_s() - before_s < IDLE_CORE_SHARE * quiet_s:
                return

    def measure(
        self, workload: Workload, lines: slice, k: int, *, is_filtered: bool = False, ef: int = 0, span_s: float = 0
    ) -> Figures:
        """Search for these queries, one at a time, with pauses of `span_s` in all."""
        return summarize([self.sample(workload, lines, k, is_filtered=is_filtered, ef=ef, span_s=span_s)])

    def sample(
        self, workload: Workload, lines: slice, k: int, *, is_filtered: bool = False, ef: int = 0, span_s: float = 0
    ) -> Sample:
        """Like `measure`, for figures that cover several rounds."""
        queries, truth = workload.queries[lines].tolist(), workload.find_true_keys(k, is_filtered=is_filtered)[lines]
        before, times_ms, true_count = self.read_usage(), [], 0
        for query, true_keys in zip(queries, truth, strict=True):
            time.sleep(span_s / len(queries))
            start_s = time.perf_counter()
            keys = self.search(query, k, FILTER if is_filtered else "", ef)
            times_ms.append(1000 * (time.perf_counter() - start_s))
            true_count += len(np.intersect1d(keys, true_keys))
        cpu_s, read_bytes = (self.read_usage() - before).tolist()
        return Sample(cpu_s, read_bytes, true_count / k, times_ms)

    def read_usage(self) -> np.ndarray:
        """Return the CPU seconds of the server's processes, and the bytes that they have read from disk."""
        root, usage = psutil.Process(self.server.pid), np.zeros(2)
        for process in (root, *root.children(recursive=True)):
            with suppress(OSError, psutil.NoSuchProcess):  # It has just ended.
                cpu_clock = ~process.pid << 3 | 2  # clock_getcpuclockid(3)
                usage += (time.clock_gettime(cpu_clock), process.io_counters().read_bytes)
        return usage
