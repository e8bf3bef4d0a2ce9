"""More vectors than memory: `make bench PART=beyond_memory ARGS="--directory DIR"` (Linux, as root; 35 GB of disk).

Ten million vectors of 768 dimensions are inserted. The server is then restarted in a cgroup of 300 MB per million rows,
page cache included, where it builds IVF_RABITQ and is searched by pymilvus. No query repeats after the page cache was
emptied. A run resumes after the last step that it finished. The exit code is 3 if no `nprobe` meets the goal.

A vector is derived from a random Debian package. Each of its halves is a random blend of two embeddings out of that
package's 64 nearest. Queries are derived in the same way from held-out packages, whose own embedding is in both halves.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import faiss
import numpy as np
from pymilvus import DataType

import elanus
from bench.compare.cli import FULL_DATA, SAMPLE
from bench.parts.scale import NAME, Run
from bench.support.memory_limit import create_cgroup, evict_files
from bench.support.results import GOAL_MISSED, print_row, print_table
from bench.support.server_process import disk_mib
from bench.support.workload import Floats, Ints, K, load

BATCH_ROWS: Final = 10_000
NEIGHBOURS: Final = 64
QUERIES: Final = 200
WARM_UP_QUERIES: Final = 50
MEMORY_BYTES_PER_ROW: Final = 300
MEMORY_BYTES_MIN: Final = 1_500_000_000
"""What a build of one segment needs, however few there are."""
SETTINGS: Final = ("segment.flush_bytes_max=1073741824", "segment.growing_bytes_max=3221225472")
BUILD: Final = {"nlist": 1024, "refine": True}
REFINE_K: Final = 2
RECALL_MIN: Final = 0.95
MEDIAN_MS_MAX: Final = 35.0


class Blends:
    """Generates the same unit vectors whenever the arguments are the same.

    The time until the first rows grows with the square of the embeddings that are used: at most `embeddings_max`.
    """

    def __init__(
        self, path: Path, query_count: int = WARM_UP_QUERIES + QUERIES, embeddings_max: int | None = None
    ) -> None:
        data = load(path, embeddings_max, query_count)
        self._embeddings, self._held_out = data.vectors, data.queries
        self._neighbours: Ints | None = None

    def _find_neighbours(self, vectors: Floats) -> Ints:
        return np.sort(faiss.knn(vectors, self._embeddings, NEIGHBOURS, faiss.METRIC_INNER_PRODUCT)[1])

    def _blend(self, random: np.random.Generator, neighbours: Ints, own: Floats | None = None) -> Floats:
        first, second = (
            self._embeddings[np.take_along_axis(neighbours, random.integers(NEIGHBOURS, size=(len(neighbours), 2)), 1)]
            for _ in range(2)
        )  # (n, 2, 384)
        second *= random.random((len(second), 2, 1), np.float32)
        second += first if own is None else own[:, None]
        vectors: Floats = second.reshape(len(second), -1)
        faiss.normalize_L2(vectors)
        return vectors

    def make_rows(self, first: int, count: int) -> Floats:
        """Return the vectors of the keys from `first` on."""
        if self._neighbours is None:
            self._neighbours = self._find_neighbours(self._embeddings)
        random = np.random.default_rng([1, first])
        return self._blend(random, self._neighbours[random.integers(len(self._neighbours), size=count)])

    def make_queries(self) -> Floats:
        """Return the queries for the warm-up, and then those that are measured."""
        return self._blend(np.random.default_rng(0), self._find_neighbours(self._held_out), self._held_out)


@contextmanager
def serving(run: Run, cgroup: Path | None = None) -> Iterator[None]:
    """Run the server, with none of its files in the page cache at first."""
    evict_files(run.directory)
    run.start(cgroup)
    try:
        yield
    finally:
        run.stop()


def insert(run: Run, blends: Blends, queries: Floats) -> None:
    """Insert the rows that are missing, and keep each query's best keys so far in the run's state."""
    if not run.client.has_collection(NAME):
        schema = run.client.create_schema()
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=queries.shape[1])
        run.client.create_collection(NAME, schema=schema)
    best, resumed = faiss.ResultHeap(len(queries), K, keep_max=True), run.state.get("inserted", 0)
    if resumed:
        best.add_result(np.array(run.state["scores"], np.float32), np.array(run.state["truth"]))
    for first in range(resumed, run.rows, BATCH_ROWS):
        keys = np.arange(first, min(first + BATCH_ROWS, run.rows))
        vectors = blends.make_rows(first, len(keys))
        best.add_result(queries @ vectors.T, np.tile(keys, (len(queries), 1)))
        start_s = time.perf_counter()
        # An interrupted run may have written a part of its last batch.
        elanus.write(run.client, NAME, {"id": keys, "vector": vectors}, upsert=first == resumed)
        insert_s = run.state.get("insert_s", 0.0) + time.perf_counter() - start_s
        run.save(inserted=first + len(keys), insert_s=insert_s, scores=best.D.tolist(), truth=best.I.tolist())
    run.client.flush(NAME)
    run.note("insert, s", run.state["insert_s"])


def build(run: Run) -> None:
    """Build the index from the start, and load the collection."""
    run.client.release_collection(NAME)
    run.client.drop_index(NAME, "vector")
    indexes = run.client.prepare_index_params()
    indexes.add_index("vector", index_type="IVF_RABITQ", metric_type="COSINE", params=BUILD)
    start_s = time.perf_counter()
    run.client.create_index(NAME, indexes)
    run.client.load_collection(NAME)
    build_s = time.perf_counter() - start_s
    run.note("segments", len(run.client.list_persistent_segments(NAME)))
    run.note("store, MiB", disk_mib(run.directory / "data"))
    run.note("index and load, s", build_s)


def count_reads(directory: Path) -> np.ndarray:
    """Return the requests and the bytes that the directory's disk has read, for any process."""
    device = directory.stat().st_dev
    major, minor = os.major(device), os.minor(device)
    requests, _, sectors = map(int, Path(f"/sys/dev/block/{major}:{minor}/stat").read_text().split()[:3])
    return np.array([requests, 512 * sectors])


