"""Parses synonym rules: `a, b, c` makes words equivalent, and `a => b, c` maps a word to others.

A backslash escapes a comma, space, arrow or backslash that is part of a word.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from elanus.text.errors import AnalyzerError

SYNONYM_PAIRS_MAX: Final = 1 << 20
"""The maximum number of (word, synonym) pairs over all rules of a filter."""
_PART: Final = re.compile(r"\\(?P<escaped>=>|[,\\ ])|(?P<arrow>=>)|(?P<comma>,)|(?P<blank> +)|(?P<plain>[^\\,= ]+|=)")


def synonym_table(rules: Sequence[str], expands: bool) -> dict[str, tuple[str, ...]]:
    """Return the replacements of each word, in rule order.

    With `expands`, a word is among its own synonyms. Without it, all words of a rule become its first word, and words
    left of an arrow become those on the right.
    """
    table: dict[str, dict[str, None]] = {}
    pair_count = 0
    for rule in rules:
        left, right = _sides(rule)
        pair_count += len(left) * (len(right) if right is not None else len(left) if expands else 1)
        if pair_count > SYNONYM_PAIRS_MAX:
            raise AnalyzerError(f"the synonym rules make more than {SYNONYM_PAIRS_MAX} pairs of words; shorten them")
        for word in left:
            same = left if expands else left[:1]
            own = [word] if expands else []
            table.setdefault(word, {}).update(dict.fromkeys([*own, *(same if right is None else right)]))
    return {word: tuple(synonyms) for word, synonyms in table.items()}


def _sides(rule: str) -> tuple[list[str], list[str] | None]:
    """Return the words left and right of the arrow; the latter is None if there is no arrow."""
    sides: list[list[str]] = [[]]
    for word in _words(rule):
        if word is None:
            sides.append([])
        elif word:
            sides[-1].append(word)
    if len(sides) > 2:
        raise AnalyzerError(f'read synonym dict failed, has more than one "=>" in {rule}')
    return sides[0], sides[1] if len(sides) > 1 else None


def _words(rule: str) -> Iterator[str | None]:
    """Yield a rule's words, None for an arrow, and an empty string for nothing between two commas."""
    word, ended, at = "", False, 0
    while at < len(rule):
        part = _PART.match(rule, at)
        if part is None:
            raise AnalyzerError(f"invalid synonym escaped: {rule[at : at + 2]} in {rule}")
        at = part.end()
        if part.lastgroup in ("comma", "arrow"):
            yield word
            word, ended = "", False
            if part.lastgroup == "arrow":
                yield None
        elif part.lastgroup == "blank":
            ended = bool(word)
        elif ended:
            raise AnalyzerError(
                f"read synonym dict failed, has space between words {rule}, please use \\ to escape space"
            )
        else:
            word += part["escaped"] or part.group()
    yield word
