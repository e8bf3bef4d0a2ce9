"""The server's CPU time on nine segments, in memory and with a share of the files' size, beside an earlier commit."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from bench.millions import small
from bench.millions.stores import Figures, Store, summarize
from bench.millions.workload import BATCH_ROWS, QUERIES, WARM_UP_QUERIES, Progress, Workload
from bench.parts.beyond_memory import Blends
from bench.support.results import print_row, print_table
from bench.systems.client import COLLECTION
from bench.systems.servers import ELANUS, System, elanus_before

SEGMENT_SHARES: Final = (0.358, *[0.09] * 7, 0.012)
"""The segments of a load whose last merges have not run."""
SETTINGS: Final = ("compaction.enabled=false", "segment.flush_bytes_max=1073741824", "monitoring.recall_sample_ratio=0")
TOPIC_ROWS_SHARE: Final = 0.04
SEARCHES: Final = {
    "Top 10": (10, False),
    "Top 100": (100, False),
    "Top 1000": (1000, False),
    "Top 10 of 10 %": (10, True),
}
ROUND_QUERIES: Final = 25


def fill(store: Store, workload: Workload, bounds: Sequence[int]) -> None:
    """Give each range of rows a segment."""
    store.clear()
    with store.serving():
        store.create()
        for start, stop in pairwise(bounds):
            for batch in workload.make_batches(start, stop):
                store.insert(*batch)
            store.client.flush(COLLECTION)
        store.finish_load()


def open_store(system: System, progress: Progress, workload: Workload, bounds: Sequence[int]) -> Store:
    """Return the store, after filling it unless an earlier run has."""
    name = f"segments-{system.name}-{workload.name}"
    store = Store(system, progress.directory / name, SETTINGS)
    progress.run_once(name, partial(fill, store, workload, bounds))
    return store


def compare_in_memory(stores: Sequence[Store], workload: Workload, title: str) -> None:
    """Search the stores in alternating rounds, and print the first's CPU time, also over that of the second."""
    print_table([title, "CPU, ms", "Recall", *(["Over before", "Recall before"] if stores[1:] else [])])
    with ExitStack() as stack:
        for store in stores:
            stack.enter_context(store.serving())
            store.measure(workload, slice(1), 10)
            store.wait_idle(3)
            store.measure(workload, slice(WARM_UP_QUERIES), 1000)
        for label, (k, is_filtered) in SEARCHES.items():
            rounds = [slice(start, start + ROUND_QUERIES) for start in range(WARM_UP_QUERIES, QUERIES, ROUND_QUERIES)]
            figures = [
                [store.measure(workload, lines, k, is_filtered=is_filtered) for store in stores] for lines in rounds
            ]
            own, *others = (Figures(*means) for means in np.mean(figures, axis=0))
            ratios = [cell for other in others for cell in (f"{own.cpu_ms / other.cpu_ms:.2f}", f"{other.recall:.3f}")]
            print_row(label, f"{own.cpu_ms:.1f}", f"{own.recall:.3f}", *ratios)


class LimitedRun(NamedTuple):
    """What one server has measured under a memory limit: the figures by k, and the small collections' CPU times."""

    by_k: dict[int, Figures]
    small_cpu_ms: dict[str, float]


def measure_within(stores: Sequence[Store], workload: Workload, share: float) -> list[LimitedRun]:
    """Start each store with this share of the first's files as memory, and search them in alternating rounds."""
    middle = (WARM_UP_QUERIES + QUERIES) // 2
    limit_bytes = int(share * stores[0].file_bytes)
    by_k: list[dict[int, Figures]] = [{} for _ in stores]
    with ExitStack() as stack:
        for store in stores:
            stack.enter_context(store.serving(limit_bytes))
            store.measure(workload, slice(1), 10)
            store.wait_idle(3)
            store.measure(workload, slice(WARM_UP_QUERIES), 100)
        for k, (first, stop) in ((10, (WARM_UP_QUERIES, middle)), (100, (middle, QUERIES))):
            rounds = [slice(start, start + ROUND_QUERIES) for start in range(first, stop, ROUND_QUERIES)]
            samples = [[store.sample(workload, lines, k) for store in stores] for lines in rounds]
            for figures, own_samples in zip(by_k, zip(*samples, strict=True), strict=True):
                figures[k] = summarize(own_samples)
        return [LimitedRun(figures, small.measure_cpu_ms(store)) for figures, store in zip(by_k, stores, strict=True)]


