"""The latency of each call through each server's usual client: Elanus, Milvus and pgvector, in turns."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import geometric_mean, median
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from bench.compare.page import NAMES
from bench.documents.calls import Call, draw_calls, measure_recall
from bench.documents.corpus import Corpus
from bench.documents.milvus_peer import MilvusPeer
from bench.documents.postgres_peer import PostgresPeer
from bench.documents.server import serve
from bench.support.results import RUN_TO_RUN_FACTOR, print_row, print_table
from bench.support.server_process import prefetch_files
from bench.systems.client import first_answer

CALLS: Final = 20
CALLS_PER_TURN: Final = 5
"""The servers take turns, because a machine's speed drifts within minutes."""
RECALL_MIN: Final = 0.95
WIDTHS: Final = (32, 64, 128, 256, 512, 1000)
"""A peer tries these in order, until its recall is enough. The last is pgvector's limit."""
START_S_MAX: Final = 180
PEERS: Final = (MilvusPeer, PostgresPeer)
ELANUS: Final = "Elanus"

Peer = MilvusPeer | PostgresPeer
Run = Callable[[Call], Iterable[str]]


class Latency(NamedTuple):
    """A workload's median wall time, and its recall if it is a dense top-k search."""

    wall_ms: float
    recall: float | None

    def __str__(self) -> str:
        return f"{self.wall_ms:.2f}" + ("" if self.recall is None else f" ({self.recall:.2f})")


def tune_width(peer: Peer, corpus: Corpus, calls: Sequence[Call]) -> None:
    """Set the smallest width at which the calls have enough recall."""
    for width in WIDTHS:
        peer.set_width(width)
        recall = measure_recall(corpus, calls, [peer.run(call) for call in calls])
        if recall is None or recall >= RECALL_MIN:
            return


def measure_workload(elanus: Run, peers: Mapping[str, Peer], corpus: Corpus, name: str) -> dict[str, Latency]:
    """Measure a workload on each server that can express it, after as many other calls of its kind."""
    calls, warm_calls = draw_calls(corpus, name, CALLS), draw_calls(corpus, name, CALLS, "tune")
    runs = {ELANUS: elanus}
    for call in warm_calls:
        elanus(call)
    for label, peer in peers.items():
        if peer.can_express(calls[0]):
            tune_width(peer, corpus, warm_calls)
            runs[label] = peer.run
    times_ms: dict[str, list[float]] = {label: [] for label in runs}
    answers: dict[str, list[Iterable[str]]] = {label: [] for label in runs}
    for first in range(0, CALLS, CALLS_PER_TURN):
        for label, run in runs.items():
            for call in calls[first : first + CALLS_PER_TURN]:
                start_s = time.perf_counter()
                answers[label].append(run(call))
                times_ms[label].append(1000 * (time.perf_counter() - start_s))
    return {label: Latency(median(times_ms[label]), measure_recall(corpus, calls, answers[label])) for label in runs}


class RunningPeer(NamedTuple):
    peer: Peer
    port: int
    directory: Path


@contextmanager
def serve_peer(kind: type[Peer]) -> Iterator[RunningPeer]:
    """Run an empty peer."""
    with TemporaryDirectory(prefix="elanus-documents-") as directory:
        launch = kind.system.launch(Path(directory))
        with launch.start() as process:
            first_answer(kind.system.client(launch.port), START_S_MAX)
            with closing(kind(process, launch.port)) as peer:
                yield RunningPeer(peer, launch.port, Path(directory))


def measure_servers(corpus: Corpus, names: Sequence[str]) -> dict[str, dict[str, Latency]]:
    """Return the latencies by workload and server."""
    with ExitStack() as stack:
        store = Path(stack.enter_context(TemporaryDirectory(prefix="elanus-documents-")), "store")
        peers, directories = {}, [store]
        for kind in PEERS:
            peer, _, directory = stack.enter_context(serve_peer(kind))
            peer.fill(corpus)
            peers[describe_peer(kind)] = peer
            directories.append(directory)
        server = stack.enter_context(serve(store))
        server.fill_chunks(corpus)
        server.fill_other_vectors(corpus)
        for name in names:  # This loads the kernels.
            server.run(*draw_calls(corpus, name, 1, "warm"))
        server.wait_until_idle()
        for directory in directories:
            prefetch_files(directory)
        return {name: measure_workload(server.run, peers, corpus, name) for name in names}


def describe_peer(kind: type[Peer]) -> str:
    return f"{NAMES[kind.system.name]} {kind.system.version()}"


def compare_servers(corpus: Corpus, names: Sequence[str]) -> bool:
    """Print the latencies, and return whether Elanus is ahead in every call."""
    for kind in PEERS:
        kind.system.setup()
    labels = [describe_peer(kind) for kind in PEERS]
    workloads = measure_servers(corpus, names)
    print_table([f"{corpus.row_count:,} chunks: ms (recall)", ELANUS, *labels])
    for name, latencies in workloads.items():
        print_row(name, latencies[ELANUS], *(latencies.get(label, "") for label in labels))
    print_table(["Elanus against", "Ahead in", "Level in", "Behind in", "Time ratio, geometric mean", "Worst"])
    is_ahead = True
    for label in labels:
        if ratios := [row[ELANUS].wall_ms / row[label].wall_ms for row in workloads.values() if label in row]:
            ahead_count = sum(ratio < 1 / RUN_TO_RUN_FACTOR for ratio in ratios)
            behind_count = sum(ratio > RUN_TO_RUN_FACTOR for ratio in ratios)
            level_count = len(ratios) - ahead_count - behind_count
            mean = geometric_mean(ratios)
            print_row(label, ahead_count, level_count, behind_count, f"{mean:.2f}", f"{max(ratios):.2f}")
            is_ahead &= ahead_count == len(ratios)
    return is_ahead
