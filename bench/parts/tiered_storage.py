"""A collection larger than its query node's disk cache and memory: `make bench PART=tiered_storage`.

Runs a cluster on MinIO whose one query node has a cache smaller than the collection, and a memory cgroup where possible
(as root on Linux). It searches the whole collection, then one partition that fits, then small collections while the
large one is searched. Every result is compared with an exact scan. The exit code is 0 if the results were right, the
cache kept to its limit, and no process was killed.

It takes about five minutes. `--brief` takes seconds, with a few megabytes and no cgroup.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from tests.support.services import BUCKET, s3_environment, start_etcd, start_minio

from bench.support.memory_limit import create_cgroup, in_cgroup
from bench.support.results import print_row, print_table

K: Final = 10
PARTITIONS: Final = 8
CENTRES: Final = 500
LATENT: Final = 32
MIB: Final = 1 << 20
BATCH_BYTES: Final = 8 * MIB
PARAMS: Final = {"nprobe": 16, "ef": 64}
RECALL_MIN: Final = 0.9
LOAD_S_MAX: Final = 3600.0
SPARSE_OVERHEAD_BYTES: Final = 8192
"""What the file system adds to a sparse file, and the limit does not count: its last page's rest, and its extents."""
HEATING_ROUNDS: Final = 8
"""A file displaces others once it is used four times as often, and those have been searched in two rounds."""
LARGE: Final = "large"


class Data:
    """Clustered vectors, generated in blocks on demand."""

    def __init__(self, dimension: int, seed: int) -> None:
        rng = np.random.default_rng(seed)
        self._seed = seed
        self._centres = rng.normal(size=(CENTRES, LATENT))
        self._lift = rng.normal(size=(LATENT, dimension)) / np.sqrt(LATENT)

    def block(self, number: int, count: int) -> np.ndarray:
        """Return a block of vectors; the same `number` gives the same block."""
        rng = np.random.default_rng((self._seed, number))
        latent = self._centres[rng.integers(0, CENTRES, count)] + 0.7 * rng.normal(size=(count, LATENT))
        return np.asarray(latent @ self._lift, np.float32)


class Asked(NamedTuple):
    """Queries, each with the distance of its true K-th neighbour."""

    queries: np.ndarray
    bounds: np.ndarray


class Truth:
    """The distances of each query's nearest neighbours among the vectors added so far."""

    def __init__(self, queries: np.ndarray) -> None:
        self.queries = queries
        self._best = np.full((len(queries), K), np.inf, np.float32)

    def add(self, vectors: np.ndarray) -> None:
        squares = (self.queries**2).sum(axis=1)[:, None] + (vectors**2).sum(axis=1) - 2 * self.queries @ vectors.T
        self._best = np.partition(np.concatenate((self._best, squares), axis=1), K - 1, axis=1)[:, :K]

    @property
    def asked(self) -> Asked:
        """The queries with their bounds, allowing for rounding."""
        return Asked(self.queries, self._best.max(axis=1) * 1.0001 + 1e-3)


# --- the cluster ----------------------------------------------------------------------------------------------------
class Watch:
    """A thread that tracks the cache's peak disk usage, including deleted files that stay mapped."""

    def __init__(self, cache: Path, process_id: int) -> None:
        self.most_bytes = 0
        self._cache = cache
        self._maps = Path(f"/proc/{process_id}/maps")
        self._sizes: dict[tuple[str, int], int] = {}
        """The last scan, which knows how large a sparse file was before its deletion."""
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._ends.wait(0.05):
            self.most_bytes = max(self.most_bytes, self._taken())

    def _taken(self) -> int:
        """Return the usage at one instant. A scan takes time, so only files that two scans both see have coexisted."""
        first, second = self._scan(), self._scan()
        return sum(min(first[file], second[file]) for file in first.keys() & second.keys())

    def _scan(self) -> dict[tuple[str, int], int]:
        """Return the allocated bytes of the cached and the mapped files, by path and inode."""
        sizes = {}
        for path in self._cache.glob("objects/*"):
            with suppress(FileNotFoundError):
                status = path.stat()
                sizes[str(path), status.st_ino] = _data_bytes(status)
        for line in self._maps.read_text().splitlines() if self._maps.exists() else ():
            if "/objects/" in line and line.endswith("(deleted)"):
                inode, name = line.split()[4:6]
                sizes[name, int(inode)] = self._sizes.get((name, int(inode)), 0)
        self._sizes = sizes
        return sizes

    def end(self) -> None:
        """Stop the thread."""
        self._ends.set()
        self._thread.join()


