"""The headline figures of the benchmarks page, as the README's table and as a chart."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from bench.support.results import RUN_TO_RUN_FACTOR, format_table, read_row


class Columns(NamedTuple):
    """A section of the page, our column in its tables, and how those of the other systems begin."""

    section: str
    ours: str
    peers: tuple[str, ...]


class Headline(NamedTuple):
    """A figure of the page, of which less is better. `position` chooses among a cell's numbers."""

    title: str
    columns: Columns
    row: str
    position: int = 0


_NUMBER: Final = re.compile(r"\d+(?:,\d{3})*(?:\.\d+)?")
_DOCUMENTS: Final = Columns("Documents", "Elanus", ("Milvus", "PostgreSQL"))
_LIVE: Final = _DOCUMENTS._replace(section="Under writes")
_COLD: Final = Columns("Cold reads", "Elanus", ("LanceDB",))
_SERVERS: Final = Columns("Servers", "Elanus", ("Milvus", "PostgreSQL", "Weaviate"))
_EMBEDDED: Final = Columns("Embedded stores", "elanus", ("zvec", "qdrant-edge", "chroma", "lancedb", "milvus-lite"))
README_HEADLINES: Final = (
    Headline("Top 10, at 20 searches and 6 writes a second", _LIVE, "top 10"),
    Headline("The same, 99th percentile", _LIVE, "top 10", 1),
    Headline("Top 10 at rest", _DOCUMENTS, "top 10"),
    Headline("Top 10 at rest, within 500 documents, by a JSON key", _DOCUMENTS, "JSON document in 500"),
    Headline("Look up one chunk at rest, by a JSON key", _DOCUMENTS, "query JSON chunk == (Dify)"),
)
"""Latencies in ms, from tables with the same three servers."""
SATURATION_TITLE: Final = "Searches a second at saturation: 32 callers, top 100 of 20,000 chunks"
HEADLINES: Final = (
    *(headline._replace(title=f"Document chunks: {headline.title}, ms") for headline in README_HEADLINES),
    Headline("Bucket with an empty cache, 1 GB: load and IVF search, round trips", _COLD, "search", 2),
    Headline("… MB read", _COLD, "search"),
    Headline("Server, 60,000 short rows: search, ms", _SERVERS, "single search p50, ms"),
    Headline("… insert, index and load, s", _SERVERS, "first insert to indexed and loaded, s"),
    Headline("Embedded, 60,000 short rows: search, µs", _EMBEDDED, "search, µs"),
    Headline("… with a new filter that 1 % pass, µs", _EMBEDDED, "search, 1 % passes, a changing literal, µs"),
    Headline("… get by key, µs", _EMBEDDED, "get by key, µs"),
    Headline("… durable insert, µs", _EMBEDDED, "insert one row, durably, µs"),
)


class Comparison(NamedTuple):
    """Our figure over the best peer's."""

    title: str
    peer: str
    ratio: float
    is_level: bool

    @property
    def verdict(self) -> str:
        if self.is_level:
            return "level"
        return f"{self.ratio:.1f}× worse" if self.ratio > 1 else f"{1 / self.ratio:.1f}× better"


def read_figures(headline: Headline, section: str) -> dict[str, str]:
    """Return each system's figure as the page prints it, by the system's column."""
    cells = read_row(section, headline.row)
    return {name: _NUMBER.findall(cell)[headline.position] for name, cell in cells.items() if cell}


def compare(headline: Headline, section: str) -> Comparison:
    """Compare by the median of paired rounds if the section has it. A difference within the quartiles is level."""
    ours = headline.columns.ours
    values = {name: float(figure.replace(",", "")) for name, figure in read_figures(headline, section).items()}
    peer = min((name for name in values if name.startswith(headline.columns.peers)), key=values.__getitem__)
    call = re.escape(headline.row.rpartition(", ")[0])
    if paired := re.search(rf"^\| {ours}: {call} \| (\S+) \((\S+) to (\S+)\) {re.escape(peer)} ", section, re.M):
        ratio, low, high = map(float, paired.groups())
    else:
        ratio = values[ours] / values[peer]
        low, high = ratio / RUN_TO_RUN_FACTOR, ratio * RUN_TO_RUN_FACTOR
    is_level = low <= 1 <= high or round(ratio, 1) == 1
    short_name = "pgvector" if "pgvector" in peer else peer
    return Comparison(headline.title, short_name, ratio, is_level)


def compare_headlines(sections: Mapping[str, str]) -> list[Comparison]:
    """Compare all headlines, given the page's sections by their titles."""
    return [compare(headline, sections[headline.columns.section]) for headline in HEADLINES]


def format_readme_table(sections: Mapping[str, str]) -> str:
    """Return the README's table, given the page's sections by their titles."""
    rows = {headline.title: read_figures(headline, sections[headline.columns.section]) for headline in README_HEADLINES}
    servers = list(rows[README_HEADLINES[0].title])
    cells = [(title, *map(figures.__getitem__, servers)) for title, figures in rows.items()]
    rates = read_row(sections["Saturation"], "The capacity, searches/s")
    rates["Elanus"] = rates["This"]
    cells.append((SATURATION_TITLE, *(rates.get(server, "not measured") for server in servers)))
    return format_table(("Median latency in ms, unless the row says otherwise", *servers), cells)


def draw_chart(comparisons: Sequence[Comparison], path: Path) -> None:
    """Draw each ratio as a bar from 1, on a logarithmic axis. Needs matplotlib."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(12, 5.5), layout="constrained")
    axes = figure.subplots()
    for row in reversed(comparisons):
        colour = "#d1495b" if row.ratio > 1 else "#30638e"
        bars = axes.barh(row.title, row.ratio - 1, left=1, color="#8d8d8d" if row.is_level else colour)
        axes.bar_label(bars, [f"{row.verdict} ({row.peer})"], padding=4, fontsize=8)
    ratios = [row.ratio for row in comparisons]
    axes.set(xscale="log", xlim=(min(ratios) / 40, max(ratios) * 40))
    axes.set_xlabel("Elanus over the best other system; less is better")
    axes.xaxis.set_major_formatter("{x:g}")
    axes.axvline(1, color="black", linewidth=0.8)
    figure.savefig(path, dpi=100)
