"""The source's regular expressions mean the same on every supported Python."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from re import _parser  # type: ignore[attr-defined]
from typing import Any

import elanus

PACKAGE = Path(elanus.__file__).parent
POSSESSIVE_GROUP = re.compile(r"\)(?:[*+?]|\{[^}]*\}+)\+")
SAFE = {"ATOMIC_GROUP", "ANY", "IN", "LITERAL", "NOT_LITERAL"}


def find_unsafe_repeats(node: Any) -> Iterator[Any]:
    if isinstance(node, tuple) and node and node[0] is _parser.POSSESSIVE_REPEAT:
        body = node[1][2]
        if len(body) > 1 or str(body[0][0]) not in SAFE:
            yield body
    if isinstance(node, tuple | list | _parser.SubPattern):
        for child in node:
            yield from find_unsafe_repeats(child)


def test_a_possessive_group_is_atomic() -> None:
    """Before Python 3.11.5, as on Debian 12, `(?:…)*+` keeps what a failed repetition has read. `(?>…)*+` does not."""
    assert list(find_unsafe_repeats(_parser.parse(r"a(?:\[\d+\])*+")))
    unsafe = []
    for path in PACKAGE.rglob("*.py"):
        if POSSESSIVE_GROUP.search(path.read_text(encoding="utf-8")):
            module = import_module(".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts))
            patterns = [value for value in vars(module).values() if isinstance(value, re.Pattern)]
            unsafe += [one for one in patterns if any(find_unsafe_repeats(_parser.parse(one.pattern, one.flags)))]
    assert not unsafe
