"""Whose passages an import of documents changes: named folders, spellings of one directory, and refused passages."""

from __future__ import annotations

import json
import random
import shutil
import unicodedata
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from pymilvus import MilvusClient, MilvusException

import elanus
from elanus.app import library
from elanus.exchange.documents import folders, sync
from elanus.exchange.documents.extraction import read_document
from elanus.exchange.documents.listing import scan_documents
from elanus.exchange.documents.parser_process import DocumentParser
from tests.exchange.test_commands import fails, run
from tests.exchange.test_following import Picky
from tests.exchange.test_markdown import RECIPE
from tests.support.model_servers import OPENAI, Fault
from tests.support.servers import LocalServer

TEXTS = ["Kites hunt mice.", "Owls fly late.", "Bread needs flour."]


class Uploads:
    """Imports into the collection `docs`, each time from a new directory that is then removed."""

    def __init__(self, uri: str, client: MilvusClient, model: Picky, home: Path) -> None:
        self.uri, self.client, self.model, self.home = uri, client, model, home
        self.parameters = {"provider": "openai", "url": f"{model.origin}/v1", "model_name": "m"}
        self._count = 0

    def load(self, path: Path, **options: Any) -> elanus.Imported:
        return elanus.import_documents(self.client, "docs", path, model=self.parameters, **options)

    def write(self, files: Mapping[str, str]) -> Path:
        self._count += 1
        (directory := self.home / f"upload{self._count}").mkdir()
        for name, text in files.items():
            (directory / name).write_text(text, encoding="utf-8")
        return directory

    def upload(self, files: Mapping[str, str], *, as_file: bool = False, **options: Any) -> elanus.Imported:
        directory = self.write(files)
        imported = self.load(directory / min(files) if as_file else directory, **options)
        shutil.rmtree(directory)
        return imported

    def rows(self) -> list[dict[str, Any]]:
        rows = self.client.query("docs", "", ["folder", "path", "text"], limit=999, consistency_level="Strong")
        return sorted(rows, key=lambda row: row["id"])

    def bodies(self, folder: object) -> list[tuple[str, str]]:
        return sorted(
            (row["path"], row["text"].splitlines()[-1]) for row in self.rows() if row["folder"] == str(folder)
        )


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[LocalServer, Picky]]:
    with closing(Picky(OPENAI)) as model:
        server = LocalServer(tmp_path_factory.mktemp("uploads"), "--set", f"models.addresses={model.origin}")
        yield server.wait_ready(), model
        server.kill()


@pytest.fixture
def uploads(served: tuple[LocalServer, Picky], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Uploads]:
    """As in a data directory, where a missing directory may have moved. It spares the parser's subprocess."""
    server, model = served
    monkeypatch.setattr(library, "_find_local_store", lambda _: Path(server.folder))
    monkeypatch.setattr(DocumentParser, "_parse", lambda _, path: read_document(path))
    monkeypatch.chdir(tmp_path)
    with closing(MilvusClient(server.uri)) as client:
        client.drop_collection("docs")
        yield Uploads(server.uri, client, model, tmp_path.resolve())


@pytest.mark.extended
@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", range(30))
def test_no_import_changes_or_names_another_named_folder(uploads: Uploads, seed: int) -> None:
    chance, owners = random.Random(seed), ["ann", 'b:"ob"', "ann/é"]
    expected: dict[str, dict[str, str]] = {owner: {} for owner in owners}
    rows: list[dict[str, Any]] = []
    for _ in range(12):
        owner, as_file = chance.choice([*owners, None]), chance.random() < 0.5
        names = chance.sample(["a.md", "b.md"], 1 if as_file else chance.randint(1, 2))
        files = {name: chance.choice(TEXTS[:2]) for name in names}
        moved_from = chance.choice([None, None, *owners])
        try:
            notes = " ".join(uploads.upload(files, as_file=as_file, folder=owner, moved_from=moved_from).notes)
        except elanus.ElanusError as error:
            notes = error.message
            assert "which is missing" in notes and not (owner or as_file) and uploads.rows() == rows
        if owner is not None:
            expected[owner] = (expected[owner] if as_file else {}) | files
            assert uploads.bodies(owner) == sorted(expected[owner].items())
        before, rows, others = rows, uploads.rows(), set(owners) - {owner}
        assert [row for row in rows if row["folder"] in others] == [row for row in before if row["folder"] in others]
        assert not any(f"from {other}" in notes for other in others)


