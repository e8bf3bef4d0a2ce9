"""Finds the table in a grid of cells, which may have titles above it, totals below it and empty rows anywhere.

Everything that is skipped is reported in `notes`. A row that does not match the header is an error with its line
number; its cells are never shifted to fit.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.base.counts import count_of
from elanus.exchange.notes import warning
from elanus.exchange.values.value_parsing import ABSENT, ParseConventions, convert, trim
from elanus.model.types import DataType

SAMPLE_ROWS: Final = 200
"""Number of rows from which the layout is detected."""
UNNAMED: Final = "column_"
"""Prefix of the generated name of an unnamed column, followed by its number."""
EMPTY_STRING: Final = "\ud800"
"""Marks a quoted empty cell in a verbatim file. No decoded text contains this character."""
_TOTALS: Final = re.compile(r"(grand |sub)?totals?|sums?|summe|gesamt|insgesamt|total général|totale|average", re.I)
_NUMBERED_COLUMNS_MIN: Final = 8
_USUAL_SHARE, _NEARLY_ALL_SHARE = 0.5, 0.9
"""The shares of rows that fill a column which a header must name, if its rival looks like a header, and if not."""
_TITLE_ROWS_MAX: Final = 5
_BANNER_ROWS_MAX: Final = 10
_LABEL_WORDS_MEAN_MAX: Final = 3
_YEAR: Final = re.compile(r"(1[89]|20)\d\d")


class Block(NamedTuple):
    """Consecutive rows of cells, and the line on which each starts."""

    lines: npt.NDArray[np.int64]
    rows: Sequence[Sequence[str]]


class RowFault(NamedTuple):
    """A row that cannot be imported. `column` is empty if the whole row is wrong; `cells` are its original values.

    A table in memory has no `file`, and its `line` is the row's position, from 0.
    """

    file: str
    line: int
    column: str
    problem: str
    cells: tuple[str, ...]

    def __str__(self) -> str:
        where = f", column {self.column}" if self.column else ""
        row = f"{self.file}, line {self.line}" if self.file else f"row {self.line}"
        return f"{row}{where}: {self.problem}"


class TableChunk(NamedTuple):
    """A chunk of a file: columns by name, each row's line number, and the malformed rows."""

    columns: Mapping[str, pa.Array]
    lines: npt.NDArray[np.int64]
    faults: tuple[RowFault, ...] = ()
    is_verbatim: bool = False
    """The cells are as `elanus export` wrote them: not trimmed, and an empty string is not null."""
    unsupported: Mapping[str, str] = {}
    """The columns that no field type can hold, each with the reason. They are not in `columns`."""
    is_literal: bool = False
    """The values are from memory, in the types of `memory_tables`, and are never parsed."""
    skipped_rows: tuple[Mapping[str, str | None], ...] = ()
    """The cells of the file's rows that were taken for units or totals. Only its last chunk has them."""


class Layout(NamedTuple):
    """A table's column names, the line on which its data starts, and notes on what was skipped."""

    names: tuple[str, ...]
    first_line: int
    notes: tuple[str, ...]
    is_verbatim: bool = False
    remark_count: int = 0
    """How many of the last columns are beside a sheet's header."""
    units: tuple[str, ...] = ()
    """The cells of a row below the header that is skipped."""


def find_layout(block: Block, *, has_remarks: bool = False) -> Layout:
    """Detect the header among the first rows of a file. With `has_remarks`, a row may be wider than the header."""
    table = [
        (line, [cell.strip() for cell in cells])
        for line, cells in zip(block.lines[:SAMPLE_ROWS].tolist(), block.rows, strict=False)
    ]
    table = [(line, cells) for line, cells in table if any(cells) and not is_comment(cells)]
    if not table:
        return Layout((), 0, ())
    counts = [sum(map(bool, cells)) for _, cells in table]
    position = next(position for position, count in enumerate(counts) if count >= max(counts) - (max(counts) > 2))
    fullest = position
    if has_remarks:
        position = _find_narrower_header(table, fullest)
    line, cells = table[position]
    width = _find_width(cells)
    notes: list[str] = [warning(f"skipped above the table: {_shown(above)}") for _, above in table[:position]]
    rows = [row for _, row in table]
    if position != fullest and _is_header(rows[fullest]) and not _recurs(rows, fullest):
        notes.append(warning(f"line {line} is taken for the header, although line {table[fullest][0]} has more cells"))
    if not _is_header(cells[:width]):
        widest = max(_find_width(row) for row in rows)
        notes.append("there is no header: the columns are numbered")
        return Layout(tuple(f"{UNNAMED}{number + 1}" for number in range(widest)), line, tuple(notes))
    following = table[position + 1 :]
    first_line = following[0][0] if following else line + 1
    units: tuple[str, ...] = ()
    if len(following) > 2 and _is_of_units(following[0][1], [row for _, row in following[1:]]):
        units = tuple(following[0][1])
        notes.append(warning(f"skipped below the header: {_shown(units)}"))
        first_line = following[1][0]
    if repeated := [name for name, count in Counter(filter(None, cells)).items() if count > 1]:
        notes.append(f"the header repeats {_shown(repeated)}, so those columns are numbered in their order")
    return Layout(_unique(cells[:width]), first_line, tuple(notes), units=units)


