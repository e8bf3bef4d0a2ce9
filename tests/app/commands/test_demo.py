"""The demo runs from end to end and leaves nothing behind."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

import elanus
from elanus.app.cli import main
from elanus.app.commands import demo
from elanus.app.commands.demo import BY_WORDS_TOO, QUESTIONS
from tests.support.servers import without_lag_warnings

SAMPLE_BYTES_MAX = 6 * 1024 * 1024
FEW_ROWS = 300


def test_the_sample_is_small() -> None:
    sample = Path(elanus.__file__).parent / "app" / "sample"
    assert 0 < sum(file.stat().st_size for file in sample.iterdir()) < SAMPLE_BYTES_MAX


@pytest.mark.extended
def test_bundled_questions(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    directories = {"TMPDIR": str(tmp_path), "XDG_CACHE_HOME": str(tmp_path_factory.mktemp("cache"))}
    ended = subprocess.run(
        [sys.executable, "-m", "elanus", "demo"],
        capture_output=True,
        text=True,
        timeout=120,
        env={**directories, "PATH": "/usr/bin:/bin", "PYTHONPATH": ":".join(sys.path)},
    )
    assert ended.returncode == 0, ended.stderr
    assert not without_lag_warnings(ended.stderr)
    assert not list(tmp_path.iterdir())
    for text, _ in QUESTIONS:
        assert text in ended.stdout
    assert BY_WORDS_TOO in ended.stdout
    for package in ("stockfish", "music123", "How to go on"):
        assert package in ended.stdout


@pytest.fixture
def few_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make the demo load only the first packages of the sample, and check that it leaves nothing behind."""
    tools = demo.load_tools()
    few = replace(tools, parquet=lambda name: tools.parquet(name).slice(0, FEW_ROWS))
    monkeypatch.setattr(demo, "load_tools", lambda: few)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    yield
    assert not list(tmp_path.iterdir())


@pytest.mark.extended
@pytest.mark.usefixtures("few_rows")
def test_own_query_is_searched_by_meaning(capsys: pytest.CaptureFixture[str]) -> None:
    """Needs the Hugging Face hub, or its cache. No description has the word."""
    main(["demo", "checkmate"])
    shown = capsys.readouterr().out
    assert "words only" not in shown and "chess" in shown.lower()


@pytest.mark.extended
@pytest.mark.usefixtures("few_rows")
def test_offline_query_is_searched_by_words(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(demo.model_files, "find_cached_builtin", lambda name: None)
    monkeypatch.setattr(demo.model_files, "fetch_model", Mock(side_effect=OSError("no [network]")))
    main(["demo", "shared", "libraries"])
    shown = capsys.readouterr().out
    assert "no [network]" in shown and "searched by words only" in shown
    assert " kB " in shown.partition("shared libraries")[2]
