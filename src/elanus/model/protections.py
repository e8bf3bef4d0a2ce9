"""Finds misspellings of the properties that protect data. Other unknown properties are stored, as in Milvus."""

from __future__ import annotations

import re
from collections.abc import Iterable
from difflib import get_close_matches
from typing import Final

from elanus.model.errors import BadParameterError
from elanus.model.history import HISTORY_PROPERTY
from elanus.model.properties import (
    DELETION_PROTECTION_PROPERTY,
    ROW_SECURITY_PROPERTIES,
    STABLE_KEYS_PROPERTY,
    UNIQUE_KEYS_PROPERTY,
)

COLLECTION_PROTECTIONS: Final = (
    *ROW_SECURITY_PROPERTIES,
    DELETION_PROTECTION_PROPERTY,
    UNIQUE_KEYS_PROPERTY,
    STABLE_KEYS_PROPERTY,
)
"""They have no effect on a database."""
PROTECTIONS: Final = (*COLLECTION_PROTECTIONS, HISTORY_PROPERTY)
SIMILARITY_MIN: Final = 0.87
"""Allows one wrong letter in the shortest name, and two in the longest."""
KEY_LENGTH_MAX: Final = 64


def _normalize(key: str) -> str:
    return re.sub("[^a-z0-9]", "", key.lower()).removeprefix("collection").removeprefix("database")


_BY_LETTERS: Final = {_normalize(name): name for name in PROTECTIONS}


def find_intended(key: str) -> str | None:
    """Return the protective property that the key is a near miss of, if any."""
    if key in PROTECTIONS or len(key) > KEY_LENGTH_MAX:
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
