"""Finds the header in a grid of cells, which may have titles and comments above it.

A row is judged by the rest of the table. Where that does not decide, the user names the header's line.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from enum import Enum, IntEnum, auto
from itertools import islice, pairwise
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.exchange.errors import UnreadableError
from elanus.exchange.notes import Note, Option, warning
from elanus.exchange.readers.json_tables import UNNAMED, list_names
from elanus.exchange.readers.table_chunks import COMMENT_STARTS, Block, Layout, show_cells
from elanus.exchange.values.value_parsing import ABSENT, DateOrder, ParseConventions, convert
from elanus.model.types import DataType

SAMPLE_ROWS: Final = 200
"""Number of rows from which the layout is detected."""
_NUMBERED_COLUMNS_MIN: Final = 8
_USUAL_SHARE, _NEARLY_ALL_SHARE = 0.5, 0.9
"""The shares of rows that fill a column which a header must name, if its rival looks like a header, and if not."""
_TITLE_ROWS_MAX: Final = 5
_BANNER_ROWS_MAX: Final = 10
_LABEL_WORDS_MEAN_MAX: Final = 3
_TYPING_CELLS: Final = 10
"""So many cells below a row tell whether their column has values, such as numbers or times, and not words."""
_YEAR: Final = r"^(1[89]|20)\d\d$"
_HEADER: Final = Option("header")
_HEADER_LINES: Final = re.compile(r"0|([1-9]\d*)(?:-([1-9]\d*))?", re.ASCII)


class HeaderLines(NamedTuple):
    """The line with the columns' names, and the last line that is skipped with it. Both are 0 without a header."""

    first: int
    last: int


class _Kind(IntEnum):
    """What a cell holds. The kinds above `WORD` are values."""

    NOTHING = 0
    WORD = auto()
    NUMBER = auto()
    YEAR = auto()
    TIME = auto()
    BOOLEAN = auto()
    NESTED = auto()


_PARSERS: Final = (
    (_Kind.NUMBER, DataType.DOUBLE, ParseConventions(".")),
    (_Kind.NUMBER, DataType.DOUBLE, ParseConventions(",")),
    (_Kind.BOOLEAN, DataType.BOOL, ParseConventions()),
    (_Kind.NESTED, DataType.JSON, ParseConventions()),
    *((_Kind.TIME, DataType.TIMESTAMPTZ, ParseConventions(dates=order)) for order in DateOrder),
    (_Kind.NESTED, DataType.FLOAT_VECTOR, ParseConventions()),
)


class _Verdict(Enum):
    """What a row is, by the rows below it."""

    HEADER = auto()
    ROW = auto()
    EITHER = auto()


def parse_header(option: str) -> HeaderLines | None:
    """Return the lines that the user has named, if any. Raises UnreadableError."""
    if not option:
        return None
    match = _HEADER_LINES.fullmatch(option)
    if match is None or (match[2] and int(match[2]) < int(match[1])):
        raise UnreadableError(Note(_HEADER, f" takes a line such as 1, lines such as 1-2, or 0: not {option}"))
    return HeaderLines(int(match[1] or 0), int(match[2] or match[1] or 0))


def find_layout(file: str, blocks: Iterable[Block], header: HeaderLines | None) -> Layout:
    """Return the layout of a grid, with the `header` that the user has named, or else with the one that it shows.

    Raises UnreadableError if there is no table, or if a row may be the header or not.
    """
    numbered = (pair for block in blocks for pair in zip(block.lines.tolist(), block.rows, strict=True))
    start = 0 if header is None else header.first
    stripped = ((line, [cell.strip() for cell in cells]) for line, cells in numbered if line >= start)
    table = list(islice(((line, cells) for line, cells in stripped if any(cells)), SAMPLE_ROWS))
    if header is not None and header.first:
        if not table or table[0][0] != header.first:
            raise UnreadableError(Note(f"{file} has no row that starts on line {header.first}: correct ", _HEADER))
        return _name_columns([cells for _, cells in table], header.last + 1)
    if table and header is not None:
        return _number_columns([cells for _, cells in table], 1)
    if all(is_comment(cells) for _, cells in table):
        raise UnreadableError(f"{file}: no table was found in the file")
    return _detect_layout(file, table)


