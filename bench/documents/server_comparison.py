"""The latency of each call through each server's usual client: Elanus, Milvus and pgvector, one after the other."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from pathlib import Path
from statistics import fmean, geometric_mean, median
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from bench.compare.page import NAMES
from bench.documents.calls import Call, draw_calls, search_exactly
from bench.documents.corpus import Corpus
from bench.documents.milvus_peer import MilvusPeer
from bench.documents.postgres_peer import PostgresPeer
from bench.documents.server import serve
from bench.support.results import print_row, print_table
from bench.systems.client import first_answer

CALLS: Final = 20
RECALL_MIN: Final = 0.95
WIDTHS: Final = (32, 64, 128, 256, 512, 1000)
"""A peer tries these in order, until its recall is enough. The last is pgvector's limit."""
START_S_MAX: Final = 180
PEERS: Final = (MilvusPeer, PostgresPeer)


class Latency(NamedTuple):
    """A workload's median wall time, and its recall if it is a dense top-k search."""

    wall_ms: float
    recall: float | None

    def __str__(self) -> str:
        return f"{self.wall_ms:.2f}" + ("" if self.recall is None else f" ({self.recall:.2f})")


def measure_latency(run: Callable[[Call], Iterable[str]], corpus: Corpus, name: str) -> Latency:
    """Measure a workload after as many other calls of its kind."""
    calls, times_ms, answers = draw_calls(corpus, name, 2 * CALLS), [], []
    for call in calls:
        start_s = time.perf_counter()
        answers.append(run(call))
        times_ms.append(1000 * (time.perf_counter() - start_s))
    pairs = zip((search_exactly(corpus, call) for call in calls[CALLS:]), answers[CALLS:], strict=True)
    recalls = [len(exact.intersection(keys)) / len(exact) for exact, keys in pairs if exact]
    return Latency(median(times_ms[CALLS:]), fmean(recalls) if recalls else None)


def measure_elanus(corpus: Corpus, names: Sequence[str]) -> dict[str, Latency]:
    with TemporaryDirectory(prefix="elanus-documents-") as directory, serve(Path(directory, "store")) as server:
        server.fill_chunks(corpus)
        server.fill_other_vectors(corpus)
        for name in names:  # This loads the kernels.
            server.run(*draw_calls(corpus, name, 1, "warm"))
        server.wait_until_idle()
        return {name: measure_latency(server.run, corpus, name) for name in names}


def measure_peer(kind: type[MilvusPeer | PostgresPeer], corpus: Corpus, names: Sequence[str]) -> dict[str, Latency]:
    """Measure the workloads that the peer can express."""
    latencies = {}
    with TemporaryDirectory(prefix="elanus-documents-") as directory:
        launch = kind.system.launch(Path(directory))
        with launch.start() as process:
            first_answer(kind.system.client(launch.port), START_S_MAX)
            with closing(kind(process, launch.port)) as peer:
                peer.fill(corpus)
                for name in (name for name in names if peer.can_express(*draw_calls(corpus, name, 1))):
                    for width in WIDTHS:
                        peer.set_width(width)
                        latency = latencies[name] = measure_latency(peer.run, corpus, name)
                        if latency.recall is None or latency.recall >= RECALL_MIN:
                            break
    return latencies


def compare_servers(corpus: Corpus, names: Sequence[str]) -> bool:
    """Print the latencies, and return whether Elanus is ahead in every call."""
    for kind in PEERS:
        kind.system.setup()
    ours = measure_elanus(corpus, names)
    peers = {f"{NAMES[kind.system.name]} {kind.system.version()}": measure_peer(kind, corpus, names) for kind in PEERS}
    print_table([f"{corpus.row_count:,} chunks: ms (recall)", "Elanus", *peers])
    for name in names:
        print_row(name, ours[name], *(latencies.get(name, "") for latencies in peers.values()))
    print_table(["Elanus against", "Calls", "Ahead in", "Time ratio, geometric mean", "Worst"])
    is_ahead = True
    for label, latencies in peers.items():
        if ratios := [ours[name].wall_ms / latency.wall_ms for name, latency in latencies.items()]:
            ahead_count = sum(ratio < 1 for ratio in ratios)
            print_row(label, len(ratios), ahead_count, f"{geometric_mean(ratios):.2f}", f"{max(ratios):.2f}")
            is_ahead &= ahead_count == len(ratios)
    return is_ahead
