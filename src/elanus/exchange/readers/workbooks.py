"""Reads one sheet of a workbook as rows of strings."""

from __future__ import annotations

import re
import warnings
import zipfile
from datetime import date, datetime
from itertools import islice
from typing import Any, Final, NamedTuple

import numpy as np

from elanus.exchange.errors import UnreadableError, reporting_parser_errors
from elanus.exchange.notes import Advice, Note, NoteKind, Option, warning
from elanus.exchange.readers.sheet_extents import Extent, empty_sparse_ods, measure_xlsx
from elanus.exchange.readers.table_chunks import Block, Layout
from elanus.exchange.readers.table_detection import SAMPLE_ROWS, HeaderLines, find_layout, is_unnamed

_WITH_FORMATS: Final = (".xlsx", ".xlsm")
_ZERO_PADDED: Final = re.compile(r"0[0 -]*0")
"""A number format such as `00000` or `000-00-0000`, without its quotes and escapes."""
_EXACT_MAX: Final = 1 << 53
OTHER_SHEET_SHARE_MAX: Final = 0.1
"""A sheet with fewer than this share of the fullest one's values holds notes, unless it has that one's header."""


class Sheet(NamedTuple):
    """A sheet's rows, which all have one length, their layout, and the columns that have a `_Fraction`."""

    block: Block
    layout: Layout
    numeric_columns: frozenset[str]


class _Fraction(str):
    """The text of a numeric cell, in which a point is decimal."""

    __slots__ = ()


def read_sheet(path: str, notes: list[str], sheet: str, header: HeaderLines | None) -> Sheet:
    """Read a sheet, by default the only one with a table. Append to `notes` what was not read.

    `sheet` is a name, or else a number from 1. Raises UnreadableError.
    """
    from python_calamine import CalamineError

    try:
        book = _Workbook(path)
        chosen = _find_sheet(path, book.names, sheet) if sheet else _choose_sheet(path, book)
        extent = book.measure(chosen)
        if not extent.value_count:
            filled = ", ".join(book.list_filled())
            raise UnreadableError(f"{path}: the sheet {chosen} is empty; the sheets with values are {filled}")
        if extent.is_sparse:
            raise UnreadableError(
                f"{path}: the sheet {chosen} is nearly empty, but reaches row {extent.row_count:,} and column "
                f"{extent.column_count:,}: delete the cells that are far from its table"
            )
        rows = [list(map(_cell, row)) for row in book.load(chosen).to_python(skip_empty_area=False)]
        notes += _apply_formats(path, chosen, rows)
        block = Block(np.arange(1, len(rows) + 1), rows)
        layout = find_layout(path, [block], header)
        if not sheet:
            notes += _check_other_sheets(path, book, chosen, layout)
    except CalamineError as error:
        raise UnreadableError(f"{path}: {error}") from None
    columns = zip(layout.names, zip(*rows[layout.first_line - 1 :], strict=True), strict=False)
    return Sheet(block, layout, frozenset(name for name, cells in columns if _Fraction in map(type, cells)))


class _Workbook:
    """Measures sheets without expanding them to Python's values, and never loads a sparse one."""

    def __init__(self, path: str) -> None:
        from python_calamine import CalamineWorkbook

        self._path = path
        self._is_archive = zipfile.is_zipfile(path)
        self._extents: dict[str, Extent] = {}
        self._fullest: Any = None
        """The loaded sheet with the most values, which is probably read next."""
        copy = None
        if self._is_archive and path.lower().endswith(".ods"):
            copy, self._extents = empty_sparse_ods(path)
        self._book = CalamineWorkbook.from_path(path) if copy is None else CalamineWorkbook.from_filelike(copy)
        self.names: list[str] = self._book.sheet_names

    def load(self, name: str) -> Any:
        """Return a sheet that is not sparse."""
        is_loaded = self._fullest is not None and self._fullest.name == name
        return self._fullest if is_loaded else self._book.get_sheet_by_name(name, load_merged_cells=False)

    def measure(self, name: str) -> Extent:
        """Return a sheet's extent."""
        if name not in self._extents and self._is_archive and (extent := measure_xlsx(self._path, name)).is_sparse:
            self._extents[name] = extent
        if name not in self._extents:
            sheet = self.load(name)
            last_row, last_column = sheet.end or (-1, -1)
            value_count = sum(len(row) - row.count("") for row in sheet.iter_rows()) if sheet.end else 0
            self._extents[name] = Extent(last_row + 1, last_column + 1, value_count)
            if self._fullest is None or value_count > self._extents[self._fullest.name].value_count:
                self._fullest = sheet
        return self._extents[name]

    def list_filled(self) -> list[str]:
        """Return the sheets that have values. Raises UnreadableError if there is none."""
        filled = [name for name in self.names if self.measure(name).value_count]
        if not filled:
            raise UnreadableError(f"{self._path}: there is no table in it")
        return filled


