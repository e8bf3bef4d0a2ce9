"""What the previous release's manual showed is still in the manual, or the upgrade notes name it.

The tests in `tests/docs/` keep today's manual true: they run its examples, and compare its reference with the source.
"""

from __future__ import annotations

import pkgutil
import re
from pathlib import Path

import pytest

from tests.support.manual import CODE, ROOT, Shown, list_api, list_python_names
from tests.support.releases import previous_release

NOT_PYTHON = {"analyzers", "embeddings", "indexes", "metrics", "rerankers", "import", "service", "toml"}
"""The entry point groups, a logger and two files, whose names begin with `elanus.` too."""


def read_upgrade_notes() -> str:
    """Return the upgrade notes of the changelog's first release."""
    newest = (ROOT / "CHANGELOG.md").read_text("utf-8").split("\n## ")[1]
    return newest.partition("\n### Upgrade")[2]


def list_unannounced(gone: set[Shown], notes: str) -> list[Shown]:
    """Return what no code span of the notes names."""
    spans = "\n".join(CODE.findall(notes))
    return sorted(one for one in gone if not re.search(rf"(?<![\w.-]){re.escape(one[1])}(?![\w-])", spans))


def test_what_the_previous_manual_showed_is_kept_or_announced(tmp_path: Path) -> None:
    for directory in ("docs", "examples"):
        previous_release(tmp_path / directory, directory)
    before = list_api(tmp_path)
    assert before >= {
        ("Python", "elanus.index.contract.BestRows"),
        ("elanus.connect", "read_only"),
        ("import", "--into"),
        ("the default `19530`", "server.port"),
        ("entities/upsert", "partialUpdate"),
        ("guides/testing.md", "elanus_client"),
    }
    assert list_unannounced(before - list_api(ROOT), read_upgrade_notes()) == []


@pytest.mark.parametrize(
    ("notes", "is_announced"), [("`import --key ID`", True), ("`--keys`", False), ("--key", False)]
)
def test_only_the_name_itself_announces_a_change(notes: str, is_announced: bool) -> None:
    assert (list_unannounced({("import", "--key")}, notes) == []) is is_announced


@pytest.mark.slow
def test_every_python_name_of_the_manual_exists() -> None:
    for name in sorted(set(list_python_names(ROOT))):
        if name.split(".")[1] not in NOT_PYTHON:
            pkgutil.resolve_name(name)
