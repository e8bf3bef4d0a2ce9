"""Random filters, each with its meaning in three-valued logic."""

from __future__ import annotations

import json
import operator
import random
from collections.abc import Callable
from typing import Any, NamedTuple

from tests.model.state import OWNERS, WORDS, Row

COMPARISONS = {"==": operator.eq, "!=": operator.ne, "<": operator.lt, ">=": operator.ge}


class Filter(NamedTuple):
    text: str
    matches: Callable[[Row], bool | None]
    """Returns None where a null decides."""


EVERY_ROW = Filter("", lambda row: True)


def random_filter(rng: random.Random, number_max: int, depth: int = 2) -> Filter:
    kind = rng.choice(("leaf", "leaf", "and", "or", "not")) if depth else "leaf"
    if kind == "leaf":
        return _random_predicate(rng, number_max)
    left = random_filter(rng, number_max, depth - 1)
    if kind == "not":
        return Filter(f"not ({left.text})", lambda row: {True: False, False: True, None: None}[left.matches(row)])
    right = random_filter(rng, number_max, depth - 1)
    decisive = kind == "or"

    def matches(row: Row) -> bool | None:
        outcomes = (left.matches(row), right.matches(row))
        if decisive in outcomes:
            return decisive
        return None if None in outcomes else not decisive

    return Filter(f"({left.text}) {kind} ({right.text})", matches)


def _random_predicate(rng: random.Random, number_max: int) -> Filter:
    symbol, compare = rng.choice(list(COMPARISONS.items()))
    number = rng.randint(0, number_max)
    digit = rng.randrange(10)
    word = rng.choice(WORDS)
    owners = rng.sample(OWNERS, 2)
    predicates = (
        _on("number", f"number {symbol} {number}", lambda value: compare(value, number)),
        _on("number", f"{number} <= number < {number + 20}", lambda value: number <= value < number + 20),
        _on("number", f"number % 10 == {digit}", lambda value: value % 10 == digit),
        _on("owner", f"owner in {json.dumps(owners, ensure_ascii=False)}", lambda value: value in owners),
        _on("text", f'text like "{word}%"', lambda value: value.startswith(word)),
        _on("text", f'text_match(text, "{word}")', lambda value: word in value.split()),
        _on("document", f'document["rank"] {symbol} {digit}', lambda value: compare(value["rank"], digit)),
        _on("list", f"array_contains(list, {digit})", lambda value: digit in value),
        _on("note", f"note {symbol} {digit}", lambda value: compare(value, digit)),
        Filter("text is null", lambda row: row["text"] is None),
    )
    return rng.choice(predicates)


def _on(name: str, text: str, holds: Callable[[Any], bool]) -> Filter:
    return Filter(text, lambda row: None if row[name] is None else holds(row[name]))
