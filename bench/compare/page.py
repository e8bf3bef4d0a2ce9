"""Writes the latest results into the README and docs/reference/benchmarks.md: `python -m bench --docs`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

import msgspec

from bench.compare import plot
from bench.compare.measure import Measures
from bench.compare.report import LINES, Report
from bench.support.environment import ROOT

NAMES = {
    "elanus": "Elanus",
    "milvus": "Milvus",
    "postgres": "PostgreSQL",
    "weaviate": "Weaviate",
    "lite": "milvus-lite",
    "faiss": "bare faiss",
    "canned": "pymilvus alone",
}
"""The systems that are shown, in this order."""
FIGURES = (
    *("p50_ms", "p99_ms", "filtered_p50_ms", "fields_p50_ms", "cpu_ms", "rate_1", "rate_2", "rate_8", "batch_rate"),
    *("rows_per_s", "ready_s", "filled_s", "rest_mib", "loaded_mib", "disk_mib", "start_s"),
    *("recall", "filtered_recall"),
)
PAGE = ROOT / "docs" / "reference" / "benchmarks.md"
PICTURE = "benchmarks.png"
PANELS = ("p50_ms", "filtered_p50_ms", "fields_p50_ms", "rate_2", "rate_8", "filled_s", "loaded_mib", "disk_mib")
ROUNDS = {
    "Median search latency": "p50",
    "With a filter": "filtered p50",
    "With three output fields": "p50 with fields",
    "Throughput, 2 clients (higher is better)": "queries/s, 2 clients",
    "Throughput, 8 clients (higher is better)": "queries/s, 8 clients",
}
"""Ratios measured in rounds, by their labels in the README."""
WHOLE = {"Time to insert, index and load": "filled_s", "Memory when loaded": "loaded_mib"}
"""Ratios of figures that are measured once."""


def _table(rows: Sequence[Sequence[str]]) -> str:
    head, *others = ("| " + " | ".join(row) + " |" for row in rows)
    return "\n".join((head, "|---" * len(rows[0]) + "|", *others))


def _titled(one: Measures) -> str:
    return NAMES[one.name] if one.name in ("elanus", "canned") else f"{NAMES[one.name]} {one.version}"


def _build(report: Report) -> str:
    return f"`{report.heading.versions['elanus'].removeprefix('git ')}`"


def figures(report: Report) -> str:
    """Return the table of all figures, the build and machine that they come from, and the chart."""
    shown = [one for name in NAMES for one in report.systems if one.name == name and not one.fault]
    lines = {field: (label.strip(), show) for label, field, show in LINES}
    rows = [["", *map(_titled, shown)]]
    for field in FIGURES:
        label, show = lines[field]
        values = [getattr(one, field) for one in shown]
        rows.append([label, *("" if value is None else show(value) for value in values)])
    head = report.heading
    taken = f"Build {_build(report)}, {head.at[:10]}, {head.machine}; {head.data.partition(': ')[2]}."
    return (
        f"{_table(rows)}\n\n{taken}\n\n![Bar charts of latency, throughput, indexing time, memory and disk "
        f"usage]({PICTURE})"
    )


def ratios(report: Report) -> str:
    """Return the table of Elanus's ratios to the other servers."""
    systems = {one.name: one for one in report.systems if not one.fault}
    medians = {ratio.name: ratio.median for ratio in report.ratios}
    others = [systems[name] for name in ("milvus", "postgres", "weaviate") if name in systems]
    rows = [["Elanus relative to", *map(_titled, others)]]
    rows += [[label, *(f"{medians[f'{name} / {one.name}']:.2f}" for one in others)] for label, name in ROUNDS.items()]
    for label, field in WHOLE.items():
        rows.append([label, *(f"{getattr(systems['elanus'], field) / getattr(one, field):.2f}" for one in others)])
    return f"{_table(rows)}\n\nMeasured on build {_build(report)}."


def put(page: Path, text: str, command: str = "python -m bench --docs") -> None:
    """Replace the text between the page's two marker comments, of which the first names the command."""
    begin, end = f"<!-- {command} -->", "<!-- end -->"
    before = page.read_text()
    after, positions = re.subn(f"{begin}.*?{end}", lambda _: f"{begin}\n{text}\n{end}", before, flags=re.DOTALL)
    if positions != 1:
        raise ValueError(f"{page} has {positions} places between {begin} and {end}, not one")
    page.write_text(after)


def write(results: Path) -> None:
    """Write both pages and the chart from the results in this directory."""
    latest = results / "latest.json"
    report = msgspec.json.decode(latest.read_bytes(), type=Report) if latest.exists() else None
    if report is None or not any(one.name == "elanus" and not one.fault for one in report.systems):
        raise SystemExit(f"bench: {latest} has no figures of Elanus: run the bench before --docs")
    put(ROOT / "README.md", ratios(report))
    put(PAGE, figures(report))
    shown = tuple(one for one in report.systems if one.name in NAMES)
    titles = {field: label.strip() for label, field, _ in LINES}
    panels = tuple((field, titles[field]) for field in PANELS)
    plot.draw(msgspec.structs.replace(report, systems=shown), PAGE.with_name(PICTURE), panels)
