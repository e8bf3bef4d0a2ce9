"""How a benchmark reports: Markdown tables on standard output, which `bench.publish` copies, and an exit code."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

GOAL_MISSED: Final = 3
"""The exit code of a run whose figures are valid but miss a goal."""
RUN_TO_RUN_FACTOR: Final = 1.25
"""How much times vary between runs."""


def format_table(header: Sequence[object], rows: Iterable[Sequence[object]] = ()) -> str:
    """Return a table, without a final newline."""
    return "\n".join((_format_row(header), "|---" * len(header) + "|", *map(_format_row, rows)))


def _format_row(cells: Sequence[object]) -> str:
    return f"| {' | '.join(map(str, cells))} |"


def print_table(header: Sequence[object], rows: Iterable[Sequence[object]] = ()) -> None:
    """Print a table, which `print_row` may continue."""
    print(f"\n{format_table(header, rows)}", flush=True)


def print_row(*cells: object) -> None:
    """Add a row to the table that was printed last."""
    print(_format_row(cells), flush=True)


def find_tables(text: str) -> list[str]:
    """Return the tables of a text."""
    return re.findall(r"^\|.*(?:\n\|.*)*", text, re.MULTILINE)


def split_table(table: str) -> list[list[str]]:
    """Return the cells of a table's header, and then those of each row."""
    lines = (line for line in table.splitlines() if not line.startswith("|---"))
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines]


def read_row(text: str, label: str) -> dict[str, str]:
    """Return the first row with this label, by column. Raises KeyError."""
    for table in find_tables(text):
        header, *rows = split_table(table)
        for row in rows:
            if row[0] == label:
                return dict(zip(header[1:], row[1:], strict=True))
    raise KeyError(label)
