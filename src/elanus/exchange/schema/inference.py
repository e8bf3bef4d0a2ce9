"""Infers the proposal for a new collection from a survey: its fields, key and searched texts."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from elanus.base.limits import FIELD_COUNT_MAX
from elanus.exchange.notes import Advice, Note, Option
from elanus.exchange.readers.file_readers import TableSource
from elanus.exchange.schema.analyzer_choice import (
    STANDARD,
    are_dotted_numbers,
    are_hashes,
    choose_analyzer,
    measure_wordiness,
    should_fold_accents,
)
from elanus.exchange.schema.column_matching import match_columns
from elanus.exchange.schema.column_names import field_names, find_ambiguous, find_column, split_columns
from elanus.exchange.schema.key_choice import guess_key
from elanus.exchange.schema.proposal import (
    PLACEHOLDER,
    TEXT_BYTES_MAX,
    FieldProposal,
    Proposal,
    ProposalError,
    convert_proposal,
    count_fields,
    find_free_name,
    list_dynamic_columns,
)
from elanus.exchange.schema.survey import (
    SurveyResult,
    find_dynamic_texts,
    find_surveys,
    is_exported,
    sample_searchable,
)
from elanus.exchange.values.type_inference import ColumnSurvey, ColumnType, choose_spelling
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema
from elanus.model.types import DataType
from elanus.rows.names import KEYWORDS, SYSTEM_FIELD_NAMES, name_fault

_DYNAMIC_VALUE_BYTES: Final = 1024
"""A column with a longer value keeps its own field if it can, since the dynamic field's columns share one limit."""
_WORDY_BYTES: Final = 12
"""Columns with a shorter mean length are labels, which are not worth a full-text index."""


class TextColumns(NamedTuple):
    """The user's choice of the column to embed, the column for full-text search and its analyzer; empty for none.

    Each choice of a column may be a list with commas, whose last is the main one. `extra_embed` comes before `embed`.
    """

    embed: str = ""
    words: str = ""
    analyzer: str = ""
    more_words: tuple[str, ...] = ()
    extra_embed: tuple[str, ...] = ()


class FieldChoices(NamedTuple):
    """The user's choice of the key and of further vectors, and the front end's rules for a new collection."""

    key: str | None = None
    """A column, "" for automatic keys, or None for a column that has a key's name and unique values."""
    vectors: tuple[str, ...] = ()
    is_open: bool = False
    """Whether later tables may have other columns and nulls. There is then full-text search beside vectors, too."""
    has_default_words: bool = True
    searches_dynamic_field: bool = False
    """Whether the default full-text search also reads the dynamic field, which an open collection has."""


def propose(
    collection: str,
    found: SurveyResult,
    sources: Sequence[TableSource],
    requested: Sequence[str],
    texts: TextColumns,
    *,
    has_later_types: bool = True,
    metric: str = "",
    layout: FieldChoices = FieldChoices(),  # noqa: B008 - it is immutable
    existing: CollectionSchema | None = None,
) -> Proposal:
    """Propose a collection for these rows. Without `has_later_types`, it uses no type that needs Milvus 3.

    `metric` is for the dense vectors, and defaults to the one that the files name. With an `existing`
    collection, a column gets the name of its field there.

    Raises UnreadableError if a date is ambiguous, and ProposalError if one of `texts` is not a text
    column.
    """
    is_literal = all(source.is_literal for source in sources)
    columns = {name: found.columns[name] for name in found.table_columns}
    spelling = choose_spelling(columns.values(), requested)
    kinds = {name: _kind(column.found(spelling), column, has_later_types) for name, column in columns.items()}
    names = name_fields(found, sources, existing)
    if DYNAMIC_FIELD_NAME in kinds and kinds[DYNAMIC_FIELD_NAME].data_type is DataType.JSON:
        names[DYNAMIC_FIELD_NAME] = DYNAMIC_FIELD_NAME
    for column in (find_column(choice, "be a vector", names) for choice in layout.vectors):
        kinds[column] = _vector_kind(kinds[column], columns[column])
    fields = {names[name]: _field(name, names[name], one, found.columns[name]) for name, one in kinds.items()}
    for column, name in names.items():
        if layout.is_open:
            fields[name] = _open_field(name, fields[name], columns[column])
        if has_later_types and is_exported(sources, columns[column]) and (fields[name].dim or not layout.is_open):
            # An export's null vectors are no mistake.
            fields[name] = msgspec.structs.replace(fields[name], nullable=columns[column].has_nulls)
    metric = metric or next((source.metric for source in sources if source.metric), "")
    fields = {name: msgspec.structs.replace(one, metric=metric) if one.dim else one for name, one in fields.items()}
    if layout.key is None:
        key = guess_key(found, spelling)
    else:
        key = layout.key and find_column(layout.key, "be the key", names)
    if key:
        key_field = _key_field(names[key], fields.pop(names[key]), columns[key])
        fields = {names[key]: key_field, **fields}
    else:
        fields = {find_free_name("id", fields): FieldProposal("INT64", key=True, auto=True), **fields}
    proposal = Proposal(collection, fields, spelling.decimal, spelling.dates, dynamic=layout.is_open)
    proposal = _add_named_texts(proposal, texts, names)
    vectors = {name.rstrip("_") for name, field in fields.items() if field.data_type.is_vector}
    has_own_vectors = bool(vectors - {PLACEHOLDER})  # An export has the placeholder.
    wants_words = layout.is_open or not (proposal.embed or has_own_vectors)
    is_default = not proposal.words and layout.has_default_words and wants_words
    reads_dynamic_field = is_default and layout.searches_dynamic_field
    dynamic_texts = find_dynamic_texts(proposal, found) if reads_dynamic_field else {}
    if is_default:
        proposal = _add_default_words(proposal, found, is_literal=is_literal, must_have=bool(texts.analyzer))
    elif not (proposal.words or proposal.has_vectors):
        proposal = proposal.with_placeholder()
    if dynamic_texts and not proposal.words and not has_own_vectors:
        proposal = _add_any_words(proposal)
    proposal = _add_analyzers(proposal, found, texts.analyzer, dynamic_texts)
    proposal = _limit_fields(proposal, found)
    proposal = _name_dynamic_keys(proposal, found, keeps_names=not any(source.is_text for source in sources))
    if is_default and proposal.words:
        extras = tuple(name for name in _list_searchable(proposal, found) if name != proposal.words)
        if reads_dynamic_field:
            extras += (DYNAMIC_FIELD_NAME,)
        proposal = msgspec.structs.replace(proposal, extra_words={proposal.words: extras} if extras else {})
    return convert_proposal(msgspec.to_builtins(proposal))


