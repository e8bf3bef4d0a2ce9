"""Finds the sheets that are huge and nearly empty, before calamine allocates their every cell and aborts the process.

It reads only the positions of values from a workbook's XML. Whatever it cannot make out is left to calamine.
"""

from __future__ import annotations

import html
import io
import posixpath
import re
import zipfile
from collections.abc import Iterator
from typing import IO, Final, NamedTuple
from xml.etree import ElementTree

from elanus.base.limits import MIB

SPARSE_CELLS_MAX: Final = 5_000_000
CELLS_PER_VALUE_MAX: Final = 100
"""A sheet may exceed one of these two limits, but not both."""
_BLOCK_BYTES: Final = 4 * MIB
_XLSX_VALUE: Final = re.compile(rb' r=["\']([A-Z]{1,3})(\d+)["\'][^>]*+(?<!/)>\s*+<(?!/)')
"""The position of a cell that has a child element. One without has only a style."""
_ODS_CONTENT: Final = "content.xml"
_ODS_TABLE: Final = re.compile(rb'<table:table\s[^>]*?table:name="([^"]*)"[^>]*+(?<!/)>')
_ODS_LONG_RUN: Final = re.compile(rb'-repeated="\d{3,}"(?!\s*/>\s*</table:table-row>)')
_ODS_ROW_OR_CELL: Final = re.compile(rb"<table:(table-row|table-cell|covered-table-cell)(?![\w-])([^>]*+)>")
_ODS_REPEATS: Final = re.compile(rb'-repeated="(\d+)"')
_ODS_VALUE: Final = b"office:value-type"


class Extent(NamedTuple):
    """The rows and columns from A1 to a sheet's last values, and the number of values that the file spells out."""

    row_count: int
    column_count: int
    value_count: int

    @property
    def is_sparse(self) -> bool:
        """Whether the sheet is too large to expand for so few values."""
        return self.row_count * self.column_count > max(SPARSE_CELLS_MAX, CELLS_PER_VALUE_MAX * self.value_count)


def measure_xlsx(path: str, sheet: str) -> Extent:
    """Return a sheet's extent, which is empty if the archive has no such sheet."""
    with zipfile.ZipFile(path) as archive:
        member = dict(_list_xlsx_members(archive)).get(sheet)
        if member is None:
            return Extent(0, 0, 0)
        with archive.open(member) as file:
            return _measure_cells(file)


def _list_xlsx_members(archive: zipfile.ZipFile) -> Iterator[tuple[str, str]]:
    """Yield each sheet's name and file. Strict Open XML has other namespaces, and some programs another case."""
    members = {name.lower().replace("\\", "/"): name for name in archive.namelist()}
    book, links = members.get("xl/workbook.xml"), members.get("xl/_rels/workbook.xml.rels")
    if book is None or links is None:
        return
    try:
        sheets = ElementTree.fromstring(archive.read(book)).findall("{*}sheets/{*}sheet")
        targets = {link.get("Id"): link.get("Target", "") for link in ElementTree.fromstring(archive.read(links))}
    except ElementTree.ParseError:  # calamine is more lenient.
        return
    for sheet in sheets:
        link = next((value for key, value in sheet.items() if key.endswith("}id")), None)
        target = posixpath.normpath(posixpath.join("/xl", targets.get(link, ""))).lower()
        if member := members.get(target.removeprefix("/")):
            yield sheet.get("name", ""), member


def _measure_cells(file: IO[bytes]) -> Extent:
    row_count = value_count = 0
    letters: set[bytes] = set()
    rest = b""
    while block := file.read(_BLOCK_BYTES):
        text = rest + block
        if positions := _XLSX_VALUE.findall(text):
            columns, rows = zip(*positions, strict=True)
            letters.update(columns)
            row_count = max(row_count, *map(int, set(rows)))
            value_count += len(positions)
        last = text[text.rfind(b" r=") :][:_BLOCK_BYTES]  # The block may end within this cell.
        rest = b"" if _XLSX_VALUE.match(last) else last
    return Extent(row_count, max(map(_number_column, letters), default=0), value_count)


def _number_column(letters: bytes) -> int:
    return sum((letter - ord("A") + 1) * 26**place for place, letter in enumerate(reversed(letters)))


def empty_sparse_ods(path: str) -> tuple[io.BytesIO | None, dict[str, Extent]]:
    """Return a copy of the workbook in which the sparse sheets are empty, if it has any, and their extents.

    calamine expands all sheets of this format when it opens the file.
    """
    with zipfile.ZipFile(path) as archive:
        content = archive.read(_ODS_CONTENT)
        extents, kept, position = {}, [], 0
        for table in _ODS_TABLE.finditer(content):
            end = content.find(b"</table:table>", table.end())
            last_value = content.rfind(_ODS_VALUE, table.end(), max(end, 0))
            stop = content.find(b">", last_value) + 1
            if last_value < 0 or not _ODS_LONG_RUN.search(content, table.end(), stop):
                continue
            if (extent := _measure_ods(content[table.end() : stop])).is_sparse:
                extents[html.unescape(table[1].decode())] = extent
                kept.append(content[position : table.end()])
                position = end
        if not extents:
            return None, {}
        copy = io.BytesIO()
        with zipfile.ZipFile(copy, "w") as emptied:
            for name in {"mimetype", "META-INF/manifest.xml"}.intersection(archive.namelist()):
                emptied.writestr(name, archive.read(name))
            emptied.writestr(_ODS_CONTENT, b"".join([*kept, content[position:]]))
    copy.seek(0)
    return copy, extents


def _measure_ods(table: bytes) -> Extent:
    """Measure a table that is cut off after its last value."""
    row_count = column_count = value_count = column = 0
    for kind, attributes in _ODS_ROW_OR_CELL.findall(table):
        repeats = _ODS_REPEATS.search(attributes)
        count = int(repeats[1]) if repeats else 1
        if kind == b"table-row":
            row_count, column = row_count + count, 0
            continue
        column += count
        if _ODS_VALUE in attributes:
            column_count, value_count = max(column_count, column), value_count + 1
    return Extent(row_count, column_count, value_count)
