"""The headline figures of the benchmark pages, as the README's table and as charts."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from textwrap import fill
from typing import Final, NamedTuple

from bench.support.results import RUN_TO_RUN_FACTOR, format_table, read_row


class Columns(NamedTuple):
    """A section of the page, our column in its tables, and how those of the other systems begin."""

    section: str
    ours: str
    peers: tuple[str, ...]


class Headline(NamedTuple):
    """A figure of the page. In a chart, less must be better. `position` chooses among a cell's numbers."""

    title: str
    columns: Columns
    row: str
    position: int = 0
    noise_factor: float = RUN_TO_RUN_FACTOR


MEMORY_NOISE_FACTOR: Final = 1.05
_NUMBER: Final = re.compile(r"\d+(?:,\d{3})*(?:\.\d+)?")
_CAPTION: Final = re.compile(r"`, on Elanus (?P<release>.+?) with ")
_DOCUMENTS: Final = Columns("Documents", "Elanus", ("Milvus", "PostgreSQL"))
_LIVE: Final = _DOCUMENTS._replace(section="Under writes")
_MILLION: Final = _DOCUMENTS._replace(section="A million rows")
_CONFINED: Final = Columns("Loaded within 1 GB", "Elanus", ())
_COLD: Final = Columns("Cold reads", "Elanus", ("LanceDB",))
_SERVERS: Final = Columns("Servers", "Elanus", ("Milvus", "PostgreSQL", "Weaviate"))
_EMBEDDED: Final = Columns("Embedded stores", "elanus", ("zvec", "qdrant-edge", "chroma", "lancedb", "milvus-lite"))
MILLION_HEADLINES: Final = (
    Headline("Top 10", _MILLION, "Top 10, ms (recall)"),
    Headline("Top 10 with a filter", _MILLION, "Top 10 of 10 %, ms (recall)"),
    Headline("Memory without a limit, MiB", _MILLION, "Memory, MiB", noise_factor=MEMORY_NOISE_FACTOR),
    Headline("Load and index, s", _MILLION, "Load and index, s"),
)
RAG_HEADLINES: Final = (
    Headline("Top 10, at 20 searches and 6 writes a second", _LIVE, "top 10"),
    Headline("The same, 99th percentile", _LIVE, "top 10", 1),
    Headline("Top 10 at rest", _DOCUMENTS, "top 10"),
    Headline("Top 10 at rest, within 500 documents, by a JSON key", _DOCUMENTS, "JSON document in 500"),
    Headline("Look up one chunk at rest, by a JSON key", _DOCUMENTS, "query JSON chunk == (Dify)"),
)
README_GROUPS: Final = {
    "A million vectors": MILLION_HEADLINES,
    "The same, loaded and searched within 1 GB": (Headline("Top 10", _CONFINED, "Top 10, ms (recall)"),),
    "100,000 document chunks, at rest": (
        Headline("Top 10", _DOCUMENTS, "top 10"),
        Headline("Top 10 within 500 documents, by a JSON key", _DOCUMENTS, "JSON document in 500"),
        Headline("Look up one chunk by a JSON key", _DOCUMENTS, "query JSON chunk == (Dify)"),
    ),
    "The same, at 20 searches and 6 writes a second": (
        Headline("Top 10", _LIVE, "top 10"),
        Headline("Its 99th percentile", _LIVE, "top 10", 1),
    ),
}
"""Each group is one run, and all name the servers alike."""
CHARTS: Final = {
    "million-peers": MILLION_HEADLINES,
    "rag": RAG_HEADLINES,
    "servers": (
        Headline("Search", _SERVERS, "single search p50, ms"),
        Headline("Search with a filter", _SERVERS, "filtered search p50, ms"),
        Headline("Insert, index and load", _SERVERS, "first insert to indexed and loaded, s"),
        Headline("Memory", _SERVERS, "memory after 1,000 queries, MiB PSS", noise_factor=MEMORY_NOISE_FACTOR),
        Headline("Start", _SERVERS, "start on an empty store, s"),
    ),
    "embedded": (
        Headline("Search", _EMBEDDED, "search, µs"),
        Headline("Search with a new, selective filter", _EMBEDDED, "search, 1 % passes, a changing literal, µs"),
        Headline("Get by key", _EMBEDDED, "get by key, µs"),
        Headline("Durable insert", _EMBEDDED, "insert one row, durably, µs"),
        Headline("Insert and index all", _EMBEDDED, "first insert to indexed, s"),
        Headline("Open a store", _EMBEDDED, "import, open, first search, s"),
    ),
    "cold": tuple(
        Headline(f"{title}: {unit}", _COLD, row, position)
        for title, row in (("IVF search", "search"), ("BM25 search", "BM25 search"), ("Get", "get"))
        for unit, position in (("round trips", 2), ("bytes", 0))
    ),
}
FAULTS: Final = {
    "kill-streaming": "A streaming node dies",
    "pause-streaming": "A streaming node hangs",
    "pause-query": "A query node hangs",
    "kill-coordinator": "The coordinator dies",
    "etcd-down": "etcd is down for 45 s",
    "store-down": "The bucket is down for 45 s",
}
CLIENTS: Final = {"Bounded": "Default search", "Strong": "Strong search", "insert": "Insert"}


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
    return {name: _NUMBER.findall(cell)[headline.position] for name, cell in cells.items() if _NUMBER.search(cell)}


