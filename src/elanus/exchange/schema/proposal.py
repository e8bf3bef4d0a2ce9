"""A proposed collection, which users can review, edit and pass back, and its validation."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

import msgspec

from elanus.base.errors import ElanusError
from elanus.exchange.client import NO_EXTRA_INPUTS
from elanus.exchange.notes import warning
from elanus.exchange.readers.json_tables import list_names
from elanus.exchange.schema.analyzer_choice import (
    ANALYZERS,
    STANDARD,
)
from elanus.exchange.schema.model_choice import Model, parse_model, with_prompts_applied
from elanus.exchange.values.value_parsing import DECIMAL_MARKS, DateOrder, ParseConventions
from elanus.functions.joined_text import holds_strings
from elanus.model.schema import DYNAMIC_FIELD_NAME, EXTRA_INPUTS
from elanus.model.types import DataType

TEXT_BYTES_MAX: Final = 65_535
"""Size limit of a VARCHAR value."""
MODEL: Final = "all-MiniLM-L6-v2"
MODEL_DIMENSION: Final = 384
EMBEDDED: Final = "embedding"
WORDS: Final = "words"
PLACEHOLDER: Final = "no_vector"
"""Name of the placeholder vector for a table without one. Milvus requires a vector field in every collection."""


class ProposalError(ElanusError):
    """The proposal is invalid. The message says why."""


class FieldProposal(
    msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, rename={"source": "from"}
):
    """A proposed field.

    `source` is its column, if the names differ. An `undeclared` one goes into the dynamic field. `metric` is that of
    a vector's index, if it is not the default. `decimal` is the mark of its column's numbers, if not a point.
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
    metric: str = ""
    description: str = ""
    decimal: str = ""

    @property
    def holds_strings(self) -> bool:
        """Whether a function can read it as an extra input."""
        element_type = _type_named(self.element) if self.data_type is DataType.ARRAY else DataType.NONE
        return holds_strings(self.data_type, element_type) and not (self.undeclared or self.auto)

    @property
    def data_type(self) -> DataType:
        """The field's type as a `DataType`."""
        return _type_named(self.type)


