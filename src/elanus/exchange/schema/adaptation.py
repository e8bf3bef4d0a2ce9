"""Adapts a proposal to an existing collection, which keeps its definition."""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec

from elanus.exchange.notes import Advice, Note, Option
from elanus.exchange.readers.json_tables import list_names
from elanus.exchange.schema.proposal import PLACEHOLDER, FieldProposal, Proposal, ProposalError
from elanus.exchange.schema.survey import SurveyResult, find_surveys
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType


def require_columns(proposal: Proposal, found: SurveyResult, schema: CollectionSchema | None = None) -> None:
    """Raise ProposalError if the files lack a field that the proposal, or the existing collection, requires.

    Raises WrittenValueError if the integers for a time are not microseconds.
    """
    for name, column in find_surveys(proposal, found).items():
        if proposal.fields[name].data_type is DataType.TIMESTAMPTZ:
            column.integer_times.check()
    for name, field in proposal.fields.items():
        if not field.auto and (reason := found.unsupported.get(field.source or name)):
            raise ProposalError(
                Note(f"{name} cannot be imported, because {reason}", Advice("; remove it from ", Option("schema")))
            )
    filled = {*find_surveys(proposal, found), *(name for name in proposal.fields if name.rstrip("_") == PLACEHOLDER)}
    required = [name for name, field in proposal.fields.items() if not (field.nullable or field.auto)]
    if schema is not None:
        required = [field.struct_name or field.name for field in schema.fields if _is_required(field)]
    if missing := [name for name in dict.fromkeys(required) if name not in filled]:
        if name := next((name for name in missing if name in found.unsupported), ""):
            raise ProposalError(f"{name} is required, and cannot be imported, because {found.unsupported[name]}")
        raise ProposalError(
            Note(
                f"{proposal.collection} requires {list_names(missing)}, but the columns are "
                f"{list_names(list(found.columns))}. Add or rename a column",
                Advice(", or name it with `from` in ", Option("schema")),
            )
        )


def _is_required(field: FieldSchema) -> bool:
    is_filled = field.is_dynamic or field.is_function_output or field.auto_id
    return not (is_filled or field.nullable or field.default is not None)


def adapt_proposal(
    schema: CollectionSchema, guessed: Proposal, *, keeps_names: bool = False, supplied: Collection[str] = ()
) -> Proposal:
    """Adapt a proposal to an existing collection: its own fields, plus dynamic fields if it allows them.

    With `keeps_names`, dynamic fields keep the file's column names. The `supplied` fields are taken from the file
    although the collection generates them.
    """
    known = {field.name.lower(): field for field in schema.fields if not field.is_dynamic and not field.struct_name}
    structs = {struct.name for struct in schema.structs}
    guesses = dict(guessed.fields)
    if PLACEHOLDER in known:
        guesses.setdefault(PLACEHOLDER, FieldProposal("FLOAT_VECTOR", dim=2))
    matches = _match_fields(guesses, known)
    fields = {}
    for name, guess in guesses.items():
        column, field = guess.source or name, matches[name]
        if field is None:
            if column in structs:
                fields[column] = FieldProposal("JSON", nullable=True)
            elif schema.dynamic is not None and not guess.auto and name != PLACEHOLDER:
                called, source = (column, "") if keeps_names else (name, guess.source)
                changes = {"source": source, "key": False, "nullable": True, "undeclared": True}
                fields[called] = msgspec.structs.replace(guess, **changes)
            continue
        is_generated = (field.is_function_output or field.auto_id) and field.name not in supplied
        if not guess.auto and not is_generated:
            fields[field.name] = describe_field(field, column)
    return msgspec.structs.replace(
        guessed,
        collection=schema.name,
        fields=fields,
        words="",
        more_words={},
        embed="",
        extra_words={},
        extra_embed=(),
        dynamic=False,
    )


def describe_field(field: FieldSchema, column: str) -> FieldProposal:
    """Return the proposal that fills an existing field from a column."""
    plain = FieldProposal(
        field.data_type.name,
        source=column if column != field.name else "",
        key=field.is_primary,
        nullable=field.nullable or field.default is not None or field.holds_embeddings,
        dim=field.dimension,
        element=field.element_type.name if field.data_type is DataType.ARRAY else "",
        element_nullable=field.element_nullable,
    )
    # A default is left out of the printed proposal only if it was never set.
    limits = {"max_length": field.max_length, "max_capacity": field.max_capacity}
    changed = {name: value for name, value in limits.items() if value != getattr(plain, name)}
    return msgspec.structs.replace(plain, **changed)


def _match_fields(
    guesses: Mapping[str, FieldProposal], known: Mapping[str, FieldSchema]
) -> dict[str, FieldSchema | None]:
    """Match by name. The only vector column left over goes to the only vector field left over, if it fits."""
    matches = {
        name: known.get((guess.source or name).strip().lower()) or known.get(name.lower())
        for name, guess in guesses.items()
    }
    columns = [name for name, guess in guesses.items() if guess.dim and not matches[name] and name != PLACEHOLDER]
    fields = [one for one in known.values() if one.dimension and _is_required(one) and one not in matches.values()]
    if len(columns) == len(fields) == 1 and guesses[columns[0]].dim == fields[0].dimension:
        matches[columns[0]] = fields[0]
    return matches
