"""The check of names in docstrings, which `test_architecture.py` applies to the source."""

import ast

import pytest

from tests.support.docstring_names import unresolved
from tests.test_architecture import Module

EXISTING = ("Log.append", "log.Log", "size_bytes", "Log", "memcpy", "wal/log.py", "Tail.append(x)")
STALE = ("Log.write", "log.Wal", "cache_bytes", "Definer", "_gone", "wal/tail.py", "gone.Log")


@pytest.mark.parametrize("name", [*EXISTING, *STALE])
def test_check_tells_existing_names_from_stale_ones(name: str) -> None:
    texts = {
        "wal/log.py": f'"""See `{name}`."""\nclass Log:\n def append(self, size_bytes): ...\nclass Tail(Log): ...',
        "index/graph.py": "def cache_bytes(): ...",
    }
    trees = {path: ast.parse(text) for path, text in texts.items()}
    sources = tuple(Module(path, texts[path], tree, tuple(ast.walk(tree))) for path, tree in trees.items())
    assert bool(unresolved(sources)) is (name in STALE)
