"""The server's CPU time for the reads of RAG applications, against qdrant-edge, tantivy and DuckDB.

  python -m bench.parts.documents [--rows 105000] [--data FILE] [--only REGEX] [--keep DIR]
                                  [--servers | --baseline-rows N | --before COMMIT]

Rows have UUID keys, 768 dimensions, 1.6 KB of text with BM25, and JSON. Elanus has default settings and no scalar index
of the user's. The peers have their indexes, and search as widely as a recall of 0.95 needs. Each call has new values.
"""

from __future__ import annotations

import argparse
import json
import math
import re
import shutil
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from statistics import geometric_mean, median
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from threadpoolctl import threadpool_limits

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.documents.calls import FULL_TEXT_READS, VECTOR_STORE_READS, WORKLOADS, Call, draw_calls, measure_recall
from bench.documents.commit_comparison import compare_with_commit
from bench.documents.corpus import DOCUMENT_CHUNKS, Corpus
from bench.documents.peers import DuckDb, Peer, Qdrant, Tantivy
from bench.documents.server import CHUNKS, Elanus, serve, watch_graph_files
from bench.documents.server_comparison import compare_servers
from bench.support.results import GOAL_MISSED, print_row, print_table
from bench.support.server_process import MIB, disk_mib, prefetch_files

CALLS: Final = 50
RECALL_MIN: Final = 0.95
SMALL_ROWS: Final = 5000
GROWING_ROWS: Final = 4000
COLLECTION_WAIT_S: Final = 35
"""Until the files that merges have replaced are deleted."""
MEM0: Final = "JSON user ==, * (mem0)"
LIKE: Final = "query text like %words%"
SPARSE: Final = "learned sparse, 40 terms"
FIXED_MATCHES: Final = (
    "JSON document in 10 (Dify)",
    "dynamic source == (LangChain)",
    "document in 100",
    "id in 10",
    "id in 500",
    "query iterator of a document",
    "get 20, *",
    "query JSON chunk == (Dify)",
)
"""The calls that match as many rows in a collection of any size."""
PEERS: Final = (Qdrant, Tantivy, DuckDb)
RATIO_GOALS: Final = {
    "tenant ==": 1.3,
    MEM0: 1.5,
    "groups any of 30": 1.5,
    "top 100": 0.7,
    "BM25, 4 words": 0.8,
    "BM25, 25 words, tenant": 0.8,
    "count text_match, 2 words": 0.8,
    "count phrase_match, 2 words": 0.8,
    LIKE: 1.0,
    "count by tenant, 50 %": 1.5,
}


class Cost(NamedTuple):
    """A workload's CPU time for each call, and its recall if it is a dense top-k search."""

    cpu_ms: float
    recall: float | None

    @property
    def has_recall(self) -> bool:
        return self.recall is None or self.recall >= RECALL_MIN

    def __str__(self) -> str:
        return f"{self.cpu_ms:.2f}" + ("" if self.recall is None else f" ({self.recall:.2f})")


class Figure(NamedTuple):
    """A measured value, which should not exceed its goal."""

    name: str
    value: float
    goal: float
    is_call_ratio: bool = False
    """A call's ratio to its peer stands in the table of the calls, so the last table leaves it out."""


def measure_warm(system: Elanus | Peer, corpus: Corpus, name: str) -> Cost:
    """Measure a workload's mean cost, after as many other calls of its kind.

    The calls follow each other at once. After a pause, a small call of a library costs several times as much.
    """
    calls = draw_calls(corpus, name, 2 * CALLS)
    measured_calls, warm_up_calls = calls[:CALLS], calls[CALLS:]
    for call in warm_up_calls:
        system.run(call)
    before_ms = system.read_cpu_ms()
    answers = [system.run(call) for call in measured_calls]
    total_ms = system.read_cpu_ms() - before_ms
    return Cost(total_ms / CALLS, measure_recall(corpus, measured_calls, answers))


