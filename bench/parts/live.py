"""Searches of document chunks beside ingestion, upserts and deletes: `make bench PART=live`. Linux only.

Elanus, Milvus and pgvector run one after another, and get the same calls at the same rates. After each window
the calls pause, and the answers are compared with a model of the collection. A copy of Elanus's store gets the same
searches and no writes, in turns, so the ratio of the two servers' CPU times holds on a busy machine.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import cycle
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

import numpy as np
from pymilvus import MilvusClient
from threadpoolctl import threadpool_limits

import elanus
from bench.compare.cli import FULL_DATA, SAMPLE
from bench.documents.calls import WORKLOADS, Call, Draw, draw_calls, measure_recall
from bench.documents.churn import (
    REINGEST,
    UPSERT,
    Churn,
    MilvusWriter,
    Timing,
    Writer,
    pace,
    sleep_until,
    writing_process,
)
from bench.documents.corpus import Corpus
from bench.documents.milvus_peer import MilvusPeer
from bench.documents.postgres_peer import PostgresPeer
from bench.documents.server import CHUNKS, serve
from bench.documents.server_comparison import ELANUS, RECALL_MIN, WIDTHS, Peer, describe_peer, serve_peer
from bench.support import watched_server
from bench.support.environment import compile_kernel
from bench.support.results import GOAL_MISSED, print_row, print_table
from bench.support.watched_server import Hold, read_holds
from bench.systems.servers import unpack_source
from elanus.base.runtime.core_reservation import LONG_WORK_THREAD_NAME, LOW_PRIORITY_THREAD_NAME

DENSE_SEARCHES: Final = ("top 10", "tenant ==", "JSON document in 10 (Dify)", "groups any of 3")
SEARCHES: Final = (*DENSE_SEARCHES, "BM25, 4 words")
PEERS: Final = {"milvus": MilvusPeer, "postgres": PostgresPeer}
OWN_CLIENT: Final = "Elanus with `elanus.connect`"
CHECKED_CALLS: Final = 10
"""Of each kind, after each window."""
TUNING_CALLS: Final = 40
CPU_RATIO_GOAL: Final = 2
HOLD_MS_GOAL: Final = 20
SETTLE_S: Final = 0.001
"""The kernel updates a thread's CPU time when the thread sleeps."""
BACKGROUND_THREAD_NAMES: Final = (LONG_WORK_THREAD_NAME, LOW_PRIORITY_THREAD_NAME)
WATCHED_SERVER: Final = (sys.executable, "-P", watched_server.__file__)


class Load(NamedTuple):
    """What each server gets."""

    seconds: float
    window_s: float
    searches_per_s: float
    writes_per_s: float


class Subject(NamedTuple):
    """A server with the corpus. `prepare` is given the name of the next search, and `connect` must be picklable."""

    run: Callable[[Call], Iterable[str]]
    count_rows: Callable[[], int]
    connect: Callable[[], Writer]
    searches: Sequence[str]
    prepare: Callable[[str], None] = lambda _: None


@dataclass
class Outcome:
    """A server's calls, the recall of each check by search, and how its answers differed from the model."""

    searches: list[Timing] = field(default_factory=list)
    writes: list[Timing] = field(default_factory=list)
    recalls: defaultdict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    faults: list[str] = field(default_factory=list)
    windows: list[tuple[float, float]] = field(default_factory=list)

    def latencies_ms(self, name: str) -> tuple[float, float] | None:
        """Return the median and the 99th percentile of a kind of call, if it was made."""
        times_ms = [call.latency_ms for call in (*self.searches, *self.writes) if call.name == name]
        return (median(times_ms), float(np.quantile(times_ms, 0.99))) if times_ms else None

    def describe(self, name: str) -> str:
        if (times_ms := self.latencies_ms(name)) is None:
            return ""
        recall = f" ({fmean(self.recalls[name]):.2f})" if self.recalls.get(name) else ""
        return f"{times_ms[0]:.1f}, {times_ms[1]:.1f}{recall}"


