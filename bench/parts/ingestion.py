"""Searches while rows arrive, and how soon a busy server catches up: `make bench PART=ingestion`. Linux only.

Nothing here waits for an idle server. The systems run one after another on the same rows:

writes   16 callers search without pauses, at rest and then beside steady writes, half of which replace a row.
burst    Another program uses a core, and searches arrive at a third of the capacity. Then many rows are inserted.
start    A server starts, and gets one search or 8 callers. The time ends when its searches are cheap.
build    Searches arrive at a tenth of the capacity while another collection is indexed.

Milvus and pgvector take part in the first. They search as widely as they can without exceeding Elanus's recall at rest.
"""

from __future__ import annotations

import argparse
import math
import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tests.support.releases import PREVIOUS_COMMIT
from threadpoolctl import threadpool_limits

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.compare.page import NAMES
from bench.ingestion.callers import start_callers
from bench.ingestion.rows import Rows
from bench.ingestion.servers import Layout, MilvusServer, PostgresServer, serve_elanus, serve_peer
from bench.support.environment import ROOT
from bench.support.results import GOAL_MISSED, print_table
from bench.support.server_process import wrap_command
from bench.systems.servers import MILVUS, POSTGRES, unpack_source

CALLERS: Final = 16
WRITE_ROWS: Final = 100
WRITERS: Final = 8
"""Writes in flight, so that slow answers do not lower their rate."""
WINDOW_S: Final = 20.0
WARM_UP_S, REST_S = 10.0, 10.0
WIDTHS: Final = (16, 24, 32, 48, 64, 96, 128, 192, 256, 384, 512)
BURST_ROWS, BURST_S_MAX = 80_000, 100.0
START_CALLERS, START_S, START_SAMPLE_S = 8, 15.0, 0.25
BUILT_ROWS: Final = 50_000
SECTIONS: Final = ("writes", "burst", "start", "build")
ELANUS, PREVIOUS = "Elanus", "Previous release"

FILL: Final = "Loading and indexing, s"
REST: Final = "Searches a second at rest"
REST_RECALL: Final = "… their recall@10"
MEAN: Final = "Searches a second under writes"
MEAN_SHARE: Final = "… over those at rest"
WORST_SHARE: Final = f"… in the worst {WINDOW_S:.0f} s"
P99: Final = "… their p99, ms"
BURST: Final = f"Recovery from a burst of {BURST_ROWS:,} rows, s"
START_RATIO: Final = f"… under {START_CALLERS} callers, over that"
BUILD_P99: Final = "p99 at a tenth of the capacity during a build of {}, ms"

Figures = dict[str, float]


def measure_recall(server: MilvusServer | PostgresServer, rows: Rows) -> float:
    return rows.measure_recall(server.search(rows.queries))


