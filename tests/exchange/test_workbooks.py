"""Workbooks as people save them: with remarks, stray cells, and styles that openpyxl rejects."""

from __future__ import annotations

import random
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import openpyxl
import pytest

from elanus.exchange.errors import UnreadableError
from elanus.exchange.notes import as_note
from elanus.exchange.readers import sheet_extents
from elanus.exchange.readers.file_readers import TextFileOptions, open_source

GOODS = [["id", "name", "price"], *([key, f"thing {key}", 1.5] for key in range(30))]


def save(path: Path | str, sheets: Mapping[str, Sequence[Sequence[Any]]], **strays: str) -> str:
    """Save a workbook. `strays` has the address of one more value for a sheet."""
    book = openpyxl.Workbook()
    book.remove(book.active)
    for name, rows in sheets.items():
        sheet = book.create_sheet(name)
        for row in rows:
            sheet.append(row)
        if name in strays:
            sheet[strays[name]] = "x"
    book.save(path)
    return str(path)


def spoil_styles(path: str) -> None:
    """Add an empty fill, which spreadsheet programs accept."""
    with zipfile.ZipFile(path) as archive:
        members = {name: archive.read(name) for name in archive.namelist()}
    members["xl/styles.xml"] = members["xl/styles.xml"].replace(b"</fills>", b"<fill/></fills>")
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in members.items():
            archive.writestr(name, content)


def read(path: str, sheet: str = "") -> tuple[dict[str, list[str | None]], list[str]]:
    """Return the columns and the warnings."""
    source = open_source(path, TextFileOptions(sheet=sheet))
    (chunk,) = source.read()
    assert not chunk.faults
    columns = {name: column.to_pylist() for name, column in chunk.columns.items()}
    return columns, [note for note in source.notes if as_note(note).is_warning]


def test_rows_are_read_if_openpyxl_fails(tmp_path: Path) -> None:
    spoil_styles(path := save(tmp_path / "a.xlsx", {"Goods": GOODS}))
    columns, (warning,) = read(path)
    assert len(columns["id"]) == 30 and "number formats are not read" in warning