class CpuMeter:
    """Runs each search on the live server and on its copy at rest, and records the CPU time of both."""

    def __init__(self, live_pid: int, rest_pid: int, run_at_rest: Callable[[Call], object]) -> None:
        self._live_pid, self._rest_pid, self._run_at_rest = live_pid, rest_pid, run_at_rest
        self._samples: list[tuple[Timing, float, float]] = []

    def measure(self, search: Callable[[], Timing], call: Call, rest_due_s: float) -> Timing:
        before = _serving_cpu_ms(self._live_pid)
        timing = search()
        live_ms = _spent_ms(self._live_pid, before)
        sleep_until(rest_due_s)
        before = _serving_cpu_ms(self._rest_pid)
        self._run_at_rest(call)
        self._samples.append((timing, live_ms, _spent_ms(self._rest_pid, before)))
        return timing

    def ratios(self, writes: Sequence[Timing]) -> dict[str, float]:
        """Return each search's median CPU time over that at rest, from the calls that no write overlapped."""
        ends_s, pairs = [write.end_s for write in writes], defaultdict(list)
        for timing, live_ms, rest_ms in self._samples:
            following = bisect_left(ends_s, timing.start_s - SETTLE_S)
            if following == len(writes) or writes[following].start_s > timing.end_s + 2 * SETTLE_S:
                pairs[timing.name].append((live_ms, rest_ms))
        return {name: float(np.divide(*np.median(samples, axis=0))) for name, samples in pairs.items()}


def _serving_cpu_ms(pid: int) -> dict[int, float]:
    """Return the CPU time of each thread but those of background work, which are known by their names."""
    times_ms = {}
    for thread in map(int, os.listdir(f"/proc/{pid}/task")):
        with suppress(OSError):  # It has ended.
            if Path(f"/proc/{pid}/task/{thread}/comm").read_text().strip() not in BACKGROUND_THREAD_NAMES:
                times_ms[thread] = int(Path(f"/proc/{pid}/task/{thread}/schedstat").read_bytes().split()[0]) / 1e6
    return times_ms


def _spent_ms(pid: int, before: Mapping[int, float]) -> float:
    time.sleep(SETTLE_S)
    return sum(cpu_ms - before.get(thread, 0.0) for thread, cpu_ms in _serving_cpu_ms(pid).items())


def time_search(subject: Subject, name: str, call: Call, late_s: float) -> Timing:
    """Make a search whose turn came `late_s` after it was due. Reading a meter since then does not count."""
    start_s = time.monotonic()
    subject.run(call)
    return Timing(name, start_s - late_s, start_s, time.monotonic())


def run_load(subject: Subject, corpus: Corpus, load: Load, meter: CpuMeter | None = None) -> Outcome:
    """Send the load, and check the answers after each window. A search that a server lacks leaves its turn empty."""
    outcome, model = Outcome(), Churn(corpus)
    draws = {name: Draw(corpus, name) for name in SEARCHES}
    names, interval_s = cycle(SEARCHES), 1 / load.searches_per_s
    with writing_process(corpus, subject.connect) as send_writes:
        for window in range(max(1, round(load.seconds / load.window_s))):
            start_s = time.monotonic() + interval_s
            stop_s = start_s + load.window_s
            writing = send_writes(load.writes_per_s, start_s, stop_s)
            for due_s, name in zip(pace(load.searches_per_s, start_s, stop_s), names, strict=False):
                if name not in subject.searches:
                    continue
                call = WORKLOADS[name](draws[name])
                subject.prepare(name)
                search = partial(time_search, subject, name, call, sleep_until(due_s) - due_s)
                timing = search() if meter is None else meter.measure(search, call, due_s + interval_s / 2)
                outcome.searches.append(timing)
            writes = writing.result()
            outcome.writes += writes
            outcome.windows.append((start_s, stop_s))
            for _ in writes:
                model.draw()
            check_answers(subject, model.corpus, outcome, f"check {window}")
    return outcome


