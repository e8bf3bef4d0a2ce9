"""`elanus import` never changes a value silently: it keeps text, adds a note, or stops with a message."""

from __future__ import annotations

import gzip
import io
import json
import random
import sys
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.app.cli import main
from elanus.exchange.errors import UnreadableError
from elanus.exchange.exporting import export
from elanus.exchange.readers.file_readers import TextFileOptions, open_source
from elanus.exchange.schema.adaptation import adapt_proposal
from elanus.exchange.schema.inference import TextColumns, propose
from elanus.exchange.schema.proposal_toml import read_proposal
from elanus.exchange.schema.survey import survey
from elanus.exchange.tables.coercion import fit
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from tests.exchange.test_files import PLAIN, save, taken


def column_of(path: Path, name: str = "x") -> tuple[str, list[Any], str]:
    """Return a column's proposed type, its values, and the notes about it and its file."""
    proposal, table, faults = taken(path)
    assert faults == []
    source = open_source(str(path), TextFileOptions())
    note = survey([source], lambda count: None).columns[name].found(proposal.spelling).note
    return proposal.fields[name].type, table[name].to_pylist(), " ".join([note, *source.notes]).strip()


def csv_of(directory: Path, cells: list[str], name: str = "x") -> Path:
    return save(directory, f"id,{name}\n" + "".join(f'{key},"{cell}"\n' for key, cell in enumerate(cells)))


@pytest.mark.parametrize(
    "cells",
    [
        ["12345678901234567890", "1"],
        ["9007199254740993", "0.5"],
        ["3.14159265358979323846", "1"],
        ["NA", "NO"],
        ["12E3", "7E2"],
        ["1.10", "1.1", "1.2"],
        ["01235", "10115"],
        ["10²", "5"],
    ],
    ids=lambda cells: cells[0],
)
def test_a_column_stays_text_where_a_type_would_lose_something(tmp_path: Path, cells: list[str]) -> None:
    kind, values, note = column_of(csv_of(tmp_path, cells))
    assert (kind, values) == ("VARCHAR", cells)
    assert note.startswith("x is text")


@pytest.mark.parametrize(
    ("cells", "values", "note"),
    [
        (["9.90", "12.50", "3"], [9.9, 12.5, 3], ""),
        (["0.30000000000000004", "1.000000000000000056e-01", "1e+22", "1.5E3"], [0.1 + 0.2, 0.1, 1e22, 1500], ""),
        (["-9223372036854775808", "9223372036854775807"], [-(2**63), 2**63 - 1], ""),
        (["yes", "NO"], [True, False], ""),
        (["1", "n/a"], [1, None], "x: line 3 has 'n/a', which is read as null"),
        (["1,234", "5.5"], [1234, 5.5], ""),
    ],
)
def test_numbers_stay_numbers_and_guesses_are_noted(
    tmp_path: Path, cells: list[str], values: list[Any], note: str
) -> None:
    assert column_of(csv_of(tmp_path, cells))[1:] == (values, note)


def test_prices_may_be_spelled_in_two_ways(tmp_path: Path) -> None:
    assert column_of(csv_of(tmp_path, ["9.90", "9.9"], "price"), "price")[:2] == ("DOUBLE", [9.9, 9.9])


def test_typed_files_keep_their_digits(tmp_path: Path) -> None:
    path, long = tmp_path / "t.parquet", "12345678901234567890.12"
    for values, kind, expected in [
        ([Decimal(long)], "VARCHAR", [long]),
        ([Decimal("9.90")], "DOUBLE", [9.9]),
        ([[123456789] * 8], "ARRAY", [[123456789] * 8]),
    ]:
        pq.write_table(pa.table({"x": values}), path)
        assert column_of(path)[:2] == (kind, expected)
    assert column_of(save(tmp_path, '{"x": 1.5}\n{"x": true}\n', "t.jsonl"))[:2] == ("JSON", ["1.5", "true"])
    assert column_of(csv_of(tmp_path, ["[123456789, 1]"]))[0] == "JSON"


def test_half_an_emoji_is_replaced_with_a_note(tmp_path: Path) -> None:
    _, values, note = column_of(save(tmp_path, '{"x": "cut \\ud83d"}\n{"x": "\\ud83d\\ude00"}\n', "t.jsonl"))
    assert (values, "U+FFFD" in note) == (["cut \ufffd", "😀"], True)


def test_a_line_in_another_encoding_is_named(tmp_path: Path) -> None:
    with pytest.raises(UnreadableError, match=r"at '3,Jos.', although other lines are"):
        taken(save(tmp_path, "id,x\n1,Zoë\n2,Jürgen\n".encode() + "3,José\n".encode("cp1252")))