def _detect_layout(file: str, table: Sequence[tuple[int, list[str]]]) -> Layout:
    sample = _Sample([(line, cells) for line, cells in table if not is_comment(cells)])
    fullest = sample.find_fullest()
    position = sample.find_narrower_header(fullest)
    line, verdict = sample.lines[position], sample.judge(position)
    above = [cells for other, cells in table if other < line]
    rows = [cells for _, cells in table[len(above) :]]
    notes: list[str] = (
        [warning(f"skipped above the table: {list_names(list(map(show_cells, above)))}")] if above else []
    )
    may_be_rows = [cells for cells in above if len(cells) > 1 or not is_comment(cells)]
    if verdict is _Verdict.EITHER or (verdict is _Verdict.ROW and may_be_rows):
        line, cells = (line, rows[0]) if verdict is _Verdict.EITHER else table[above.index(may_be_rows[-1])]
        raise UnreadableError(
            Note(
                f"{file}: line {line} may be the header or not: {show_cells(cells)}. If it is, pass ",
                Option("header", str(line)),
                ", and if the table has none, ",
                Option("header", "0"),
            )
        )
    if verdict is _Verdict.ROW:
        notes.append(Note("there is no header, so the columns are numbered; ", _HEADER, " names its line"))
        return _number_columns(rows, line)._replace(notes=tuple(notes))
    if position != fullest and sample.judge(fullest) is _Verdict.HEADER and not sample.recurs(fullest):
        notes.append(
            warning(f"line {line} is taken for the header, although line {sample.lines[fullest]} has more cells")
        )
    layout = _name_columns(rows, line + 1)
    units_line = sample.lines[position + 1] if sample.is_of_units(position + 1) else 0
    return layout._replace(notes=(*notes, *layout.notes), units_line=units_line)


def _name_columns(rows: Sequence[Sequence[str]], first_line: int) -> Layout:
    """Return the layout for a header and the first rows below it. If all are equally long, they may have remarks."""
    cells, width = rows[0], _find_width(rows[0])
    is_rectangular = all(len(row) == len(cells) for row in rows if not is_comment(row))
    names = _make_unique(cells if is_rectangular else cells[:width])
    repeated = [name for name, count in Counter(filter(None, cells)).items() if count > 1]
    notes = [f"the header repeats {show_cells(repeated)}, so those columns are numbered in their order"]
    return Layout(names, first_line, tuple(notes if repeated else ()), remark_count=len(names) - width)


def _number_columns(rows: Sequence[Sequence[str]], first_line: int) -> Layout:
    lengths = {len(row) for row in rows if not is_comment(row)}
    width = lengths.pop() if len(lengths) == 1 else max(map(_find_width, rows))
    return Layout(_make_unique([""] * width), first_line)


def _make_unique(cells: Sequence[str]) -> tuple[str, ...]:
    names: dict[str, None] = {}
    for position, cell in enumerate(cells, 1):
        name, count = cell or f"{UNNAMED}{position}", 1
        while name in names:
            count += 1
            name = f"{cell or UNNAMED}_{count}"
        names[name] = None
    return tuple(names)


def _find_width(cells: Sequence[str]) -> int:
    return max(number for number, cell in enumerate(cells, 1) if cell)


def is_unnamed(column: str) -> bool:
    """Return whether a column's name is just its number."""
    return column.startswith(UNNAMED) and column.removeprefix(UNNAMED).isdecimal()


def is_comment(cells: Sequence[str]) -> bool:
    """Return whether a row would be a comment above the header."""
    return cells[0].startswith(COMMENT_STARTS) and not any(cells[1:])


