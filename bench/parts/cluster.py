"""Throughput and CPU time by role of clusters with one or two query and streaming nodes.

  python -m bench.parts.cluster [--rows N] [--dim D] [--seconds S]

Each shape is a separate `elanus up` with its own etcd and a local object store. Clients are processes. The CPU time by
role, from `elanus status`, is the input of `specs/scaling.py`. On two cores, throughput is limited by clients and
roles sharing them.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.sharedctypes import Synchronized
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Any

import numpy as np
from tests.support.launcher import LocalCluster

from bench.support.results import print_row, print_table

BATCH = 1000
ROLES = ("proxy", "streaming", "query", "data", "coordinator")
CLIENTS = 2


class Shape(LocalCluster):
    """A running cluster."""

    def __init__(self, directory: Path, query: int, streaming: int, data: int, settings: Sequence[str]) -> None:
        words = ["--query", str(query), "--streaming", str(streaming), "--data", str(data), "--coordinators", "1"]
        words += ["--set", "log.pchannel_count=4"]
        words += ["--set", "compute.serving_threads=1", "--set", "segment.flush_bytes_max=33554432"]
        words += ["--set", "compaction.enabled=false", *(word for one in settings for word in ("--set", one))]
        super().__init__(directory / "cluster", *words)
        self.wait_for("proxy 1", f"data {data}", "coordinator 1", f"query {query}", f"streaming {streaming}")

    def nodes(self) -> list[dict[str, Any]]:
        """Return each process's entry in `elanus status`."""
        words = [sys.executable, "-m", "elanus", "status", "--json", "--meta", self.meta]
        report = json.loads(subprocess.run(words, capture_output=True, text=True, check=True).stdout)
        return list(report["nodes"])

    def cpu_s(self) -> dict[str, float]:
        """Return the CPU seconds so far, by role."""
        used: dict[str, float] = defaultdict(float)
        for node in self.nodes():
            used[node["record"]["role"]] += node["process"]["cpu_s"]
        return used


@contextmanager
def shape(query: int, streaming: int, data: int = 1, settings: Sequence[str] = ()) -> Iterator[Shape]:
    """Yield a running cluster of this shape. `settings` are arguments of `--set`."""
    with tempfile.TemporaryDirectory(prefix="elanus-scaling-", dir=Path.cwd()) as directory:
        made = Shape(Path(directory), query, streaming, data, settings)
        try:
            yield made
        finally:
            made.end()


def _insert(uri: str, first: int, count: int, dim: int) -> None:
    from pymilvus import MilvusClient

    client = MilvusClient(uri, timeout=60)
    dice = np.random.default_rng(first)
    for start in range(first, first + count, BATCH):
        data = dice.random((BATCH, dim), np.float32)
        client.insert("a", [{"id": start + row, "vector": data[row]} for row in range(BATCH)])


def _search(uri: str, dim: int, seconds: float, combined: Barrier, done: Synchronized[int]) -> None:
    from pymilvus import MilvusClient

    client = MilvusClient(uri, timeout=60)
    dice, count = np.random.default_rng(), 0
    client.search("a", [dice.random(dim, np.float32)], limit=10)
    combined.wait()
    until = time.time() + seconds
    while time.time() < until:
        client.search("a", [dice.random(dim, np.float32)], limit=10)
        count += 1
    with done.get_lock():
        done.value += count


def _all(target: object, calls: list[tuple[object, ...]]) -> float:
    """Run each call in its own process, and return the elapsed seconds."""
    context = multiprocessing.get_context("spawn")
    processes = [context.Process(target=target, args=arguments) for arguments in calls]  # type: ignore[arg-type]
    started = time.perf_counter()
    for process in processes:
        process.start()
    for process in processes:
        process.join()
        assert process.exitcode == 0
    return time.perf_counter() - started


def _row(name: str, rate: float, unit: str, count: int, before: dict[str, float], after: dict[str, float]) -> None:
    print_row(name, f"{rate:,.0f} {unit}", *(f"{1e6 * (after[role] - before[role]) / count:,.1f}" for role in ROLES))


def measure(query: int, streaming: int, options: argparse.Namespace) -> None:
    """Measure inserts, then searches, on one shape."""
    from pymilvus import MilvusClient

    with shape(query, streaming) as cluster:
        client = MilvusClient(cluster.uri, timeout=120)
        schema = client.create_schema()
        schema.add_field("id", 5, is_primary=True)  # INT64
        schema.add_field("vector", 101, dim=options.dim)  # FLOAT_VECTOR
        params = client.prepare_index_params()
        params.add_index("vector", index_type="FLAT", metric_type="L2")
        client.create_collection("a", schema=schema, index_params=params, num_shards=2, consistency_level="Bounded")
        name = f"{query} query, {streaming} streaming"
        before = cluster.cpu_s()
        share = options.rows // CLIENTS
        seconds = _all(
            _insert, [(cluster.uri, client_number * share, share, options.dim) for client_number in range(CLIENTS)]
        )
        _row(name, options.rows / seconds, "rows/s", options.rows, before, cluster.cpu_s())
        client.flush("a", timeout=120)
        time.sleep(5.0)
        before = cluster.cpu_s()
        context = multiprocessing.get_context("spawn")
        done, combined = context.Value("i", 0), context.Barrier(2 * CLIENTS)
        _all(_search, [(cluster.uri, options.dim, options.seconds, combined, done)] * (2 * CLIENTS))
        _row(name, done.value / options.seconds, "queries/s", done.value, before, cluster.cpu_s())


def main() -> None:
    """Measure every shape."""
    parser = argparse.ArgumentParser(
        prog="python -m bench.parts.cluster", description=__doc__.splitlines()[0] if __doc__ else ""
    )
    parser.add_argument("--rows", type=int, default=60_000)
    parser.add_argument("--dim", type=int, default=256)
    parser.add_argument("--seconds", type=float, default=8.0)
    options = parser.parse_args()
    print_table(["Nodes", "Throughput", *(f"{role}, µs each" for role in ROLES)])
    for query, streaming in ((1, 1), (2, 1), (1, 2), (2, 2)):
        measure(query, streaming, options)


if __name__ == "__main__":
    main()
