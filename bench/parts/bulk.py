"""The CPU time of batches and transfers, over that of the fastest library on the same data: `make bench PART=bulk`.

The base case has 20,000 float32 vectors of 384 dimensions in one segment, and `elanus.connect`. Each other case varies
one factor, except for those that a goal needs. A search's ratio is of the server alone, and a transfer's includes the
client. The exit code is 3 if a goal is missed.

`--beyond-memory` instead compares a top 10 in 18 segments and 400 MB with the previous release's (as root).
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from tests.support.releases import PACKAGE
from threadpoolctl import threadpool_limits

from bench.bulk.beyond_memory import SEGMENTS, measure_beyond_memory
from bench.bulk.cases import LARGE, QUERIES, SEARCH_CASES, TRANSFER_CASES, Case, Costs, Fixtures
from bench.bulk.searches import DEEP, FAISS, FILTERED, GRAPH, NUMPY, SEARCHES, SINGLE, Search, measure_search
from bench.bulk.transfers import TRANSFERS, is_possible
from bench.compare.cli import FULL_DATA, SAMPLE
from bench.parts.beyond_memory import Blends
from bench.parts.small_reads import SETTINGS, serve
from bench.support.environment import compile_kernel
from bench.support.results import GOAL_MISSED, print_table

SERVE: Final = ("serve", "--data", "store", "--metrics-port", "-1", "--memory", "8G")
ONE_FLUSH: Final = "segment.flush_bytes_max=536870912"
"""Keeps the rows of the largest case in one segment."""
EMBEDDINGS: Final = 20_000
"""The number of real embeddings that are blended."""
BEYOND_MEMORY_RATIO_MAX: Final = 0.8


class Goal(NamedTuple):
    """The largest ratio of a search's CPU time in the server to a peer's, or to its own in another case."""

    label: str
    search: Search
    case: Case
    reference: str | Case
    ratio_max: float


GOALS: Final = (
    Goal("1,000 queries, 1 % pass, eight segments, over NumPy's", FILTERED, replace(LARGE, segment_count=8), NUMPY, 2),
    Goal(
        "Exact top 1,000 of 100 queries, eight segments, over NumPy's", DEEP, replace(LARGE, segment_count=8), NUMPY, 2
    ),
    Goal("One exact query of float16, over float32's", SINGLE, replace(LARGE, vector_type="float16"), LARGE, 0.8),
    Goal("One exact query of bfloat16, over float32's", SINGLE, replace(LARGE, vector_type="bfloat16"), LARGE, 0.8),
    Goal("A graph batch of 1,000 in one segment, over faiss's", GRAPH, LARGE, FAISS, 0.5),
)


class Row(NamedTuple):
    """A line of the table, before it is measured."""

    label: str
    case: Case
    measure: Callable[[Fixtures], Costs]
    counts_client: bool


def list_rows() -> Iterator[Row]:
    for search in SEARCHES:
        for case in dict.fromkeys((*SEARCH_CASES, *(goal.case for goal in GOALS if goal.search is search))):
            yield Row(search.label, case, partial(measure_search, search=search, case=case), False)
    for label, measure in TRANSFERS.items():
        for case in TRANSFER_CASES:
            if is_possible(label, case):
                yield Row(label, case, partial(measure, case=case), True)


def compare_with_fastest(row: Row, costs: Costs) -> tuple[float, list[str]]:
    """Return a row's ratio and its cells."""
    peer = min(costs.peers_ms, key=costs.peers_ms.__getitem__)
    ratio = (costs.server_ms + row.counts_client * costs.client_ms) / costs.peers_ms[peer]
    server, client, fastest = (f"{ms:,.1f}" for ms in (costs.server_ms, costs.client_ms, costs.peers_ms[peer]))
    return ratio, [row.label, row.case.label, f"{ratio:.2f}", server, client, peer, fastest]


def compute_goal_ratios(measured: Mapping[tuple[str, Case], Costs]) -> Iterator[tuple[str, float, float]]:
    """Yield the label, the ratio and its limit for each goal whose rows were measured."""
    for label, search, case, reference, ratio_max in GOALS:
        if (costs := measured.get((search.label, case))) is None:
            continue
        if isinstance(reference, str):
            yield label, costs.server_ms / costs.peers_ms[reference], ratio_max
        elif other := measured.get((search.label, reference)):
            yield label, costs.server_ms / other.server_ms, ratio_max


def run_rows(blends: Blends, directory: Path, options: argparse.Namespace) -> list[tuple[str, float, float]]:
    """Print the chosen rows, the worst first, and return their goals' ratios."""
    measured, lines = {}, []
    with serve(PACKAGE, directory, SERVE, (*SETTINGS, ONE_FLUSH)) as server:
        fixtures = Fixtures(server, blends, directory, options.scale)
        for row in list_rows():
            if re.search(options.only, f"{row.label}: {row.case.label}"):
                costs = measured[row.label, row.case] = row.measure(fixtures)
                lines.append(compare_with_fastest(row, costs))
                print(*lines[-1][1], sep="; ", file=sys.stderr)
    header = ["Call", "Case", "Ratio", "Server, CPU ms", "Client", "Fastest peer", "Peer, CPU ms"]
    print_table(header, [cells for _, cells in sorted(lines, reverse=True)])
    return list(compute_goal_ratios(measured))


def run_beyond_memory(blends: Blends, directory: Path, options: argparse.Namespace) -> list[tuple[str, float, float]]:
    """Print the figures of both releases, and return the goal's ratio."""
    previous, this = measure_beyond_memory(blends, directory, options.scale)
    rows = [
        [name, f"{figures.cpu_ms:.2f}", f"{figures.read_mb:.2f}", f"{figures.recall:.4f}"]
        for name, figures in (("Previous", previous), ("This", this))
    ]
    print_table(["Release", "Server, CPU ms", "MB read", "Recall@10"], rows)
    label = f"A top 10 beyond memory in {SEGMENTS} segments, over the previous release's"
    return [(label, this.cpu_ms / previous.cpu_ms, BEYOND_MEMORY_RATIO_MAX)]


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="a regular expression that a row's `Call: Case` must match")
    parser.add_argument("--scale", type=float, default=1.0, help="the share of its rows that each case gets")
    parser.add_argument("--beyond-memory", action="store_true")
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--keep", type=Path, help="keep the vectors and stores in this directory, and reuse them")
    options = parser.parse_args()
    compile_kernel()
    run = run_beyond_memory if options.beyond_memory else run_rows
    with TemporaryDirectory(prefix="elanus-bulk-") as temporary, threadpool_limits(1):
        directory = Path(options.keep or temporary).resolve() / f"scale-{options.scale:g}"
        goals = run(Blends(options.data, QUERIES, EMBEDDINGS), directory, options)
    header = [f"The server's CPU time, on {options.scale * LARGE.row_count:,.0f} rows", "Ratio", "Goal"]
    print_table(header, [[label, f"{ratio:.2f}", ratio_max] for label, ratio, ratio_max in goals])
    return GOAL_MISSED if any(ratio > ratio_max for _, ratio, ratio_max in goals) else 0


if __name__ == "__main__":
    sys.exit(main())
