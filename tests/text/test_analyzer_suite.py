"""The analyzer suite rejects the usual mistakes of a plug-in."""

from __future__ import annotations

from pathlib import Path

import pytest

from elanus.testing.conformance.analyzer import check_analyzer
from tests.support.packages import install, on_path

MODULE = """
class Analyzer:
    name, version = {name!r}, "1"

    def tokenize(self, texts, parameters):
        return [{terms} for text in texts]
"""


@pytest.mark.parametrize(
    ("name", "terms", "message"),
    [
        ("counts_bytes", "[(text, 0, len(text.encode()))]", "outside its text"),
        ("needs_text", "[(text[0], 0, 1)]", "IndexError"),
        ("backwards", "[('b', len(text), len(text)), ('a', 0, 0)]", "not in the order"),
        ("by_batch", "[(str(len(texts)), 0, 0)]", "depend on other texts"),
        ("finds_nothing", "[]", "no text has a term"),
    ],
)
def test_mistake_is_named(tmp_path: Path, name: str, terms: str, message: str) -> None:
    install(tmp_path, {name: MODULE.format(name=name, terms=terms)}, {"elanus.analyzers": {name: f"{name}:Analyzer"}})
    with on_path(tmp_path), pytest.raises(AssertionError, match=message):
        check_analyzer(name)
