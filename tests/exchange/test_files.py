"""Reading table files: every format variant yields the same rows, or an error with the line and reason."""

from __future__ import annotations

import gzip
import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from elanus.exchange.errors import UnreadableError
from elanus.exchange.exporting import export
from elanus.exchange.readers.file_readers import TextFileOptions, open_source
from elanus.exchange.readers.table_chunks import RowFault
from elanus.exchange.schema.inference import TextColumns, propose
from elanus.exchange.schema.proposal import FieldProposal, Proposal, ProposalError
from elanus.exchange.schema.proposal_toml import format_proposal, read_proposal
from elanus.exchange.schema.survey import survey
from elanus.exchange.tables.bulk_import import shared_directory
from elanus.exchange.tables.coercion import fit
from elanus.exchange.tables.table_plan import Table, TableChoices
from elanus.exchange.values.formulas import mask_formulas, unmask_formulas
from elanus.exchange.values.value_parsing import ParseConventions, convert
from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType

PLAIN = """id,title,year,rating,budget,released,seen
1,Alien,1979,8.5,11000000,1979-05-25,true
2,Amélie,2001,8.3,10000000.5,2001-04-25,false
3,"Ran, or chaos",1985,,12000000,1985-06-01,true
"""
TYPES = {
    "id": "INT64",
    "title": "VARCHAR",
    "year": "INT64",
    "rating": "DOUBLE",
    "budget": "DOUBLE",
    "released": "TIMESTAMPTZ",
    "seen": "BOOL",
}
ROWS = [
    (1, "Alien", 1979, 8.5, 11e6, datetime(1979, 5, 25, tzinfo=UTC), True),
    (2, "Amélie", 2001, 8.3, 10000000.5, datetime(2001, 4, 25, tzinfo=UTC), False),
    (3, "Ran, or chaos", 1985, None, 12e6, datetime(1985, 6, 1, tzinfo=UTC), True),
]

Rewrite = Callable[[str], str | bytes]
GERMAN = (
    "ID;Title;Year;Rating;Budget;Released;Seen\n"
    "1;Alien;1979;8,5;11.000.000;25.05.1979;yes\n2;Amélie;2001;8,3;10.000.000,5;25.04.2001;no\n"
    "3;Ran, or chaos;1985;n/a;12.000.000;1.6.1985;yes\n"
)
SPELLINGS: dict[str, Rewrite] = {
    "plain": lambda text: text,
    "windows": lambda text: text.replace("\n", "\r\n").encode("cp1252"),
    "old mac": lambda text: text.replace("\n", "\r"),
    "utf-16": lambda text: text.encode("utf-16"),
    "with a mark": lambda text: text.encode("utf-8-sig"),
    "packed": lambda text: gzip.compress(text.encode()),
    "tabs": lambda text: text.replace('"Ran, or chaos"', "Ran# or chaos").replace(",", "\t").replace("#", ","),
    "german": lambda text: GERMAN,
    "american dates": lambda text: (
        text.replace("1979-05-25", "5/25/1979").replace("2001-04-25", "4/25/2001").replace("1985-06-01", "6/1/1985")
    ),
    "title rows": lambda text: f"Films of the year,,,,,,\n,,,,,,\n{text}",
    "remarks": lambda text: f"# Exported 2024\n# by hand\n{text}",
    "empty rows": lambda text: text.replace("\n2,", "\n\n,,,,,,\n   \n2,") + ",,,,,,\n\n",
    "totals": lambda text: f"{text}Total,,,16.8,33000000.5,,\n",
    "units": lambda text: text.replace("\n1,", "\n,,,stars,USD,,\n1,"),
    "blanks": lambda text: text.replace(",Alien,", ", Alien ,"),
    "one more column": lambda text: "".join(f"{line},\n" for line in text.splitlines()),
    "a gap beside": lambda text: "".join(f",{line}\n" for line in text.splitlines()),
    "for excel": lambda text: f"sep=,\n{text}",
    "fenced": lambda text: f"```csv\n{text}```\n",
    "floats": lambda text: text.replace("1979,", "1979.0,").replace("\n1,", "\n1.0,"),
}