def print_limited_runs(runs: dict[float, list[LimitedRun]], file_bytes: int, *, has_before: bool) -> None:
    """Print the large collection's figures by the share of memory, also over those of the earlier commit."""
    columns = ["Top", "CPU, ms", "MB read", "Median, ms", "p99, ms", "Recall"]
    if has_before:
        columns += ["CPU over before", "p99 over before"]
    print_table([f"Memory, of {file_bytes / 1e9:.1f} GB of files", *columns])
    for share, (own, *others) in runs.items():
        for k, figures in own.by_k.items():
            cells = [*(f"{value:.2f}" for value in figures[:-1]), f"{figures.recall:.3f}"]
            for other in others:
                before = other.by_k[k]
                cells += [f"{figures.cpu_ms / before.cpu_ms:.2f}", f"{figures.p99_ms / before.p99_ms:.2f}"]
            print_row(f"{100 * share:.0f} %", k, *cells)


def print_small_collections(runs: dict[float, list[LimitedRun]], ample_cpu_ms: Sequence[dict[str, float]]) -> None:
    """Print what a small, cached collection costs under each limit, over its cost on the same store without one."""
    columns = ["Memory", "CPU, ms", "Over ample memory", *(["The same before"] if ample_cpu_ms[1:] else [])]
    print_table([f"{small.ROWS:,} cached rows beside them", *columns])
    for label in small.SEARCHES:
        for share, limited in runs.items():
            ratios = [run.small_cpu_ms[label] / ample[label] for run, ample in zip(limited, ample_cpu_ms, strict=True)]
            cells = (f"{value:.2f}" for value in (limited[0].small_cpu_ms[label], *ratios))
            print_row(label, f"{100 * share:.0f} %", *cells)


def draw_chart(by_share: dict[float, dict[int, Figures]], path: Path) -> None:
    """Draw the median latency against the share of the files that fits in memory."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 3.5), layout="constrained")
    axes = figure.subplots()
    for k in (100, 10):
        latencies = [figures[k].median_ms for figures in by_share.values()]
        axes.plot([100 * share for share in by_share], latencies, marker="o", label=f"Top {k}")
    axes.set(xlabel="Memory, % of the vector and index files", ylabel="Median latency, ms", xlim=0, ylim=0)
    axes.legend()
    axes.grid(alpha=0.3)
    figure.savefig(path, dpi=110)


def run(options: argparse.Namespace, blends: Blends, progress: Progress) -> None:
    """Print the tables."""
    row_count = options.rows or 500_000
    workload = Workload(blends, progress, row_count)
    bounds = [BATCH_ROWS * round(share * row_count / BATCH_ROWS) for share in np.cumsum((0, *SEGMENT_SHARES))]
    systems = [ELANUS, elanus_before(options.before)] if options.before else [ELANUS]
    stores = [open_store(system, progress, workload, bounds) for system in systems]
    compare_in_memory(stores, workload, f"{row_count:,} rows in memory")
    if options.before:
        topic_rows = BATCH_ROWS * round(TOPIC_ROWS_SHARE * row_count / BATCH_ROWS)
        topics = Workload(blends, progress, len(SEGMENT_SHARES) * topic_rows, topic_rows)
        topic_bounds = range(0, topics.row_count + 1, topic_rows)
        topic_stores = [open_store(system, progress, topics, topic_bounds) for system in systems]
        compare_in_memory(topic_stores, topics, f"{topics.row_count:,} rows, all hits in one segment")
    ample_cpu_ms = []
    for store in stores:
        progress.run_once(f"small-{store.directory.name}", partial(small.add_collections, store))
        with store.serving():
            small.measure_cpu_ms(store)  # The first searches have the files verified.
            store.wait_idle(3)
            ample_cpu_ms.append(small.measure_cpu_ms(store))
    runs = {share: measure_within(stores, workload, share) for share in options.shares}
    print_limited_runs(runs, stores[0].file_bytes, has_before=bool(options.before))
    print_small_collections(runs, ample_cpu_ms)
    if options.chart:
        draw_chart({share: limited[0].by_k for share, limited in runs.items()}, options.chart)
