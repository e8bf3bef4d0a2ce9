"""The server's CPU time on nine segments: in memory beside an earlier commit, and with a share of the files' size."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final

import numpy as np

from bench.millions.stores import Figures, Store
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


def measure_within(store: Store, workload: Workload, share: float) -> dict[int, Figures]:
    """Return the figures by k of a server that has just started with this share of its files' size as memory."""
    middle = (WARM_UP_QUERIES + QUERIES) // 2
    with store.serving(int(share * store.file_bytes)):
        store.measure(workload, slice(1), 10)
        store.wait_idle(3)
        store.measure(workload, slice(WARM_UP_QUERIES), 100)
        return {
            k: store.measure(workload, lines, k)
            for k, lines in ((10, slice(WARM_UP_QUERIES, middle)), (100, slice(middle, None)))
        }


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
    print_table(
        [
            f"Memory, of {stores[0].file_bytes / 1e9:.1f} GB of files",
            "Top",
            "CPU, ms",
            "MB read",
            "Median, ms",
            "p99, ms",
            "Recall",
        ]
    )
    by_share = {}
    for share in options.shares:
        by_share[share] = measure_within(stores[0], workload, share)
        for k, figures in by_share[share].items():
            print_row(f"{100 * share:.0f} %", k, *(f"{value:.2f}" for value in figures[:-1]), f"{figures.recall:.3f}")
    if options.chart:
        draw_chart(by_share, options.chart)
