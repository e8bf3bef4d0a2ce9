"""Mutants: a function with one guard removed, for a test to show that it notices."""

from __future__ import annotations

import inspect
import textwrap
from typing import Any

import pytest


def mutate(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, old: str, new: str) -> None:
    """Replace a piece of a function's source, for all its callers."""
    function = inspect.unwrap(getattr(owner, name))
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(old) == 1
    names: dict[str, Any] = {}
    exec("from __future__ import annotations\n" + source.replace(old, new), function.__globals__, names)
    monkeypatch.setattr(function, "__code__", names[name].__code__)