class _Sample:
    """The first rows of a grid that are neither empty nor comments. Its methods take a row's position among them."""

    def __init__(self, table: Sequence[tuple[int, list[str]]]) -> None:
        width = max(_find_width(cells) for _, cells in table)
        self.lines = [line for line, _ in table]
        self._rows = [(cells + [""] * width)[:width] for _, cells in table]
        texts = pa.array([cell for cells in self._rows for cell in cells], pa.large_string())
        self._is_filled = np.asarray(pc.not_equal(texts, "")).reshape(-1, width)
        self._kinds = _classify(texts).reshape(-1, width)

    def find_fullest(self) -> int:
        """Return the first row that has as many cells as any. A header may leave one of several columns unnamed."""
        counts = self._is_filled.sum(axis=1)
        return int(np.argmax(counts >= counts.max() - (counts.max() > 2)))

    def find_narrower_header(self, fullest: int) -> int:
        """Return the header, which is above the `fullest` row if remarks have made that one so full.

        Such a header names all columns that the rows usually fill, but perhaps the first. A title above a sparse table
        may do so too, so a fullest row that looks like a header needs better evidence against it.
        """
        may_be_header = bool(fullest) and self.judge(fullest) is _Verdict.HEADER
        if may_be_header and (self._stands_out(fullest) or self._has_labels(fullest)):
            return fullest
        share, is_filled = _USUAL_SHARE if may_be_header else _NEARLY_ALL_SHARE, self._is_filled
        for position in range(fullest):
            is_unnamed_usual = (is_filled[position + 1 :].mean(axis=0) > share) & ~is_filled[position]
            name_count = is_filled[position].sum()
            is_short = name_count == 1 or (name_count == 2 and may_be_header)
            may_be_title = is_short and fullest - position <= _TITLE_ROWS_MAX
            names_all = not is_unnamed_usual[1 if name_count > 1 else 0 :].any()
            if names_all and not may_be_title and self.judge(position) is _Verdict.HEADER:
                return position
        return fullest

    def judge(self, position: int) -> _Verdict:
        """Compare a row's cells with their columns. A header differs from them, and a row is like them."""
        cells, kinds = self._rows[position], self._kinds[position].tolist()
        digits = [cell for cell in cells if cell.isdecimal()]
        if len(digits) >= _NUMBERED_COLUMNS_MIN and digits == [str(number) for number in range(len(digits))]:
            kinds = [
                _Kind.WORD if cell.isdecimal() else kind for cell, kind in zip(cells, kinds, strict=True)
            ]  # pandas
        years = [int(cell) for cell, kind in zip(cells, kinds, strict=True) if kind == _Kind.YEAR]
        differs = len(years) > 1 and all(abs(later - earlier) == 1 for earlier, later in pairwise(years))
        is_alike = has_like_year = has_stray_value = has_name = False
        for column, kind in enumerate(kinds):
            below = self._list_below(position, column)
            has_values = bool(len(below)) and bool((below > _Kind.WORD).all())
            if kind == _Kind.WORD or (cells[column].lower() == "no" and _Kind.BOOLEAN not in below):
                has_name, differs = True, differs or has_values
            elif kind == _Kind.YEAR:  # Above other numbers, it is a name.
                has_like_year |= 2 * int((below == _Kind.YEAR).sum()) > len(below) > 0
            elif kind in below or (kind == _Kind.NUMBER and _Kind.YEAR in below):
                is_alike = True
            elif kind != _Kind.NOTHING:
                has_stray_value, differs = True, differs or has_values
        differs |= has_like_year and has_name and len(years) > 1 and not is_alike  # Amounts can look like years.
        is_alike |= has_like_year
        if differs:
            return _Verdict.EITHER if is_alike else _Verdict.HEADER
        if is_alike or not has_name:
            return _Verdict.ROW
        return _Verdict.EITHER if has_stray_value else _Verdict.HEADER

    def is_of_units(self, position: int) -> bool:
        """Return whether a row has only words, in columns where two or more later rows have values."""
        if position + 2 >= len(self.lines) or self._kinds[position].max() != _Kind.WORD:
            return False
        return all(self._has_values(position, column) for column in self._find_words(position))

    def recurs(self, position: int) -> bool:
        """Return whether another row has one of this row's texts in the same column."""
        filled = [(column, cell) for column, cell in enumerate(self._rows[position]) if cell]
        return any(sum(row[column] == cell for row in self._rows) > 1 for column, cell in filled)

    def _stands_out(self, position: int) -> bool:
        """Return whether a row follows an empty line, or has a word above a column of values."""
        follows_gap = self.lines[position - 1] < self.lines[position] - 1
        return follows_gap or any(self._has_values(position, column) for column in self._find_words(position))

    def _has_labels(self, position: int) -> bool:
        """Return whether an early row has short texts without a gap, none of which recurs in its column."""
        cells = self._rows[position][: _find_width(self._rows[position])]
        if position > _BANNER_ROWS_MAX or not all(cells):
            return False
        are_short = sum(len(cell.split()) for cell in cells) <= _LABEL_WORDS_MEAN_MAX * len(cells)
        return are_short and not self.recurs(position)

    def _find_words(self, position: int) -> list[int]:
        return [int(column) for column in np.flatnonzero(self._kinds[position] == _Kind.WORD)]

    def _list_below(self, position: int, column: int) -> npt.NDArray[np.int8]:
        kinds = self._kinds[position + 1 :, column]
        return kinds[np.flatnonzero(kinds)]

    def _has_values(self, position: int, column: int) -> bool:
        below = self._list_below(position, column)[:_TYPING_CELLS]
        return bool(len(below) and (below > _Kind.WORD).all())


def _classify(texts: pa.Array) -> npt.NDArray[np.int8]:
    """Return the `_Kind` of each cell."""
    kinds = np.full(len(texts), _Kind.WORD, np.int8)
    kinds[np.asarray(pc.is_in(pc.utf8_lower(texts), pa.array(ABSENT, texts.type)))] = _Kind.NOTHING
    kinds[np.asarray(pc.match_substring_regex(texts, _YEAR))] = _Kind.YEAR
    for kind, data_type, conventions in _PARSERS:
        is_open = kinds == _Kind.WORD
        if data_type.is_vector:  # Without a fraction, a list of numbers may be a name, such as "2023 2024".
            is_open &= np.asarray(pc.match_substring(texts, "."))
        if is_open.any():
            is_parsed = convert(data_type, texts.filter(is_open), conventions).is_valid
            kinds[np.flatnonzero(is_open)[is_parsed]] = kind
    return kinds