@contextmanager
def writing(server: MilvusServer | PostgresServer, rows: Rows, rows_per_s: float) -> Iterator[list[Future[None]]]:
    """Write at this rate during the block, as far as the server keeps up. The list gets each write."""
    writes: list[Future[None]] = []
    is_stopped, free_writers = threading.Event(), threading.Semaphore(WRITERS)

    def send(pool: ThreadPoolExecutor) -> None:
        due_s = time.monotonic()
        while not is_stopped.wait(max(0.0, due_s - time.monotonic())):
            free_writers.acquire()
            writes.append(pool.submit(server.upsert, *rows.draw(WRITE_ROWS // 2, WRITE_ROWS // 2)))
            writes[-1].add_done_callback(lambda _: free_writers.release())
            due_s += WRITE_ROWS / rows_per_s

    with ThreadPoolExecutor(WRITERS) as pool:
        sender = threading.Thread(target=send, args=(pool,))
        sender.start()
        try:
            yield writes
        finally:
            is_stopped.set()
            sender.join()
    for write in writes:
        write.result()


def measure_writes(server: MilvusServer | PostgresServer, rows: Rows, options: argparse.Namespace) -> Figures:
    with start_callers(server.prepare_searches(rows.queries), CALLERS) as callers:
        callers.set_rate(math.inf)
        time.sleep(WARM_UP_S)
        rest_rate = callers.measure_rate(REST_S)
        callers.set_rate(0)
        rest_recall = measure_recall(server, rows)
        callers.set_rate(math.inf)
        with writing(server, rows, options.writes) as writes:
            first, cpu_s, start_s = callers.answered, server.process.cpu_s(), time.monotonic()
            rates = [callers.measure_rate(WINDOW_S) for _ in range(max(1, round(options.seconds / WINDOW_S)))]
            written_per_s = WRITE_ROWS * sum(write.done() for write in writes) / (time.monotonic() - start_s)
            cpu_ms = 1000 * (server.process.cpu_s() - cpu_s) / max(1, callers.answered - first)
            p99_ms = callers.find_p99_ms(first)
        failed_count = callers.failed
    print(f"bench: searches a second in each {WINDOW_S:.0f} s: {[round(rate) for rate in rates]}", file=sys.stderr)
    mean_rate = sum(rates) / len(rates)
    return {
        REST: rest_rate,
        REST_RECALL: rest_recall,
        MEAN: mean_rate,
        MEAN_SHARE: mean_rate / rest_rate,
        WORST_SHARE: min(rates) / rest_rate,
        P99: p99_ms,
        "… all the server's CPU time for each, ms": cpu_ms,
        "… failed": failed_count,
        "Rows written a second": written_per_s,
        "Recall@10 afterwards": measure_recall(server, rows),
    }


def measure_burst(server: MilvusServer, rows: Rows) -> Figures:
    """Return the time until all rows are indexed and searches are answered at their rate again."""
    busy_program = subprocess.Popen(wrap_command((sys.executable, "-c", "while True: pass")))
    try:
        with start_callers(server.prepare_searches(rows.queries), CALLERS) as callers:
            callers.set_rate(math.inf)
            time.sleep(WARM_UP_S)
            offered_rate = callers.measure_rate(3) / 3
            callers.set_rate(0)
            server.insert(rows, BURST_ROWS)
            callers.set_rate(offered_rate)
            start_s = time.monotonic()
            while (seconds := time.monotonic() - start_s) < BURST_S_MAX:
                if not server.count_unindexed() and callers.measure_rate(2) > 0.9 * offered_rate:
                    return {BURST: seconds}
                time.sleep(1)
            return {BURST: math.inf}
    finally:
        busy_program.kill()
        busy_program.wait()


def measure_start(server: MilvusServer, rows: Rows, *, is_busy: bool) -> float:
    """Return the seconds from the first search until the server is idle, or answers at nearly its final rate."""
    server.load()
    if not is_busy:
        start_s = time.monotonic()
        server.search(rows.queries[:1])
        samples = []
        while time.monotonic() - start_s < START_S / 2:
            cpu_s = server.process.cpu_s()
            time.sleep(START_SAMPLE_S)
            samples.append((time.monotonic() - start_s, server.process.cpu_s() - cpu_s))
        return max((at_s for at_s, spent_s in samples if spent_s > START_SAMPLE_S / 4), default=START_SAMPLE_S)
    with start_callers(server.prepare_searches(rows.queries), START_CALLERS) as callers:
        callers.set_rate(math.inf)
        rates = [callers.measure_rate(START_SAMPLE_S) for _ in range(round(START_S / START_SAMPLE_S))]
    final_rate = sum(rates[-8:]) / 8
    return START_SAMPLE_S * next(number for number, rate in enumerate(rates, 1) if rate > 0.7 * final_rate)


def measure_builds(server: MilvusServer, rows: Rows) -> Figures:
    figures = {}
    with start_callers(server.prepare_searches(rows.queries), CALLERS) as callers:
        callers.set_rate(math.inf)
        time.sleep(WARM_UP_S)
        rate = callers.measure_rate(3) / 10
        for index_type, params in (("AUTOINDEX", {}), ("IVF_SQ8", {"nlist": 1024})):
            callers.set_rate(0)
            server.create(rows.vectors.shape[1], index_type)
            server.insert(rows, BUILT_ROWS, index_type)
            callers.set_rate(rate)
            time.sleep(2)
            first, start_s = callers.answered, time.monotonic()
            server.create_index(index_type, params, index_type)
            figures[BUILD_P99.format(index_type)] = callers.find_p99_ms(first)
            figures[f"… that build of {BUILT_ROWS:,} rows by {index_type}, s"] = time.monotonic() - start_s
    return figures


def make_rows(options: argparse.Namespace) -> Rows:
    added_count = int(options.writes * (options.seconds + WINDOW_S)) + BURST_ROWS + 2 * BUILT_ROWS
    return Rows(options.data, options.rows + added_count)


def measure_elanus(source: Path, options: argparse.Namespace) -> Figures:
    """Fill a store. Each section but the first starts from a copy of it."""
    layout, rows = Layout(options.processes, options.cluster, options.partition_key), make_rows(options)
    compiler = (sys.executable, "-m", "elanus.index.native")
    subprocess.run(compiler, env=os.environ | {"PYTHONPATH": str(source)}, stdout=subprocess.DEVNULL, check=True)
    with TemporaryDirectory(prefix="elanus-ingestion-") as temporary:
        filled, copy = Path(temporary, "filled"), Path(temporary, "copy")

        @contextmanager
        def serve_copy() -> Iterator[MilvusServer]:
            shutil.rmtree(copy, ignore_errors=True)
            shutil.copytree(filled, copy, ignore=shutil.ignore_patterns("sockets"))
            with serve_elanus(source, copy, layout) as server:
                server.load()
                yield server

        with serve_elanus(source, filled, layout) as server:
            start_s = time.monotonic()
            server.fill(rows, options.rows)
            figures = {FILL: time.monotonic() - start_s}
        if "writes" in options.only:
            with serve_copy() as server:
                figures |= measure_writes(server, rows, options)
        if "burst" in options.only:
            with serve_copy() as server:
                figures |= measure_burst(server, rows)
        if "start" in options.only:
            with serve_copy() as server:
                idle_s = figures["Time to full speed after a start, s"] = measure_start(server, rows, is_busy=False)
            with serve_copy() as server:
                figures[START_RATIO] = measure_start(server, rows, is_busy=True) / idle_s
        if "build" in options.only:
            with serve_copy() as server:
                figures |= measure_builds(server, rows)
    return figures


def choose_width(server: MilvusServer | PostgresServer, rows: Rows, recall_max: float) -> int:
    """Return the largest width whose recall is at most `recall_max`, or else the smallest."""
    for narrower, server.width in pairwise(WIDTHS):
        if measure_recall(server, rows) > recall_max:
            return narrower
    return WIDTHS[-1]


def measure_peer(name: str, recall_max: float, options: argparse.Namespace) -> Figures:
    rows = make_rows(options)
    with serve_peer(name) as server:
        start_s = time.monotonic()
        server.fill(rows, options.rows)
        figures = {FILL: time.monotonic() - start_s}
        server.width = choose_width(server, rows, recall_max)
        return figures | measure_writes(server, rows, options)


def list_goals(results: dict[str, Figures]) -> Iterator[tuple[str, float, str, float]]:
    """Yield the name, the measured value, the comparison and the bound of each goal that this run has measured."""
    ours, previous = results[ELANUS], results.get(PREVIOUS, {})
    for name, sign, bound in (
        (MEAN_SHARE, "≥", 0.45),
        (WORST_SHARE, "≥", 0.25),
        (BURST, "≤", 60),
        (START_RATIO, "≤", 1.5),
    ):
        if name in ours:
            yield name, ours[name], sign, bound
    bounds = {P99: 0.35, FILL: 1.03, BUILD_P99.format("AUTOINDEX"): 2, BUILD_P99.format("IVF_SQ8"): 2}
    for name, bound in bounds.items():
        if name in previous:
            yield f"{name}, over the previous release's", ours[name] / previous[name], "≤", bound
    for label, theirs in results.items():
        if label not in (ELANUS, PREVIOUS) and MEAN in ours:
            yield f"{MEAN}, over those of {label}", ours[MEAN] / theirs[MEAN], "≥", 2


def format_figure(value: float | None) -> str:
    if value is None:
        return ""
    if math.isinf(value):
        return f"over {BURST_S_MAX:.0f}"
    return f"{value:,.0f}" if value >= 100 or value == 0 else f"{value:.3g}"


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=300_000)
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--seconds", type=float, default=300, help="of writes, for each server")
    parser.add_argument("--writes", type=float, default=640, help="rows a second")
    parser.add_argument("--only", nargs="+", choices=SECTIONS, default=SECTIONS)
    parser.add_argument("--peers", nargs="*", choices=("milvus", "postgres"), default=("milvus", "postgres"))
    parser.add_argument("--previous", action=argparse.BooleanOptionalAction, default=True, help="also the last release")
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--cluster", action="store_true", help="with two replicas; needs etcd")
    parser.add_argument("--partition-key", action="store_true")
    options = parser.parse_args()
    threadpool_limits(1)  # Idle BLAS threads would spin at the servers' expense.
    results = {ELANUS: measure_elanus(ROOT / "src", options)}
    if options.previous:
        results[PREVIOUS] = measure_elanus(unpack_source(PREVIOUS_COMMIT), options)
    for system in (MILVUS, POSTGRES):
        if system.name in options.peers and "writes" in options.only:
            figures = measure_peer(system.name, results[ELANUS][REST_RECALL], options)
            results[f"{NAMES[system.name]} {system.version()}"] = figures
    title = f"{options.rows:,} rows, and {options.writes:g} a second for {options.seconds:g} s"
    lines = [(name, *(format_figure(figures.get(name)) for figures in results.values())) for name in results[ELANUS]]
    print_table([title, *results], lines)
    goals = list(list_goals(results))
    for name, value, sign, bound in goals:
        print(f"\nGoal: {name.lstrip('… ')}: {format_figure(value)} ({sign} {bound})", end="")
    print()
    is_met = all(value >= bound if sign == "≥" else value <= bound for _, value, sign, bound in goals)
    return 0 if is_met else GOAL_MISSED


if __name__ == "__main__":
    sys.exit(main())