def measure_each_ms(server: Elanus, calls: Sequence[Call], prepare: Callable[[], object] = tuple) -> float:
    """Return the median CPU time of single calls, each made after `prepare`, which does not count."""
    costs_ms = []
    for call in calls:
        prepare()
        before_ms = server.read_cpu_ms()
        server.run(call)
        costs_ms.append(server.read_cpu_ms() - before_ms)
    return median(costs_ms)


def warm_up(server: Elanus, corpus: Corpus, *other_names: str) -> None:
    """Touch most pages, and have the kernels loaded, as an hour of traffic would."""
    for name in ("top 1000", *FULL_TEXT_READS, *other_names):
        for call in draw_calls(corpus, name, 15, "warm"):
            server.run(call)
    server.wait_until_idle()


def compare_with_peers(
    server: Elanus, store: Path, corpus: Corpus, selection: str
) -> tuple[dict[str, Cost], list[Figure]]:
    """Print each selected call's cost beside its peer's, and return Elanus's costs and the figures.

    The peer runs a workload right after Elanus, because a machine's speed drifts within minutes.
    """
    costs, ratios = {}, {}
    print_table(["Call", "Elanus, ms (recall)", "Peer", "Peer, ms (recall)", "Ratio", "Goal"])
    for kind in PEERS:
        names = [name for name in kind.workloads if re.search(selection, name)]
        if not names:
            continue
        with TemporaryDirectory() as directory, closing(kind()) as peer:
            peer.fill(corpus, Path(directory))
            prefetch_files(store)
            warm_up(server, corpus, SPARSE)  # Only this kernel imports numba.
            for name in names:
                costs[name] = measure_warm(server, corpus, name)
                for width in peer.widths:
                    peer.width = width
                    if (cost := measure_warm(peer, corpus, name)).has_recall:
                        break
                ratios[name] = costs[name].cpu_ms / cost.cpu_ms
                print_row(name, costs[name], peer.module, cost, f"{ratios[name]:.1f}", RATIO_GOALS.get(name, ""))
    figures = [
        Figure(name, ratios[name], goal, is_call_ratio=True) for name, goal in RATIO_GOALS.items() if name in ratios
    ]
    if to_qdrant := [ratio for name, ratio in ratios.items() if name in VECTOR_STORE_READS]:
        figures.append(Figure("Over qdrant-edge, geometric mean", geometric_mean(to_qdrant), 0.9))
        figures.append(Figure("Over qdrant-edge, worst", max(to_qdrant), 2))
    figures.append(Figure("Calls with too low a recall", sum(not cost.has_recall for cost in costs.values()), 0))
    return costs, figures


def measure_stall_ms(server: Elanus, corpus: Corpus) -> float:
    """Return the longest wall time of mem0's search while two clients scan the texts."""
    waits_s = []
    searches = draw_calls(corpus, MEM0, 1000, "stall")
    with ThreadPoolExecutor(2) as clients:
        scans = [clients.submit(server.run, call) for call in draw_calls(corpus, LIKE, 2 * CALLS, "stall")]
        for call in searches:
            start_s = time.perf_counter()
            server.run(call)
            waits_s.append(time.perf_counter() - start_s)
            if scans[-1].done():
                break
            time.sleep(0.01)
        for scan in scans:
            scan.result()
    return 1000 * max(waits_s)


