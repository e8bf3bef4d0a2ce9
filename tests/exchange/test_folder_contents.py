"""Which files of a directory are its documents, whether it holds documents or a table, and in which language."""

from __future__ import annotations

import argparse
from pathlib import Path

import pytest

from elanus.app.commands import table_args
from elanus.app.commands.import_kind import ImportJob, choose_kind
from elanus.exchange.documents.listing import Skip, list_documents
from elanus.exchange.readers.file_readers import is_table_directory
from elanus.exchange.schema.analyzer_choice import is_english


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def create(names: str, content: str = "x") -> None:
    for name in names.split():
        Path("docs", name).parent.mkdir(parents=True, exist_ok=True)
        Path("docs", name).write_text(content)


def parse(*words: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    table_args.add(parser.add_subparsers())
    return parser.parse_args(["import", *words, "--to", "docs/my.db"])


def test_listing_leaves_out_hidden_files_and_the_store() -> None:
    create("a.MD sub/_index.md sub/b.png .hidden.md .git/c.txt my.db/d.txt my.db/e.json")
    store = Path("docs/my.db").resolve()
    listed = list_documents("docs", store)
    assert (listed.paths, listed.other_extensions) == (["a.MD", "sub/_index.md"], {".png": 1})
    assert not is_table_directory("docs", store) and is_table_directory("docs", None)
    assert list_documents("docs/sub/_index.md", None).paths == ["_index.md"]


def test_listing_honours_gitignore_and_exclusions() -> None:
    create("a.md a.txt a.docx top.md out/a.md sub/top.md sub/a.txt sub/b.txt sub/c.md")
    create("sub/node_modules/a.md env/pyvenv.cfg env/a.md html/_sources/a.txt")
    Path(".gitignore").write_text("*.md")
    create(".gitignore", "*.txt\n!\n[z-a]\nbad\\\n/top.md\nout/\n")
    create("sub/.gitignore", "!b.txt\r\n/c.md\r\n")
    listed = list_documents("docs", None)
    assert listed.paths == ["a.docx", "a.md", "sub/b.txt", "sub/top.md"]
    assert listed.skipped == {
        **dict.fromkeys(["a.txt", "top.md", "out/", "sub/a.txt", "sub/c.md"], Skip.IGNORED),
        **dict.fromkeys(["sub/node_modules/", "env/", "html/_sources/"], Skip.GENERATED),
    }
    assert list_documents("docs", None, ["sub", "!out/"]).paths == ["a.docx", "a.md", "out/a.md"]
    assert list_documents("docs/sub/node_modules", None).paths == ["a.md"]


@pytest.mark.parametrize(
    ("names", "words", "is_documents", "note"),
    [
        ("a.md", "docs", True, ""),
        ("README.md", "docs", True, ""),
        ("a.csv", "docs", False, ""),
        ("a.md b.md docs.json", "docs", True, "1 table file and 2 documents"),
        ("a.md a.csv", "docs", False, "--documents"),
        ("README.md LICENSE.txt sub/README.de.md a.csv", "docs", False, "1 table file and 0 documents"),
        ("a.md b.md c.md data/a.parquet", "docs", False, "Parquet"),
        ("a.md b.md data/a.csv data/b.csv", "docs", False, "2 table files"),
        ("README.md requirements.txt eda.ipynb train.csv", "docs", False, "1 table file and 1 document"),
        ("README.md dist/a.csv", "docs --words name", False, "--words is for tables"),
        ("a.md dist/a.json dist/b.json node_modules/a.parquet", "docs", True, ""),
        ("a.md b.md a.csv", "docs --embed text", False, "--embed is for tables"),
        ("a.md b.md a.csv", "docs --table", False, ""),
        ("a.md a.parquet", "docs --documents", True, ""),
        ("a.md a.csv", "docs --exclude b.md", True, ""),
        ("a.md", "docs/a.md", True, "--table"),
        ("a.md", "docs/a.md --separator |", False, "--documents"),
        ("a.txt", "docs/a.txt", False, "--documents"),
        ("a.md a.txt", "docs/a.txt docs/a.md", True, "--table"),
        ("a.md a.csv", "docs/a.md docs/a.csv", False, ""),
        ("a.pdf", "docs/a.pdf", True, ""),
    ],
)
def test_what_a_path_holds(names: str, words: str, is_documents: bool, note: str) -> None:
    create(names)
    create(".gitignore", "data/\ndist/\n")
    args = parse(*words.split())
    with ImportJob(args) as job:
        choice = choose_kind(job)
    assert choice.is_documents == is_documents
    assert note in choice.note and bool(note) == bool(choice.note)
    assert not Path("docs/my.db").exists()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", True),
        ("Kettle care", True),
        ("The café is closed on Sundays, and that is sad. ⚠️", True),
        (
            "Run `kubectl apply -f deploy.yaml --namespace prod --dry-run client`, then check logs and restart pods.",
            True,
        ),
        ("Der Fehler bedeutet, dass das Gerät ohne Wasser ist.", False),
        ("Het is een fout van de ketel, en dat is niet goed.", False),
        ("每个月用醋清除水垢。 Run the kettle with the lid closed.", False),
        ("清除水垢 `with open(path) as file: for line in file: print(line)` # the loop", False),
        ("Ketel ini harus dibersihkan setiap bulan dengan cuka agar tidak rusak. " * 10, False),
    ],
)
def test_english_is_recognized(text: str, expected: bool) -> None:
    assert is_english([text]) == expected
