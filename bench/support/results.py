"""How a benchmark reports: Markdown tables on standard output, which `bench.publish` copies, and an exit code."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

GOAL_MISSED: Final = 3
"""The exit code of a run whose figures are valid but miss a goal."""
RUN_TO_RUN_FACTOR: Final = 1.25
"""How much times vary between runs. It takes the place of the quartiles where a table has none."""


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


def without_goals(table: str) -> str:
    """Return a table without its last column if that is "Goal". Goals guide the work, and are no part of the manual."""
    lines = table.splitlines()
    if not lines[0].endswith("| Goal |"):
        return table
    return "\n".join(line[: line.rindex("|", 0, -1) + 1] for line in lines)


def read_row(text: str, label: str) -> dict[str, str]:
    """Return the first row with this label, by column. Raises KeyError."""
    for table in find_tables(text):
        header, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
        for row in rows:
            if row[0] == label:
                return dict(zip(header[1:], row[1:], strict=True))
    raise KeyError(label)
