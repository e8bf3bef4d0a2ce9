"""Runs many simulator seeds of a cluster, checks every guarantee, and prints the rates.

The seeds are always the same, so a failure belongs to the change and not to the machine; `make sim-hunt` tries others.
The full run must also inject every fault into every role that can meet it. The processes run at the lowest priority,
because `make ci` runs them beside tests that need a quiet machine.
"""

from __future__ import annotations

import faulthandler
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
import pytest

from elanus.testing.sim.plan import SHAPES, plan_of
from elanus.testing.sim.report import table
from elanus.testing.sim.slow_links import TOO_SLOW, needs_only_more_time
from tests.support.lowest_priority import AT_LOWEST_PRIORITY

PROCESSES = 2
ALL_SEEDS = 1000
CPU_S_PER_SEED_MAX = 10.0
"""Four times what a seed takes on a slow machine. A process that needs more stops early, which fails the test."""
OPEN: dict[int, str] = {}
"""Seeds with known, unfixed faults. The test fails if one of these passes or any other seed fails."""


def play_seeds(number: int, count: int, report: Path) -> subprocess.Popen[bytes]:
    """Start a process that plays every `count`-th seed."""
    command = [sys.executable, "-m", "elanus.testing.sim", "--shape", "cluster", "batch", "--report", str(report)]
    command += ["--first", str(1 + number), "--step", str(PROCESSES)]
    command += ["--count", str(count), "--cpu", str(CPU_S_PER_SEED_MAX * count)]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ELANUS_")}
    return subprocess.Popen([*AT_LOWEST_PRIORITY, *command], env=environment)


@pytest.mark.extended
@pytest.mark.apart
@pytest.mark.parametrize("seeds", [30, pytest.param(ALL_SEEDS, marks=pytest.mark.soak)])
def test_many_seeds_pass(seeds: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    # Wall time depends on the machine's load; the run is bounded by the CPU time of its processes instead.
    faulthandler.cancel_dump_traceback_later()
    reports = [tmp_path / f"{number}.json" for number in range(PROCESSES)]
    running = [play_seeds(number, seeds // PROCESSES, report) for number, report in enumerate(reports)]
    for one in running:
        one.wait()
    tallies: list[dict[str, Any]] = [msgspec.json.decode(report.read_bytes()) for report in reports]

    def total(name: str) -> float:
        return sum(tally[name] for tally in tallies)

    minutes = total("cpu_s") / 60
    failures = [failure for tally in tallies for failure in tally["failures"]]
    struck = Counter(dict.fromkeys(SHAPES["cluster"].possible, 0))
    for tally in tallies:
        struck.update({(fault, role): count for fault, role, count in tally["struck"]})
    with capsys.disabled():
        print(
            f"\n{total('counted')} seeds counted, {total('runs')} played in {minutes:.1f} CPU-minutes: "
            f"{total('counted') / minutes:.0f} seeds, {total('calls') / minutes:.0f} operations, "
            f"{total('strikes') / minutes:.0f} faults per CPU-minute",
            f"failed: {failures}, known and open: {OPEN}",
            *table(struck, SHAPES["cluster"].possible),
            sep="\n",
        )
    failed_seeds = {seed for seed, _ in failures}
    slow_seeds = {seed for seed in failed_seeds if needs_only_more_time(plan_of(seed, "cluster"))}
    assert failed_seeds - slow_seeds == set(OPEN), failures
    assert total("counted") == seeds
    missing = sorted(pair for pair in SHAPES["cluster"].possible if not struck[pair])
    assert seeds < ALL_SEEDS or not missing, f"never struck: {missing}"
    if slow_seeds:
        pytest.xfail(f"seeds {sorted(slow_seeds)}: {TOO_SLOW}")
