"""Measures each system from its start until it is searchable, and measures bare faiss.

The order is: starts on empty directories, idle memory, inserts, time until ready, 1,000 untimed queries, loaded memory,
and the choice of ef. That choice uses the queries that `rounds` times afterwards. Each query is then timed once, plain
or filtered, and the filtered ones once more with output fields.
"""

from __future__ import annotations

import shutil
import statistics
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np

from bench.compare.rounds import Contender
from bench.support.client_process import ClientProcess
from bench.support.server_process import Launch, Server, disk_mib, own_pss_mib
from bench.support.workload import Dataset, Floats, Ints
from bench.systems import client
from bench.systems.bare_faiss import BareIndex, Kernel
from bench.systems.servers import System

RECALL_MIN = 0.95
EF_LADDER = (10, 12, 14, 16, 18, 20, 22, 24, 26, 28, 32, 36, 40, 44, 48, 56, 64, 72, 80, 96, 112, 128, 160, 192, 256)
EF_WARM = 64
SCREEN_QUERIES = 500
SCREEN_SLACK = 0.03
WARM_QUERIES = 1000
START_S_MAX = 120.0
SAMPLE_S = 0.25
REST_S = 3.0


@dataclass(frozen=True)
class Plan:
    """The size of a run: the number of `starts` per system, and the duration of each round's throughput tests."""

    work: Path
    queries_file: Path
    starts: int = 3
    spans_s: tuple[float, ...] = (1.0,) * 8


