"""Every example of the README and the manual runs against a real server. `examples.py` has the conventions."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from pymilvus import MilvusClient

from tests.docs.examples import Example, Reader, assert_shows, check_syntax, examples_of
from tests.support.servers import LocalServer

ROOT = Path(__file__).resolve().parents[2]
PAGES = [page for page in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))) if examples_of(page)]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    started = LocalServer(tmp_path_factory.mktemp("manual") / "elanus-data").wait_ready()
    yield started
    started.stop()


@pytest.mark.extended
@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_examples_run(
    page: Path, server: LocalServer, serve: Callable[..., LocalServer], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(MilvusClient(server.uri)) as client:
        for name in client.list_collections():
            client.drop_collection(name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    Path("elanus-data").symlink_to(server.folder)
    with closing(Reader(server, serve)) as reader:
        for example in examples_of(page):
            reader.follow(example)


def test_wrong_output_and_unknown_options_are_noticed() -> None:
    assert_shows("3 rows,  0.2 s\n", "3 rows, … s")
    with pytest.raises(AssertionError, match="the page shows"):
        assert_shows("2 rows, 0.2 s\n", "3 rows, … s")
    with pytest.raises(SystemExit):
        check_syntax(Example("", "console", "", "$ elanus up --no-such-option\n", ""))


@pytest.mark.parametrize("shown", ["a b", "b …", "… a", "… c … a …", "a b … b c", "… c … c"])
def test_parts_must_match_in_order_and_at_both_ends(shown: str) -> None:
    with pytest.raises(AssertionError, match="the page shows"):
        assert_shows("a b c", shown)


def test_a_mismatch_after_many_gaps_does_not_backtrack() -> None:
    assert_shows("1 ms " * 200, "… ms " * 50)
    with pytest.raises(AssertionError, match="the page shows"):
        assert_shows("1 ms " * 200, "… ms " * 50 + "… total")