def measure_conditions(store: Path, corpus: Corpus, costs: dict[str, Cost]) -> list[Figure]:
    """Measure with little memory, after a restart, beside heavy calls and between inserts."""
    with serve(store, f"{max(400, round(corpus.size_bytes / MIB))}M") as server:
        warm_up(server, corpus)
        tight = measure_warm(server, corpus, "top 100")
    with serve(store) as server:
        first_ms = measure_each_ms(server, draw_calls(corpus, MEM0, 1))
        warm_up(server, corpus)
        warm_ms = measure_each_ms(server, draw_calls(corpus, MEM0, CALLS, "quiet"))
        stall_ms = measure_stall_ms(server, corpus)
    with serve(store) as server:  # Without the filters that the last one has cached.
        warm_up(server, corpus)
        stop = corpus.row_count + GROWING_ROWS
        server.client.insert(CHUNKS, corpus.build_rows(corpus.row_count, stop))
        documents = (list(corpus.build_document(stop // DOCUMENT_CHUNKS + number)) for number in range(CALLS))
        calls = draw_calls(corpus, MEM0, CALLS)
        growing_ms = measure_each_ms(server, calls, lambda: server.client.insert(CHUNKS, next(documents)))
    return [
        Figure(
            "Top 100 on a budget of the data's size, over an ample one", tight.cpu_ms / costs["top 100"].cpu_ms, 1.3
        ),
        Figure("mem0's first search after a restart, over a warm one", first_ms / warm_ms, 5),
        Figure("mem0's search after an insert, over a warm one", growing_ms / warm_ms, 1.5),
        Figure("Its longest wall time beside two LIKE scans, ms", stall_ms, 50),
    ]


def measure_partitions(directory: Path, corpus: Corpus) -> Figure:
    """Compare a search of many small partitions with one of the same rows in a single partition."""
    costs_ms = []
    for partition_count in (64, 0):
        with serve(directory / f"partitions-{partition_count}") as server:
            server.fill_chunks(corpus, partition_count)
            warm_up(server, corpus)
            costs_ms.append(measure_warm(server, corpus, "top 10").cpu_ms)
    return Figure("A search of 64 small partitions, over one partition", costs_ms[0] / costs_ms[1], 2)


def measure_flushes(store: Path, corpus: Corpus) -> Figure:
    """Compare mem0's search in an application that flushes after every document with one that has stopped writing."""
    with serve(store) as server:
        documents = count(corpus.document_count)

        def write() -> None:
            server.client.insert(CHUNKS, list(corpus.build_document(next(documents))))
            server.client.flush(CHUNKS)

        warm_up(server, corpus)
        quiet_ms = measure_each_ms(server, draw_calls(corpus, MEM0, CALLS, "quiet"))
        flushing_ms = measure_each_ms(server, draw_calls(corpus, MEM0, CALLS, "flush"), write)
    return Figure("mem0's search after a flush, over a warm one", flushing_ms / quiet_ms, 2)


def fill_store(
    directory: Path, corpus: Corpus, rows_per_s: float, *, with_other_vectors: bool
) -> tuple[Path, list[Figure]]:
    """Return a store of the corpus and the figures of its ingestion. Reuse what an earlier run has completed."""
    store = directory / f"store-{corpus.row_count}"
    record = store.with_suffix(".json")
    if not record.exists():
        if store.exists():
            raise SystemExit(f"{store} is incomplete: remove it")
        with serve(store, size_memory(corpus)) as server, watch_graph_files(store) as graphs:
            server.fill_chunks(corpus, rows_per_s=rows_per_s)
            time.sleep(COLLECTION_WAIT_S)
            server.wait_until_idle()
        linked_rows = sum(trailer.row_count - trailer.reused_rows for trailer in graphs.values())
        figures = [
            Figure("Bytes on disk per byte of data", disk_mib(store / "objects") * MIB / corpus.size_bytes, 1.6),
            Figure(
                f"Times that a row is indexed, at up to {rows_per_s:g} rows/s",
                linked_rows / corpus.row_count,
                2,
            ),
        ]
        record.write_text(json.dumps(figures))
    if with_other_vectors:
        with serve(store, size_memory(corpus)) as server:
            if not server.client.has_collection("colbert"):
                server.fill_other_vectors(corpus)
    return store, [Figure(*figure) for figure in json.loads(record.read_text())]


def size_memory(corpus: Corpus) -> str:
    """Return a memory limit that is ample for the corpus."""
    return f"{max(4096, round(2 * corpus.size_bytes / MIB))}M"


def measure_growth(directory: Path, baseline: Corpus, corpus: Corpus) -> list[Figure]:
    """Compare the calls that have a fixed number of matches in collections of two sizes."""
    small_store, _ = fill_store(directory, baseline, math.inf, with_other_vectors=False)
    large_store, _ = fill_store(directory, corpus, math.inf, with_other_vectors=False)
    figures = []
    with serve(small_store, size_memory(baseline)) as small, serve(large_store, size_memory(corpus)) as large:
        warm_up(small, baseline)
        warm_up(large, corpus)
        for name in FIXED_MATCHES:
            ratio = measure_warm(large, corpus, name).cpu_ms / measure_warm(small, baseline, name).cpu_ms
            figures.append(Figure(f"{name}, over {baseline.row_count:,} chunks", ratio, 2))
    return figures


def measure_calls(directory: Path, corpus: Corpus, options: argparse.Namespace) -> list[Figure]:
    """Measure the chosen calls beside the peers and, if all are chosen, under the other conditions."""
    store, figures = fill_store(directory, corpus, options.rows_per_s, with_other_vectors=True)
    with serve(store) as server:
        costs, peer_figures = compare_with_peers(server, store, corpus, options.only)
        memory_bytes = server.process.own_memory_mib() * MIB
    figures.append(Figure("Anonymous memory per byte of data", memory_bytes / corpus.size_bytes, 0.4))
    figures += peer_figures
    if not options.only:
        with TemporaryDirectory(dir=directory) as scratch:  # The conditions include inserts.
            figures += measure_conditions(shutil.copytree(store, Path(scratch, "store")), corpus, costs)
            small = Corpus(options.data, SMALL_ROWS)
            figures.append(measure_partitions(Path(scratch), small))
            figures.append(measure_flushes(Path(scratch, "partitions-0"), small))
    return figures


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=105_000, help=f"a multiple of {SMALL_ROWS}")
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--only", default="", help="measure just the calls whose names match this expression")
    parser.add_argument("--servers", action="store_true", help="compare latencies with Milvus and pgvector instead")
    parser.add_argument("--keep", type=Path, help="keep Elanus's stores in this directory, and reuse those in it")
    parser.add_argument("--rows-per-s", type=float, default=500, help="the pace of the ingestion; inf for no pauses")
    parser.add_argument("--baseline-rows", type=int, default=0, help="compare with a collection of this size instead")
    parser.add_argument("--before", metavar="COMMIT", help="compare with Elanus at this commit instead")
    options = parser.parse_args()
    if options.rows <= 0 or options.rows % SMALL_ROWS or options.baseline_rows % SMALL_ROWS:
        parser.error(f"--rows and --baseline-rows must be positive multiples of {SMALL_ROWS}")
    needs_libraries = not (options.servers or options.baseline_rows or options.before)
    if needs_libraries and not all(find_spec(peer.module) for peer in PEERS):
        parser.error("install the peers: sh tools/install.sh .venv/bin/python 'qdrant-edge-py==0.9.*' tantivy duckdb")
    threadpool_limits(1)  # Idle BLAS threads would spin at the peers' expense.
    corpus = Corpus(options.data, options.rows)
    names = [name for name in WORKLOADS if re.search(options.only, name)]
    if options.servers:
        return 0 if compare_servers(corpus, names) else GOAL_MISSED
    with TemporaryDirectory(prefix="elanus-documents-") as temporary:
        directory = Path(options.keep or temporary).resolve()
        directory.mkdir(parents=True, exist_ok=True)
        if options.before:
            compare_with_commit(directory, corpus, names, options.before)
            return 0
        if options.baseline_rows:
            figures = measure_growth(directory, Corpus(options.data, options.baseline_rows), corpus)
        else:
            figures = measure_calls(directory, corpus, options)
    print_table(
        [f"{options.rows:,} chunks", "Measured", "Goal"],
        [(figure.name, f"{figure.value:.2f}", figure.goal) for figure in figures if not figure.is_call_ratio],
    )
    return GOAL_MISSED if any(figure.value > figure.goal for figure in figures) else 0


if __name__ == "__main__":
    sys.exit(main())
