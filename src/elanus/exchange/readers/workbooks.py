"""Reads one sheet of a workbook as rows of strings."""

from __future__ import annotations

import re
import warnings
from datetime import date, datetime
from typing import Any, Final

import numpy as np

from elanus.exchange.errors import UnreadableError
from elanus.exchange.notes import Advice, Option, warning
from elanus.exchange.readers.table_detection import Block

_WITH_FORMATS: Final = (".xlsx", ".xlsm")
_ZERO_PADDED: Final = re.compile(r"0[0 -]*0")
"""A number format such as `00000` or `000-00-0000`, without its quotes and escapes."""
_EXACT_MAX: Final = 1 << 53


def read_sheet(path: str, notes: list[str], sheet: str = "") -> Block:
    """Read a sheet, by default that with the most values. Append to `notes` what was not read.

    `sheet` is a name, or else a number from 1. Raises UnreadableError.
    """
    from python_calamine import CalamineError, CalamineWorkbook

    try:
        book = CalamineWorkbook.from_path(path)
        sheets = {name: book.get_sheet_by_name(name).to_python(skip_empty_area=False) for name in book.sheet_names}
    except CalamineError as error:
        raise UnreadableError(f"{path}: {error}") from None
    sizes = {name: sum(cell != "" for row in rows for cell in row) for name, rows in sheets.items()}
    filled = [name for name, size in sizes.items() if size]
    if not filled:
        raise UnreadableError(f"{path}: there is no table in it")
    chosen = _find_sheet(path, list(sheets), sheet) if sheet else max(filled, key=sizes.__getitem__)
    others = ", ".join(name for name in filled if name != chosen)
    if chosen not in filled:
        raise UnreadableError(f"{path}: the sheet {chosen} is empty; the sheets with values are {others}")
    if others and not sheet:
        notes.append(
            warning(f"only the sheet {chosen} is read, not {others}", Advice("; ", Option("sheet"), " chooses another"))
        )
    rows = [[_cell(value) for value in row] for row in sheets[chosen]]
    notes += _apply_formats(path, chosen, rows)
    return Block(np.arange(1, len(rows) + 1), rows)


def _find_sheet(path: str, names: list[str], wanted: str) -> str:
    by_spelling = {str(number): name for number, name in enumerate(names, 1)}
    by_spelling |= {name.strip().casefold(): name for name in names}
    name = wanted if wanted in names else by_spelling.get(wanted.strip().casefold())
    if name is None:
        raise UnreadableError(f"{path} has no sheet {wanted}; its sheets are {', '.join(names)}")
    return name


def _cell(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float) and value.is_integer() and abs(value) <= _EXACT_MAX:
        return str(int(value))
    if isinstance(value, datetime) and value.time() == datetime.min.time():
        return value.date().isoformat()
    return value.isoformat() if isinstance(value, date) else str(value)


def _apply_formats(path: str, sheet: str, rows: list[list[str]]) -> list[str]:
    """Restore the leading zeros that number formats show, in place. Return notes on cells that have no value."""
    unread = "number formats are not read, so a code that is shown with leading zeros arrives without them"
    if not path.lower().endswith(_WITH_FORMATS):
        return [f"{unread}; save the file as .xlsx or .csv to keep them"]
    import openpyxl

    without_result: dict[int, str] = {}
    with warnings.catch_warnings(action="ignore"), open(path, "rb") as file:  # It warns of features that it drops.
        cells = openpyxl.load_workbook(file, read_only=True)[sheet]
        cells.reset_dimensions()  # Some programs write a wrong size.
        for texts, row in zip(rows, cells.iter_rows(min_row=1, min_col=1), strict=False):
            for column, (text, cell) in enumerate(zip(texts, row, strict=False)):
                if not text and cell.data_type in ("f", "e"):
                    without_result.setdefault(column, cell.coordinate)
                elif text.isdecimal() and cell.data_type in ("n", "f"):
                    texts[column] = _pad(text, cell.number_format or "")
    return [
        f"{next((row[column] for row in rows if row[column]), 'a column')} has formulas without a stored result, or "
        f"errors, which are read as null (cell {first}); recalculate and save the workbook to get their values"
        for column, first in without_result.items()
    ]


def _pad(digits: str, number_format: str) -> str:
    """Return a whole number as a zero-padding format shows it, and unchanged for any other format."""
    pattern = re.sub(r'[\\"]', "", number_format)
    if not _ZERO_PADDED.fullmatch(pattern) or len(digits) > pattern.count("0"):
        return digits
    return pattern.replace("0", "{}").format(*digits.zfill(pattern.count("0")))