@pytest.mark.parametrize("seed", range(24))
def test_remarks_beside_the_header_hide_no_row(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    header = ["code", "name", "price", "unit"][: chance.randint(3, 4)]
    rows = [
        [f"k{key}", "tea", key if seed % 2 else "low", "kg"][: len(header)] for key in range(chance.choice([8, 250]))
    ]
    remarked = chance.sample(range(len(rows)), chance.choice([1, len(rows) // 3]))
    for row in remarked:
        rows[row] += [None] * chance.randrange(2) + ["check"] * chance.randint(1, 3)
    titles = [["Price list"], []] * chance.randrange(2)
    columns, warnings = read(save(tmp_path / "a.xlsx", {"Goods": [*titles, header, *rows]}))
    assert list(columns)[: len(header)] == header and len(warnings) == bool(titles)
    assert columns["code"] == [row[0] for row in rows]
    assert sum(values.count("check") for values in columns.values()) == sum(row.count("check") for row in rows)


@pytest.mark.parametrize("header", [["word"], ["word", "meaning"]])
def test_a_narrow_list_keeps_the_rows_above_a_remark(tmp_path: Path, header: list[str]) -> None:
    rows = [["tea"] * len(header) + ["check", "later"] * (row == 9) for row in range(20)]
    columns, warnings = read(save(tmp_path / "a.xlsx", {"Words": [header, *rows]}))
    assert columns["word"] == ["tea"] * 20 and not warnings


def test_a_remark_alone_is_no_row_and_makes_no_total(tmp_path: Path) -> None:
    rows = [["name", "price"], ["Shell", 1, "old"], [None, None, None, "ask Ann"], ["Total", 2]]
    columns, (warning,) = read(save(tmp_path / "a.xlsx", {"Goods": rows}))
    assert columns == {"name": ["Shell", "Total"], "price": ["1", "2"], "column_3": ["old", None]}
    assert "line 3 has ask Ann" in warning


@pytest.mark.parametrize(
    "above",
    [
        [["Report", "draft"]],
        [["Author", "Ann"], ["Team", "Sales"]],
        [["Report", "by Ann", "draft"], []],
        [["Supplier list", "Purchasing", "Internal"]],
        [[f"Detail {letter}", "Atlas"] for letter in "abcdef"],
    ],
)
@pytest.mark.parametrize("label", ["owner", "name of the deputy", "note"])
def test_titles_above_a_sparse_table_are_no_header(tmp_path: Path, above: list[list[str]], label: str) -> None:
    header = ["code", "name", "note", label, "room"]
    rows = [*above, header, *([f"k{key}", "tea"] for key in range(20))]
    columns, _ = read(save(tmp_path / "a.xlsx", {"Goods": rows}))
    assert [name.removesuffix("_2") for name in columns] == header


def test_a_doubtful_header_is_reported(tmp_path: Path) -> None:
    rows = [["word", "kind", "origin"], *([f"w{key}", f"k{key}", f"o{key}"] for key in range(20))]
    rows[3] += [None, "check", "later"]
    columns, (warning,) = read(save(tmp_path / "a.xlsx", {"Words": rows}))
    assert len(columns["word"]) == 20 and "line 1 is taken for the header, although line 4" in warning


def test_a_longer_row_of_a_csv_file_stays_invalid(tmp_path: Path) -> None:
    (path := tmp_path / "a.csv").write_text("id,name,price\n1,tea,2\n2,jam,3,check\n3,oil,4\n")
    (chunk,) = open_source(str(path), TextFileOptions()).read()
    assert [fault.line for fault in chunk.faults] == [3]


@pytest.mark.parametrize("stray", ["XFD1048576", "Z1048576", "XFD2000"])
def test_a_far_cell_refuses_only_its_own_sheet(tmp_path: Path, stray: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sheet_extents, "_BLOCK_BYTES", 97)
    path = save(tmp_path / "a.xlsx", {"Notes": [["a"]], "Goods": GOODS, "Empty": []}, Notes=stray)
    assert sheet_extents.measure_xlsx(path, "Goods") == (31, 3, 93)
    columns, (warning,) = read(path)
    assert len(columns["id"]) == 30 and "only the sheet Goods is read, not Notes;" in warning
    with pytest.raises(UnreadableError, match="the sheet Notes is nearly empty"):
        read(path, "1")
    with pytest.raises(UnreadableError, match="the sheet Goods is nearly empty"):
        read(save(tmp_path / "a.xlsx", {"Notes": [["a"], ["b"]], "Goods": GOODS}, Goods=stray))


@pytest.mark.parametrize("is_repeated", [False, True], ids=["a far cell", "a repeated value"])
def test_a_huge_sheet_of_an_ods_file_is_not_expanded(tmp_path: Path, is_repeated: bool) -> None:
    def cell(text: str, repeats: int = 1) -> str:
        start = f'<table:table-cell table:number-columns-repeated="{repeats}"'
        return (
            f'{start} office:value-type="string"><text:p>{text}</text:p></table:table-cell>' if text else f"{start}/>"
        )

    def row(*cells: str, repeats: int = 1) -> str:
        return f'<table:table-row table:number-rows-repeated="{repeats}">{"".join(cells)}</table:table-row>'

    filler = row(cell("x" * is_repeated, 1000), repeats=1_000_000)
    goods = [row(cell(code), cell("name"), cell("", 1000)) for code in ("code", "a", "b")]
    sheets = {
        "R&amp;D": [row(cell("x")), filler, row(cell("", 1000), cell("x"))],
        "Goods": [*goods, row(cell("", 1000), repeats=10**6)],
    }
    tables = "".join(f'<table:table table:name="{name}">{"".join(rows)}</table:table>' for name, rows in sheets.items())
    with zipfile.ZipFile(path := str(tmp_path / "a.ods"), "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr("META-INF/manifest.xml", "<manifest:manifest/>")
        archive.writestr("content.xml", f"<office:spreadsheet>{tables}</office:spreadsheet>")
    assert read(path, "Goods")[0]["code"] == ["a", "b"]
    with pytest.raises(UnreadableError, match="the sheet R&D is nearly empty"):
        read(path, "R&D")