def read_release(section: str) -> str:
    """Return the release on which a section's first table was measured. Raises ValueError if no caption names one."""
    if caption := _CAPTION.search(section):
        return caption["release"]
    raise ValueError("the section has no caption that names a release: measure it with `make bench-docs`")


def compare(headline: Headline, section: str) -> Comparison:
    """Compare with the best peer. A difference within the noise between runs is level."""
    ours = headline.columns.ours
    values = {name: float(figure.replace(",", "")) for name, figure in read_figures(headline, section).items()}
    peer = min((name for name in values if name.startswith(headline.columns.peers)), key=values.__getitem__)
    ratio = values[ours] / values[peer]
    is_level = 1 / headline.noise_factor <= ratio <= headline.noise_factor
    short_name = "pgvector" if "pgvector" in peer else peer
    return Comparison(headline.title, short_name, ratio, is_level)


def compare_headlines(sections: Mapping[str, str], chart: str) -> list[Comparison]:
    """Compare a chart's headlines, given the sections by their titles."""
    return [compare(headline, sections[headline.columns.section]) for headline in CHARTS[chart]]


def format_readme_table(sections: Mapping[str, str]) -> str:
    """Return the README's table, given the page's sections by their titles."""
    servers = list(read_row(sections["Documents"], "top 10"))
    cells = []
    for title, headlines in README_GROUPS.items():
        release = read_release(sections[headlines[0].columns.section])
        cells.append((f"**{title}** (Elanus {release})", *[""] * len(servers)))
        for headline in headlines:
            section = sections[headline.columns.section]
            figures = read_row(section, headline.row) | read_figures(headline, section)  # A cell may have only words.
            cells.append((headline.title, *(figures.get(server, "not measured") for server in servers)))
    return format_table(("Median latency in ms, unless the row says otherwise", *servers), cells)


def draw_charts(sections: Mapping[str, str], directory: Path) -> None:
    """Needs matplotlib."""
    for chart in CHARTS:
        _draw_ratios(compare_headlines(sections, chart), directory / f"{chart}.png")
    _draw_faults(sections["Availability"], directory / "faults.png")


def _draw_faults(section: str, path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 2.6), layout="constrained")
    panels = figure.subplots(1, len(CLIENTS), sharex=True, sharey=True)
    for axes, (column, title) in zip(panels, CLIENTS.items(), strict=True):
        waits_s = [float(_NUMBER.findall(read_row(section, fault)[column])[0]) for fault in FAULTS]
        axes.bar_label(axes.barh(list(FAULTS.values()), waits_s, color="#30638e"), padding=3)
        axes.margins(x=0.35)
        axes.set(title=title, xlabel="Longest wait, s")
    panels[0].invert_yaxis()
    figure.savefig(path, dpi=120)


def _draw_ratios(comparisons: Sequence[Comparison], path: Path) -> None:
    """Draw each ratio as a bar from 1, on a logarithmic axis."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 0.7 + 0.42 * len(comparisons)), layout="constrained")
    axes = figure.subplots()
    for row in reversed(comparisons):
        colour = "#d1495b" if row.ratio > 1 else "#30638e"
        bars = axes.barh(fill(row.title, 32), row.ratio - 1, left=1, color="#8d8d8d" if row.is_level else colour)
        axes.bar_label(bars, [f"{row.verdict}\n({row.peer})"], padding=4)
    ratios = [1.0, *(row.ratio for row in comparisons)]
    margin = (max(ratios) / min(ratios)) ** 0.45  # For the labels.
    axes.set(xscale="log", xlim=(min(ratios) / margin, max(ratios) * margin))
    axes.set_xlabel("Elanus over the best other system; less is better")
    axes.xaxis.set_major_formatter("{x:g}")
    axes.axvline(1, color="black", linewidth=0.8)
    figure.savefig(path, dpi=120)
