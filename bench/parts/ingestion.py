"""Searches while rows arrive, and how soon a busy server catches up: `make bench PART=ingestion`. Linux only.

The systems run one after another on the same rows. Each section starts Elanus on a copy of one store.

writes   16 callers search without pauses, at rest and then beside steady writes, half of which replace a row.
burst    Another program uses a core, and searches arrive at a third of the capacity. Then many rows are inserted.
start    A server starts, and gets one search or 8 callers. The time ends when its searches are cheap.
build    Searches arrive at a tenth of the capacity while another collection is indexed.
chunks   Like `writes`, with the text chunks and the searches of `bench.ingestion.chunks`.

Milvus and pgvector take part in the first. Each searches as widely as it can without exceeding Elanus's recall at rest,
or else at its narrowest.
"""

from __future__ import annotations

import argparse
import math
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import Final

import numpy as np
from tests.support.releases import PREVIOUS_COMMIT
from threadpoolctl import threadpool_limits

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.compare.page import NAMES
from bench.documents.server import CHUNKS, fill_chunks
from bench.ingestion import chunks
from bench.ingestion.callers import CALLERS, pace_writes, start_callers
from bench.ingestion.rows import Rows
from bench.ingestion.servers import BATCH_ROWS, NAME, Layout, MilvusServer, PostgresServer, serve_elanus, serve_peer
from bench.support.environment import ROOT
from bench.support.results import GOAL_MISSED, print_table
from bench.support.server_process import wrap_command
from bench.systems.servers import MILVUS, POSTGRES, unpack_source

WRITE_ROWS: Final = 100
WINDOW_S: Final = 20.0
PERIOD_WINDOWS: Final = 15
"""Five minutes. A longer run also reports its last such period."""
WARM_UP_S, REST_S = 10.0, 60.0
WIDTHS: Final = (16, 24, 32, 48, 64, 96, 128, 192, 256, 384, 512)
BURST_ROWS, BURST_S_MAX = 80_000, 200.0
START_CALLERS, START_S, START_SAMPLE_S = 8, 15.0, 0.25
BUILT_ROWS: Final = 50_000
SECTIONS: Final = ("writes", "burst", "start", "build", "chunks")
ELANUS, PREVIOUS = "Elanus", "Previous release"

FILL: Final = "Loading and indexing, s"
REST: Final = "Searches a second at rest"
REST_RECALL: Final = "… their recall@10"
MEAN: Final = "Searches a second under writes"
WORST: Final = f"… in the worst {WINDOW_S:.0f} s"
LATE_MEAN: Final = "Searches a second in the last five minutes"
WRITE_MEDIAN, WRITE_P99 = "… a write's median, ms", "… a write's p99, ms"
BURST: Final = f"Recovery from a burst of {BURST_ROWS:,} rows, s"
BUILD_P99: Final = "p99 at a tenth of the capacity during a build of {}, ms"

GOALS: Final = {
    MEAN: ("≥", 1.15),
    WORST: ("≥", 1.3),
    LATE_MEAN: ("≥", 1.3),
    BURST: ("≤", 0.6),
    **{chunks.WORST_SECOND.format(kind): ("≥", 2) for kind in chunks.DENSE_KINDS},
    chunks.UNDER_WRITES.format(chunks.TEXT_MATCH): ("≥", 1.15),
    **dict.fromkeys((WRITE_MEDIAN, WRITE_P99, chunks.WRITE_MEDIAN, chunks.WRITE_P99), ("≤", 1.25)),
}
"""Bounds on figures over those of 0.7.0."""

Figures = dict[str, float]


def measure_recall(server: MilvusServer | PostgresServer, rows: Rows) -> float:
    return rows.measure_recall(server.search(rows.queries))