class Proposal(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A proposed collection. `words` is the text field that `analyzer` indexes; `embed` is the one to embed."""

    collection: str
    fields: dict[str, FieldProposal]
    decimal: str = ""
    """The decimal mark of the columns whose own numbers do not decide it, if the user has named one."""
    dates: DateOrder = DateOrder.DAY_FIRST
    words: str = ""
    embed: str = ""
    analyzer: str = STANDARD
    model: Model = ""
    """The model for `embed`, if it is not `MODEL`. The prompts replace that model's own."""
    ingestion_prompt: str = ""
    search_prompt: str = ""
    more_words: dict[str, str] = {}
    """Further text fields to index, each with its analyzer."""
    extra_words: dict[str, tuple[str, ...]] = {}
    """For an indexed text field, the other fields whose words count as its own."""
    extra_embed: tuple[str, ...] = ()
    """The fields whose strings are embedded before those of `embed`."""
    fold_accents: bool = False
    """Whether the analyzers remove the accents of Latin letters."""
    dynamic: bool = False
    """Whether there is a dynamic field even if no column goes into it."""

    @property
    def embedding_field(self) -> str:
        """The name of the embedding function's output."""
        return find_free_name(EMBEDDED, self.fields)

    @property
    def has_vectors(self) -> bool:
        """Whether there is a vector field besides those for full-text search. It may be the placeholder."""
        return bool(self.embed) or any(field.data_type.is_vector for field in self.fields.values())

    @property
    def has_placeholder(self) -> bool:
        """Whether it has the field `PLACEHOLDER`."""
        return any(field.dim and name.rstrip("_") == PLACEHOLDER for name, field in self.fields.items())

    def with_placeholder(self) -> Proposal:
        """Return the proposal with the field `PLACEHOLDER`."""
        placeholder = {find_free_name(PLACEHOLDER, self.fields): FieldProposal("FLOAT_VECTOR", dim=2)}
        return msgspec.structs.replace(self, fields=self.fields | placeholder)

    def without_words(self) -> Proposal:
        """Return the proposal without full-text search."""
        return msgspec.structs.replace(self, words="", more_words={}, extra_words={})

    def term_parameters(self, name: str) -> dict[str, str]:
        """Return the parameters of the BM25 function that reads this text field."""
        return _list_extra_inputs(self.extra_words.get(name, ()))

    @property
    def analyzers(self) -> dict[str, str]:
        """The analyzer of each text field that gets full-text search."""
        return ({self.words: self.analyzer} if self.words else {}) | self.more_words

    @property
    def term_fields(self) -> dict[str, str]:
        """The name of the BM25 function's output for each of those fields."""
        outputs: dict[str, str] = {}
        for name in self.analyzers:
            outputs[name] = find_free_name(f"{WORDS}_{name}" if outputs else WORDS, [*self.fields, *outputs.values()])
        return outputs

    @property
    def model_parameters(self) -> dict[str, str]:
        """The parameters of the embedding function."""
        prompts = {"ingestion_prompt": self.ingestion_prompt, "search_prompt": self.search_prompt}
        prompts = {name: prompt for name, prompt in prompts.items() if prompt}
        model = self.model if isinstance(self.model, dict) else {"provider": "local", "model_name": self.model or MODEL}
        return with_prompts_applied(model | prompts) | _list_extra_inputs(self.extra_embed)

    @property
    def spelling(self) -> ParseConventions:
        """What decides ambiguous numbers and dates."""
        return ParseConventions(self.decimal, self.dates)

    @property
    def key_name(self) -> str:
        """The name of the primary key, or "" if the table has no column for it."""
        return next((name for name, field in self.fields.items() if field.key and not field.auto), "")

    @property
    def key(self) -> tuple[str, FieldProposal]:
        """The name and proposal of the primary key field."""
        return next((name, field) for name, field in self.fields.items() if field.key)


def _list_extra_inputs(names: Sequence[str]) -> dict[str, str]:
    return {EXTRA_INPUTS: ",".join(names)} if names else {}


def _type_named(name: str) -> DataType:
    try:
        return DataType[name.upper()]
    except KeyError:
        raise ProposalError(f"unknown type {name}; the types are {', '.join(one.name for one in DataType)}") from None


def convert_proposal(members: Mapping[str, Any]) -> Proposal:
    """Validate a proposal given as plain values. Raises ProposalError."""
    try:
        found = msgspec.convert(members, Proposal)
    except msgspec.ValidationError as error:
        raise ProposalError(f"invalid import schema: {error}") from None
    for field in found.fields.values():
        if field.data_type is DataType.ARRAY:
            _type_named(field.element)
    missing = {*found.analyzers, found.embed} - {"", *found.fields}
    if missing or {found.decimal, *(field.decimal for field in found.fields.values())} - {"", *DECIMAL_MARKS}:
        wrong = f"no field {min(missing)}" if missing else "a decimal mark other than . and ,"
        raise ProposalError(f"the import schema has {wrong}")
    if unknown := {found.analyzer, *found.more_words.values()} - ANALYZERS.keys():
        raise ProposalError(f"unknown analyzer {min(unknown)}; the analyzers are {', '.join(ANALYZERS)}")
    keys = [name for name, field in found.fields.items() if field.key]
    if len(keys) != 1:
        raise ProposalError(f"one field is the key, and here there are {len(keys)}")
    if found.extra_embed and not found.embed:
        raise ProposalError("the import schema has extra_embed without embed, which names the main text field")
    for name in found.extra_embed:
        if name not in found.fields or not found.fields[name].holds_strings or name == found.embed:
            raise ProposalError(f"extra_embed names {name}, which is not another field with text")
    return msgspec.structs.replace(found, model=parse_model(found.model))


def fit_extra_words(proposal: Proposal, *, is_accepted: bool) -> tuple[Proposal, list[str]]:
    """Return the proposal with the `extra_words` that apply, and notes on the others.

    Those of a default proposal must not keep a user from removing a field or changing its type. `is_accepted` says
    whether the server accepts extra inputs; without that, ProposalError is raised for `extra_embed`.
    """
    if proposal.extra_embed and not is_accepted:
        raise ProposalError(f"several columns cannot be embedded together, since {NO_EXTRA_INPUTS}: embed one")
    extra_words: dict[str, tuple[str, ...]] = {}
    notes: list[str] = []
    for main, names in proposal.extra_words.items():
        others = {name for name, field in proposal.fields.items() if field.holds_strings and name != main}
        if proposal.dynamic:
            others.add(DYNAMIC_FIELD_NAME)
        reason = "it reads only other fields with text"
        if main not in proposal.analyzers:
            others, reason = set(), f"extra_words lists them for {main}, which is not indexed"
        elif not is_accepted:
            others, reason = set(), f"{NO_EXTRA_INPUTS}; it reads {main} alone"
        if kept := tuple(dict.fromkeys(name for name in names if name in others)):
            extra_words[main] = kept
        if left_out := [name for name in names if name not in others]:
            notes.append(warning(f"full-text search leaves out {list_names(left_out)}, since {reason}"))
    return msgspec.structs.replace(proposal, extra_words=extra_words), notes


def count_fields(proposal: Proposal) -> int:
    """Return the number of fields that the columns and the functions' outputs would take, each in its own."""
    return len(proposal.fields.keys() - {DYNAMIC_FIELD_NAME}) + len(proposal.analyzers) + bool(proposal.embed)


def list_dynamic_columns(proposal: Proposal) -> list[str]:
    """Return the keys under which columns go into the dynamic field."""
    return [name for name, field in proposal.fields.items() if field.undeclared and name != DYNAMIC_FIELD_NAME]


def find_free_name(name: str, fields: Collection[str]) -> str:
    """Return the name, with as many underscores appended as it takes to differ from these fields."""
    while name in fields:
        name = f"{name}_"
    return name
