"""Derives the names of fields from those of columns, and finds the column that a user means."""

from __future__ import annotations

import os
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from elanus.exchange.readers.json_tables import list_names
from elanus.exchange.schema.proposal import ProposalError
from elanus.rows.names import FIRST_CHARACTER, KEYWORDS

_DERIVED_CHARACTERS_MAX: Final = 240
"""Leaves room for a number within the limit of a field's name."""


def field_names(columns: Sequence[str], taken: Collection[str] = ()) -> dict[str, str]:
    """Return a unique, valid field name for each column: snake_case, except that camelCase is preserved."""
    names: dict[str, str] = {}
    used = set(taken)
    for column in columns:
        first, count = _derive_name(column), 1
        name = first
        while name in used:
            count += 1
            name = f"{first}_{count}"
        names[column] = name
        used.add(name)
    return names


def _derive_name(column: str) -> str:
    plain = _strip_accents(column)
    name = re.sub(r"\W+", "_", plain, flags=re.ASCII).strip("_") if plain != "_id" else plain
    name = name if re.search("[a-z][A-Z]", name) else name.lower()
    if not name or not FIRST_CHARACTER.match(name) or name in KEYWORDS:
        name = f"field_{name}".rstrip("_")
    return name[:_DERIVED_CHARACTERS_MAX]


def _strip_accents(column: str) -> str:
    letters = unicodedata.normalize("NFKD", column.strip().replace("ß", "ss"))
    return "".join(letter for letter in letters if not unicodedata.combining(letter))


def find_ambiguous(columns: Sequence[str]) -> set[str]:
    """Return the columns that their derived names do not identify: those are numbered, or have lost letters."""
    counts = Counter(map(_derive_name, columns))
    ambiguous = set()
    for column, name in field_names(columns).items():
        letters = "".join(filter(str.isalnum, _strip_accents(column)))
        has_lost_letters = not letters or not letters.isascii() or len(name) >= _DERIVED_CHARACTERS_MAX
        is_numbered = name != _derive_name(column) or counts[name] > 1
        if name != column and (has_lost_letters or is_numbered):
            ambiguous.add(column)
    return ambiguous


def collection_name(paths: Sequence[str]) -> str:
    """Derive a collection name from the first file's name."""
    name = os.path.basename(os.path.normpath(paths[0]))
    stem = name.removesuffix(".gz").rpartition(".")[0] or name
    return field_names([stem])[stem]


def find_column(choice: str, purpose: str, names: Mapping[str, str]) -> str:
    """Return the column that the user means by its own name or by its field's. `names` has each column's field."""
    column = choice if choice in names else next((column for column, name in names.items() if name == choice), None)
    if column is None:
        raise ProposalError(f"there is no column {choice} to {purpose}; the columns are {list_names(list(names))}")
    return column


def split_columns(choice: str, known: Collection[str]) -> Iterator[str]:
    """Yield the names in a list with commas. The longest known name matches first, since it may have commas itself."""
    parts = choice.split(",")
    while parts:
        for count in range(len(parts), 0, -1):
            name = ",".join(parts[:count])
            name = name if name in known else name.strip()
            if name in known:
                break
        yield name
        del parts[:count]