def _find_narrower_header(table: Sequence[tuple[int, list[str]]], fullest: int) -> int:
    """Return the position of the header, which is above the `fullest` row if remarks have made that one so full.

    Such a header names all columns that the rows usually fill, but perhaps the first. A title above a sparse table
    may do so too, so a fullest row that looks like a header needs better evidence against it.
    """
    rows = [cells for _, cells in table]
    may_be_header = _is_header(rows[fullest])
    if not fullest or (may_be_header and (_stands_out(table, fullest) or _has_labels(rows, fullest))):
        return fullest
    share = _USUAL_SHARE if may_be_header else _NEARLY_ALL_SHARE
    is_filled = np.array([[bool(cell) for cell in cells] for cells in rows])
    for position in range(fullest):
        is_unnamed_usual = (is_filled[position + 1 :].mean(axis=0) > share) & ~is_filled[position]
        name_count = is_filled[position].sum()
        is_short = name_count == 1 or (name_count == 2 and may_be_header)
        may_be_title = is_short and fullest - position <= _TITLE_ROWS_MAX
        names_all = not is_unnamed_usual[1 if name_count > 1 else 0 :].any()
        if names_all and not may_be_title and _is_header(rows[position]):
            return position
    return fullest


def _stands_out(table: Sequence[tuple[int, list[str]]], position: int) -> bool:
    """Return whether a row of words follows an empty line, or has a column of numbers or times below it."""
    line, cells = table[position]
    if table[position - 1][0] < line - 1:
        return True
    below = [row for _, row in table[position + 1 :]]
    samples = ([row[column] for row in below if row[column]][:10] for column, cell in enumerate(cells) if cell)
    return any(sample and all(map(_is_value, sample)) for sample in samples)


def _has_labels(rows: Sequence[Sequence[str]], position: int) -> bool:
    """Return whether an early row has short texts without a gap, none of which recurs in its column."""
    cells = rows[position][: _find_width(rows[position])]
    if position > _BANNER_ROWS_MAX or not all(cells):
        return False
    are_short = sum(len(cell.split()) for cell in cells) <= _LABEL_WORDS_MEAN_MAX * len(cells)
    return are_short and not _recurs(rows, position)


def _recurs(rows: Sequence[Sequence[str]], position: int) -> bool:
    """Return whether another row has one of this row's texts in the same column."""
    filled = [(column, cell) for column, cell in enumerate(rows[position]) if cell]
    return any(sum(row[column] == cell for row in rows) > 1 for column, cell in filled)


def fit_sheet(sheet: Block) -> tuple[Block, Layout]:
    """Return a sheet's rows and their layout, in which the columns beside the header are numbered.

    A row that has nothing but remarks is skipped. All rows of a sheet have the same length.
    """
    layout = find_layout(sheet, has_remarks=True)
    width = len(layout.names)
    start = int(np.searchsorted(sheet.lines, layout.first_line))
    remarked = [row for row in range(start, len(sheet.rows)) if any(sheet.rows[row][width:])]
    if not width or not remarked:
        return sheet, layout
    alone = {row for row in remarked if not "".join(sheet.rows[row][:width]).strip()}
    notes = list(layout.notes)
    if alone:
        first = f"line {sheet.lines[min(alone)]} has {_shown(sheet.rows[min(alone)])}"
        notes.append(warning(f"skipped beside the table: {count_of(len(alone), 'row')}, of which {first}"))
    rows = [() if row in alone else cells for row, cells in enumerate(sheet.rows)]
    widest = max((_find_width(rows[row]) for row in remarked if row not in alone), default=width)
    names = _unique([*layout.names, *[""] * (widest - width)])
    if widest > width:
        notes.append("the columns beside the header are numbered")
    return Block(sheet.lines, rows), layout._replace(names=names, notes=tuple(notes), remark_count=widest - width)


def _find_width(cells: Sequence[str]) -> int:
    return max(number for number, cell in enumerate(cells, 1) if cell)


def is_unnamed(column: str) -> bool:
    """Return whether a column's name is just its number."""
    return column.startswith(UNNAMED) and column.removeprefix(UNNAMED).isdecimal()


def is_comment(cells: Sequence[str]) -> bool:
    """Return whether a row is a comment or a Markdown code fence."""
    return cells[0].startswith("```") or (cells[0].startswith("#") and not any(cells[1:]))