def _data_bytes(status: os.stat_result) -> int:
    allocated_bytes = 512 * status.st_blocks
    if allocated_bytes >= status.st_size:
        return status.st_size
    return max(0, allocated_bytes - SPARSE_OVERHEAD_BYTES)


class Cluster(NamedTuple):
    """The running cluster. `limit` describes the query node's memory limit."""

    client: Any
    query_node: subprocess.Popen[str]
    watch: Watch
    limit: str


@contextmanager
def cluster(options: argparse.Namespace) -> Iterator[Cluster]:
    """Yield a cluster with one process per role and a limited query node."""
    from pymilvus import MilvusClient

    with tempfile.TemporaryDirectory(prefix="elanus-tiered-", ignore_cleanup_errors=True) as name, ExitStack() as end:
        directory = Path(name)
        store, etcd = start_minio(directory), start_etcd(directory, "--unsafe-no-fsync")
        end.callback(store.kill)
        end.callback(etcd.kill)
        urls = ["--meta", f"etcd://127.0.0.1:{etcd.port}/bench", "--store", f"s3://{BUCKET}/bench"]
        settings = {
            "segment.flush_bytes_max": options.segment_mb * MIB,
            "compaction.enabled": "false",
            "cluster.lease_s": 60,
            "cluster.cache_bytes_max": options.cache_mb * MIB,
        }
        group = create_cgroup(options.memory_mb * MIB) if options.memory_mb else None
        if group is not None:
            end.callback(group.rmdir)
        running: dict[str, subprocess.Popen[str]] = {}
        for role in ("coordinator", "streaming", "data", "query", "proxy"):
            words = [sys.executable, "-m", "elanus", "run", role, *urls, "--cache", str(directory / "cache" / role)]
            words += ["--port", "0", "--metrics-port", "-1"]
            words += [word for name, value in settings.items() for word in ("--set", f"{name}={value}")]
            if role == "query" and group is not None:
                words = in_cgroup(group, words)
            environment = os.environ | s3_environment(store.port)
            running[role] = subprocess.Popen(words, stdout=subprocess.PIPE, text=True, env=environment)
            end.callback(stop, running[role])
        addresses = {role: address(process) for role, process in running.items()}
        watch = Watch(directory / "cache/query", running["query"].pid)
        end.callback(watch.end)
        client = MilvusClient(f"http://{addresses['proxy']}", timeout=600)
        end.callback(client.close)
        yield Cluster(client, running["query"], watch, "none" if group is None else f"{options.memory_mb} MiB")


def address(process: subprocess.Popen[str]) -> str:
    """Return the address that a process announces."""
    assert process.stdout is not None
    line = process.stdout.readline()
    assert " on " in line, f"a process of the cluster ended: {line!r}"
    return line.partition(" on ")[2].split(",")[0].strip()


def stop(process: subprocess.Popen[str]) -> None:
    """Kill a process; it holds nothing worth handing over."""
    process.kill()
    process.wait()


