"""One million rows that are loaded, indexed and searched in 1 GB, by one server with default settings."""

from __future__ import annotations

import argparse
import time

from bench.millions.peers import LIMIT_BYTES, QUIET_S, SEARCHES, format_memory, split_queries, warm_up
from bench.millions.stores import Store
from bench.millions.workload import Progress, Workload
from bench.parts.beyond_memory import Blends
from bench.support.results import print_row, print_table
from bench.systems.servers import ELANUS


def run(options: argparse.Namespace, blends: Blends, progress: Progress) -> None:
    """Print the figures of the load and of the searches."""
    workload = Workload(blends, progress, options.rows or 1_000_000)
    workload.find_true_keys(10)
    store = Store(ELANUS, progress.directory / f"confined-{workload.name}")
    store.clear()
    with store.serving(LIMIT_BYTES):
        start_s = time.perf_counter()
        store.fill(workload)
        load_s = time.perf_counter() - start_s
        store.wait_idle(QUIET_S)
        warm_up(store, workload)
        print_table([f"{workload.row_count:,} rows in 1 GB", "Elanus"])
        print_row("Load and index, s", f"{load_s:,.0f}")
        print_row("Segments", store.count_segments())
        for label, lines in split_queries().items():
            k, is_filtered = SEARCHES[label]
            figures = store.measure(workload, lines, k, is_filtered=is_filtered)
            print_row(f"{label}, ms (recall)", f"{figures.median_ms:.1f} ({figures.recall:.3f})")
        print_row("Memory, MiB", format_memory(store))
