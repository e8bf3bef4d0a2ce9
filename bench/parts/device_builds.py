"""Builds the default graph on all cores and on a GPU, without a server: `make bench PART=device_builds`.

The rows are blends of real embeddings, of 768 dimensions. Each time is the best of two builds; the device's process has
started before. Recall@10 is that of the default search and of `ef` 32, each with its CPU time per query.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from pathlib import Path
from unittest import mock

import numpy as np
from msgspec.structs import replace

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.parts.beyond_memory import Blends
from bench.support.results import print_row, print_table
from bench.support.workload import Floats, K
from elanus.base.runtime.core_reservation import available_cores
from elanus.base.runtime.system import real_runtime
from elanus.base.telemetry.events import QUIET
from elanus.index import registry
from elanus.index.autoindex import HNSW_PARAMS
from elanus.index.contract import ResolvedIndex, Rows
from elanus.index.graphs import column_graph
from elanus.index.native.graph import KERNEL
from elanus.index.planner import VectorSearch, plan_vector_search
from elanus.index.progress import BuildProgress
from elanus.index.scan.brute_force import search_exact
from elanus.index.scan.faiss_kernels import threads_set
from elanus.index.segment_build import BuiltIndex, build_for_segment
from elanus.index.vectors import Vectors
from elanus.model.types import Metric
from elanus.nodes.data.device import BuildDevice, DeviceLease

QUERIES, ROUNDS, BATCH_ROWS = 1000, 2, 50_000
INDEX = ResolvedIndex("HNSW", Metric.COSINE, dict(HNSW_PARAMS), True)


def time_build(rows: Floats, device: BuildDevice | None) -> tuple[float, float, BuiltIndex]:
    """Return the seconds of the whole build and of its linking, and the index."""
    link_rows, linking_s = column_graph.link_rows, 0.0

    def link_and_time(*arguments: object) -> object:
        nonlocal linking_s
        linking_s -= time.perf_counter()
        links = link_rows(*arguments)
        linking_s += time.perf_counter()
        return links

    lease = device and DeviceLease(device, BuildProgress())
    start_s = time.perf_counter()
    with mock.patch.object(column_graph, "link_rows", link_and_time):
        built = build_for_segment(replace(INDEX, linker=lease), rows, available_cores())
    if lease and not lease.has_linked:
        raise SystemExit(f"the device did not link the graph: {lease.failure}")
    return time.perf_counter() - start_s, linking_s, built


def measure_searches(built: BuiltIndex, column: Vectors, queries: Floats, truth: Rows) -> list[str]:
    index, cells = registry.load(memoryview(b"".join(built.parts))), []
    for params in ({}, {"ef": 32}):
        request = VectorSearch(queries, K, Metric.COSINE, params)
        search, times = plan_vector_search(index, column, request, None).run, []
        for _ in range(3):
            start_s = time.thread_time()
            with threads_set(1):
                found = search(request).rows
            times.append(time.thread_time() - start_s)
        recall = (found[:, :, None] == truth[:, None]).any(axis=1).mean()
        cells.append(f"{recall:.4f}, {min(times) / len(queries) * 1e6:.0f} µs")
    return cells


async def compare(options: argparse.Namespace) -> None:
    runtime, blends = real_runtime(print), Blends(options.data, QUERIES)
    queries = blends.make_queries()
    batches = range(0, max(options.rows), BATCH_ROWS)
    all_rows = np.concatenate([blends.make_rows(first, BATCH_ROWS) for first in batches])
    print_table(["Rows", "Linked by", "Whole build, s", "Linking, s", "Default search", "`ef` 32"])
    for row_count in options.rows:
        column = Vectors(all_rows[:row_count])
        truth = search_exact(column, queries, K, Metric.COSINE).rows
        device = BuildDevice(runtime, QUIET, options.device, available_cores())
        await device.start()
        for linker, name in (device, device.model), (None, f"{available_cores()} cores"):
            rounds = [time_build(column.values, linker) for _ in range(ROUNDS)]
            whole_s, linking_s, built = min(rounds, key=lambda one: one[0])
            cells = measure_searches(built, column, queries, truth)
            print_row(f"{row_count:,}", name, f"{whole_s:.2f}", f"{linking_s:.2f}", *cells)
    await runtime.stop_tasks()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, nargs="+", default=[350_000, 1_000_000])
    parser.add_argument("--device", default="cuda")
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    options = parser.parse_args()
    if not KERNEL.wait():
        raise SystemExit("the graph kernel cannot be compiled here")
    asyncio.run(compare(options))


if __name__ == "__main__":
    main()
