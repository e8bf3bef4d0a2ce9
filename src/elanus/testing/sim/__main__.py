"""Run the simulator: `python -m elanus.testing.sim replay SEED`, `hunt`, `batch` or `heal` (internals/simulator.md).

The command re-executes itself with a fixed hash seed and one thread per library, so that a seed produces the same run
in every shell.
"""

from __future__ import annotations

import argparse
import os
import pickle
import signal
import sys
import time
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import count, islice
from typing import Final

from elanus.testing.sim.forked import run_forked, settle
from elanus.testing.sim.healing import plan_healing, play_healing
from elanus.testing.sim.plan import SHAPES, plan_of
from elanus.testing.sim.report import Tally
from elanus.testing.sim.run import Outcome, play
from elanus.testing.sim.seed_search import Shrinker, kind_of, regression_test
from elanus.testing.sim.slow_links import TOO_SLOW, needs_only_more_time

FIXED: Final = {"PYTHONHASHSEED": "0", "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "ARROW_IO_THREADS": "1"}
_FAILED: Final = 1
_REPORT_EVERY: Final = 50
_WARMING: Final = 0
"""The seed of the warm-up run, which is not counted."""
_SEEDS_APART: Final = 16
"""Runs per forked process. The first run pays for copy-on-write, and the garbage of all runs must fit in memory."""


def _print_line(lines: Iterable[str]) -> None:
    sys.stdout.writelines(f"{line}\n" for line in lines)
    sys.stdout.flush()


def reexec_deterministic() -> None:
    """Re-execute this command in the fixed environment, unless it is already set."""
    if any(os.environ.get(name) != value for name, value in FIXED.items()):
        command = [sys.executable, "-m", "elanus.testing.sim", *sys.argv[1:]]
        os.execve(sys.executable, command, {**os.environ, **FIXED})


def replay(seed: int, shape: str, *, messages: bool) -> int:
    """Run one seed and print its timeline."""
    outcome = play(plan_of(seed, shape))
    if outcome.trace is not None:
        _print_line(outcome.trace.lines(messages=messages))
    _print_line(_verdict(outcome))
    return _FAILED if outcome.failure else 0


def _verdict(outcome: Outcome) -> list[str]:
    done = outcome.score
    return [
        "",
        f"seed {outcome.plan.seed}, {outcome.plan.shape}: {outcome.failure or 'no guarantee was violated'}",
        f"{sum(done.calls.values())} operations, {done.unknown} of unknown outcome, {done.refused} refused, "
        f"{sum(outcome.struck.values())} strikes of {len({fault for fault, _ in outcome.struck})} kinds of faults, "
        f"{outcome.virtual_s:.1f} virtual seconds, {outcome.steps} steps, trace {outcome.digest}",
    ]


def hunt(first: int, runs_max: int | None, shape: str) -> int:
    """Run seeds until one fails or the limit is reached. Shrink a failure and print a regression test."""
    tally, seed = Tally(shape), first
    while runs_max is None or seed < first + runs_max:
        begun_s = time.process_time()
        outcome = play(plan_of(seed, shape))
        tally.add(outcome, time.process_time() - begun_s)
        if outcome.failure and needs_only_more_time(outcome.plan):
            _print_line([f"seed {seed} keeps every guarantee, but needs more time: {TOO_SLOW}"])
        elif outcome.failure:
            _print_line([*_verdict(outcome), f"shrinking {kind_of(outcome.failure)} …"])
            small = Shrinker(play).shrink(outcome)
            if small.trace is not None:
                _print_line(small.trace.lines(messages=False))
            _print_line([*_verdict(small), "", regression_test(small)])
            return _FAILED
        if tally.runs % _REPORT_EVERY == 0:
            _print_line(tally.lines()[:1])
        seed += 1
    _print_line(tally.lines())
    return 0


def batch(seeds: Iterable[int], counted_max: int, shape: str, cpu_s: float, report: str) -> int:
    """Run seeds until `counted_max` runs count or the CPU budget is used, then print and save the totals.

    The seeds run in processes that are forked after one warm-up run.
    """
    tally = Tally(shape)
    begun_s = time.process_time()
    play(plan_of(_WARMING, shape))
    settle()
    tally.cpu_s += time.process_time() - begun_s
    left = iter(seeds)
    while tally.counted < counted_max and tally.cpu_s < cpu_s:
        some = tuple(islice(left, min(_SEEDS_APART, counted_max - tally.counted)))
        output, used_s = run_forked(partial(_tally_of, some, shape))
        one: Tally = pickle.loads(output)
        tally.merge(one, used_s)
        _print_line(f"seed {failed}: {why}" for failed, why in one.failures)
    _print_line(tally.lines())
    if report:
        with open(report, "wb") as file:
            file.write(tally.encoded())
    return 0


def _tally_of(seeds: Sequence[int], shape: str) -> bytes:
    tally = Tally(shape)
    for seed in seeds:
        tally.add(play(plan_of(seed, shape)), 0.0)
    return pickle.dumps(tally)


def heal(seeds: range) -> int:
    """Run seeds in which a fault is not mended, and print those that fail. For a single seed, print its timeline."""
    outcome = play_healing(plan_healing(seeds[0]))
    if len(seeds) == 1 and outcome.trace is not None:
        _print_line([*outcome.trace.lines(messages=False), str(plan_healing(seeds[0]).fault), *_verdict(outcome)])
        return _FAILED if outcome.failure else 0
    settle()
    failure_count = 0
    for start in range(0, len(seeds), _SEEDS_APART):
        output, _ = run_forked(partial(_list_healing_failures, seeds[start : start + _SEEDS_APART]))
        failures = output.decode().splitlines()
        failure_count += len(failures)
        _print_line([*failures, f"{min(len(seeds), start + _SEEDS_APART)} runs, {failure_count} failed"])
    return _FAILED if failure_count else 0


def _list_healing_failures(seeds: range) -> bytes:
    failures = {seed: play_healing(plan_healing(seed)).failure for seed in seeds}
    return "\n".join(f"seed {seed}: {failure!r}" for seed, failure in failures.items() if failure).encode()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    parser = argparse.ArgumentParser(prog="elanus.testing.sim", description=__doc__)
    parser.add_argument("--shape", choices=sorted(SHAPES), default="cluster" if "cluster" in SHAPES else "standalone")
    commands = parser.add_subparsers(dest="command", required=True)
    one = commands.add_parser("replay", help="run one seed and print its timeline")
    one.add_argument("seed", type=int)
    one.add_argument("--messages", action="store_true", help="also print every network message")
    many = commands.add_parser("hunt", help="search for a failing seed and shrink it")
    many.add_argument("--first", type=int, default=1)
    many.add_argument("--count", type=int, default=None, help="stop after this many seeds")
    some = commands.add_parser("batch", help="run many seeds and print a summary")
    some.add_argument("--first", type=int, default=1)
    some.add_argument("--step", type=int, default=1, help="increment between seeds, to split the work across processes")
    some.add_argument(
        "--count",
        type=int,
        default=1000,
        help="stop after this many runs that had enough operations and faults to count",
    )
    some.add_argument("--cpu", type=float, default=600.0, help="CPU time limit in seconds")
    some.add_argument("--report", default="", help="write the totals to this file as JSON")
    lasting = commands.add_parser("heal", help="run seeds in which a fault is not mended")
    lasting.add_argument("seed", type=int, help="the first seed")
    lasting.add_argument("--count", type=int, default=1)
    args = parser.parse_args(arguments)
    if args.command == "heal":
        return heal(range(args.seed, args.seed + args.count))
    if args.command == "replay":
        return replay(args.seed, args.shape, messages=args.messages)
    if args.command == "batch":
        return batch(count(args.first, args.step), args.count, args.shape, args.cpu, args.report)
    return hunt(args.first, args.count, args.shape)


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # The reader of a timeline may exit early.
    reexec_deterministic()
    sys.exit(main())
