"""DISKANN on more vectors than fit in the searching process's memory: `make bench PART=diskann`.

Generates clustered vectors (600 MB by default), builds the index in one process, and searches it in another, whose
growth in resident memory is measured. Where possible, that process runs in a memory cgroup of its idle size plus a
quarter of the data, so that the page cache counts too. The file's cached pages are dropped before the search. The file
handle counts the reads.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from bench.support.environment import CACHE, ROOT
from bench.support.results import GOAL_MISSED, print_row, print_table
from bench.support.server_process import resident

K = 10
QUERIES = 500
CENTRES = 2000
LATENT = 48
BLOCK = 20_000
CGROUPS = (
    (Path("/sys/fs/cgroup/memory"), "memory.limit_in_bytes"),
    (Path("/sys/fs/cgroup"), "memory.max"),
)


def make(directory: Path, rows: int, dimension: int) -> None:
    """Write the vectors, the queries and the true neighbours, unless they exist."""
    if (directory / "truth.npy").exists():
        return
    random = np.random.default_rng(7)
    centres = random.normal(size=(CENTRES, LATENT)).astype(np.float32)
    lift = (random.normal(size=(LATENT, dimension)) / np.sqrt(LATENT)).astype(np.float32)

    def some(count: int) -> np.ndarray:
        latent = centres[random.integers(0, CENTRES, count)] + 0.7 * random.normal(size=(count, LATENT))
        values = latent.astype(np.float32) @ lift
        return np.asarray(values + 0.05 * random.normal(size=values.shape), np.float32)

    directory.mkdir(parents=True, exist_ok=True)
    vectors = np.lib.format.open_memmap(directory / "vectors.npy", "w+", np.float32, (rows, dimension))
    for start in range(0, rows, BLOCK):
        vectors[start : start + BLOCK] = some(min(BLOCK, rows - start))
    queries = some(QUERIES)
    scores = np.empty((QUERIES, rows), np.float32)
    for start in range(0, rows, BLOCK):
        block = np.asarray(vectors[start : start + BLOCK])
        scores[:, start : start + BLOCK] = 2 * queries @ block.T - (block * block).sum(axis=1)
    best = np.argpartition(-scores, K, axis=1)[:, :K]
    np.save(directory / "queries.npy", queries)
    np.save(directory / "truth.npy", best)


def build(directory: Path, threads: int) -> dict[str, Any]:
    """Build the index file. Runs in a child process."""
    from elanus.index import registry
    from elanus.model.schema import FieldSchema
    from elanus.model.types import DataType

    vectors = np.load(directory / "vectors.npy", mmap_mode="r")
    field = FieldSchema(100, "v", DataType.FLOAT_VECTOR, type_params={"dim": str(vectors.shape[1])})
    resolved = registry.resolve({"index_type": "DISKANN", "metric_type": "L2"}, field)
    began_s, began_cpu_s = time.perf_counter(), time.process_time()
    parts = registry.build(resolved, np.asarray(vectors), threads)
    took_s, cpu_s = time.perf_counter() - began_s, time.process_time() - began_cpu_s
    with open(directory / "index", "wb") as file:
        for part in parts:
            file.write(part)
    return {"build_s": took_s, "build_cpu_s": cpu_s, "file_bytes": (directory / "index").stat().st_size}


def limited(extra_bytes: int) -> str:
    """Move this process into a memory cgroup of its current size plus `extra_bytes`, and describe the outcome."""
    limit = resident()["VmRSS"] + extra_bytes
    for base, knob in CGROUPS:
        own = base / f"elanus-bench-{os.getpid()}"
        try:
            own.mkdir()
            (own / knob).write_text(str(limit))
            (own / "cgroup.procs").write_text(str(os.getpid()))
        except OSError:
            continue
        return f"cgroup {own.name}: {knob} = {limit / 2**20:.0f} MiB"
    return "no memory cgroup can be made here: not limited"


def search(directory: Path, list_size: int) -> dict[str, Any]:
    """Search the index one query at a time. Runs in a child process."""
    from elanus.base.runtime.system import local_files
    from elanus.index import registry

    queries, truth = np.load(directory / "queries.npy"), np.load(directory / "truth.npy")
    data_bytes = (directory / "vectors.npy").stat().st_size
    files = local_files()
    path = str(directory / "index")
    registry.INDEX_TYPES["DISKANN"]
    idle = resident()
    limit = limited(data_bytes // 4)
    mapped, file = files.map(path), files.open(path)
    descriptor = os.open(path, os.O_RDONLY)
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    index = registry.load(mapped, file)
    params = {"search_list": list_size} if list_size else {}
    began_s = time.perf_counter()
    index.search(queries[:1], K, None, params)
    first_ms = (time.perf_counter() - began_s) * 1000
    before = file.chunk_count
    times = np.empty(len(queries))
    rows = np.empty((len(queries), K), np.int64)
    cpu_s = time.process_time()
    for at in range(len(queries)):
        began_s = time.perf_counter()
        rows[at] = index.search(queries[at : at + 1], K, None, params).rows[0]
        times[at] = (time.perf_counter() - began_s) * 1000
    cpu_s = time.process_time() - cpu_s
    now = resident()
    hits = [len(set(one) & set(true)) for one, true in zip(rows.tolist(), truth.tolist(), strict=True)]
    return {
        "limit": limit,
        "data_mib": data_bytes / 2**20,
        "idle_mib": idle["VmRSS"] / 2**20,
        "growth_mib": (now["VmRSS"] - idle["VmRSS"]) / 2**20,
        "growth_share": (now["VmRSS"] - idle["VmRSS"]) / data_bytes,
        "growth_anonymous_mib": (now["RssAnon"] - idle["RssAnon"]) / 2**20,
        "growth_mapped_mib": (now["RssFile"] - idle["RssFile"]) / 2**20,
        "recall_at_10": float(np.mean(hits)) / K,
        "reads_by_query": (file.chunk_count - before) / len(queries),
        "first_query_ms": first_ms,
        "mean_ms": float(times.mean()),
        "p99_ms": float(np.quantile(times, 0.99)),
        "cpu_ms_by_query": cpu_s * 1000 / len(queries),
    }


def _child(step: str, options: argparse.Namespace) -> dict[str, Any]:
    words = [sys.executable, "-m", "bench.parts.diskann", "--step", step, "--rows", str(options.rows)]
    words += ["--dim", str(options.dim), "--search-list", str(options.search_list)]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    message = subprocess.run(words, stdout=subprocess.PIPE, check=True, cwd=ROOT, env=environment, text=True)
    found: dict[str, Any] = json.loads(message.stdout.splitlines()[-1])
    return found


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the figures. Return 0 if recall and memory growth meet their goals."""
    parser = argparse.ArgumentParser(prog="python -m bench.parts.diskann", description=__doc__.splitlines()[0])
    parser.add_argument("--rows", type=int, default=200_000)
    parser.add_argument("--dim", type=int, default=768)
    parser.add_argument("--search-list", type=int, default=0, help="0: what the index chooses")
    parser.add_argument("--rebuild", action="store_true", help="build again although the index is there")
    parser.add_argument("--step", choices=("build", "search"), help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    directory = CACHE / f"disk-{options.rows}x{options.dim}"
    if options.step == "build":
        sys.stdout.write(json.dumps(build(directory, len(os.sched_getaffinity(0)))) + "\n")
        return 0
    if options.step == "search":
        sys.stdout.write(json.dumps(search(directory, options.search_list)) + "\n")
        return 0
    make(directory, options.rows, options.dim)
    if options.rebuild or not (directory / "index").exists():
        sys.stdout.write(json.dumps(_child("build", options), indent=1) + "\n")
    found = _child("search", options)
    sys.stdout.write(json.dumps(found, indent=1) + "\n")
    print_table(["Vectors, MiB", "Memory growth, MiB", "Reads per query", "Mean, ms", "Recall@10"])
    cells = (f"{found[name]:,.1f}" for name in ("data_mib", "growth_mib", "reads_by_query", "mean_ms"))
    print_row(*cells, f"{found['recall_at_10']:.3f}")
    return 0 if found["recall_at_10"] >= 0.95 and found["growth_share"] <= 0.25 else GOAL_MISSED


if __name__ == "__main__":
    raise SystemExit(main())
