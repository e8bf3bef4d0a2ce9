"""The benchmarks page is rewritten from its own commands, and only by runs that succeed."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

import pytest
from bench import publish
from bench.support.results import GOAL_MISSED, read_row


def test_publishing_resumes_and_names_the_sections_that_are_older(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publish, "ROOT", tmp_path)
    monkeypatch.setattr(publish, "wait_idle", lambda: None)
    page, codes = tmp_path / "page.md", {"Met": 0, "Missed": GOAL_MISSED, "Failed": 1}
    table = "| | a |\n|---|---|\n| time | {} |"
    block = "\n## {}\n<!-- python -m part {} -->\n" + table.format(1) + "\n<!-- end -->\n"
    page.write_text("<!-- build -->\n<!-- end -->\n" + "".join(block.format(*one) for one in codes.items()))

    def run(figure: int, exit_code: str) -> tuple[list[str], list[str]]:
        (tmp_path / "part.py").write_text(f"import sys; print({table.format(figure)!r}); sys.exit({exit_code})")
        failed = publish.update_blocks(page, "abc")
        return failed, [read_row(text, "time")["a"] for text in publish.read_sections(page).values()]

    assert run(2, "int(sys.argv[1])") == (["part 1"], ["2", "2", "1"])
    assert "earlier builds: Failed." in page.read_text()
    assert run(3, "0") == ([], ["2", "2", "3"])
    assert "earlier builds" not in page.read_text()


def test_every_table_of_the_page_comes_from_a_command() -> None:
    text = publish.PAGE.read_text(encoding="utf-8")
    assert "|---" not in publish.BLOCK.sub("", text)
    assert all(find_spec(command.split()[0]) for command, _ in publish.BLOCK.findall(text))
