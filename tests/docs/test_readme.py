"""The README's first example, which `make test` runs. `test_examples.py` runs the whole page."""

from __future__ import annotations

from pathlib import Path

import pytest

import elanus
from tests.docs.examples import assert_shows, examples_of

README = Path(__file__).resolve().parents[2] / "README.md"


@pytest.mark.slow
def test_the_first_example_prints_what_the_readme_shows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    example = next(example for example in examples_of(README) if example.language == "python")
    monkeypatch.chdir(tmp_path)
    names: dict[str, object] = {}
    try:
        exec(example.text, names)
        names["client"].close()
    finally:
        elanus.stop("notes.db")
    assert example.output
    assert_shows(capsys.readouterr().out, example.output)