OPTIONS = {"windows": {"encoding": "cp1252"}, "units": {"header": "1-2"}}


def taken(
    *paths: Path, request: Sequence[str] = (), embed: str = "", **options: Any
) -> tuple[Proposal, pa.Table, list[RowFault]]:
    """Return the proposed schema for the files, the converted rows and the rejected rows."""
    sources = [open_source(str(path), TextFileOptions(**options)) for path in paths]
    choices = TableChoices(spelling=tuple(request), texts=TextColumns(embed))
    proposal = Table(sources, survey(sources, lambda count: None)).propose("films", choices)
    fitted = [
        fit(source.path, chunk, proposal, is_text=source.is_text, is_json=source.is_json)
        for source in sources
        for chunk in source.read()
    ]
    return proposal, pa.Table.from_batches([one.batch for one in fitted]), [f for one in fitted for f in one.faults]


def save(directory: Path, content: str | bytes, name: str = "films.csv") -> Path:
    """Write a file with this content."""
    path = directory / name
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


@pytest.mark.extended
@pytest.mark.parametrize("name", SPELLINGS)
def test_csv_variants_yield_the_same_table(tmp_path: Path, name: str) -> None:
    proposal, table, faults = taken(save(tmp_path, SPELLINGS[name](PLAIN)), **OPTIONS.get(name, {}))
    assert {field: one.type for field, one in proposal.fields.items() if field in TYPES} == TYPES
    assert set(proposal.fields) - set(TYPES) <= {"no_vector"}
    assert proposal.key[0] == "id"
    assert [tuple(row[field] for field in TYPES) for row in table.to_pylist()] == ROWS
    assert faults == []


def test_typed_formats_yield_the_same_rows(tmp_path: Path) -> None:
    objects = [dict(zip(TYPES, row, strict=True)) for row in ROWS]
    texts = [json.dumps({**one, "released": str(one["released"].date())}) for one in objects]
    pq.write_table(pa.Table.from_pylist(objects), tmp_path / "films.parquet")
    files = [
        tmp_path / "films.parquet",
        save(tmp_path, "\n".join(texts), "films.jsonl"),
        save(tmp_path, f"[{','.join(texts)}]", "films.json"),
        save(tmp_path, f'{{"films": [{",".join(texts)}], "source": "x"}}', "inner.json"),
        save(tmp_path, f"[{','.join(texts).replace('null', 'NaN')}]", "nan.json"),
    ]
    for file in files:
        proposal, table, _ = taken(file)
        assert {field: one.type for field, one in proposal.fields.items() if field in TYPES} == TYPES, file
        assert [tuple(row[field] for field in TYPES) for row in table.to_pylist()] == ROWS, file


@pytest.mark.parametrize(
    ("rows", "message", "asked", "expected"),
    [
        ("1;1.234\n2;5.678\n", r"line 2, column value: '1.234' .* --decimal \. or --decimal ,", ",", [1234, 5678]),
        ("1;1.234\n2;5.678\n", "two ways", ".", [1.234, 5.678]),
        (
            "1,01/02/2024\n2,03/04/2024\n",
            "column value: '01/02/2024' .* --dates day-first or --dates month-first",
            "month-first",
            [datetime(2024, 1, 2, tzinfo=UTC), datetime(2024, 3, 4, tzinfo=UTC)],
        ),
    ],
)
def test_ambiguous_values_need_an_explicit_choice(
    tmp_path: Path, rows: str, message: str, asked: str, expected: list[Any]
) -> None:
    path = save(tmp_path, f"id{rows[1]}value\n{rows}")
    with pytest.raises(UnreadableError, match=message):
        taken(path)
    assert taken(path, request=[asked])[1]["value"].to_pylist() == expected