def _choose_sheet(path: str, book: _Workbook) -> str:
    """Return the fullest sheet. Raises UnreadableError if another is not much emptier."""
    counts = {name: book.measure(name).value_count for name in book.list_filled()}
    chosen = max(counts, key=counts.__getitem__)
    rivals = [name for name, count in counts.items() if count >= OTHER_SHEET_SHARE_MAX * counts[chosen]]
    if len(rivals) > 1:
        raise _ask_for_sheet(path, rivals, chosen)
    return chosen


def _check_other_sheets(path: str, book: _Workbook, chosen: str, layout: Layout) -> list[str]:
    """Return a note on the sheets that are left out. Raises UnreadableError if one continues the table."""
    others = [name for name in book.list_filled() if name != chosen]
    header = {name.casefold() for name in layout.names if not is_unnamed(name)}
    for name in others:
        rows = () if book.measure(name).is_sparse else islice(book.load(name).iter_rows(), SAMPLE_ROWS)
        if header and any(header <= {_cell(value).strip().casefold() for value in row} for row in rows):
            raise _ask_for_sheet(path, [chosen, name], chosen)
    advice = Advice("; ", Option("sheet"), " chooses another")
    return [warning(f"only the sheet {chosen} is read, not {', '.join(others)}", advice)] if others else []


def _ask_for_sheet(path: str, names: list[str], fullest: str) -> UnreadableError:
    problem = f"{path} has several sheets that may be tables: {', '.join(names)}. Name one, as in "
    return UnreadableError(Note(problem, Option("sheet", fullest)))


def _find_sheet(path: str, names: list[str], wanted: str) -> str:
    by_spelling = {str(number): name for number, name in enumerate(names, 1)}
    by_spelling |= {name.strip().casefold(): name for name in names}
    name = wanted if wanted in names else by_spelling.get(wanted.strip().casefold())
    if name is None:
        raise UnreadableError(f"{path} has no sheet {wanted}; its sheets are {', '.join(names)}")
    return name


def _cell(value: Any) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        return str(int(value)) if value.is_integer() and abs(value) <= _EXACT_MAX else _Fraction(value)
    if isinstance(value, datetime) and value.time() == datetime.min.time():
        return value.date().isoformat()
    return value.isoformat() if isinstance(value, date) else str(value)


def _apply_formats(path: str, sheet: str, rows: list[list[str]]) -> list[str]:
    """Restore the leading zeros that number formats show, in place. Return notes on cells that have no value."""
    unread = "number formats are not read, so a code that is shown with leading zeros arrives without them"
    if not path.lower().endswith(_WITH_FORMATS):
        return [f"{unread}; save the file as .xlsx or .csv to keep them"]
    try:
        with reporting_parser_errors(path):
            padded, without_result = _read_formats(path, sheet, rows)
    except UnreadableError as error:  # It rejects styles that it does not know, and calamine has read the rows.
        cause = f"openpyxl fails on this workbook ({type(error.__cause__).__name__})"
        advice = "save it again with a spreadsheet program, as .xlsx or .csv"
        return [Note(f"{unread}: {cause}; {advice}", kind=NoteKind.DOUBTFUL_ROWS)]
    for texts, column, text in padded:
        texts[column] = text
    return [
        f"{next((row[column] for row in rows if row[column]), 'a column')} has formulas without a stored result, or "
        f"errors, which are read as null (cell {first}); recalculate and save the workbook to get their values"
        for column, first in without_result.items()
    ]


def _read_formats(
    path: str, sheet: str, rows: list[list[str]]
) -> tuple[list[tuple[list[str], int, str]], dict[int, str]]:
    """Return the row, column and text of each padded number, and each column's first formula that has no result."""
    import openpyxl

    padded = []
    without_result: dict[int, str] = {}
    with warnings.catch_warnings(action="ignore"), open(path, "rb") as file:  # It warns of features that it drops.
        cells = openpyxl.load_workbook(file, read_only=True)[sheet]
        cells.reset_dimensions()  # Some programs write a wrong size.
        for texts, row in zip(rows, cells.iter_rows(min_row=1, min_col=1), strict=False):
            for column, (text, cell) in enumerate(zip(texts, row, strict=False)):
                if not text and cell.data_type in ("f", "e"):
                    without_result.setdefault(column, cell.coordinate)
                elif text.isdecimal() and cell.data_type in ("n", "f"):
                    number_format = cell.number_format or ""
                    if "0" in number_format:
                        padded.append((texts, column, _pad(text, number_format)))
    return padded, without_result


def _pad(digits: str, number_format: str) -> str:
    """Return a whole number as a zero-padding format shows it, and unchanged for any other format."""
    pattern = re.sub(r'[\\"]', "", number_format)
    if not _ZERO_PADDED.fullmatch(pattern) or len(digits) > pattern.count("0"):
        return digits
    return pattern.replace("0", "{}").format(*digits.zfill(pattern.count("0")))
