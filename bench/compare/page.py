"""The manual's table and chart of the server comparison."""

from __future__ import annotations

from pathlib import Path

import msgspec

from bench.compare import plot
from bench.compare.measure import Measures
from bench.compare.report import LINES, Report
from bench.support.results import print_row, print_table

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
    *("rows_per_s", "ready_s", "filled_s", "rest_mib", "loaded_mib", "anonymous_mib", "disk_mib", "start_s"),
    *("recall", "filtered_recall"),
)
PANELS = ("p50_ms", "filtered_p50_ms", "fields_p50_ms", "rate_2", "rate_8", "filled_s", "loaded_mib", "disk_mib")


def _titled(one: Measures) -> str:
    return NAMES[one.name] if one.name in ("elanus", "canned") else f"{NAMES[one.name]} {one.version}"


def publish(report: Report, chart: Path) -> None:
    """Print the table, and draw the chart."""
    shown = tuple(one for name in NAMES for one in report.systems if one.name == name and not one.fault)
    lines = {field: (label.strip(), show) for label, field, show in LINES}
    print_table(["", *map(_titled, shown)])
    for field in FIGURES:
        label, show = lines[field]
        print_row(label, *("" if (value := getattr(one, field)) is None else show(value) for one in shown))
    plot.draw(msgspec.structs.replace(report, systems=shown), chart, tuple((one, lines[one][0]) for one in PANELS))
