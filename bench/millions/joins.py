"""A store that an earlier release has loaded, and a copy whose full segments this code joins by itself.

The copy is searched while it is joined, within `--limit-gb` if that is given. Then both are searched in turns.
"""

from __future__ import annotations

import argparse
import os
import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, Final
from unittest.mock import patch

import numpy as np
import psutil  # type: ignore[import-untyped]

import elanus
from bench.millions.peers import QUIET_S, warm_up
from bench.millions.stores import Sample, Store, summarize
from bench.millions.workload import BUCKETS, DIMENSION, Progress, Workload
from bench.parts.beyond_memory import Blends
from bench.support.results import print_table
from bench.systems.servers import ELANUS, elanus_before
from elanus.base.thresholds import Thresholds
from elanus.testing.thresholds import as_environment

RELEASE: Final = "d451c486"
"""0.8.0, the last release without joins."""
SHORT_WAITS: Final = Thresholds(join_time_scale=0.05)
"""The first join starts after 30 s instead of ten minutes."""
CALM_S: Final = 45.0
"""No further join follows after this long without one."""
STEP_QUERIES, STEP_S = 20, 1.0
ROUNDS: Final = 3
MERGED_ROWS: Final = 80_000
FILTERED_ROWS: Final = 100_000


def load(store: Store, workload: Workload) -> dict[str, float]:
    """Insert and index all rows, and return the server's CPU time."""
    store.clear()
    with store.serving():
        store.fill(workload)
        store.wait_idle(QUIET_S)
        return {"cpu_s": store.server.cpu_s()}


def copy(source: Store, target: Store) -> None:
    """Copy a store. The files of segments never change, so they are linked."""

    def copy_file(path: str, new_path: str) -> object:
        return os.link(path, new_path) if "/segments/" in path else shutil.copy2(path, new_path)

    target.clear()
    shutil.copytree(source.directory, target.directory, copy_function=copy_file)


def search_while(store: Store, workload: Workload, goes_on: Callable[[], bool]) -> list[Sample]:
    """Search at a low, steady rate for as long as `goes_on`."""
    samples: list[Sample] = []
    while goes_on():
        start = len(samples) * STEP_QUERIES % len(workload.queries)
        samples.append(store.sample(workload, slice(start, start + STEP_QUERIES), 10, span_s=STEP_S))
    return samples