def test_columns_stay_strings_if_numbers_would_lose_data(tmp_path: Path) -> None:
    columns = "zip,phone,size,code,none"
    path = save(tmp_path, f"{columns}\n01234,+49170123,5,1,-\n99999,+49170124,#DIV/0!,2,n/a\n00000,030,7,x,-\n")
    proposal, table, _ = taken(path)
    assert {proposal.fields[name].type for name in columns.split(",")} == {"VARCHAR"}
    assert table["zip"].to_pylist() == ["01234", "99999", "00000"]
    sources = [open_source(str(path), TextFileOptions())]
    notes = [column.found(proposal.spelling).note for column in survey(sources, lambda count: None).columns.values()]
    assert "size is text, not numbers: line 3 has '#DIV/0!'" in notes


def test_bad_rows_have_a_line_and_a_column(tmp_path: Path) -> None:
    path = save(tmp_path, 'id,text,year\n1,"two\nlines",1\n2,x\n\n3,y,z\n4,y,5\n')
    fields = '[fields]\nid = {type = "INT64", key = true}\nyear = {type = "INT8"}'
    proposal = read_proposal(f'collection = "c"\n{fields}')
    (chunk,) = open_source(str(path), TextFileOptions()).read()
    batch, faults = fit(str(path), chunk, proposal, is_text=True)
    assert batch["id"].to_pylist() == [1, 4]
    assert [str(fault) for fault in faults] == [
        f"{path}, line 4: the row has 2 values, and the header 3",
        f"{path}, line 6, column year: not a valid Int8: 'z'",
    ]
    assert faults[1].cells == ("3", "y", "z")
    with pytest.raises(UnreadableError, match=r"line 3.*A quote"):
        taken(save(tmp_path, 'id,text\n1,a\n2,"b\n3,c\n4,d\n'))


def test_vectors_json_and_keys_are_inferred(tmp_path: Path) -> None:
    path = save(tmp_path, 'key,embedding,more\na,"[0.5, 1]","{""a"": 1}"\nb,[ 2.  3.],\n')
    proposal, table, _ = taken(path)
    assert [field.type for field in proposal.fields.values()] == ["VARCHAR", "FLOAT_VECTOR", "JSON"]
    assert (proposal.key[0], proposal.fields["embedding"].dim, proposal.words) == ("key", 2, "")
    assert table["embedding"].to_pylist() == [[0.5, 1], [2, 3]]
    twice = save(tmp_path, "id,text\n1,a longer text to search\n1,another longer text\n")
    proposal, _, _ = taken(twice)
    assert (proposal.key[0], proposal.key[1].auto, proposal.words) == ("id_", True, "text")
    assert taken(twice, embed="text")[0].embed == "text"
    with pytest.raises(ProposalError, match="text columns: text"):
        taken(twice, embed="id")


def test_full_text_column_can_be_chosen_beside_an_embedded_one(tmp_path: Path) -> None:
    sources = [
        open_source(str(save(tmp_path, "id,Title,plot\n1,Ran,an old lord divides his realm\n")), TextFileOptions())
    ]
    found = survey(sources, lambda count: None)
    proposal = propose("films", found, sources, (), TextColumns("plot", "Title"))
    assert (proposal.embed, proposal.words) == ("plot", "title")
    assert list(propose("films", found, sources, (), TextColumns("", "Title")).fields) == ["id", "title", "plot"]
    with pytest.raises(ProposalError, match="no text column id to index"):
        propose("films", found, sources, (), TextColumns("", "id"))


def test_key_inference_with_uint64_and_several_files(tmp_path: Path) -> None:
    hashes = tmp_path / "hashes.parquet"
    pq.write_table(pa.table({"id": pa.array([2**64 - 1, 7], pa.uint64())}), hashes)
    proposal, table, faults = taken(hashes)
    assert (proposal.key, faults) == (("id", FieldProposal("VARCHAR", key=True)), [])
    assert table["id"].to_pylist() == [str(2**64 - 1), "7"]
    pq.write_table(pa.table({"id": [7, 8]}), hashes)
    for key, expected in ((6, "id"), (7, "id_")):
        assert taken(hashes, save(tmp_path, f"id\n{key}\n5\n"))[0].key[0] == expected


