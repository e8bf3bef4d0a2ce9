"""The command line of the server comparison: options, the order of systems, and the result files."""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import traceback
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from types import FrameType
from typing import Any

import msgspec
import numpy as np

from bench.compare import page, plot, report
from bench.compare.measure import RECALL_MIN, Measures, Plan, Ready, measure_faiss, ready
from bench.compare.rounds import Ratio, play, ratios
from bench.compare.rounds import figures as searched
from bench.support.environment import CACHE, INSTALL, ROOT
from bench.support.workload import HELD_OUT, Dataset, load
from bench.systems.bare_faiss import Kernel
from bench.systems.servers import SERVERS, System, elanus_before

SAMPLE = ROOT / "src" / "elanus" / "app" / "sample" / "packages.parquet"
FULL_DATA = ROOT.parent / "shared" / "data" / "debian_packages.parquet"
ABOUT = """Compare Elanus with Milvus 2.3.5, PostgreSQL with pgvector, Weaviate, milvus-lite, bare faiss and a server of
canned answers. Servers are filled one after the other, and searched in rounds that alternate."""
ORDER = ("faiss", "milvus", "elanus", "postgres", "weaviate", "lite", "canned")
QUICK_ROWS = 10_000
QUICK_HELD_OUT = 1500


def _options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench", description=ABOUT)
    choice = f"comma-separated choice of {','.join(ORDER)} (default: all that can be installed here)"
    parser.add_argument("--systems", help=choice)
    parser.add_argument("--rows", type=int, help="rows to insert (default: all that are not held out)")
    parser.add_argument("--data", type=Path, help=f"Parquet file (default: {FULL_DATA}, else the bundled sample)")
    parser.add_argument("--before", metavar="COMMIT", help="also measure Elanus at this commit")
    parser.add_argument("--quick", action="store_true", help="fewer rows and queries, one start, short rounds")
    parser.add_argument(
        "--out", type=Path, default=ROOT / "bench" / "results", help="directory for the results (%(default)s)"
    )
    parser.add_argument("--chart", type=Path, help="also print the manual's table, and draw its chart into this file")
    options = parser.parse_args(arguments)
    lacking = _lacking()
    options.notes = [] if options.systems else [f"left out: {why}" for why in lacking.values()]
    named = options.systems.split(",") if options.systems else set(ORDER) - set(lacking)
    options.systems = tuple(name for name in named if name)
    unknown = sorted(set(options.systems) - set(ORDER))
    if unknown:
        parser.error(f"unknown systems: {', '.join(unknown)}; known: {', '.join(ORDER)}")
    for name in set(options.systems) & set(lacking):
        parser.error(lacking[name])
    options.data = options.data or _default_data()
    if options.data is None or not options.data.exists():
        parser.error(f"no data: {options.data or FULL_DATA} is not there; name a Parquet file with --data FILE")
    return options


def _lacking() -> dict[str, str]:
    """Return the reason for each system that cannot be installed here, by name."""
    return {
        name: f"{name} is installed by one of {', '.join(system.installers)}, and none of them is on the path"
        for name, system in SERVERS.items()
        if system.installers and not any(map(shutil.which, system.installers))
    }


def _default_data() -> Path | None:
    """Return the full data set if it exists, or else the bundled sample."""
    return next((path for path in (FULL_DATA, SAMPLE) if path.exists()), None)


def _work_folder() -> Path:
    """Create a data directory on the repository's disk, and remove those that dead runs left behind."""
    CACHE.mkdir(parents=True, exist_ok=True)
    for left in CACHE.glob("run-*"):
        if not Path("/proc", left.name.removeprefix("run-")).exists():
            shutil.rmtree(left, ignore_errors=True)
    work = CACHE / f"run-{os.getpid()}"
    work.mkdir()
    return work


def _say(line: str) -> None:
    sys.stderr.write(f"bench: {line}\n")


def _stop(number: int, _frame: FrameType | None) -> None:
    raise SystemExit(128 + number)


