"""Which columns of a table get full-text search."""

from __future__ import annotations

import csv
import hashlib
import json
import re
from pathlib import Path

import openpyxl
import pytest
from pymilvus import DataType, MilvusClient
from tools.tiny_models import write_lookup

from elanus.exchange.catalog_copy import plan_database
from elanus.exchange.client import MilvusServer
from elanus.exchange.copying import CopyError, copy_collection
from elanus.exchange.errors import UnreadableError
from elanus.exchange.readers.file_readers import TextFileOptions, open_source
from elanus.exchange.schema.inference import TextColumns, propose
from elanus.exchange.schema.proposal import FieldProposal, Proposal, fit_extra_words
from elanus.exchange.schema.proposal_toml import format_proposal, read_proposal
from elanus.exchange.schema.survey import survey
from tests.exchange.test_commands import fails, run
from tests.support.servers import LocalServer

NAMES = [first + second for first in ("har", "lan", "mea", "tow") for second in ("bour", "tern", "dow", "er", "ish")]
COLUMNS = {
    "title": [f"Golden {name}" for name in NAMES],
    "short": [f"A {name}" for name in NAMES],
    "url": [f"https://images.example.com/{name}/{name}s/large cover.jpg".replace(" ", "%20") for name in NAMES],
    "mail": [f"{name}.{name}son@example.com" for name in NAMES],
    "slug": [f"{name}-{name}s-{name}ed" for name in NAMES],
    "hash": [hashlib.sha256(name.encode()).hexdigest() for name in NAMES],
    "origin": ["Written directly for the screen", "Based on a book or a short story"] * 10,
    "links": [f"Visit {name} https://a.com/do/da www.b.com c.com/em" for name in NAMES],
    "german": [f"Die Häuser und der {name}" for name in NAMES],
    "chinese": ["".join(chr(0x4E00 + 8 * row + place) for place in range(8)) for row in range(20)],
}


def write_table(path: Path, columns: str) -> str:
    with path.open("w", encoding="utf-8", newline="") as file:
        rows = zip(range(len(NAMES)), *(COLUMNS[name] for name in columns.split()), strict=True)
        csv.writer(file).writerows([["id", *columns.split()], *rows])
    return str(path)


@pytest.mark.parametrize(
    ("columns", "texts", "expected"),
    [
        ("url mail slug hash origin title", TextColumns(), {"title": "english"}),
        ("url hash short", TextColumns(), {"short": "english"}),
        ("slug short", TextColumns(), {"slug": "english"}),
        ("origin chinese", TextColumns(), {"chinese": "chinese"}),
        ("links", TextColumns(), {"links": "english"}),
        ("url", TextColumns(), {"url": "standard"}),
        ("short", TextColumns(), {"short": "english"}),
        ("hash short", TextColumns(), {"short": "english"}),
        ("hash", TextColumns(), {"hash": "english"}),
        ("title german", TextColumns("", "title", "", ("german", "title")), {"title": "english", "german": "german"}),
    ],
)
def test_choice(tmp_path: Path, columns: str, texts: TextColumns, expected: dict[str, str]) -> None:
    sources = [open_source(write_table(tmp_path / "a.csv", columns), TextFileOptions())]
    proposal = propose("a", survey(sources, lambda _: None), sources, (), texts)
    assert proposal.analyzers == expected
    assert read_proposal(format_proposal(proposal, {})) == proposal