@pytest.mark.extended
def test_a_directory_without_a_name_is_refused_if_it_may_have_moved(uploads: Uploads) -> None:
    files = {"a.md": TEXTS[0]}
    uploads.upload(files)
    uploads.upload(files, folder="ann")
    assert len(uploads.rows()) == 2
    with pytest.raises(elanus.ElanusError, match=r"moved_from=.*upload1.*`folder`"):
        uploads.upload(files | {"b.md": TEXTS[1]})
    assert len(uploads.rows()) == 2
    uploads.upload(files, as_file=True)
    assert len(uploads.rows()) == 3
    uploads.upload(files, as_file=True, folder="bob", moved_from="upload1")
    assert {row["folder"] for row in uploads.rows()} == {"ann", "bob", str(uploads.home / "upload4")}


@pytest.mark.extended
def test_the_command_takes_one_directory_or_only_files(uploads: Uploads, capsys: Any) -> None:
    first, second = uploads.write({"a.md": TEXTS[0], "b.txt": TEXTS[1]}), uploads.write({"a.md": TEXTS[2]})
    flags = ("--into", "docs", "--to", uploads.uri, "--model", json.dumps(uploads.parameters), "-y", "--no-wait")
    refusals = {
        "one directory": (first, second / "a.md", "--folder", "ann"),
        "2 files are named a.md": (first / "a.md", second / "a.md", "--folder", "ann"),
        "--folder is empty": (first / "b.txt", "--folder", ""),
        "is an absolute path": (first, "--folder", "/ann"),
        "an absolute path": (first, "--folder", "C:\\ann"),
    }
    for refusal, words in refusals.items():
        assert refusal in fails(capsys, "import", *map(str, words), *flags)
    assert not uploads.client.has_collection("docs")
    run(capsys, "import", str(first / "b.txt"), str(second / "a.md"), "--folder", "ann", *flags)
    assert uploads.bodies("ann") == [("a.md", TEXTS[2]), ("b.txt", TEXTS[1])]


@pytest.mark.parametrize(("typed", "saved"), [("NFC", "NFD"), ("NFD", "NFC")])
def test_patterns_match_in_either_unicode_form(tmp_path: Path, typed: Any, saved: Any) -> None:
    for name in ("résumé.md", "ガイド/a.md", "한글.md", ".été/b.md", "café.py", "kept.md"):
        (path := tmp_path / unicodedata.normalize(saved, name)).parent.mkdir(exist_ok=True)
        path.write_text("text")
    (tmp_path / ".gitignore").write_text(unicodedata.normalize(typed, "한글.md\n"), encoding="utf-8")
    exclude, include = (unicodedata.normalize(typed, text).split() for text in ("résumé.* ガイド/", "café.py .été/**"))
    paths = scan_documents(str(tmp_path), None, exclude, include).paths
    assert sorted(map(folders.compose, paths)) == [".été/b.md", "café.py", "kept.md"]