def test_lists_of_objects_become_json(tmp_path: Path) -> None:
    """For example, the authors of a book or the items of an order."""
    rows = [{"id": 1, "authors": [{"name": "x"}, {"name": "y"}]}, {"id": 2, "authors": []}]
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "books.parquet")
    for path in (tmp_path / "books.parquet", save(tmp_path, "\n".join(map(json.dumps, rows)), "books.jsonl")):
        proposal, table, faults = taken(path)
        assert (proposal.fields["authors"].type, faults) == ("JSON", [])
        assert [json.loads(text) for text in table["authors"].to_pylist()] == [row["authors"] for row in rows]
    alone = save(tmp_path, json.dumps(rows[:1]), "alone.json")
    assert taken(alone)[1]["id"].to_pylist() == [1]


def test_json_strings_in_formats_without_json_type(tmp_path: Path) -> None:
    """The output of `elanus export` round-trips, and a string in a JSON file stays a string."""
    texts = ['{"a":1}', "[1]", '"x"', "7", None, "plain"]
    rows = [{"id": number, "more": text} for number, text in enumerate(texts)]
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "texts.parquet")
    lines = save(tmp_path, "\n".join(map(json.dumps, rows)), "texts.jsonl")
    fields = '[fields]\nid = {type = "INT64", key = true}\nmore = {type = "JSON", nullable = true}'
    proposal = read_proposal(f'collection = "c"\n{fields}')
    for path, expected in (
        (tmp_path / "texts.parquet", [{"a": 1}, [1], "x", 7, None, "plain"]),
        (lines, texts),
    ):
        source = open_source(str(path), TextFileOptions())
        (chunk,) = source.read()
        batch, _ = fit(source.path, chunk, proposal, is_text=False, is_json=source.is_json)
        assert [text and json.loads(text) for text in batch["more"].to_pylist()] == expected
    pq.write_table(pa.Table.from_pylist(rows[:2]), tmp_path / "texts.parquet")
    assert taken(tmp_path / "texts.parquet")[0].fields["more"].type == "JSON"
    assert (
        taken(save(tmp_path, "\n".join(map(json.dumps, rows[:2])), "texts.jsonl"))[0].fields["more"].type == "VARCHAR"
    )


def test_json_content_is_not_unicode_normalized(tmp_path: Path) -> None:
    """Digits and signs of other scripts parse as numbers, but JSON content is left unchanged."""
    path = save(tmp_path, 'id,more,size\n1,"{""t"": ""（①）ﬁ−1""}",１２\n2,"[""½""]",−3\n')
    proposal, table, _ = taken(path)
    assert [proposal.fields[name].type for name in ("more", "size")] == ["JSON", "INT64"]
    assert [json.loads(text) for text in table["more"].to_pylist()] == [{"t": "（①）ﬁ−1"}, ["½"]]
    assert table["size"].to_pylist() == [12, -3]


def test_long_texts_and_lists_with_nulls(tmp_path: Path) -> None:
    """All rows can be imported with any pymilvus version, except texts that need Milvus 3's TEXT type."""
    gaps = [1, None, *range(10)]
    rows = [{"id": 1, "body": "x" * 70_000, "months": gaps}, {"id": 2, "body": "y", "months": [3] * 12}]
    path = tmp_path / "long.parquet"
    pq.write_table(pa.Table.from_pylist(rows), path)
    proposal, table, faults = taken(path)
    assert [field.type for field in proposal.fields.values()] == ["INT64", "TEXT", "ARRAY"]
    assert (proposal.fields["months"].element_nullable, proposal.words, faults) == (True, "body", [])
    assert table["months"].to_pylist() == [gaps, [3] * 12]
    assert read_proposal(format_proposal(proposal, {})) == proposal
    sources = [open_source(str(path), TextFileOptions())]
    earlier = propose("long", survey(sources, lambda count: None), sources, (), TextColumns(), has_later_types=False)
    assert [field.type for field in earlier.fields.values()] == ["INT64", "VARCHAR", "JSON"]