@pytest.mark.slow
def test_each_named_column_is_searched(server: LocalServer, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = write_table(tmp_path / "worded.csv", "title german origin")
    options = ("--words", "title", "--words", "german", "--to", server.uri, "--yes", "--no-wait")
    assert "--words chooses" in run(capsys, "import", path, *options)[0]
    search = ("search", "worded", "--from", server.uri, "--consistency", "Strong")
    assert "words_german -" in run(capsys, *search, "golden")[0]
    assert "words -, words_german" in run(capsys, *search, "Haus")[0]
    assert "No hits. Searched the columns title, german." in run(capsys, *search, "screen")[1]


PRODUCTS = [
    {"id": 1, "name": "Aldwick", "tags": ["walnut"], "a,b": {"by": "Quill"}, "text": "A sturdy table for six people"},
    {"id": 2, "name": "Brenmoor", "tags": [], "a,b": None, "text": None},
    {"id": 3, "name": None, "tags": [""], "a,b": {"by": 7}, "text": ""},
]
UNWORDED = {"links": ["https://example.com/some/page"], "size": {"width": 3}, "code": "12-34"}


def write_products(path: Path, keys: bool = True) -> str:
    rows = [{name: value for name, value in (row | UNWORDED).items() if keys or name != "id"} for row in PRODUCTS]
    path.write_text(json.dumps(rows))
    return str(path)


@pytest.mark.parametrize(
    ("texts", "extra_words", "extra_embed"),
    [
        (TextColumns(), {"text": ("name", "tags", "a_b", "code")}, ()),
        (TextColumns(words="text"), {}, ()),
        (TextColumns(words="tags, a,b,name", more_words=("text",)), {"name": ("tags", "a_b")}, ()),
        (TextColumns(embed="tags,text", extra_embed=("name", "text")), {}, ("name", "tags")),
    ],
)
def test_joined_columns(tmp_path: Path, texts: TextColumns, extra_words: object, extra_embed: object) -> None:
    sources = [open_source(write_products(tmp_path / "a.json"), TextFileOptions())]
    proposal = propose("a", survey(sources, lambda _: None), sources, (), texts)
    assert (proposal.extra_words, proposal.extra_embed) == (extra_words, extra_embed)
    assert read_proposal(format_proposal(proposal, {})) == proposal


def test_an_edited_schema_file_may_lack_a_joined_column() -> None:
    fields = {"id": FieldProposal("INT64", key=True), "year": FieldProposal("INT64")}
    fields |= dict.fromkeys(("name", "text"), FieldProposal("VARCHAR"))
    edited = Proposal("a", fields, words="text", extra_words={"text": ("gone", "year", "name")})
    fitted, (note,) = fit_extra_words(edited, is_accepted=True)
    assert fitted.extra_words == {"text": ("name",)} and "leaves out gone, year" in note


@pytest.mark.slow
def test_a_row_is_found_by_any_word(server: LocalServer, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path, source = write_products(tmp_path / "products.json"), ("--from", server.uri, "--consistency", "Strong")
    notes = run(capsys, "import", path, "--to", server.uri, "--yes", "--no-wait")[1]
    assert notes.endswith(f'Search them with: elanus search products "WORDS" --from {server.uri}\n')
    for word in ("aldwick", "walnut", "quill", "tables"):
        printed, _ = run(capsys, "search", "products", word, *source)
        assert printed.startswith("1. id 1 ") and 'tags: ["walnut"]' in printed and 'a_b: {"by": "Quill"}' in printed
    assert "the columns name, tags, a_b, code, text." in run(capsys, "search", "products", "example", *source)[1]
    assert '["walnut"]' in run(capsys, "query", "products", *source)[0].split()
    assert "StringData" in run(capsys, "query", "products", *source, "--json")[0]
    for words in ((), ("walnut",), ("--text", "walnut")):
        assert re.search("the collections are .*(products|more)", fails(capsys, "search", *words, *source))
    assert "pass WORDS" in fails(capsys, "search", "products", *source)


@pytest.mark.slow
def test_an_import_with_keys_can_be_repeated(
    server: LocalServer, client: MilvusClient, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_lookup(tmp_path)
    target = ("--to", server.uri, "--yes", "--no-wait", "--skip-bad", str(tmp_path / "bad.csv"))
    embed = ("--embed", "name", "--embed", "a,b,tags,text", "--model", str(tmp_path))
    options = (*embed, "--words", "name,text", "--analyzer", "english")
    path, keyless = write_products(tmp_path / "again.json"), write_products(tmp_path / "keyless.json", keys=False)
    for _ in range(2):
        assert "there is no text to embed" in run(capsys, "import", path, *options, *target)[1]
        assert [row["id"] for row in client.query("again", "", limit=9, consistency_level="Strong")] == [1, 2]
    for others, reason in (
        (embed, "has --words name,text"),
        (("--embed", "text"), "has --embed name,a_b,tags,text"),
        ((*options, "--analyzer", "german"), "another analyzer"),
        ((*options, "--model", "other"), "has the model"),
    ):
        refusal = fails(capsys, "import", path, *others, *target)
        assert reason in refusal and "elanus drop again --from" in refusal
    client.add_collection_field("again", "label", DataType.VARCHAR, max_length=9, nullable=True)
    client.upsert("again", [{"id": 1, "label": "new"}], partial_update=True)
    assert "values in label, for which the table has no column" in fails(capsys, "import", path, *options, *target)
    run(capsys, "import", keyless, "--words", "text", *target)
    assert "would be there twice" in fails(capsys, "import", keyless, "--words", "text", *target)


@pytest.mark.slow
def test_a_target_without_extra_inputs(
    server: LocalServer,
    client: MilvusClient,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    write_lookup(tmp_path)
    path, target = write_products(tmp_path / "a.json"), ("--to", server.uri, "--yes", "--no-wait")
    embed = ("--embed", "code,text", "--model", str(tmp_path))
    run(capsys, "import", path, "--into", "counted", *target)
    run(capsys, "import", path, "--into", "embedded", *embed, *target)
    copy_collection(client, client, "counted", "counted_whole", lambda _: None)
    assert client.describe_collection("counted_whole")["functions"][0]["params"]

    monkeypatch.setattr(MilvusServer, "accepts_extra_inputs", lambda _: False)
    assert "it reads text alone" in run(capsys, "import", path, "--into", "alone", *target)[0]
    for _ in range(2):
        run(capsys, "import", path, "--into", "repeated", "--words", "name,text", *target)
    assert "cannot be embedded together" in fails(capsys, "import", path, "--into", "refused", *embed, *target)
    plans = plan_database(client, "default", keeps_auto_id=True, keeps_extra_inputs=False).collections
    notes = {plan.name: " ".join(plan.notes) for plan in plans}
    assert "reads only text" in notes["counted"] and "cannot move" in notes["embedded"]
    assert copy_collection(client, client, "counted", "counted_copy", lambda _: None) == 3
    with pytest.raises(CopyError, match="extra_input_fields in the embedding function"):
        copy_collection(client, client, "embedded", "refused", lambda _: None)
    assert not client.has_collection("refused")
    assert not any(client.describe_collection(name)["functions"][0]["params"] for name in ("alone", "counted_copy"))


def test_a_sheet_is_chosen_by_name_or_number(tmp_path: Path) -> None:
    book = openpyxl.Workbook()
    for title, row_count in (("Big", 3), ("Small one", 2), ("1", 1)):
        sheet = book.create_sheet(title)
        for row in (["name", "size"], *(["kite", size] for size in range(row_count))):
            sheet.append(row)
    path = str(tmp_path / "a.xlsx")
    book.save(path)

    def count_rows(sheet: str) -> int:
        return survey([open_source(path, TextFileOptions(sheet=sheet))], lambda _: None).row_count

    assert list(map(count_rows, ("Big", "small ONE", "3", "1"))) == [3, 2, 2, 1]
    for sheet, problem in (
        ("", "--sheet Big"),
        ("nope", "its sheets are Sheet, Big, Small one, 1"),
        ("Sheet", "is empty"),
    ):
        with pytest.raises(UnreadableError, match=problem):
            count_rows(sheet)
    with pytest.raises(UnreadableError, match="has no sheets"):
        open_source(write_table(tmp_path / "a.csv", "title"), TextFileOptions(sheet="Big"))