def search(run: Run, queries: Floats, nprobe: int) -> bool:
    """Search a server that has just started, print a row of the table, and return whether it meets the goal."""
    params = {"params": {"nprobe": nprobe, "refine_k": REFINE_K}}

    def find(query: Floats) -> tuple[float, set[int]]:
        start_s = time.perf_counter()
        (hits,) = run.client.search(NAME, [query.tolist()], limit=K, search_params=params)
        return 1000 * (time.perf_counter() - start_s), {hit["id"] for hit in hits}

    find(queries[0])
    first_s = time.perf_counter() - run.server.started_at_s
    for query in queries[1:WARM_UP_QUERIES]:
        find(query)
    before = count_reads(run.directory)
    times_ms, found = zip(*map(find, queries[WARM_UP_QUERIES:]), strict=True)
    requests, read_bytes = (count_reads(run.directory) - before) / len(found)
    recall = np.mean([len(keys.intersection(true)) / K for keys, true in zip(found, run.state["truth"], strict=True)])
    median_ms, p99_ms = np.percentile(times_ms, (50, 99))
    figures = (median_ms, p99_ms, requests, read_bytes / 1e6, first_s)
    print_row(nprobe, f"{recall:.3f}", *(f"{one:.1f}" for one in figures))
    return bool(recall >= RECALL_MIN and median_ms < MEDIAN_MS_MAX)


def main() -> int:
    """Insert, build and search."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=10_000_000)
    parser.add_argument("--nprobe", type=int, nargs="+", default=[8, 12, 16, 32])
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--directory", type=Path, help="keep the store and figures here, and resume from them")
    parser.set_defaults(scenario="", segment_rows=0, memory="12G", set=SETTINGS)
    options = parser.parse_args()
    limit_bytes = max(MEMORY_BYTES_MIN, MEMORY_BYTES_PER_ROW * options.rows)
    blends = Blends(options.data)
    queries, outcomes = blends.make_queries(), []
    if (cgroup := create_cgroup(limit_bytes)) is None:
        raise SystemExit("bench: cannot create a memory cgroup: run as root")
    try:
        with TemporaryDirectory() as temporary:
            run = Run(options, options.rows, (options.directory or Path(temporary)).resolve() / f"wide-{options.rows}")
            if not run.has_finished("insert"):
                with serving(run):
                    insert(run, blends, queries[WARM_UP_QUERIES:])
            options.memory = f"{limit_bytes >> 20}M"
            if not run.has_finished("index and load"):
                with serving(run, cgroup):
                    build(run)
            print_table([f"{run.rows:,} rows in {limit_bytes / 1e9:.1f} GB", ""])
            for name, (value, _) in run.state["figures"].items():
                print_row(name, f"{value:,.0f}")
            print_table(["`nprobe`", "Recall@10", "Median, ms", "p99, ms", "Disk reads", "MB read", "Cold start, s"])
            for nprobe in options.nprobe:
                with serving(run, cgroup):
                    outcomes.append(search(run, queries, nprobe))
    finally:
        cgroup.rmdir()
    return 0 if any(outcomes) else GOAL_MISSED


if __name__ == "__main__":
    sys.exit(main())