def _shown(cells: Iterable[str | None]) -> str:
    return " | ".join(filter(None, cells))[:80]


def _is_header(cells: Sequence[str]) -> bool:
    """Return whether a row looks like a header: no cell parses as a value, except years and pandas's 0, 1, 2, …."""
    numbers = [cell for cell in cells if cell.isdecimal()]
    if len(numbers) >= _NUMBERED_COLUMNS_MIN and numbers == [str(number) for number in range(len(numbers))]:
        return not any(_is_value(cell) for cell in cells if cell and not cell.isdecimal())
    values = [cell for cell in cells if cell and not _YEAR.fullmatch(cell)]
    return bool(values) and not any(map(_is_value, values))


def _is_value(cell: str) -> bool:
    text = trim(pa.array([cell], pa.large_string()))
    kinds = [DataType.DOUBLE, DataType.TIMESTAMPTZ, DataType.BOOL, DataType.JSON]
    if "." in cell:  # Without a fraction, a list of numbers may be a name, such as "2023 2024".
        kinds.append(DataType.FLOAT_VECTOR)
    return any(convert(kind, text, ParseConventions()).values.null_count == 0 for kind in kinds)


def _is_of_units(cells: Sequence[str], others: Sequence[Sequence[str]]) -> bool:
    """Return whether this is a row of units: it has only words, in columns where the other rows have values."""
    positions = [position for position, cell in enumerate(cells) if cell]
    if any(map(_is_value, (cells[position] for position in positions))):
        return False
    below = [
        [row[position] for row in others if position < len(row) and row[position].lower() not in ABSENT]
        for position in positions
    ]
    return all(column and all(map(_is_value, column[:10])) for column in below)


def _unique(cells: Sequence[str]) -> tuple[str, ...]:
    names: dict[str, None] = {}
    for position, cell in enumerate(cells, 1):
        name, count = cell or f"{UNNAMED}{position}", 1
        while name in names:
            count += 1
            name = f"{cell or UNNAMED}_{count}"
        names[name] = None
    return tuple(names)


def split_chunks(
    file: str, blocks: Iterable[Block], layout: Layout, note: Callable[[str], None]
) -> Iterator[TableChunk]:
    """Yield the rows below the header as chunks. A final row of totals is skipped and reported to `note`."""
    held: TableChunk | None = None
    for block in blocks:
        begin = int(np.searchsorted(block.lines, layout.first_line))
        chunk = _chunk(file, Block(block.lines[begin:], block.rows[begin:]), layout)
        if len(chunk.lines) or chunk.faults:
            if held is not None:
                yield held
            held = chunk
    if held is not None:
        if layout.units:
            held = held._replace(skipped_rows=(dict(zip(layout.names, layout.units, strict=False)),))
        yield held if layout.is_verbatim else _without_totals(held, layout, note)


def _chunk(file: str, block: Block, layout: Layout) -> TableChunk:
    lines, rows, names = block.lines, block.rows, layout.names
    faults: tuple[RowFault, ...] = ()
    if not set(map(len, rows)) <= {len(names)}:
        lines, rows, faults = _of_width(file, block, len(names))
    columns = zip(*rows, strict=True) if rows else ((),) * len(names)
    texts = [_verbatim(one) if layout.is_verbatim else trim(pa.array(one, pa.large_string())) for one in columns]
    is_empty = np.logical_and.reduce([np.asarray(text.is_null()) for text in texts])
    if is_empty.any():
        texts = [text.filter(pa.array(~is_empty)) for text in texts]
        lines = lines[~is_empty]
    return TableChunk(dict(zip(names, texts, strict=True)), lines, faults, layout.is_verbatim)


def _verbatim(cells: Sequence[str]) -> pa.Array:
    return pa.array(["" if cell == EMPTY_STRING else cell or None for cell in cells], pa.large_string())


def _of_width(
    file: str, block: Block, width: int
) -> tuple[npt.NDArray[np.int64], list[Sequence[str]], tuple[RowFault, ...]]:
    """Split rows into those of the header's width and errors. Trailing empty cells and comments are dropped."""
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


def _without_totals(chunk: TableChunk, layout: Layout, note: Callable[[str], None]) -> TableChunk:
    if not len(chunk.lines):
        return chunk
    last = [column[-1].as_py() for column in chunk.columns.values()]
    first = next(cell for cell in last if cell)
    if not _TOTALS.fullmatch(first.rstrip(": ")) or all(last[: len(last) - layout.remark_count]):
        return chunk
    note(warning(f"skipped below the table: {_shown(last)}"))
    columns = {name: column[:-1] for name, column in chunk.columns.items()}
    skipped_rows = (*chunk.skipped_rows, dict(zip(columns, last, strict=True)))
    return chunk._replace(columns=columns, lines=chunk.lines[:-1], skipped_rows=skipped_rows)
