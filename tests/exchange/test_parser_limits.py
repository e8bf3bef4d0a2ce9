"""A document that exhausts or crashes its parser is named, and the next one is read."""

from __future__ import annotations

from pathlib import Path

import pytest

from elanus.base.limits import MIB
from elanus.exchange.documents import parser_process
from elanus.exchange.documents.extraction import read_document
from elanus.exchange.documents.parser_process import DocumentParser
from elanus.exchange.errors import UnreadableError

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("limit", "value", "reason"),
    [
        ("MEMORY_BYTES_MAX", 200 * MIB, "more than 200 MiB of memory"),
        ("PARSE_S_MAX", 0, "more than 0 s"),
        ("", 0, "crashes"),
    ],
)
def test_parser_survives(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, value: int, reason: str) -> None:
    good, bad = tmp_path / "good.md", tmp_path / "bad.md"
    good.write_text("# Kite\n\nIt eats mice.")
    bad.write_text("- a\n" * (3 * MIB))
    watch = parser_process._watch
    with DocumentParser("") as parser:
        assert parser.read(good) == read_document(good)
        with monkeypatch.context() as patch, pytest.raises(UnreadableError, match=reason):
            if limit:
                patch.setattr(parser_process, limit, value)
            else:
                patch.setattr(parser_process, "_watch", lambda process, *rest: process.kill() or watch(process, *rest))
            parser.read(bad)
        assert parser.read(good) == read_document(good)
        with pytest.raises(UnreadableError, match="not a regular file"):
            parser.read(tmp_path)
