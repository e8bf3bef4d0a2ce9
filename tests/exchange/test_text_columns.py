"""Which columns of a table get full-text search."""

from __future__ import annotations

import csv
import hashlib
from pathlib import Path

import pytest

from elanus.exchange.file_readers import TextFileOptions, open_source
from elanus.exchange.proposal import TextColumns, format_proposal, propose, read_proposal, survey
from tests.exchange.test_commands import run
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
        ("short", TextColumns(), {}),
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