class Measures(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of one system; None where a measure does not apply. Units are in the names."""

    name: str
    version: str
    start_s: float | None = None
    rest_mib: float | None = None
    rows_per_s: float | None = None
    insert_cpu_ms_per_1000: float | None = None
    ready_s: float | None = None
    filled_s: float | None = None
    """Seconds from the first insert until indexed and loaded, since some systems index during inserts."""
    indexing_mib: float | None = None
    loaded_mib: float | None = None
    anonymous_mib: float | None = None
    disk_mib: float | None = None
    ef: int | None = None
    recall: float | None = None
    timed: int | None = None
    p50_ms: float | None = None
    p99_ms: float | None = None
    cpu_ms: float | None = None
    filtered_ef: int | None = None
    filtered_p50_ms: float | None = None
    filtered_recall: float | None = None
    fields_p50_ms: float | None = None
    rate_1: float | None = None
    rate_2: float | None = None
    rate_8: float | None = None
    batch_rate: float | None = None
    batch_cpu_ms: float | None = None
    kernel_cpu_ms: float | None = None
    batch_cpu_to_kernel: float | None = None
    fault: str | None = None


class RecallOutOfReach(RuntimeError):
    """No ef of the ladder reached the required recall."""


Figures = dict[str, float]


@dataclass(frozen=True)
class Ready:
    """A searchable server, its figures so far, and its recall at the chosen ef (0 if it has no real results)."""

    contender: Contender
    figures: Figures
    recall: float


def milliseconds(timed: client.Timed, percentile: float) -> float:
    """Return a latency percentile in milliseconds."""
    return float(np.percentile(timed.seconds, percentile)) * 1000


@contextmanager
def _started(system: System, plan: Plan, asker: ClientProcess) -> Iterator[tuple[Server, Launch, float]]:
    """Start the system on a new directory. Yield the server, its launch and the seconds until it responded."""
    directory = plan.work / system.name
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    launch = system.launch(directory)
    asker.begin(client.first_answer, system.client(launch.port), START_S_MAX)
    with launch.start() as server:
        answered_at_s = asker.result(server)
        yield server, launch, answered_at_s - server.started_at_s
    shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def ready(system: System, data: Dataset, plan: Plan, recall_min: float) -> Iterator[Ready]:
    """Yield the system with all rows indexed and loaded, and an ef that reaches `recall_min`."""
    system.setup()
    starts = []
    with ClientProcess() as asker:
        for _ in range(plan.starts - 1):
            with _started(system, plan, asker) as (_, _, start_s):
                starts.append(start_s)
        with _started(system, plan, asker) as (server, launch, start_s):
            starts.append(start_s)
            one = Contender(system.name, server, system.client(launch.port), asker, EF_WARM, EF_WARM)
            figures: Figures = {"start_s": statistics.median(starts)}
            figures |= _fill(one, data)
            recall = 0.0
            if system.answers:
                figures |= _become_ready(one, data) | {"disk_mib": disk_mib(launch.cwd)}
                figures["filled_s"] = len(data.vectors) / figures["rows_per_s"] + figures["ready_s"]
                one.ef, recall = choose_ef(one, data, recall_min)
                one.filtered_ef = choose_filtered_ef(one, data)
            yield Ready(one, figures, recall)


def _fill(one: Contender, data: Dataset) -> Figures:
    server, run = one.server, one.asker.run
    time.sleep(REST_S)
    rest_mib = server.pss_mib()
    run(server, client.create, one.client, data.vectors.shape[1])
    before_s = server.cpu_s()
    spent_s = run(server, client.insert, one.client, data)
    rows = len(data.vectors)
    return {
        "rest_mib": rest_mib,
        "rows_per_s": rows / spent_s,
        "insert_cpu_ms_per_1000": (server.cpu_s() - before_s) * 1e6 / rows,
    }


@contextmanager
def _sampled_memory(server: Server) -> Iterator[list[float]]:
    """Yield a list that receives the server's PSS in MiB, a few times a second, until the block ends."""
    samples, ended = [server.pss_mib()], threading.Event()

    def sample() -> None:
        while not ended.wait(SAMPLE_S):
            samples.append(server.pss_mib())

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        ended.set()
        thread.join()


def _become_ready(one: Contender, data: Dataset) -> Figures:
    server, run = one.server, one.asker.run
    with _sampled_memory(server) as samples:
        ready_s = run(server, client.make_ready, one.client)
    counted = run(server, client.count, one.client)
    if counted != len(data.vectors):
        raise RuntimeError(f"{counted} rows counted after {len(data.vectors)} were inserted")
    run(server, client.search_singly, one.ask(), data.queries[-WARM_QUERIES:])
    loaded_mib = server.pss_mib(run(server, client.shared_mib, one.client))
    anonymous_mib = server.anonymous_pss_mib()
    return {"ready_s": ready_s, "indexing_mib": max(samples), "loaded_mib": loaded_mib, "anonymous_mib": anonymous_mib}


def _answers(one: Contender, ask: client.Ask, queries: Floats) -> Ints:
    return one.asker.run(one.server, client.search_singly, ask, queries).answers


def choose_ef(one: Contender, data: Dataset, recall_min: float) -> tuple[int, float]:
    """Return the smallest ef of the ladder that reaches `recall_min` on the timed queries, and its recall.

    A subset of the queries first rules out values that are far too small.
    """
    queries = data.queries[data.timed]
    for ef in EF_LADDER:
        call = client.Ask(one.client, ef)
        if data.recall(_answers(one, call, queries[:SCREEN_QUERIES])) >= recall_min - SCREEN_SLACK:
            reached = data.recall(_answers(one, call, queries))
            if reached >= recall_min:
                return ef, reached
    raise RecallOutOfReach(f"recall {recall_min} not reached with ef {EF_LADDER[-1]}")


def choose_filtered_ef(one: Contender, data: Dataset) -> int:
    """Return the smallest ef, from the chosen one up, that reaches `RECALL_MIN` with the filter; else the largest."""
    queries = data.queries[data.filtered]
    for ef in EF_LADDER[EF_LADDER.index(one.ef) :]:
        found = _answers(one, client.Ask(one.client, ef, data.size_bound), queries)
        if data.filtered_recall(found, data.filtered.start) >= RECALL_MIN:
            return ef
    return EF_LADDER[-1]


def measure_faiss(data: Dataset, plan: Plan) -> tuple[Measures, Kernel]:
    """Measure bare faiss in its own process."""
    with ClientProcess() as process:
        return process.run(None, _faiss, data, plan)


def _faiss(data: Dataset, plan: Plan) -> tuple[Measures, Kernel]:
    index = BareIndex(data)
    kernel = index.ladder(EF_LADDER)
    enough = [ef for ef, recall in kernel.recall.items() if recall >= RECALL_MIN]
    if not enough:
        raise RecallOutOfReach(f"recall {RECALL_MIN} not reached with ef {EF_LADDER[-1]}")
    ef = enough[0]
    span_s = sum(plan.spans_s) / 2
    timed = index.search_singly(data.queries[data.timed], ef)
    loaded_mib = own_pss_mib()
    filtered = index.search_singly(data.queries[data.filtered], ef, data.mask)
    rates = {f"rate_{clients}": index.rate(ef, clients, span_s) for clients in client.GROUPS}
    figures = {
        "ready_s": index.build_s,
        "loaded_mib": loaded_mib,
        "ef": ef,
        "recall": data.recall(timed.answers),
        "timed": len(timed.seconds),
        "p50_ms": milliseconds(timed, 50),
        "p99_ms": milliseconds(timed, 99),
        "filtered_p50_ms": milliseconds(filtered, 50),
        "filtered_recall": data.filtered_recall(filtered.answers, data.filtered.start),
        **rates,
        "batch_rate": index.batch_rate(data.queries, ef, span_s),
        "batch_cpu_ms": kernel.cpu_ms[ef],
        "kernel_cpu_ms": kernel.cpu_ms[ef],
        "batch_cpu_to_kernel": 1.0,
    }
    return msgspec.convert({"name": "faiss", "version": index.version, **figures}, Measures), kernel