def _run(
    systems: Sequence[System], data: Dataset, plan: Plan, *, with_faiss: bool
) -> tuple[list[Measures], list[Ratio]]:
    """Measure all systems. Milvus goes first, since the others must reach its recall.

    A system that fails is reported as failed, and the others continue.
    """
    measured: list[Measures] = []
    kernel: Kernel | None = None
    if with_faiss:
        _say("measuring faiss")
        figures, kernel = measure_faiss(data, plan)
        measured.append(figures)
    recall_min = RECALL_MIN
    seen: dict[str, Ready] = {}
    faults: dict[str, str] = {}
    with ExitStack() as up:
        for system in systems:
            _say(f"filling {system.name}")
            try:
                one = seen[system.name] = up.enter_context(ready(system, data, plan, recall_min))
            except Exception as fault:
                traceback.print_exc()
                faults[system.name] = f"{type(fault).__name__}: {fault}"
                continue
            if system.name == "milvus":
                recall_min = max(recall_min, one.recall)
        _say(f"searching {', '.join(seen)} in {len(plan.spans_s)} rounds")
        play([one.contender for one in seen.values()], data, plan.queries_file, plan.spans_s)
    for system in systems:
        found: dict[str, Any] = {"name": system.name, "version": system.version(), "fault": faults.get(system.name)}
        if system.name in seen:
            one = seen[system.name]
            found |= one.figures | searched(one.contender, data, judged=system.answers) | {"fault": one.contender.fault}
        measured.append(_beside_kernel(msgspec.convert(found, Measures), kernel))
    ours = seen.get("elanus")
    others = [seen[name].contender for name in ("milvus", "postgres", "weaviate", "before") if name in seen]
    return measured, [ratio for other in others if ours is not None for ratio in ratios(ours.contender, other)]


def _beside_kernel(figures: Measures, kernel: Kernel | None) -> Measures:
    """Add the CPU time of the bare kernel at the ef the system chose, and the ratio to it."""
    if kernel is None or figures.ef is None or figures.batch_cpu_ms is None:
        return figures
    kernel_cpu_ms = kernel.cpu_ms[figures.ef]
    ratio = figures.batch_cpu_ms / kernel_cpu_ms
    return msgspec.structs.replace(figures, kernel_cpu_ms=kernel_cpu_ms, batch_cpu_to_kernel=ratio)


def _write(found: report.Report, directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    stem = found.heading.at.replace(":", "").replace("+0000", "Z")
    page = report.text(found)
    for name in (stem, "latest"):
        (directory / f"{name}.txt").write_text(page)
        report.write_json(found, directory / f"{name}.json")
    if plot.draw(found, directory / f"{stem}.png"):
        shutil.copy(directory / f"{stem}.png", directory / "latest.png")
    else:
        _say(f"no plot: matplotlib is not installed: {INSTALL}")
    sys.stdout.write(page)
    _say(f"written to {directory}/{stem}.txt, .json and .png")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return 1 if a chosen system could not be measured; missed goals do not count."""
    if sys.platform != "linux":
        _say("needs Linux: memory is read from /proc/<pid>/smaps_rollup")
        return 2
    options = _options(arguments)
    signal.signal(signal.SIGTERM, _stop)
    data = load(options.data, _rows(options), QUICK_HELD_OUT if options.quick else HELD_OUT)
    work = _work_folder()
    try:
        queries_file = work / "queries.npy"
        np.save(queries_file, data.queries)
        plan = Plan(work, queries_file, starts=1, spans_s=(0.3,) * 3) if options.quick else Plan(work, queries_file)
        notes = options.notes + (["--quick: fewer rows and queries, so the figures are rough"] if options.quick else [])
        notes += [f"1-minute load was {os.getloadavg()[0]:.1f} before the run"] if os.getloadavg()[0] > 0.5 else []
        servers = [SERVERS[name] for name in ORDER if name in options.systems and name in SERVERS]
        if options.before:
            servers.append(elanus_before(options.before))
            notes.append("the memory of `before` is understated, because it shares library pages with elanus")
        measured, seen = _run(servers, data, plan, with_faiss="faiss" in options.systems)
    finally:
        shutil.rmtree(work, ignore_errors=True)
    by_name = {each.name: each for each in measured}
    requested = report.goals(by_name["elanus"], by_name.get("milvus"), seen) if "elanus" in by_name else ()
    found = report.Report(report.heading(data, measured, notes), tuple(measured), tuple(seen), requested)
    _write(found, options.out)
    if options.chart:
        page.publish(found, options.chart)
    return 1 if any(each.fault for each in measured) else 0


def _rows(options: argparse.Namespace) -> int | None:
    rows: int | None = options.rows
    return QUICK_ROWS if rows is None and options.quick else rows
