"""Five million rows, loaded and joined with ample memory, and searched in 3 GB while further rows arrive."""

from __future__ import annotations

import argparse
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from bench.millions.joins import join
from bench.millions.peers import SEARCHES, load, split_queries, warm_up
from bench.millions.stores import Store
from bench.millions.workload import BATCH_ROWS, Progress, Workload
from bench.parts.beyond_memory import Blends
from bench.support.results import print_row, print_table
from bench.systems.servers import ELANUS

MEMORY_BYTES_PER_ROW: Final = 600
MEMORY_BYTES_MIN: Final = 10**9
WRITTEN_ROWS_PER_S: Final = 500
WRITING_S: Final = 240
"""Long enough for two flushes and their builds."""


def write(store: Store, workload: Workload, stopped: threading.Event) -> None:
    """Insert rows for `WRITING_S`. They are negated, so that they change no query's true hits."""
    start_s, stop = time.monotonic(), workload.row_count + WRITING_S * WRITTEN_ROWS_PER_S
    for number, (keys, vectors) in enumerate(workload.make_batches(workload.row_count, stop)):
        if stopped.wait(start_s + number * BATCH_ROWS / WRITTEN_ROWS_PER_S - time.monotonic()):
            return
        store.insert(keys, -vectors)


def run(options: argparse.Namespace, blends: Blends, progress: Progress) -> None:
    """Print the table."""
    workload = Workload(blends, progress, options.rows or 5_000_000)
    store = Store(ELANUS, progress.directory / f"large-{workload.name}")
    loaded = progress.run_once(store.directory.name, partial(load, store, workload))
    workload.find_true_keys(10)
    joined = progress.run_once(f"{store.directory.name}-joined", partial(join, store, workload, 0))
    limit_bytes = max(MEMORY_BYTES_MIN, MEMORY_BYTES_PER_ROW * workload.row_count)
    print_table([f"{workload.row_count:,} rows", ""])
    print_row("Load and index, s", f"{loaded['load_s']:,.0f}")
    print_row("Builds of each row", f"{loaded['builds']:.2f}")
    print_row("Joins, CPU s", f"{joined['cpu_s']:,.0f}")
    print_row("Segments, before and after the joins", "{}, {}".format(*joined["segments"]))
    next(workload.make_batches())  # The first batch prepares the others.
    print_table([f"In {limit_bytes / 1e9:.1f} GB", "Median, ms", "p99, ms", "Recall"])

    def search_all(suffix: str, span_s: float) -> None:
        for label, lines in split_queries().items():
            k, is_filtered = SEARCHES[label]
            figures = store.measure(workload, lines, k, is_filtered=is_filtered, span_s=span_s / len(SEARCHES))
            print_row(label + suffix, f"{figures.median_ms:.1f}", f"{figures.p99_ms:.1f}", f"{figures.recall:.3f}")

    with store.serving_loaded(limit_bytes):
        warm_up(store, workload)
        search_all("", 0)
    with store.serving_loaded(limit_bytes), ThreadPoolExecutor(1) as thread:
        warm_up(store, workload)
        stopped = threading.Event()
        writing = thread.submit(write, store, workload, stopped)
        try:
            search_all(", beside writes", WRITING_S)
        finally:
            stopped.set()
        writing.result()
