"""`elanus import FOLDER`, `elanus search` and `elanus query` against a real server, with a tiny model."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pymilvus import MilvusClient, MilvusException
from tools.tiny_models import write_bert, write_lookup
from tools.tiny_pdf import write_pdf

from elanus.app.commands import new_collection
from elanus.exchange.documents import sync
from tests.exchange.test_commands import fails, run
from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow
Import = Callable[..., tuple[str, str]]
KITE = "# Kite\n\nThe kite is a bird of prey.\n\n## Food\n\nIt eats mice.\n\n## Food\n\nIt eats mice.\n"


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> str:
    directory = tmp_path_factory.mktemp("model")
    write_lookup(directory)
    return str(directory)


@pytest.fixture
def load(
    server: LocalServer,
    client: MilvusClient,
    model: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> Import:
    """Runs `elanus import` in a directory that has the directory `notes`."""
    client.drop_collection("notes")
    monkeypatch.chdir(tmp_path)
    write_files({"notes/kite.md": KITE, "notes/sub/bread.html": "<h1>Bread</h1>\n<p>Bread needs flour.</p>"})
    write_pdf(Path("notes/owl.pdf"), [["A cover."], ["The owl hunts at night."]])
    return lambda *words: run(capsys, "import", *words, "--to", server.uri, "--model", model, "--yes", "--no-wait")


def write_files(texts: dict[str, str]) -> None:
    for name, text in texts.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text, encoding="utf-8")


def stored(client: MilvusClient) -> list[tuple[Any, ...]]:
    rows = client.query("notes", "", ["*"], limit=999, consistency_level="Strong")
    return sorted((Path(row["folder"]).name, row["path"], row["page"] or row["line"], row["text"]) for row in rows)


def test_second_import_writes_only_the_difference(
    load: Import, client: MilvusClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sync, "_FILES_PER_LOOKUP", 2)
    write_files({"other/notes/kite.md": KITE})
    assert "6 passages in 3 documents: 6 to embed" in load("notes")[0]
    assert "also has passages from" in load("other/notes")[1]
    assert "0 to embed, 0 moved, 6 unchanged; 0 to delete" in load("./notes/")[0]

    before = stored(client)
    write_files({"notes/kite.md": KITE.replace("prey.", "prey.\nIt hovers."), "notes/.draft.md": "Hidden."})
    Path("notes/sub/bread.html").unlink()
    write_pdf(Path("notes/owl.pdf"), [[]])
    assert "1 to embed, 2 moved, 0 unchanged; 2 to delete" in load("notes", "--dry-run")[0]
    assert stored(client) == before
    assert "Skipped owl.pdf: it has no text" in load("notes")[1]
    food = "Kite > Food\n\nIt eats mice."
    assert [row[1:] for row in stored(client)] == [
        ("kite.md", 3, "Kite\n\nThe kite is a bird of prey."),
        ("kite.md", 3, "Kite\n\nThe kite is a bird of prey.\nIt hovers."),
        *(("kite.md", line, food) for line in (7, 8, 11, 12)),
        ("owl.pdf", 1, "A cover."),
        ("owl.pdf", 2, "The owl hunts at night."),
    ]
    assert "0 to embed, 0 moved, 3 unchanged; 0 to delete" in load("notes/kite.md", "--documents", "--into", "notes")[0]


@pytest.mark.extended
def test_search_and_query(load: Import, server: LocalServer, capsys: pytest.CaptureFixture[str]) -> None:
    write_files({"notes/loud.txt": "Flour \x1b]0;title\x07 \x9b2J [red]is[/red] \u202eloud."})
    load("notes")
    source = ("--from", server.uri)
    printed, _ = run(capsys, "search", "notes", "owl", *source, "--limit", "1")
    assert (
        printed.startswith(f"1. {Path('notes/owl.pdf')}, page 2  (score ") and "   The owl hunts at night." in printed
    )
    printed, _ = run(capsys, "search", "notes", *source, "owl", "--filter", "path like '%.html'")
    assert printed.startswith(f"1. {Path('notes/sub/bread.html')}:2  Bread") and "2. " not in printed
    (hit,) = json.loads(run(capsys, "search", "notes", "prey", *source, "--field", "words", "--json")[0])
    assert (hit["path"], hit["line"], hit["heading"]) == ("kite.md", 3, "Kite")
    assert f"1. id {hit['id']}" in run(capsys, "search", "notes", "--like", hit["id"], *source, "--columns", "path")[0]
    assert run(capsys, "explain", "notes", "--text", "owl", *source)[0].startswith("hybrid_search")

    write_bert(Path("reranker"), "BertForSequenceClassification")
    words = ("search", "notes", "owl", *source, "--json")
    fused, reranked = (json.loads(run(capsys, *words, *more)[0]) for more in ((), ("--reranker", "reranker")))
    assert {hit["id"] for hit in fused} == {hit["id"] for hit in reranked}
    assert {hit["distance"] for hit in fused}.isdisjoint(hit["distance"] for hit in reranked)

    lines = run(capsys, "query", "notes", *source, "--filter", "path == 'kite.md'", "--limit", "2")[0].splitlines()
    assert lines[0].split() == ["id", "path", "page", "line", "text"] and lines[3:] == ["2 of 3 rows"]
    assert run(capsys, "query", "notes", *source, "--count")[0] == "7\n"
    for command in (("search", "notes", "loud"), ("query", "notes")):
        for form in ((), ("--json",)):
            printed, _ = run(capsys, *command, *source, *form)
            assert "[red]is[/red]" in printed and printed.replace("\n", "").isprintable()
        assert any("\x1b]0;title\x07 \x9b2J" in row["text"] for row in json.loads(printed))

    hybrid = {"search": [{"data": ["kite"], "annsField": "embedding"}], "rerank": {"strategy": "rrf"}}
    Path("hybrid.json").write_text(json.dumps(hybrid))
    printed, _ = run(capsys, "search", "notes", *source, "--body", "hybrid.json", "--filter", "page == 1", "--json")
    assert [hit["text"] for hit in json.loads(printed)] == ["A cover."]
    assert "say what to search for" in fails(capsys, "search", "notes", " ", *source)


@pytest.mark.extended
def test_refusals_change_nothing(
    load: Import, client: MilvusClient, server: LocalServer, capsys: pytest.CaptureFixture[str]
) -> None:
    load("notes")
    before = stored(client)
    client.create_collection("vectors", 2)

    def refusal(*words: str) -> str:
        return fails(capsys, "import", "notes", "--to", server.uri, "--yes", *words)

    assert "does not hold passages" in refusal("--into", "vectors")
    assert "cannot search for words" in fails(capsys, "search", "vectors", "owl", "--from", server.uri)
    assert "with the model" in refusal("--model", "other/model")
    assert "another analyzer" in refusal("--analyzer", "german")
    assert "--embed is for tables" in refusal("--embed", "text")
    assert "is unknown" in refusal("--encoding", "klingon")
    Path("notes").rename("moved")
    Path("notes").mkdir()
    assert "has no documents" in refusal()
    write_files({"notes/blank.md": "\n"})
    assert "nothing was changed" in refusal()
    assert stored(client) == before


@pytest.mark.extended
def test_table_wins_unless_documents_are_asked_for(load: Import, server: LocalServer, capsys: Any) -> None:
    write_files({"notes/rows.csv": "id,name\n1,a\n2,b\n"})
    proposal, notes = run(capsys, "import", "notes", "--to", server.uri, "--dry-run")
    assert "[fields]" in proposal and "3 documents instead, pass --documents" in notes
    assert "in 3 documents" in load("notes", "--documents")[0]


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux", reason="other file systems refuse these names")
def test_odd_names_and_links(load: Import, client: MilvusClient) -> None:
    write_files({f"notes/{name}.txt": "Odd." for name in ('a"b\\c', "new\nline\x1b", os.fsdecode(b"caf\xe9"), "{x}")})
    write_files({"share/far.txt": "Far."})
    for link, target in (("loop", "."), ("up", ".."), ("again", "sub"), ("share", "../share")):
        Path("notes", link).symlink_to(target)
    os.mkfifo("notes/pipe.txt")
    printed, notes = load("notes")
    assert "11 passages in 8 documents" in printed and "pipe.txt: it is not a regular file" in notes
    Path("share").rename("unmounted")
    printed, notes = load("notes")
    assert "0 to embed, 0 moved, 10 unchanged; 0 to delete" in printed and "share: it is a broken link" in notes


@pytest.mark.extended
def test_text_with_marks_gets_the_unicode_analyzer_if_the_server_has_it(
    load: Import, client: MilvusClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_files({"hindi/a.txt": "यह क्या है", "hindi/b.txt": "क्रिकेट या फुटबॉल"})
    assert "uses the unicode analyzer" in load("hindi", "--into", "notes")[1]
    assert [row["path"] for row in client.query("notes", "text_match(text, 'क्या')", ["path"])] == ["a.txt"]

    client.drop_collection("notes")
    make_collection = new_collection.make_collection

    def like_milvus(client: Any, proposal: Any) -> None:
        if proposal.analyzer == "unicode":
            raise MilvusException(1100, "unknown build-in analyzer type: unicode")
        make_collection(client, proposal)

    monkeypatch.setattr(new_collection, "make_collection", like_milvus)
    assert "so standard is used" in load("hindi", "--into", "notes")[1]
    assert len(stored(client)) == 2
