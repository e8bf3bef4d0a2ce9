"""Every vector index type in process, beside faiss, ScaNN, rabitqlib and diskannpy: `make bench PART=indexes`.

Searches use one thread and one query per call, on unit vectors with cosine similarity; binary indexes use the Hamming
distance of the signs. Times are CPU times, of the searching thread or, for builds on all cores, of the process. Elanus
builds and plans as a node does for one segment, and takes turns with its peer. faiss builds an index with the same
parameters, and refines where they ask for that.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from threadpoolctl import threadpool_limits

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.indexes.entries import Entry, list_entries
from bench.indexes.late_interaction import TOKENS, report_max_sim
from bench.indexes.references import PAIRS, compare_with_references
from bench.indexes.workload import RECALL_MIN, Built, Search, Workload, time_build
from bench.support.environment import require
from bench.support.results import print_row, print_table
from bench.support.workload import K, load
from elanus.index.native.graph import KERNEL
from elanus.index.scan.faiss_kernels import initialize_thread

RANGE_LIMITS: Final = (20, 16_384)
CHARTED: Final = ("HNSW", "IVF_SQ8", "IVF_RABITQ", "SCANN", "DISKANN")


class Point(NamedTuple):
    """The recall and the queries per second at one set of search parameters."""

    recall: float
    rate: float


class Figures(NamedTuple):
    """The results of one index type, with a point for each of its efforts. faiss has none if it lacks the type."""

    entry: Entry
    built: Built
    points: list[Point]
    faiss_build_s: float
    faiss_points: list[Point]


def build_faiss(entry: Entry, workload: Workload) -> Any:
    if entry.bare is None:
        return None
    index = entry.bare(workload.dimension)
    index.train(workload.values)
    index.add(workload.values)
    return index


def prepare_faiss(entry: Entry, index: Any, effort: dict[str, Any]) -> Search:
    if entry.name == "BIN_IVF_FLAT":  # Its search takes no parameters.
        index.nprobe = effort["nprobe"]
    params = entry.bare_params(effort)
    return lambda query: index.search(query, K, params=params)[1]


def measure(entry: Entry, workload: Workload) -> Figures:
    sys.stderr.write(f"bench: measuring {entry.name}\n")
    faiss_index, faiss_build_s = time_build(lambda: build_faiss(entry, workload))
    figures = Figures(entry, workload.build(entry.index_type, entry.params), [], faiss_build_s, [])
    for effort in entry.efforts:
        searches = [workload.prepare_search(figures.built, effort)]
        if faiss_index is not None:
            searches.append(prepare_faiss(entry, faiss_index, effort))
        recalls = list(map(workload.measure_recall, searches))
        rates = [1e6 / time_us for time_us in workload.time_in_turns(searches)]
        own, *others = map(Point, recalls, rates)
        figures.points.append(own)
        figures.faiss_points.extend(others)
    return figures


def report(results: Sequence[Figures], row_count: int) -> None:
    """Print each index at its lowest effort that reaches `RECALL_MIN`, or else at its highest."""
    print_table(
        ["Index", "Search parameters", "Recall@10 (faiss)", "Queries/s (faiss)", "Build, s (faiss)", "Bytes per row"]
    )
    for entry, built, points, faiss_build_s, faiss_points in results:
        position = next((position for position, point in enumerate(points) if point.recall >= RECALL_MIN), -1)
        cells = format_cells(points[position], built.build_s)
        if faiss_points:
            cells = list(map("{} ({})".format, cells, format_cells(faiss_points[position], faiss_build_s)))
        params = ", ".join(f"`{name}` {value:g}" for name, value in entry.efforts[position].items())
        print_row(entry.title, params, *cells, f"{built.size_bytes / row_count:,.0f}")


def format_cells(point: Point, build_s: float) -> list[str]:
    return [f"{point.recall:.3f}", f"{point.rate:,.0f}", f"{build_s:.1f}"]


def report_defaults(workload: Workload) -> None:
    """Print what DISKANN's build and a generous limit cost beside the default."""
    default = workload.build("AUTOINDEX", {})
    params = {"radius": float(np.median(workload.true_scores[:, 2]))}
    searches = [workload.prepare_search(default, params, limit) for limit in RANGE_LIMITS]
    small_us, large_us = workload.time_in_turns(searches, passes=3)
    print_table(["CPU time", "Ratio"])
    print_row("A DISKANN build over AUTOINDEX's", f"{workload.build('DISKANN', {}).build_s / default.build_s:.1f}")
    print_row("A range search with a median of two hits: limit 16,384 over 20", f"{large_us / small_us:.1f}")


def draw(results: Sequence[Figures], path: Path, heading: str) -> None:
    """Plot recall against queries per second, for the types in `CHARTED`."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 5.5), layout="tight")
    panel = figure.subplots()
    for position, figures in enumerate(figures for figures in results if figures.entry.name in CHARTED):
        colour = f"C{position}"
        panel.plot(*zip(*figures.points, strict=True), label=figures.entry.name, color=colour, marker="o")
        panel.plot(*zip(*figures.faiss_points, strict=True), color=colour, linestyle=":", alpha=0.6)
    panel.set_yscale("log")
    panel.set_xlabel(f"recall@{K}")
    panel.set_ylabel("queries per second of one core (dotted: bare faiss)")
    panel.set_title(heading, fontsize=9)
    panel.grid(alpha=0.3)
    panel.legend(loc="center left", bbox_to_anchor=(1, 0.5))
    figure.savefig(path, dpi=110)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, help="all by default")
    parser.add_argument("--indexes", default="", help="comma-separated choice, or MAX_SIM alone; all by default")
    parser.add_argument("--tokens", type=Path, default=TOKENS, help="MAX_SIM's token vectors; see late_interaction.py")
    parser.add_argument("--chart", type=Path, help="plot recall against queries per second into this PNG file")
    options = parser.parse_args()
    if options.chart:
        require("matplotlib")
    KERNEL.wait()
    threadpool_limits(1, "blas")
    initialize_thread()
    path = FULL_DATA if FULL_DATA.exists() else SAMPLE
    if options.indexes == "MAX_SIM":
        report_max_sim(path, options.tokens)
        return
    data = load(path, options.rows)
    floats, bits = Workload(data, is_binary=False), Workload(data, is_binary=True)
    entries = {entry.name: entry for entry in list_entries()}
    names = options.indexes.split(",") if options.indexes else list(entries)
    if unknown := set(names) - entries.keys():
        parser.error(f"unknown indexes {sorted(unknown)}: choose among {', '.join(entries)}")
    results = [measure(entries[name], bits if name.startswith("BIN") else floats) for name in names]
    report(results, len(data.vectors))
    if {*PAIRS, "DISKANN"} & set(names):
        compare_with_references(floats, names)
    if "DISKANN" in names:
        report_defaults(floats)
    if not options.indexes:
        report_max_sim(path, options.tokens)
    if options.chart:
        draw(results, options.chart, f"{len(data.vectors):,} rows of {floats.dimension} dimensions, one query per call")


if __name__ == "__main__":
    main()