def join(store: Store, workload: Workload, limit_bytes: int) -> dict[str, Any]:
    """Search until no further join starts. Return the searches' figures during and after the joins."""
    with patch.dict(os.environ, as_environment(SHORT_WAITS)), store.serving_loaded(limit_bytes):
        process, peak_bytes, warnings = psutil.Process(store.server.pid), 0, set()

        def is_joining() -> bool:
            nonlocal peak_bytes
            memory, status = process.memory_info(), store.read_status()
            peak_bytes = max(peak_bytes, memory.rss - memory.shared)
            warnings.update(warning["kind"] for warning in status["warnings"])
            return any(job["kind"] == "join" for job in status["jobs"])

        def search_until_a_join() -> list[Sample]:
            end_s = time.monotonic() + CALM_S
            return search_while(store, workload, lambda: not is_joining() and time.monotonic() < end_s)

        segments_before = store.count_segments()
        during, after = [], search_until_a_join()
        while is_joining():
            during += search_while(store, workload, is_joining)
            after = search_until_a_join()
        phases = {"during": during, "after": after[len(after) // 2 :]}  # Past the new segment's verification.
        figures = {name: summarize(samples)._asdict() for name, samples in phases.items() if samples}
        searches_s = figures["after"]["cpu_ms"] / 1000 * STEP_QUERIES * len(during)
        cpu_s = sum(sample.cpu_s for sample in during) - searches_s
        costs = {"cpu_s": cpu_s, "peak_gb": peak_bytes / 1e9, "warnings": sorted(warnings)}
        return figures | costs | {"segments": (segments_before, store.count_segments())}


def search_beside_merge(store: Store, workload: Workload, limit_bytes: int) -> float:
    """Return the searches' p99 during an ordinary merge of another collection."""
    with store.serving_loaded(limit_bytes):
        client, other = store.client, "merged"
        client.drop_collection(other)
        client.create_collection(other, DIMENSION, properties={"collection.autocompaction.enabled": "false"})
        for keys, vectors in workload.make_batches(0, MERGED_ROWS):
            elanus.write(client, other, {"id": keys, "bucket": keys % BUCKETS, "vector": vectors})
        client.flush(other)
        warm_up(store, workload)
        job = client.compact(other)
        samples = search_while(store, workload, lambda: client.get_compaction_state(job) != "Completed")
        client.drop_collection(other)
        return summarize(samples).p99_ms


def search_filtered(store: Store, workload: Workload, condition: str) -> tuple[float, float]:
    """Return the CPU ms of a top 10 among the rows that pass `condition`. Its recall is not known."""
    before_s = store.read_usage()[0]
    for query in workload.queries.tolist():
        store.search(query, 10, condition, 0)
    return 1000 * (store.read_usage()[0] - before_s) / len(workload.queries), np.nan


def search(store: Store, workload: Workload, k: int, **options: Any) -> tuple[float, float]:
    """Return the CPU ms and the recall of a search."""
    figures = store.measure(workload, slice(None), k, **options)
    return figures.cpu_ms, figures.recall


def compare(stores: tuple[Store, Store], workload: Workload) -> list[list[str]]:
    """Search both stores in turns, and return a row of medians for each kind of search."""
    searches: dict[str, Callable[[Store, Workload], tuple[float, float]]] = {
        "Top 10": partial(search, k=10),
        "Top 100": partial(search, k=100),
        "A tenth passes": partial(search, k=10, is_filtered=True),
        "`ef` 32": partial(search, k=10, ef=32),
        "The newest rows": partial(search_filtered, condition=f"id >= {workload.row_count - FILTERED_ROWS}"),
        "One older segment's rows": partial(search_filtered, condition=f"id < {FILTERED_ROWS}"),
    }
    with ExitStack() as stack:
        for store in stores:
            warm_up(stack.enter_context(store.serving_loaded()), workload)
        rows = [["Segments", *(str(one.count_segments()) for one in stores), "", "", ""]]
        for label, measure in searches.items():
            rounds = [[measure(store, workload) for store in stores] for _ in range(1 + ROUNDS)]
            (old, old_recall), (new, new_recall) = np.median(rounds[1:], axis=0)  # The first fills the page cache.
            figures = (f"{old:.2f}", f"{new:.2f}", f"{new / old:.2f}", f"{old_recall:.3f}", f"{new_recall:.3f}")
            rows.append([label, *figures])
        return rows


def print_joins(result: dict[str, Any]) -> None:
    phases = {name: result[name] for name in ("during", "after") if name in result}
    columns = ("median_ms", "p99_ms", "read_mb", "recall")
    rows = [[name, *(f"{figures[column]:.3f}" for column in columns)] for name, figures in phases.items()]
    print_table(["Searches and joins", "Median, ms", "p99, ms", "MB read", "Recall"], rows)
    print(f"{result['cpu_s']:.0f} CPU s, at most {result['peak_gb']:.1f} GB anonymous, warnings: {result['warnings']}")


def run(options: argparse.Namespace, blends: Blends, progress: Progress) -> None:
    """Print what the joins cost, and the searches' CPU times and recalls without and with them."""
    workload = Workload(blends, progress, options.rows or 2_800_000)
    today = Store(elanus_before(options.before or RELEASE), progress.directory / "today")
    joined = Store(ELANUS, progress.directory / "joined")
    print(f"The load took {progress.run_once('load', partial(load, today, workload))['cpu_s']:.0f} CPU s")
    workload.find_true_keys(10)
    progress.run_once("copy", partial(copy, today, joined))
    limit_bytes = int(options.limit_gb * 1e9)
    print_joins(progress.run_once("join", partial(join, joined, workload, limit_bytes)))
    p99_ms = progress.run_once("merge", partial(search_beside_merge, today, workload, limit_bytes))
    print(f"p99 during an ordinary merge: {p99_ms:.1f} ms")
    rows = compare((today, joined), workload)
    print_table(["CPU ms", "Before", "Joined", "Ratio", "Recall before", "Recall joined"], rows)
