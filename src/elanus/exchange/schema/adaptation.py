"""Adapts a proposal to an existing collection, which keeps its definition."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import msgspec

from elanus.exchange.notes import Advice, Note, Option
from elanus.exchange.readers.json_tables import list_names
from elanus.exchange.schema.column_matching import find_key_candidate, has_record, has_records, match_columns
from elanus.exchange.schema.column_names import field_names, find_ambiguous
from elanus.exchange.schema.proposal import PLACEHOLDER, FieldProposal, Proposal, ProposalError, find_free_name
from elanus.exchange.schema.survey import SurveyResult, find_surveys
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema, FieldSchema
from elanus.model.types import DataType


def require_columns(
    proposal: Proposal, found: SurveyResult, schema: CollectionSchema | None, *, is_literal: bool
) -> None:
    """Raise ProposalError if the files lack a field that the proposal, or the existing collection, requires.

    Raises WrittenValueError if the integers for a time are not microseconds. With `is_literal`, a column fills only the
    field of its own name, so the error offers no other as the key.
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
        advice = Advice(", or name it with `from` in ", Option("schema"))
        if schema is not None and not is_literal and (candidate := find_key_candidate(schema, found.table_columns)):
            advice = Advice(f". If {candidate} holds the same keys, name it with ", Option("key"))
        raise ProposalError(
            Note(
                f"{proposal.collection} requires {list_names(missing)}, but the columns are "
                f"{list_names(list(found.columns))}. Add or rename a column",
                advice,
            )
        )


def _is_required(field: FieldSchema) -> bool:
    is_filled = field.is_dynamic or field.is_function_output or field.auto_id
    return not (is_filled or field.nullable or field.default is not None)


def adapt_proposal(
    schema: CollectionSchema,
    guessed: Proposal,
    *,
    keeps_names: bool = False,
    supplied: Collection[str] = (),
    columns: Sequence[str] | None = None,
    widths: Mapping[str, int] | None = None,
) -> Proposal:
    """Adapt a proposal to an existing collection: its own fields, plus dynamic fields if it allows them.

    `columns` are the table's, in order, if the proposal was inferred from them. Without them, its names are the user's,
    and come first. With `keeps_names`, dynamic fields keep the file's column names. The `supplied` fields are taken
    from the file although the collection generates them. `widths` are the usual lengths of the columns' lists.
    """
    structs = {struct.name for struct in schema.structs}
    guesses = {name: guess for name, guess in guessed.fields.items() if not guess.auto}
    if schema.field(PLACEHOLDER):
        guesses.setdefault(PLACEHOLDER, FieldProposal("FLOAT_VECTOR", dim=2))
    matches = _match_fields(schema, guesses, columns, widths or {})
    keys = {} if columns is None else _name_dynamic_keys(schema, columns)
    taken = {field.name for field in schema.fields}
    fields = {}
    for name, guess in guesses.items():
        column, field = guess.source or name, matches[name]
        if field is None:
            if column in structs:
                fields[column] = FieldProposal("JSON", nullable=True)
            elif schema.dynamic is not None and not (name == PLACEHOLDER and guess.dim):
                key = column if keeps_names else keys.get(column, name)
                key = name if name == DYNAMIC_FIELD_NAME else find_free_name(key, {*taken, *fields})
                changes = {"source": column if column != key else "", "key": False, "nullable": True}
                fields[key] = msgspec.structs.replace(guess, undeclared=True, **changes)
        elif field.name in supplied or not (field.is_function_output or field.auto_id):
            fields[field.name] = msgspec.structs.replace(describe_field(field, column), decimal=guess.decimal)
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


def _name_dynamic_keys(schema: CollectionSchema, columns: Sequence[str]) -> dict[str, str]:
    """Return each column's key. An ambiguous one keeps its own name, unless the collection has no records."""
    keys = field_names(columns)
    if has_records(schema):
        taken = {column for column, key in keys.items() if has_record(schema.field(key))}
        keys |= {column: column for column in find_ambiguous(columns) | taken}
    return keys


def _match_fields(
    schema: CollectionSchema,
    guesses: Mapping[str, FieldProposal],
    columns: Sequence[str] | None,
    widths: Mapping[str, int],
) -> dict[str, FieldSchema | None]:
    """Return each guess's field. The only vector column left over goes to the only vector field left over."""
    sources = {name: guess.source or name for name, guess in guesses.items()}
    # A name that the user has chosen, or the placeholder's, stands for itself.
    named = match_columns(schema, [name for name in guesses if sources[name] not in (columns or ())], by_record=False)
    others = msgspec.structs.replace(schema, fields=tuple(one for one in schema.fields if one not in named.values()))
    unmatched = columns or [sources[name] for name in guesses if name not in named]
    by_column = match_columns(others, unmatched, by_derived_name=columns is not None)
    matches = {name: named.get(name) or by_column.get(column) for name, column in sources.items()}
    left_over = [name for name in guesses if not matches[name] and name != PLACEHOLDER]
    unfilled = [field for field in schema.fields if not field.struct_name and field not in matches.values()]
    fields = [field for field in unfilled if field.dimension and _is_required(field)]
    if len(fields) == 1 and not has_record(fields[0]):
        dimension = fields[0].dimension
        vectors = [name for name in left_over if guesses[name].dim]
        vectors = vectors or [name for name in left_over if widths.get(sources[name]) == dimension]
        if len(vectors) == 1 and guesses[vectors[0]].dim in (0, dimension):
            matches[vectors[0]] = fields[0]
    return matches