def name_fields(
    found: SurveyResult, sources: Sequence[TableSource], existing: CollectionSchema | None = None
) -> dict[str, str]:
    """Return the name of each column's field. One that the `existing` collection lacks gets a name that is free."""
    columns = found.table_columns
    if all(source.is_literal for source in sources):
        return {column: column for column in columns}
    if existing is None:
        return field_names(columns)
    names = {column: field.name for column, field in match_columns(existing, columns).items()}
    names |= field_names([column for column in columns if column not in names], [one.name for one in existing.fields])
    return {column: names[column] for column in columns}


def _require_field_name(name: str, purpose: str) -> None:
    """Raise ProposalError for a column that keeps a name which no field can have."""
    if not _is_field_name(name):
        raise ProposalError(f"the column {name!r} cannot {purpose}, since no field can have that name: rename it")


def _is_field_name(name: str) -> bool:
    return not name_fault("field", name) and name not in KEYWORDS | SYSTEM_FIELD_NAMES


def _vector_kind(kind: ColumnType, column: ColumnSurvey) -> ColumnType:
    if kind.data_type.is_vector:
        return kind
    if not column.usual_width:
        raise ProposalError(f"the column {column.name} cannot be a vector, since it has no lists of several numbers")
    return ColumnType(DataType.FLOAT_VECTOR, column.usual_width)


def _open_field(name: str, field: FieldProposal, column: ColumnSurvey) -> FieldProposal:
    """Return a field that takes nulls. A column whose name or type cannot be declared goes into the dynamic field."""
    if field.data_type.is_vector:
        _require_field_name(name, "be a vector")
        return field
    return msgspec.structs.replace(field, nullable=True, undeclared=not (column.count and _is_field_name(name)))


def _key_field(name: str, field: FieldProposal, column: ColumnSurvey) -> FieldProposal:
    """Raises ProposalError if the column's type is no key's. Its values are checked with the rows."""
    _require_field_name(name, "be the key")
    if field.data_type in (DataType.INT64, DataType.VARCHAR):
        kind = field.data_type
    elif column.types and field.data_type is DataType.DOUBLE and column.are_whole:
        kind = DataType.INT64
    elif not column.types:  # A file without types has only texts.
        kind = DataType.VARCHAR
    else:
        refusal = f"the column {column.name} cannot be the key, since its values are not all integers or all strings"
        raise ProposalError(Note(refusal, Advice("; name another with ", Option("key"))))
    return FieldProposal(kind.name, source=field.source, key=True)


def _require_values(proposal: Proposal, names: Collection[str]) -> Proposal:
    required = {name: msgspec.structs.replace(proposal.fields[name], nullable=False) for name in names if name}
    return msgspec.structs.replace(proposal, fields=proposal.fields | required)