# --- collections ----------------------------------------------------------------------------------------------------
def fill(client: Any, name: str, data: Data, options: argparse.Namespace, rows: int) -> dict[str, Asked]:
    """Create, fill, index and load a partitioned collection.

    Return the queries and bounds for each partition, and for the whole collection under its name.
    """
    client.create_collection(name, schema=schema_of(client, options.dim), consistency_level="Bounded")
    batch = max(1, min(BATCH_BYTES // (4 * options.dim), rows // PARTITIONS))
    queries = data.block(1 << 30, options.queries)
    whole, truths = Truth(queries), {f"p{number}": Truth(queries) for number in range(PARTITIONS)}
    for number, start in enumerate(range(0, rows, batch)):
        vectors = data.block(number, min(batch, rows - start))
        partition = f"p{start * PARTITIONS // rows}"
        if not client.has_partition(name, partition):
            client.create_partition(name, partition)
        client.insert(
            name, [{"id": start + row, "vector": one} for row, one in enumerate(vectors)], partition_name=partition
        )
        whole.add(vectors)
        truths[partition].add(vectors)
    client.flush(name, timeout=LOAD_S_MAX)
    index = client.prepare_index_params()
    index.add_index("vector", index_type=options.index, metric_type="L2", params={"nlist": 64, "M": 16})
    client.create_index(name, index, timeout=LOAD_S_MAX)
    client.load_collection(name, timeout=LOAD_S_MAX)
    return {name: whole.asked} | {partition: truth.asked for partition, truth in truths.items()}


def schema_of(client: Any, dimension: int) -> Any:
    schema = client.create_schema()
    schema.add_field("id", 5, is_primary=True)  # INT64
    schema.add_field("vector", 101, dim=dimension)  # FLOAT_VECTOR
    return schema


class Figures(NamedTuple):
    """Latencies in milliseconds, and the recall."""

    p50_ms: float
    worst_ms: float
    recall: float


def search(client: Any, name: str, request: Asked, partition: str | None = None) -> Figures:
    """Run every query once, sequentially."""
    times, found = [], []
    for query, bound in zip(request.queries, request.bounds, strict=True):
        began_s = time.perf_counter()
        partitions = None if partition is None else [partition]
        hits = client.search(name, [query], limit=K, partition_names=partitions, search_params={"params": PARAMS})[0]
        times.append(1000 * (time.perf_counter() - began_s))
        found.append(np.mean([hit["distance"] <= bound for hit in hits]) if len(hits) == K else 0.0)
    return Figures(float(np.median(times)), max(times), float(np.mean(found)))


# --- the measurement ------------------------------------------------------------------------------------------------
def scenarios(running: Cluster, options: argparse.Namespace) -> Iterator[tuple[str, Figures]]:
    """Yield each scenario's label and figures."""
    client, data = running.client, Data(options.dim, 1)
    large = fill(client, LARGE, data, options, options.mb * MIB // (4 * options.dim))
    yield "everything, for the first time", search(client, LARGE, large[LARGE])
    yield "everything, again", search(client, LARGE, large[LARGE])
    for _ in range(HEATING_ROUNDS):
        search(client, LARGE, large["p3"], "p3")
    yield "one partition, again and again", search(client, LARGE, large["p3"], "p3")
    small = {
        f"small_{number}": fill(client, f"small_{number}", Data(options.dim, 2 + number), options, options.small_rows)
        for number in range(options.small)
    }
    for name, request in small.items():
        search(client, name, request[name])
    ends = threading.Event()

    def search_on() -> None:
        while not ends.is_set():
            search(client, LARGE, large[LARGE])

    beside = threading.Thread(target=search_on)
    beside.start()
    found = [search(client, name, request[name]) for _ in range(3) for name, request in small.items()]
    ends.set()
    beside.join()
    if found:
        p50_ms, worst_ms, recall = zip(*found, strict=True)
        figures = Figures(float(np.median(p50_ms)), max(worst_ms), min(recall))
        yield f"{len(small)} small collections, while everything is searched", figures


def main(arguments: Sequence[str] | None = None) -> int:
    """Print a table. Return 0 if every check passed."""
    parser = argparse.ArgumentParser(prog="python -m bench.parts.tiered_storage", description=__doc__.splitlines()[0])
    parser.add_argument("--mb", type=int, default=2048, help="MiB of vectors (%(default)s)")
    parser.add_argument("--dim", type=int, default=768, help="(%(default)s)")
    parser.add_argument(
        "--index", default="IVF_FLAT", help="index type (%(default)s); HNSW is as large, and builds for long"
    )
    parser.add_argument("--segment-mb", type=int, default=64, help="(%(default)s)")
    parser.add_argument("--cache-mb", type=int, default=500, help="the query node's disk cache (%(default)s)")
    parser.add_argument("--memory-mb", type=int, default=600, help="the query node's memory; 0: no limit (%(default)s)")
    parser.add_argument("--small", type=int, default=20, help="small collections (%(default)s)")
    parser.add_argument("--small-rows", type=int, default=1000, help="rows per small collection (%(default)s)")
    parser.add_argument("--queries", type=int, default=10, help="queries per scenario (%(default)s)")
    parser.add_argument("--brief", action="store_true", help="a few megabytes, in seconds")
    options = parser.parse_args(arguments)
    if options.brief:
        options.mb, options.dim, options.segment_mb, options.cache_mb, options.memory_mb = 24, 128, 2, 8, 0
        options.small, options.small_rows, options.queries, options.index = 3, 500, 5, "IVF_FLAT"
    holds = True
    with cluster(options) as running:
        print(f"{options.mb} MiB, {options.index}; cache {options.cache_mb} MiB, memory: {running.limit}")
        print_table(["Search", "p50, ms", "Slowest, ms", "Recall"])
        for what, (p50_ms, worst_ms, recall) in scenarios(running, options):
            print_row(what, f"{p50_ms:,.1f}", f"{worst_ms:,.0f}", f"{recall:.3f}")
            holds &= recall >= RECALL_MIN
        lives = running.query_node.poll() is None
        most_mb = running.watch.most_bytes / MIB
        print(f"the cache took {most_mb:.2f} MiB at most; the query node {'lives' if lives else 'was killed'}")
        return 0 if holds and lives and most_mb <= options.cache_mb else 1


if __name__ == "__main__":
    raise SystemExit(main())
