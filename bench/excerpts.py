"""The tables, rows and columns of each benchmark that the manual shows. The commands print more.

The manual has what answers a user's question, and always rows in which Elanus loses. It has no goal, no earlier
release, and no figure that was made for checking a change.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from bench.support.results import format_table, split_table

NEVER_PUBLISHED: Final = "Goal|.*[Pp]revious.*"


class Excerpt(NamedTuple):
    """A part of one table, given by regular expressions.

    `header` must match the start of the table's header, and `rows` the start of a row. In both, each cell ends with
    ` | `. `omitted` must match a column's whole title.
    """

    header: str = ""
    rows: str = ""
    omitted: str = NEVER_PUBLISHED


def _list(*labels: str) -> str:
    """Return the expression for the rows that begin with exactly these cells."""
    return "|".join(re.escape(f"{label} | ") for label in labels)


_CALLS: Final = _list(
    *("top 10", "top 100", "top 1000", "Strong", "tenant ==", "JSON document in 500", "groups any of 30"),
    *("query iterator of a document", "get 20, *", "query JSON chunk == (Dify)", "count tenant =="),
    *("BM25, 4 words", "count text_match, 2 words", "query text like %words%"),
)
EXCERPTS: Final[dict[str, Sequence[Excerpt]]] = {
    "bench --systems": [Excerpt(rows="(?!search with|server CPU|queries/s, 2|last insert|memory at rest)")],
    "bench.parts.availability": [
        Excerpt("Event", "(?!(join|drain)-(?!streaming-loaded))", "Shards.*"),
        Excerpt("Acknowledged"),
        Excerpt("Broken", "streaming|query-unreachable|coordinator-unreachable|proxy", "import.*"),
    ],
    "bench.parts.beyond_memory": [Excerpt(rows="(?!12 |16 |segments)", omitted="Disk reads")],
    "bench.parts.bulk": [
        Excerpt("Call", r".*\| (base|200,000 rows, 8 segments|float16, 200,000 rows) \|", "Client|.*CPU ms")
    ],
    "bench.parts.cluster_cpu": [Excerpt(rows=_list("search", "strong", "get"), omitted="Callers|Ratio.*")],
    "bench.parts.cold": [Excerpt("IVF_SQ8", "(?!failover|… again)"), Excerpt("Default index")],
    "bench.parts.documents --servers": [
        Excerpt(".* chunks", _CALLS),
        Excerpt("Elanus against", omitted=".* in"),
    ],
    "bench.parts.documents": [
        Excerpt("Call", _CALLS),
        Excerpt(".* chunks", "Bytes on disk|Anonymous|Over qdrant-edge, geometric|mem0's first"),
    ],
    "bench.parts.imports": [Excerpt(omitted="Ready.*|Command.*")],
    "bench.parts.indexes": [Excerpt("Index", "(?!HNSW_SQ|HNSW_PRQ|BIN_)"), Excerpt("Top 10"), Excerpt("MAX_SIM")],
    "bench.parts.ingestion --only chunks": [Excerpt(rows=r"Chunks(, (top 10|BM25, 4 words)|:)")],
    "bench.parts.ingestion --seconds": [Excerpt(rows="Searches|… (in the|live|sealed|rows written)|Recall")],
    "bench.parts.ingestion": [Excerpt(rows="(?!… all the server|… failed|Failed)")],
    "bench.parts.live": [Excerpt(".* chunks", "(?!searches answered|writes ack|wrong answers)", ".*connect.*")],
    "bench.parts.many_collections": [Excerpt("Cost", "create|search|dormant|first answer")],
    "bench.parts.millions costs": [Excerpt("Memory, of", r"(?!75 %)\d+ % \| 10 \|", "CPU.*")],
    "bench.parts.millions": [Excerpt(rows=r"(?!Builds of|Milvus, DISKANN \| cannot)")],
    "bench.parts.replicas": [Excerpt(omitted=".*CPU.*")],
    "bench.parts.saturation": [Excerpt("Answers", "(?!0.5 times|.* on one connection)"), Excerpt("The server's")],
    "bench.parts.scale": [
        Excerpt(
            rows="(?!.*MB written|.*answer, s|segments|first get|query with|iterator|search after)", omitted="Longest.*"
        )
    ],
    "bench.parts.stores": [
        Excerpt("Wall time", "(?!search, (a third|three|1 % passes, µs)|a row of)", "pymilvus-tcp"),
        Excerpt("Store", "(?!.*-tcp)"),
    ],
    "bench.parts.tenants": [Excerpt(rows=r"Top 10 of (?!the largest)|10 documents \||10 of")],
    "bench.parts.tiered_storage --only-larger": [Excerpt(rows=r"(?!.*\| plain)", omitted="Hedges|Median.*")],
    "bench.parts.tiered_storage": [Excerpt(rows=r"0\.[81]: .*\| (plain|1 in 300)", omitted="Hedges")],
    "bench.parts.vectordbbench": [Excerpt(".* x 768", omitted="… CPU s")],
}
"""By the start of a command; the first that fits counts. Of any other command, all tables are shown."""


def cut_excerpts(command: str, tables: Sequence[str]) -> list[str]:
    """Return what the manual shows of the tables that the command has printed."""
    excerpts = next((own for start, own in EXCERPTS.items() if command.startswith(start)), [Excerpt()])
    shown = []
    for header, *rows in map(split_table, tables):
        excerpt = next((one for one in excerpts if _matches(one.header, header)), None)
        if excerpt is None:
            continue
        omitted = f"{excerpt.omitted}|{NEVER_PUBLISHED}"
        columns = [number for number, title in enumerate(header) if not re.fullmatch(omitted, title)]
        lines = [header, *(row for row in rows if _matches(excerpt.rows, row))]
        header, *rows = ([line[number] for number in columns] for line in lines)
        shown.append(format_table(header, rows))
    return shown


def _matches(expression: str, cells: Sequence[str]) -> bool:
    return re.match(expression, "".join(f"{cell} | " for cell in cells)) is not None
