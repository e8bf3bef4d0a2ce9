"""Where the table is in rows of cells: people put titles above it, totals below, and empty rows anywhere.

What is left out is told (`notes`). A row that does not fit the header is a fault with its line, and never shifted into
place.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.exchange.value_parsing import ABSENT, Spelling, convert, trimmed
from elanus.model.types import DataType

SAMPLE_ROWS: Final = 200
"""From which the layout is learned."""
UNNAMED: Final = "column_"
"""Followed by its number, the name of a column that has none."""
_TOTALS: Final = re.compile(r"(grand |sub)?totals?|sums?|summe|gesamt|insgesamt|total général|totale|average", re.I)
_YEAR: Final = re.compile(r"(1[89]|20)\d\d")


class Block(NamedTuple):
    """Rows of cells one after another, and the line on which each begins."""

    lines: npt.NDArray[np.int64]
    rows: Sequence[Sequence[str]]


class RowFault(NamedTuple):
    """A row that cannot be taken. `column` is empty where it is the row itself; `cells`: the row as it stands there."""

    file: str
    line: int
    column: str
    problem: str
    cells: tuple[str, ...] = ()

    def __str__(self) -> str:
        where = f", column {self.column}" if self.column else ""
        return f"{self.file}, line {self.line}{where}: {self.problem}"


class Piece(NamedTuple):
    """Some rows of a file: columns by name, the line of each row, and the rows that are none."""

    columns: Mapping[str, pa.Array]
    lines: npt.NDArray[np.int64]
    faults: tuple[RowFault, ...] = ()


class Layout(NamedTuple):
    """`first_line`: where data begins."""

    names: tuple[str, ...]
    first_line: int
    notes: tuple[str, ...]


def find_layout(block: Block) -> Layout:
    """The header among the first rows of a file, which has some."""
    table = [
        (line, [cell.strip() for cell in cells])
        for line, cells in zip(block.lines[:SAMPLE_ROWS].tolist(), block.rows, strict=False)
    ]
    table = [(line, cells) for line, cells in table if any(cells) and not is_comment(cells)]
    if not table:
        return Layout((), 0, ())
    counts = [sum(map(bool, cells)) for _, cells in table]
    place = next(place for place, count in enumerate(counts) if count >= max(counts) - (max(counts) > 2))
    line, cells = table[place]
    width = max(number for number, cell in enumerate(cells, 1) if cell)
    notes = [f"left out above the table: {_shown(above)}" for _, above in table[:place]]
    if not _is_header(cells[:width]):
        widest = max(number for _, row in table for number, cell in enumerate(row, 1) if cell)
        notes.append("there is no header: the columns are numbered")
        return Layout(tuple(f"{UNNAMED}{number + 1}" for number in range(widest)), line, tuple(notes))
    following = table[place + 1 :]
    first_line = following[0][0] if following else line + 1
    if len(following) > 2 and _is_of_units(following[0][1], [row for _, row in following[1:]]):
        notes.append(f"left out below the header: {_shown(following[0][1])}")
        first_line = following[1][0]
    return Layout(_unique(cells[:width]), first_line, tuple(notes))


def is_comment(cells: Sequence[str]) -> bool:
    """Whether a row is a remark, or the fence around a table that was copied out of a chat."""
    return cells[0].startswith("```") or (cells[0].startswith("#") and not any(cells[1:]))


def _shown(cells: Iterable[str | None]) -> str:
    return " | ".join(filter(None, cells))[:80]


def _is_header(cells: Sequence[str]) -> bool:
    """Names are no values; years may be names."""
    values = [cell for cell in cells if cell and not _YEAR.fullmatch(cell)]
    return bool(values) and not any(map(_is_value, values))


def _is_value(cell: str) -> bool:
    text = trimmed(pa.array([cell], pa.large_string()))
    kinds = (DataType.DOUBLE, DataType.TIMESTAMPTZ, DataType.BOOL, DataType.JSON)
    return any(convert(kind, text, Spelling()).values.null_count == 0 for kind in kinds)


def _is_of_units(cells: Sequence[str], others: Sequence[Sequence[str]]) -> bool:
    """Whether this row has words only where all others have numbers."""
    places = [place for place, cell in enumerate(cells) if cell]
    if any(map(_is_value, (cells[place] for place in places))):
        return False
    below = [
        [row[place] for row in others if place < len(row) and row[place].lower() not in ABSENT] for place in places
    ]
    return all(column and all(map(_is_value, column[:10])) for column in below)


def _unique(cells: Sequence[str]) -> tuple[str, ...]:
    names: dict[str, None] = {}
    for place, cell in enumerate(cells, 1):
        name, count = cell or f"{UNNAMED}{place}", 1
        while name in names:
            count += 1
            name = f"{cell or UNNAMED}_{count}"
        names[name] = None
    return tuple(names)


def pieces_of(file: str, blocks: Iterable[Block], layout: Layout, note: Callable[[str], None]) -> Iterator[Piece]:
    """The rows below the header. `note` is told of a row of totals at the end."""
    held: Piece | None = None
    for block in blocks:
        begin = int(np.searchsorted(block.lines, layout.first_line))
        piece = _piece(file, Block(block.lines[begin:], block.rows[begin:]), layout.names)
        if len(piece.lines) or piece.faults:
            if held is not None:
                yield held
            held = piece
    if held is not None:
        yield _without_totals(held, note)


def _piece(file: str, block: Block, names: tuple[str, ...]) -> Piece:
    lines, rows = block.lines, block.rows
    faults: tuple[RowFault, ...] = ()
    if not set(map(len, rows)) <= {len(names)}:
        lines, rows, faults = _of_width(file, block, len(names))
    columns = zip(*rows, strict=True) if rows else ((),) * len(names)
    texts = [trimmed(pa.array(column, pa.large_string())) for column in columns]
    is_empty = np.logical_and.reduce([np.asarray(text.is_null()) for text in texts])
    if is_empty.any():
        texts = [text.filter(pa.array(~is_empty)) for text in texts]
        lines = lines[~is_empty]
    return Piece(dict(zip(names, texts, strict=True)), lines, faults)


def _of_width(
    file: str, block: Block, width: int
) -> tuple[npt.NDArray[np.int64], list[Sequence[str]], tuple[RowFault, ...]]:
    """The rows that fit the header, cut where nothing but empty cells stands beyond it; remarks are left out."""
    lines: list[int] = []
    rows: list[Sequence[str]] = []
    faults = []
    for line, cells in zip(block.lines.tolist(), block.rows, strict=True):
        if len(cells) > width and not any(cells[width:]):
            cells = cells[:width]
        if len(cells) == width:
            lines.append(line)
            rows.append(cells)
        elif any(cell.strip() for cell in cells) and not is_comment(cells):
            problem = f"the row has {len(cells)} values, and the header {width}"
            faults.append(RowFault(file, line, "", problem, tuple(cells)))
    return np.array(lines, np.int64), rows, tuple(faults)


def _without_totals(piece: Piece, note: Callable[[str], None]) -> Piece:
    if not len(piece.lines):
        return piece
    last = [column[-1].as_py() for column in piece.columns.values()]
    first = next(cell for cell in last if cell)
    if not _TOTALS.fullmatch(first.rstrip(": ")) or all(last):
        return piece
    note(f"left out below the table: {_shown(last)}")
    return Piece({name: column[:-1] for name, column in piece.columns.items()}, piece.lines[:-1], piece.faults)