def _add_named_texts(proposal: Proposal, texts: TextColumns, names: Mapping[str, str]) -> Proposal:
    """Add the columns that the user wants embedded or indexed. `names` has the field of each column."""
    embedded, extra_embed = "", tuple[str, ...]()
    if texts.embed:
        embedded, extra_embed = _input_fields((*texts.extra_embed, texts.embed), "embed", names, proposal.fields)
    indexed: dict[str, tuple[str, ...]] = {}
    for choice in filter(None, (texts.words, *texts.more_words)):
        main, extras = _input_fields((choice,), "index for full-text search", names, proposal.fields)
        indexed[main] = tuple(dict.fromkeys((*indexed.get(main, ()), *extras)))
    words, *more_words = indexed or [""]
    return msgspec.structs.replace(
        _require_values(proposal, (embedded, *indexed)),
        words=words,
        embed=embedded,
        more_words=dict.fromkeys(more_words, STANDARD),
        extra_words={main: extras for main, extras in indexed.items() if extras},
        extra_embed=extra_embed,
    )


def _add_default_words(proposal: Proposal, found: SurveyResult, *, is_literal: bool, must_have: bool) -> Proposal:
    """Choose the main text field, if there is one.

    A column of hashes is the last resort of a table that `must_have` one, or has nothing else to search.
    A table of short values is a table first: it keeps its nulls, and has a vector field without its full-text search.
    """
    surveys = find_surveys(proposal, found)
    declared = {name: surveys[name] for name, field in proposal.fields.items() if field.holds_strings}
    strings = {name: column for name, column in declared.items() if proposal.fields[name].data_type.is_string}
    others = {name: column for name, column in strings.items() if not proposal.fields[name].key}
    typed = {name: column for name, column in others.items() if not are_hashes(column.sample)}
    if main := proposal.embed or _choose_text_field(typed):
        # Missing values of a file become empty strings. Those in memory are never changed.
        is_required = not (is_literal and strings[main].has_nulls) and not proposal.has_placeholder
        return msgspec.structs.replace(_require_values(proposal, [main] * is_required), words=main)
    searchable = _list_searchable(proposal, found)
    short = [name for name in strings if name in searchable]
    if proposal.has_vectors and not proposal.has_placeholder:
        # With a second vector field, every search must name its field. Dates and addresses are not worth that.
        short = [name for name in short if name in others and not are_dotted_numbers(strings[name].sample)]
    main = max(short, key=lambda name: (name in others, measure_wordiness(strings[name].sample)), default="")
    if not main and (must_have or not proposal.has_vectors):
        main = _choose_text_field(others)
    return msgspec.structs.replace(proposal if proposal.has_vectors else proposal.with_placeholder(), words=main)


def _add_any_words(proposal: Proposal) -> Proposal:
    """Choose a main text field that has no words of its own, if there is one, since BM25 needs it for the others."""
    strings = [name for name, field in proposal.fields.items() if field.holds_strings and field.data_type.is_string]
    return msgspec.structs.replace(proposal, words=strings[-1] if strings else "")


def _add_analyzers(
    proposal: Proposal, found: SurveyResult, named: str, dynamic_texts: Mapping[str, list[str]]
) -> Proposal:
    """Give each indexed field the `named` analyzer, or else one that suits its texts.

    One of the `dynamic_texts` decides for the main field if it has more to search for, as it would as a field.
    """
    if named and not proposal.words:
        raise ProposalError(
            Note(Option("analyzer"), " is for full-text search: name its column with ", Option("words"))
        )
    surveys = find_surveys(proposal, found)
    samples = {name: surveys[name].sample for name in proposal.analyzers}
    if proposal.words and dynamic_texts:
        samples[proposal.words] = max([samples[proposal.words], *dynamic_texts.values()], key=measure_wordiness)
    analyzers = {name: named or choose_analyzer(sample) for name, sample in samples.items()}
    folds_accents = bool(analyzers) and not named and all(map(should_fold_accents, samples.values()))
    analyzer = analyzers.pop(proposal.words, STANDARD)
    return msgspec.structs.replace(proposal, analyzer=analyzer, more_words=analyzers, fold_accents=folds_accents)


def _limit_fields(proposal: Proposal, found: SurveyResult) -> Proposal:
    """Move the last columns to the dynamic field while there are too many fields. Those with long values go last."""
    surveys = find_surveys(proposal, found)
    inputs = {*proposal.analyzers, proposal.embed, *proposal.extra_embed}.union(*proposal.extra_words.values())
    movable = [
        name
        for name, field in reversed(proposal.fields.items())
        if not (field.key or field.undeclared or field.data_type.is_vector or name in inputs)
    ]
    movable.sort(key=lambda name: surveys[name].needs_field or surveys[name].longest > _DYNAMIC_VALUE_BYTES)
    moved = movable[: max(0, count_fields(proposal) - len(list_dynamic_columns(proposal)) - FIELD_COUNT_MAX)]
    changed = {name: msgspec.structs.replace(proposal.fields[name], nullable=True, undeclared=True) for name in moved}
    return msgspec.structs.replace(proposal, fields=proposal.fields | changed)