@pytest.mark.extended
def test_two_paths_of_one_directory_are_one_folder(uploads: Uploads, monkeypatch: pytest.MonkeyPatch) -> None:
    former = uploads.write({"a.md": TEXTS[0], "b.md": TEXTS[1], "c.md": TEXTS[2]})
    uploads.load(former)
    keys = {row["path"]: row["id"] for row in uploads.rows()}
    directory = former.rename(uploads.home / "Notes")
    former.symlink_to(directory)  # Like another case on a Mac, the stored path is not the one that is resolved.
    (directory / "b.md").unlink()
    assert uploads.load(directory).deleted == 1
    (directory / "c.md").write_text(TEXTS[1])
    uploads.load(directory / "c.md")
    assert uploads.bodies(former) == [("a.md", TEXTS[0]), ("c.md", TEXTS[1])]
    assert len(uploads.rows()) == 2 and keys["a.md"] in {row["id"] for row in uploads.rows()}

    with monkeypatch.context() as patch:  # An earlier release stores the directory again.
        patch.setattr(sync.PassageStore, "list_directories", lambda _: set())
        uploads.load(directory)
    assert uploads.load(former).deleted == 0, "the link may have led to another directory"
    monkeypatch.setattr(folders, "_has_link", lambda _: False)
    assert uploads.load(former).deleted == 2 and len(uploads.bodies(directory)) == len(uploads.rows()) == 2


def test_directories_that_differ_only_in_case_stay_apart(tmp_path: Path) -> None:
    for name in ("Notes", "notes"):
        (tmp_path / name).mkdir(exist_ok=True)
    expected = "Notes" if len(list(tmp_path.iterdir())) == 1 else "notes"
    assert folders.Spellings([str(tmp_path / "Notes")]).find(tmp_path / "notes") == [str(tmp_path / expected)]


@pytest.mark.extended
def test_a_refused_passage_costs_only_itself(uploads: Uploads, monkeypatch: pytest.MonkeyPatch) -> None:
    files = {"a.md": "# A\n\nOld.\n\n# B\n\nOlder.", "b.md": "Old too.", "c.md": "# A\n\nFine."}
    uploads.load(directory := uploads.write(files))
    for name in ("a.md", "c.md"):
        (directory / name).write_text("# A\n\nToo long.\n\n# B\n\nNew.")
    (directory / "b.md").write_text("New too.")
    for written, deleted in ((3, 1), (0, 0)):
        imported = uploads.load(directory)
        assert (imported.written, imported.deleted) == (written, deleted)
        refusals = [note for note in imported.notes if "too many tokens" in note]
        assert [note.split(",")[0] for note in refusals] == [f"Left out 1 passage of {name}.md" for name in "ac"]
        assert [text for _, text in uploads.bodies(directory)] == [
            "New.",
            "Old.",
            "Older.",
            "New too.",
            "Fine.",
            "New.",
        ]

    with monkeypatch.context() as patch, pytest.raises(MilvusException, match="no such model"):
        patch.setattr(Picky, "answer", lambda *_: Fault(400, json.dumps({"error": {"message": "no such model"}})))
        uploads.load(directory)
    monkeypatch.delattr(Picky, "answer")
    imported = uploads.load(directory)
    assert (imported.written, imported.deleted) == (2, 3)


@pytest.mark.extended
def test_one_note_names_the_prose_that_front_matter_loses(uploads: Uploads) -> None:
    body = "This soup is good in winter. " * 3
    notes = uploads.upload({"a.md": RECIPE + body, "b.md": RECIPE + body, "c.md": RECIPE}, folder="ann").notes
    (note,) = (note for note in notes if "front matter" in note)
    assert "ingredients, steps" in note and [row["path"] for row in uploads.rows() if "cumin" in row["text"]] == [
        "c.md"
    ]


@pytest.mark.extended
def test_files_that_have_not_moved_keep_their_passages(uploads: Uploads) -> None:
    old = uploads.write({"moved.md": TEXTS[0], "stays.md": TEXTS[1], "copied.md": TEXTS[2], "gone.md": "Gone."})
    uploads.load(old)
    new = uploads.write({"copied.md": TEXTS[2]})
    (old / "moved.md").rename(new / "moved.md")
    (old / "gone.md").unlink()
    assert "keeps 1 passage under the former path" in " ".join(uploads.load(new, moved_from=str(old)).notes)
    assert uploads.bodies(old) == [("stays.md", TEXTS[1])]
    assert uploads.bodies(new) == [("copied.md", TEXTS[2]), ("moved.md", TEXTS[0])]
    uploads.load(uploads.home, moved_from=str(old))  # It has the file too, so one copy is enough.
    assert uploads.bodies(old) == []