def writing(
    server: MilvusServer | PostgresServer, rows: Rows, rows_per_s: float
) -> AbstractContextManager[list[Future[float]]]:
    """Write at this rate during a block. See `pace_writes`."""
    writes = (partial(server.upsert, *rows.draw(WRITE_ROWS // 2, WRITE_ROWS // 2)) for _ in count())
    return pace_writes(writes, rows_per_s / WRITE_ROWS)


def measure_writes(server: MilvusServer | PostgresServer, rows: Rows, options: argparse.Namespace) -> Figures:
    """Measure at rest and under writes. The figures of the writes are those of their first five minutes at most."""
    window_count = max(1, round(options.seconds / WINDOW_S))
    first_count = min(window_count, PERIOD_WINDOWS)
    with start_callers(server.prepare_searches(rows.queries), CALLERS) as callers:
        callers.set_rate(math.inf)
        time.sleep(WARM_UP_S)
        callers.set_rate(0)
        figures = {REST_RECALL: measure_recall(server, rows)}
        if isinstance(server, MilvusServer) and server.is_elanus:
            server.wait_until_idle()
        callers.set_rate(math.inf)
        rest_rates = [callers.measure_rate(REST_S / 6) for _ in range(6)]
        print(f"bench: at rest: {list(map(round, rest_rates))}", file=sys.stderr)
        figures = {REST: fmean(rest_rates)} | figures
        with writing(server, rows, options.writes) as writes:
            first, cpu_s, start_s = callers.answered, server.process.cpu_s(), time.monotonic()
            rates = [callers.measure_rate(WINDOW_S) for _ in range(first_count)]
            durations_s = [write.result() for write in list(writes) if write.done()]
            cpu_ms = 1000 * (server.process.cpu_s() - cpu_s) / max(1, callers.answered - first)
            figures |= {
                MEAN: fmean(rates),
                WORST: min(rates),
                "… their p99, ms": callers.find_p99_ms(first),
                "… all the server's CPU time for each, ms": cpu_ms,
                "… rows written a second": WRITE_ROWS * len(durations_s) / (time.monotonic() - start_s),
                WRITE_MEDIAN: 1000 * median(durations_s),
                WRITE_P99: 1000 * float(np.quantile(durations_s, 0.99)),
            }
            if window_count > first_count:
                figures |= describe_size(server, rows, "after five minutes")
                rates += [callers.measure_rate(WINDOW_S) for _ in range(window_count - first_count)]
                figures[LATE_MEAN] = fmean(rates[-PERIOD_WINDOWS:])
                figures[f"… in their worst {WINDOW_S:.0f} s"] = min(rates[-PERIOD_WINDOWS:])
                figures |= describe_size(server, rows, "at the end")
        figures["Failed searches"] = callers.failed
    print(f"bench: searches a second in each {WINDOW_S:.0f} s: {list(map(round, rates))}", file=sys.stderr)
    return figures | {"Recall@10 afterwards": measure_recall(server, rows)}


def describe_size(server: MilvusServer | PostgresServer, rows: Rows, when: str) -> Figures:
    figures: Figures = {f"… live rows {when}": rows.count}
    if isinstance(server, MilvusServer) and server.is_elanus:
        figures[f"… sealed segments {when}"] = server.count_segments()
    return figures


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


def make_rows(options: argparse.Namespace, drawn_count: int = 0) -> Rows:
    """Return the rows as they are once a server has been filled with `drawn_count` of them."""
    added_count = int(options.writes * (options.seconds + WINDOW_S)) + BURST_ROWS + 2 * BUILT_ROWS
    rows = Rows(options.data, options.rows + added_count)
    for start in range(0, drawn_count, BATCH_ROWS):
        rows.draw(min(BATCH_ROWS, drawn_count - start))
    return rows


class Release:
    """A version of Elanus, and the stores that it has filled in `directory`, now or in an earlier run."""

    def __init__(self, source: Path, directory: Path, options: argparse.Namespace) -> None:
        self._source = source
        self._directory = directory
        self._options = options
        self._layout = Layout(options.processes, options.cluster, options.partition_key)
        directory.mkdir(parents=True, exist_ok=True)
        compiler = (sys.executable, "-m", "elanus.index.native")
        subprocess.run(compiler, env=os.environ | {"PYTHONPATH": str(source)}, stdout=subprocess.DEVNULL, check=True)

    def fill(self, workload: chunks.Workload | None) -> Figures:
        """Fill the stores that the chosen sections need."""
        options, figures = self._options, {}
        if set(options.only) != {"chunks"} and not (self._directory / "vectors").exists():
            rows = make_rows(options)
            with self._serve_new("vectors") as server:
                start_s = time.monotonic()
                server.fill(rows, options.rows)
                figures[FILL] = time.monotonic() - start_s
        if workload is not None and not (self._directory / "chunks").exists():
            with self._serve_new("chunks") as server:
                fill_chunks(server.client, workload.corpus)
        return figures

    @contextmanager
    def _serve_new(self, name: str) -> Iterator[MilvusServer]:
        filling = self._directory / "filling"
        shutil.rmtree(filling, ignore_errors=True)
        with serve_elanus(self._source, filling, self._layout) as server:
            yield server
            server.wait_until_idle()
        filling.rename(self._directory / name)

    @contextmanager
    def _serve_copy(self, name: str = "vectors") -> Iterator[MilvusServer]:
        with TemporaryDirectory(dir=self._directory) as temporary:
            copy = Path(temporary, name)
            shutil.copytree(self._directory / name, copy, ignore=shutil.ignore_patterns("sockets"))
            os.sync()  # The kernel would write the copy back during the measurement.
            with serve_elanus(self._source, copy, self._layout) as server:
                server.load(CHUNKS if name == "chunks" else NAME)
                yield server

    def measure(self, section: str, workload: chunks.Workload | None) -> Figures:
        if section == "chunks":
            assert workload is not None
            with self._serve_copy("chunks") as server:
                return chunks.measure_chunks(server, workload)
        rows = make_rows(self._options, self._options.rows)
        with self._serve_copy() as server:
            if section == "writes":
                return measure_writes(server, rows, self._options)
            if section == "burst":
                return measure_burst(server, rows)
            if section == "build":
                return measure_builds(server, rows)
            idle_s = measure_start(server, rows, is_busy=False)
        with self._serve_copy() as server:
            busy_s = measure_start(server, rows, is_busy=True)
        return {"Time to full speed after a start, s": idle_s, f"… under {START_CALLERS} callers, s": busy_s}


def measure_releases(directory: Path, options: argparse.Namespace) -> dict[str, Figures]:
    """Return the median of each figure over the runs, in which the releases take turns."""
    releases = {ELANUS: Release(ROOT / "src", directory / "elanus", options)}
    if options.previous:
        releases[PREVIOUS] = Release(unpack_source(PREVIOUS_COMMIT), directory / "previous", options)
    workload = chunks.Workload(options.data) if "chunks" in options.only else None
    runs = {label: [release.fill(workload)] for label, release in releases.items()}
    for section in options.only:
        for label, release in options.runs * list(releases.items()):
            runs[label].append(release.measure(section, workload))
            print(f"bench: {label}, {section}:", *map(format_figure, runs[label][-1].values()), file=sys.stderr)
    return {label: find_medians(own) for label, own in runs.items()}


def find_medians(runs: Sequence[Figures]) -> Figures:
    names = dict.fromkeys(name for figures in runs for name in figures)
    return {name: median(figures[name] for figures in runs if name in figures) for name in names}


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
    for name, (sign, bound) in GOALS.items():
        if name in previous:
            yield f"{name}, over the previous release's", ours[name] / previous[name], sign, bound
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
    parser.add_argument("--previous", action=argparse.BooleanOptionalAction, default=False, help="the last release too")
    parser.add_argument("--runs", type=int, default=1, help="of each section with Elanus; the table has the medians")
    parser.add_argument("--keep", type=Path, help="keep the filled stores in this directory, and reuse them")
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--cluster", action="store_true", help="with two replicas; needs etcd")
    parser.add_argument("--partition-key", action="store_true")
    options = parser.parse_args()
    threadpool_limits(1)  # Idle BLAS threads would spin at the servers' expense.
    with TemporaryDirectory(prefix="elanus-ingestion-") as temporary:
        results = measure_releases((options.keep or Path(temporary)).resolve(), options)
    for system in (MILVUS, POSTGRES):
        if system.name in options.peers and "writes" in options.only:
            figures = measure_peer(system.name, results[ELANUS][REST_RECALL], options)
            results[f"{NAMES[system.name]} {system.version()}"] = figures
    title = f"{options.rows:,} rows, and {options.writes:g} a second for {options.seconds:g} s"
    if options.only == ["chunks"]:
        title = f"{chunks.ROW_COUNT:,} chunks, and {chunks.ROWS_PER_S} a second"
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
