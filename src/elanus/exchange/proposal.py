"""The proposed schema of an import, as a short TOML document that users can review, edit and pass back."""

from __future__ import annotations

import json
import re
import tomllib
import unicodedata
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from elanus.base.errors import ElanusError
from elanus.exchange.value_parsing import DateOrder, Spelling
from elanus.model.types import DataType
from elanus.rows.names import FIRST_CHARACTER, KEYWORDS

TEXT_BYTES_MAX: Final = 65_535
"""Size limit of a VARCHAR value."""
MODEL: Final = "all-MiniLM-L6-v2"
MODEL_DIMENSION: Final = 384
EMBEDDED: Final = "embedding"
WORDS: Final = "words"
_BARE: Final = re.compile(r"[\w-]+", re.ASCII)
"""A TOML key that needs no quotes."""
PLACEHOLDER: Final = "no_vector"
"""Name of the placeholder vector for a table without one. Milvus requires a vector field in every collection."""


class ProposalError(ElanusError):
    """The proposal is invalid. The message says why."""


class FieldProposal(
    msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, rename={"source": "from"}
):
    """A proposed field.

    `source` is its column, if the names differ. An `undeclared` one goes into the dynamic field.
    """

    type: str
    source: str = ""
    key: bool = False
    auto: bool = False
    nullable: bool = False
    dim: int = 0
    element: str = ""
    element_nullable: bool = False
    undeclared: bool = False
    max_length: int = TEXT_BYTES_MAX
    max_capacity: int = 4096

    @property
    def data_type(self) -> DataType:
        """The field's type as a `DataType`."""
        return _type_named(self.type)


class Proposal(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A proposed collection. `words` is the text field for full-text search; `embed` is the one to embed."""

    collection: str
    fields: dict[str, FieldProposal]
    decimal: str = "."
    dates: DateOrder = DateOrder.DAY_FIRST
    words: str = ""
    embed: str = ""

    @property
    def spelling(self) -> Spelling:
        """The conventions for parsing numbers and dates."""
        return Spelling(self.decimal, self.dates)

    @property
    def key(self) -> tuple[str, FieldProposal]:
        """The name and proposal of the primary key field."""
        return next((name, field) for name, field in self.fields.items() if field.key)


def _type_named(name: str) -> DataType:
    try:
        return DataType[name.upper()]
    except KeyError:
        raise ProposalError(f"unknown type {name}; the types are {', '.join(one.name for one in DataType)}") from None


def read_proposal(text: str) -> Proposal:
    """Parse and validate the TOML that `shown` writes. Raises ProposalError."""
    try:
        found = msgspec.convert(tomllib.loads(text), Proposal)
    except (tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
        raise ProposalError(f"invalid import schema: {error}") from None
    for field in found.fields.values():
        if field.data_type is DataType.ARRAY:
            _type_named(field.element)
    missing = {found.words, found.embed} - {"", *found.fields}
    if missing or found.decimal not in (".", ","):
        wrong = f"no field {min(missing)}" if missing else "a decimal mark other than . and ,"
        raise ProposalError(f"the import schema has {wrong}")
    keys = [name for name, field in found.fields.items() if field.key]
    if len(keys) != 1:
        raise ProposalError(f"one field is the key, and here there are {len(keys)}")
    return found


def shown(proposal: Proposal, examples: Mapping[str, Sequence[str]], notes: Sequence[str] = ()) -> str:
    """Format the proposal as TOML, with example values of each field in comments."""
    lines = [f"# {note}" for note in notes]
    plain = {"collection": proposal.collection, "decimal": proposal.decimal, "dates": str(proposal.dates)}
    roles = {"words": proposal.words, "embed": proposal.embed}
    lines += [f"{name} = {_toml(value)}" for name, value in (plain | {k: v for k, v in roles.items() if v}).items()]
    lines += ["", "[fields]"]
    heads = {
        name: f"{name if _BARE.fullmatch(name) else _toml(name)} = {_toml(msgspec.to_builtins(field))}"
        for name, field in proposal.fields.items()
    }
    width = min(70, max(map(len, heads.values())))
    for name, head in heads.items():
        values = "  ".join(_example(value) for value in examples.get(name, ()))
        lines.append(f"{head:<{width}}  # {values}" if values else head)
    return "\n".join(lines) + "\n"


def _toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{name} = {_toml(one)}" for name, one in value.items()) + "}"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def _example(value: str) -> str:
    text = " ".join("".join(one if one.isprintable() else " " for one in value).split())
    return text if len(text) <= 24 else f"{text[:23]}…"


def field_names(columns: Sequence[str]) -> dict[str, str]:
    """Return a unique, valid field name for each column: snake_case, except that camelCase is preserved."""
    names: dict[str, str] = {}
    for column in columns:
        letters = unicodedata.normalize("NFKD", column.strip().replace("ß", "ss"))
        plain = "".join(letter for letter in letters if not unicodedata.combining(letter))
        name = re.sub(r"\W+", "_", plain, flags=re.ASCII).strip("_") if plain != "_id" else plain
        name = name if re.search("[a-z][A-Z]", name) else name.lower()
        if not name or not FIRST_CHARACTER.match(name) or name in KEYWORDS:
            name = f"field_{name}".rstrip("_")
        first, count = name[:240], 1
        name = first
        while name in names.values():
            count += 1
            name = f"{first}_{count}"
        names[column] = name
    return names