def test_printed_proposal_round_trips(tmp_path: Path) -> None:
    proposal, _, _ = taken(save(tmp_path, GERMAN))
    assert read_proposal(format_proposal(proposal, {"title": ['a"\n#', "\x00"]}, ["a note"])) == proposal
    with pytest.raises(ProposalError, match="has no field x"):
        read_proposal('collection = "c"\nwords = "x"\n[fields]\na = {type = "INT64", key = true}')
    with pytest.raises(ProposalError, match="one field is the key"):
        read_proposal('collection = "c"\n[fields]\na = {type = "INT64"}')


NUMBERS = st.floats(-1e12, 1e12, allow_nan=False).map(lambda number: round(number, 3))


@given(st.lists(NUMBERS, min_size=1, max_size=30), st.sampled_from([(".", ","), (",", "."), (",", " "), (".", "'")]))
def test_numbers_with_thousands_separators_round_trip(numbers: list[float], marks: tuple[str, str]) -> None:
    point, group = marks
    texts = [f"{number:,.3f}".replace(",", "#").replace(".", point).replace("#", group) for number in numbers]
    values, is_valid = convert(DataType.DOUBLE, pa.array(texts, pa.large_string()), ParseConventions(point))
    assert is_valid.all() and values.to_pylist() == numbers


@pytest.mark.extended
@given(
    st.lists(st.datetimes(datetime(1000, 1, 1), datetime(9000, 1, 1)), min_size=1, max_size=30),
    st.sampled_from(["%Y-%m-%dT%H:%M:%S.%f", "%d.%m.%Y %H:%M:%S.%f", "%d/%m/%Y, %H:%M:%S.%f", "%d %b %Y %H:%M:%S.%f"]),
)
def test_timestamps_round_trip(times: list[datetime], form: str) -> None:
    texts = [time.strftime(form.replace("%Y", f"{time.year:04}")) for time in times]
    values, is_valid = convert(DataType.TIMESTAMPTZ, pa.array(texts, pa.large_string()), ParseConventions())
    assert is_valid.all() and [value.replace(tzinfo=None) for value in values.to_pylist()] == times


@pytest.mark.extended
@given(st.text(max_size=20))
def test_masking_a_formula_is_undone_exactly(text: str) -> None:
    masked = mask_formulas(pa.array([text], pa.large_string()))
    assert not masked[0].as_py().startswith(tuple("=+-@")) and unmask_formulas(masked).to_pylist() == [text]
    assert convert(DataType.VARCHAR, masked, ParseConventions()).values == masked


def test_exported_formulas_are_escaped(tmp_path: Path) -> None:
    table = pa.table({"id": [-1, 2], "text": pa.array(["=1+1", 'say "-1"'], pa.large_string())})
    path = tmp_path / "out.csv"
    assert export(table.to_reader(), CollectionSchema("c", ()), str(path), lambda count: None) == 2
    assert path.read_text("utf-8-sig") == '"id","text"\n-1,"\'=1+1"\n2,"say ""-1"""\n'
    assert taken(path)[1]["text"].to_pylist() == ["=1+1", 'say "-1"']


def test_leftover_files_are_deleted_when_directory_is_unused(tmp_path: Path) -> None:
    directory = tmp_path / "handed-over"
    with shared_directory(str(directory)):
        (directory / "mine.arrow").touch()
        with shared_directory(str(directory)):
            assert [path.name for path in directory.iterdir()] == ["mine.arrow"]
    with shared_directory(str(directory)):
        assert list(directory.iterdir()) == []


def test_importing_elanus_loads_no_heavy_library() -> None:
    code = "import elanus, sys; print([name for name in ('numpy', 'pyarrow', 'pymilvus') if name in sys.modules])"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "[]\n"