@pytest.mark.slow
def test_a_workbook_keeps_leading_zeros_and_reports_formulas(tmp_path: Path) -> None:
    import openpyxl

    book, path = openpyxl.Workbook(), tmp_path / "t.xlsx"
    for row in ([], [None, "id", "x", "ssn", "twice"], [None, 1, 1235, 12345678, "=B3*2"], [None, 2, 10115, 5, 4]):
        book.active.append(row)
    for cell, number_format in {"C3": "00000", "C4": "00000", "D3": r"000\-00\-0000", "E4": "0.00"}.items():
        book.active[cell].number_format = number_format
    book.save(path)
    _, values, note = column_of(path)
    assert (values, column_of(path, "ssn")[1]) == (["01235", "10115"], ["012-34-5678", "5"])
    assert "twice has formulas without a stored result" in note


AWKWARD = [
    "",
    " ",
    " pad ",
    "a\n",
    '"',
    '""',
    '\n"",',
    "\r",
    "'=1",
    "=1",
    "''-",
    "NA",
    "Total",
    "# a",
    "1,5",
    "01/02/2024",
]
FIELDS = (
    FieldSchema(100, "id", DataType.VARCHAR, is_primary=True),
    FieldSchema(101, "text", DataType.VARCHAR, nullable=True),
    FieldSchema(102, "ratio", DataType.DOUBLE, nullable=True),
    FieldSchema(103, "more", DataType.JSON, nullable=True),
)
STRINGS = st.sampled_from(AWKWARD) | st.text(max_size=5)


@pytest.mark.extended
@settings(max_examples=40)
@given(
    st.lists(
        st.tuples(
            STRINGS,
            st.none() | STRINGS,
            st.none() | st.just(1.234) | st.floats(allow_nan=False, allow_infinity=False),
            st.none() | st.sampled_from([None, -1, "", "NA", {"a": " "}]).map(json.dumps),
        ),
        min_size=1,
        max_size=5,
    )
)
def test_an_exported_csv_comes_back_exactly(tmp_path_factory: pytest.TempPathFactory, rows: list[Any]) -> None:
    path, schema = str(tmp_path_factory.getbasetemp() / "exported.csv"), CollectionSchema("c", FIELDS)
    types = pa.schema([(one.name, pa.float64() if one.name == "ratio" else pa.large_string()) for one in FIELDS])
    table = pa.Table.from_arrays([list(column) for column in zip(*rows, strict=True)], schema=types)
    export(table.to_reader(), schema, path, lambda count: None)
    source = open_source(path, TextFileOptions())
    found = survey([source], lambda count: None)
    (chunk,) = source.read()
    batch, faults = fit(
        path, chunk, adapt_proposal(schema, propose("c", found, [source], (), TextColumns())), is_text=True
    )
    assert (batch.to_pylist(), faults) == (table.to_pylist(), ())


@pytest.mark.extended
@pytest.mark.parametrize("name", ["t.csv", "t.csv.gz", "t.jsonl", "t.json", "t.parquet", "t.arrow", "t.xlsx"])
def test_a_damaged_file_is_read_or_reported_in_any_locale(
    tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import openpyxl

    path, rows = tmp_path / name, [{"id": 1, "größe": "Zoë", "v": [0.5, 1]}, {"id": 2, "größe": None, "v": [1, 2.5]}]
    table = pa.Table.from_pylist(rows)
    if name == "t.parquet":
        pq.write_table(table, path)
    elif name == "t.arrow":
        with pa.ipc.new_file(path, table.schema) as writer:
            writer.write_table(table)
    elif name == "t.xlsx":
        book = openpyxl.Workbook()
        for row in (["id", "größe"], [1, "Zoë"]):
            book.active.append(row)
        book.save(path)
    else:
        text = PLAIN if "csv" in name else json.dumps(rows) if name == "t.json" else "\n".join(map(json.dumps, rows))
        path.write_bytes(gzip.compress(text.encode()) if name.endswith(".gz") else text.encode())
    whole, draw, outcomes = path.read_bytes(), random.Random(name), set()
    for attempt in range(16):
        position = draw.randrange(len(whole))
        damaged = whole[:position] + (draw.randbytes(2) + whole[position + 2 :] if attempt % 3 else b"")
        path.write_bytes(damaged if attempt else whole)
        output = io.BytesIO()
        monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output, "ascii"))
        try:
            main(["import", str(path), "--to", str(tmp_path / "none.db"), "--dry-run"])
        except SystemExit:
            outcomes.add("reported")
        else:
            outcomes.add("read")
            read_proposal(output.getvalue().decode())
    assert "read" in outcomes