def _name_dynamic_keys(proposal: Proposal, found: SurveyResult, *, keeps_names: bool) -> Proposal:
    """Give the columns of the dynamic field the keys that `adapt_proposal` gives them in a later import."""
    own_names = found.columns.keys() if keeps_names else find_ambiguous(found.table_columns)
    declared = [name for name, field in proposal.fields.items() if not field.undeclared]
    fields: dict[str, FieldProposal] = {}
    for name, field in proposal.fields.items():
        if field.undeclared and field.source and field.source in own_names:
            name = find_free_name(field.source, {*declared, *fields, DYNAMIC_FIELD_NAME})
            field = msgspec.structs.replace(field, source="" if name == field.source else field.source)
        fields[find_free_name(name, fields)] = field
    return msgspec.structs.replace(proposal, fields=fields)


def _field(column: str, name: str, found: ColumnType, survey: ColumnSurvey) -> FieldProposal:
    return FieldProposal(
        found.data_type.name,
        source=column if column != name else "",
        nullable=survey.has_nulls and not found.data_type.is_vector,
        dim=found.dimension,
        element=found.element.name if found.data_type is DataType.ARRAY else "",
        element_nullable=found.data_type is DataType.ARRAY and survey.has_null_elements,
        undeclared=name == DYNAMIC_FIELD_NAME,
    )


def _kind(found: ColumnType, column: ColumnSurvey, has_later_types: bool) -> ColumnType:
    """Use TEXT for strings too long for VARCHAR or, without Milvus 3 types, JSON for arrays with nulls."""
    if has_later_types and found.data_type is DataType.VARCHAR and column.longest > TEXT_BYTES_MAX:
        return found._replace(data_type=DataType.TEXT)
    if not has_later_types and found.data_type is DataType.ARRAY and column.has_null_elements:
        return found._replace(data_type=DataType.JSON)
    return found


def _input_fields(
    choices: Sequence[str], purpose: str, names: Mapping[str, str], fields: Mapping[str, FieldProposal]
) -> tuple[str, tuple[str, ...]]:
    """Return the main and the extra input fields for these lists of columns. `names` has the field of each column."""
    *extra_columns, main_column = (column for choice in choices for column in split_columns(choice, {*names, *fields}))
    with_strings = [name for name, field in fields.items() if field.holds_strings]
    for column in extra_columns:
        if names.get(column, column) not in with_strings:
            raise ProposalError(
                f"there is no column {column} with text to {purpose}; such columns: {', '.join(with_strings) or 'none'}"
            )
    main = _text_field(main_column, purpose, names, fields)
    extras = (names.get(column, column) for column in extra_columns)
    return main, tuple(dict.fromkeys(name for name in extras if name != main))


def _list_searchable(proposal: Proposal, found: SurveyResult) -> list[str]:
    """Return the fields that have words or codes, and not just URLs, UUIDs or hashes."""
    surveys = find_surveys(proposal, found)
    fields = {name: proposal.fields[name] for name in surveys if proposal.fields[name].holds_strings}
    return [name for name, field in fields.items() if sample_searchable(field.data_type, surveys[name])]


def _text_field(column: str, purpose: str, names: Mapping[str, str], fields: Mapping[str, FieldProposal]) -> str:
    name = names.get(column, column)
    if name in fields:
        _require_field_name(name, "be searched")
    if name not in fields or not fields[name].data_type.is_string or fields[name].undeclared:
        texts = [one for one, field in fields.items() if field.data_type.is_string and not field.undeclared]
        message = f"there is no text column {column} to {purpose}; text columns: {', '.join(texts) or 'none'}"
        if texts and name in fields and fields[name].holds_strings:
            message += f". A list or JSON column can come before one of them, as in {name},{texts[0]}"
        raise ProposalError(message)
    return name


def _choose_text_field(texts: Mapping[str, ColumnSurvey]) -> str:
    """Return the one of these text fields that has the most to search for, or "" if none is long enough.

    A short column is chosen only if it has phrases, and the long ones have no words at all.
    """
    mean_bytes = {name: column.text_bytes / max(1, column.text_count) for name, column in texts.items()}
    wordiness = {name: measure_wordiness(column.sample) for name, column in texts.items()}
    candidates = [name for name in texts if mean_bytes[name] >= _WORDY_BYTES]
    if candidates and not any(wordiness[name].distinct_count for name in candidates):
        candidates += [name for name in texts if wordiness[name].has_phrases]
    return max(candidates, key=lambda name: (wordiness[name], mean_bytes[name]), default="")
