"""Finds the protective properties that would have no effect: misspelt, invalid, or on the wrong level."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from difflib import get_close_matches
from typing import Final, NamedTuple

from elanus.model.errors import BadParameterError
from elanus.model.properties import DENIABLE, DENIAL_PROPERTY, OFF_VALUES, PROPERTIES, Level

PROTECTIONS: Final = tuple(key for key, declared in PROPERTIES.items() if declared.refuses_near_misses)
SIMILARITY_MIN: Final = 0.87
"""Allows one wrong letter in the shortest name, and two in the longest."""
KEY_LENGTH_MAX: Final = 64


def _normalize(key: str) -> str:
    return re.sub("[^a-z0-9]", "", key.lower()).removeprefix("collection").removeprefix("database")


_BY_LETTERS: Final = {_normalize(name): name for name in PROTECTIONS}


def find_intended(key: str) -> str | None:
    """Return the protective property that the key is a near miss of, if any."""
    if key in PROPERTIES or len(key) > KEY_LENGTH_MAX:
        return None
    letters = _normalize(key)
    for candidate in (letters, letters.removesuffix("enabled")):
        for match in get_close_matches(candidate, _BY_LETTERS, 1, SIMILARITY_MIN):
            # With another letter, an abbreviation is another word, as in `tls.enabled`.
            if not match.startswith("rls") or sorted(letters[:3]) == sorted("rls"):
                return _BY_LETTERS[match]
    return None


def check_spelling(keys: Iterable[str]) -> None:
    """Raise BadParameterError if a key is a near miss of a protective property."""
    for key in sorted(keys):
        if intended := find_intended(key):
            raise BadParameterError(f"the property {key} would have no effect: did you mean {intended}?")


class IneffectiveProperty(NamedTuple):
    """A stored property that asks for a protection and gives none."""

    key: str
    advice: str


def list_ineffective(properties: Mapping[str, str], level: Level) -> Iterator[IneffectiveProperty]:
    """Yield the ineffective properties of a database or a collection."""
    for key, text in properties.items():
        if advice := _advise(key, text, level):
            yield IneffectiveProperty(key, advice)


def _advise(key: str, text: str, level: Level) -> str:
    """Return how to put a protective property into effect, or "" if nothing is wrong with it."""
    declared = PROPERTIES.get(key)
    if declared is None:
        if intended := find_intended(key):
            return f"Drop it, and set {intended}."
        is_denial = key.startswith(DENIAL_PROPERTY) and text.lower() not in OFF_VALUES
        return f"Drop it. A database can deny {', '.join(DENIABLE)}." if is_denial else ""
    if not declared.is_protective:
        return ""
    advice = ""
    if level not in declared.levels:
        advice = "Set it on each collection instead." if level is Level.DATABASE else "Set it on the database instead."
    try:
        return "" if declared.parse(key, text) == declared.default else advice
    except BadParameterError as error:
        if isinstance(declared.default, bool) and text.lower() in OFF_VALUES:
            return ""
        return advice or f"Set it again: {error.message.removesuffix(': invalid parameter')}."