def check_answers(subject: Subject, model: Corpus, outcome: Outcome, seed: str) -> None:
    """Compare the row count and the hits of some searches with the model, and record their recall."""
    if (count := subject.count_rows()) != model.row_count:
        outcome.faults.append(f"{count:,} rows instead of {model.row_count:,}")
    live_keys = set(model.keys[: model.row_count])
    for name in DENSE_SEARCHES:
        subject.prepare(name)
        calls = draw_calls(model, name, CHECKED_CALLS, seed)
        answers = [list(subject.run(replace(call, options={"consistency_level": "Strong"}))) for call in calls]
        if any(len(set(keys)) < len(keys) or not live_keys.issuperset(keys) for keys in answers):
            outcome.faults.append(f"a deleted or repeated hit in `{name}`")
        if (recall := measure_recall(model, calls, answers)) is not None:
            outcome.recalls[name].append(recall)


def measure_elanus(
    corpus: Corpus, load: Load, connect: Callable[[str], Any], source: Path | None = None
) -> tuple[Outcome, dict[str, float], list[Hold]]:
    """Return the outcome, the CPU ratio of each search, and the holds of the event loop under the load."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="elanus-live-")))
        with serve(directory / "live", source=source) as server:
            server.fill_chunks(corpus)
        shutil.copytree(directory / "live", directory / "rest")
        serve_watched = partial(serve, program=WATCHED_SERVER, source=source)
        live, rest = (stack.enter_context(serve_watched(directory / name)) for name in ("live", "rest"))
        for server in (live, rest):
            server.client = stack.enter_context(closing(connect(f"http://127.0.0.1:{server.port}")))
            server.client.load_collection(CHUNKS)
            for name in SEARCHES:  # This loads the kernels and the indexes.
                for call in draw_calls(corpus, name, TUNING_CALLS, "tune"):
                    server.run(call)
            server.wait_until_idle()
        subject = Subject(live.run, live.count_chunks, partial(MilvusWriter, live.port, connect), SEARCHES)
        meter = CpuMeter(live.process.pid, rest.process.pid, rest.run)
        outcome = run_load(subject, corpus, load, meter)
        holds = read_holds(directory / "live.log")
    holds = [hold for hold in holds if any(start_s <= hold.at_s <= stop_s for start_s, stop_s in outcome.windows)]
    return outcome, meter.ratios(outcome.writes), holds


def choose_width(peer: Peer, corpus: Corpus, name: str) -> int:
    """Return the smallest width at which a kind of search has enough recall."""
    calls = draw_calls(corpus, name, TUNING_CALLS, "tune")
    for width in WIDTHS:
        peer.set_width(width)
        if (measure_recall(corpus, calls, [peer.run(call) for call in calls]) or 0) >= RECALL_MIN:
            break
    return width


@contextmanager
def serve_subject(kind: type[Peer], corpus: Corpus) -> Iterator[Subject]:
    """Run a peer that holds the chunks, and searches each kind as widely as its recall needs."""
    kind.system.setup()
    with serve_peer(kind) as (peer, port, _):
        peer.fill_chunks(corpus)
        widths = {name: choose_width(peer, corpus, name) for name in DENSE_SEARCHES}
        writer = partial(PostgresPeer, None) if kind is PostgresPeer else MilvusWriter
        connect = partial(writer, port)
        yield Subject(peer.run, peer.count_chunks, connect, DENSE_SEARCHES, lambda name: peer.set_width(widths[name]))


def find_lost(outcomes: Mapping[str, Outcome]) -> list[str]:
    """Return the figures of searches in which Elanus is not ahead of a peer, or lacks the recall."""
    ours, lost = outcomes[ELANUS], []
    for name in DENSE_SEARCHES:
        if fmean(ours.recalls[name]) < RECALL_MIN:
            lost.append(f"{name}: recall")
        for label, theirs in outcomes.items():
            figures = zip(
                ("median", "p99"), ours.latencies_ms(name) or (), theirs.latencies_ms(name) or (), strict=False
            )
            lost += [
                f"{name}: {title} against {label}"
                for title, own, other in figures
                if label not in (ELANUS, OWN_CLIENT) and own >= other
            ]
    return lost


def report(outcomes: Mapping[str, Outcome], ratios: Mapping[str, float], holds: Sequence[Hold], title: str) -> bool:
    """Print the tables, and return whether all goals are met."""
    print_table([f"{title}: median and p99, ms (recall)", *outcomes])
    for name in (*SEARCHES, REINGEST, UPSERT):
        print_row(name, *(outcome.describe(name) for outcome in outcomes.values()))
    print_row("searches answered", *(f"{len(outcome.searches):,}" for outcome in outcomes.values()))
    print_row("writes acknowledged", *(f"{len(outcome.writes):,}" for outcome in outcomes.values()))
    print_row("wrong answers in the checks", *(len(outcome.faults) for outcome in outcomes.values()))
    figures = [
        (f"{name}: median CPU time, over that at rest", ratios[name], CPU_RATIO_GOAL)
        for name in SEARCHES
        if name in ratios
    ]
    figures.append(
        ("The longest hold of the event loop, CPU ms", max((one.cpu_ms for one in holds), default=0), HOLD_MS_GOAL)
    )
    print_table(["Elanus", "Measured", "Goal"], [(name, f"{value:.2f}", goal) for name, value, goal in figures])
    print_row(
        "… with its waits for the GIL and for a core, ms", f"{max((one.wall_ms for one in holds), default=0):.2f}", ""
    )
    lost = find_lost(outcomes)
    if lost:
        print(f"\nElanus is not ahead in: {'; '.join(lost)}")
    return not lost and all(value <= goal for _, value, goal in figures)


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=100_000, help="a multiple of 500")
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--seconds", type=float, default=600, help="of load, for each server")
    parser.add_argument("--window", type=float, default=60, help="seconds between the checks")
    parser.add_argument("--searches-per-s", type=float, default=20)
    parser.add_argument("--writes-per-s", type=float, default=6, help="four of five replace a document of 20 chunks")
    parser.add_argument("--peers", nargs="*", choices=PEERS, default=list(PEERS))
    parser.add_argument("--commit", help="run the server of this commit instead of the working tree's")
    parser.add_argument("--own-client", action=argparse.BooleanOptionalAction, default=True, help="elanus.connect too")
    options = parser.parse_args()
    if options.rows <= 0 or options.rows % 500:
        parser.error("--rows must be a positive multiple of 500")
    threadpool_limits(1)  # Idle BLAS threads would spin at the servers' expense.
    compile_kernel()
    corpus = Corpus(options.data, options.rows)
    load = Load(options.seconds, min(options.window, options.seconds), options.searches_per_s, options.writes_per_s)
    source = unpack_source(options.commit) if options.commit else None
    outcome, ratios, holds = measure_elanus(corpus, load, MilvusClient, source)
    outcomes = {ELANUS: outcome}
    if options.own_client:
        outcomes[OWN_CLIENT] = measure_elanus(corpus, load, elanus.connect, source)[0]
    if faults := [fault for outcome in outcomes.values() for fault in outcome.faults]:
        raise SystemExit(f"bench: Elanus's answers differ from the model: {'; '.join(faults)}")
    for kind in map(PEERS.__getitem__, options.peers):
        with serve_subject(kind, corpus) as subject:
            outcomes[describe_peer(kind)] = run_load(subject, corpus, load)
    return 0 if report(outcomes, ratios, holds, f"{options.rows:,} chunks for {load.seconds:g} s") else GOAL_MISSED


if __name__ == "__main__":
    sys.exit(main())
