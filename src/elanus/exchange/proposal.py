"""The proposed schema of an import: a short TOML document that users can review, edit and pass back.

It is inferred from the files. Every row is inspected before anything is written.
"""

from __future__ import annotations

import json
import os
import re
import tomllib
import unicodedata
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.errors import ElanusError
from elanus.base.limits import FIELD_COUNT_MAX, JSON_BYTES_MAX
from elanus.exchange.analyzer_choice import (
    ANALYZERS,
    STANDARD,
    are_hashes,
    choose_analyzer,
    describe_choice,
    has_words_or_codes,
    measure_wordiness,
    should_fold_accents,
)
from elanus.exchange.client import NO_EXTRA_INPUTS
from elanus.exchange.file_readers import TableSource
from elanus.exchange.json_tables import list_names
from elanus.exchange.model_choice import Model, parse_model, with_prompts_applied
from elanus.exchange.notes import Advice, Note, NoteKind, Option, as_note, warning
from elanus.exchange.table_detection import UNNAMED, RowFault
from elanus.exchange.type_inference import KEY_NAME, ColumnSurvey, ColumnType, choose_spelling
from elanus.exchange.value_parsing import DateOrder, ParseConventions
from elanus.functions.joined_text import holds_strings
from elanus.model.schema import DYNAMIC_FIELD_NAME, EXTRA_INPUTS, CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.rows.names import FIRST_CHARACTER, KEYWORDS, SYSTEM_FIELD_NAMES, name_fault

TEXT_BYTES_MAX: Final = 65_535
"""Size limit of a VARCHAR value."""
MODEL: Final = "all-MiniLM-L6-v2"
MODEL_DIMENSION: Final = 384
EMBEDDED: Final = "embedding"
WORDS: Final = "words"
_BARE: Final = re.compile(r"[\w-]+", re.ASCII)
"""A TOML key that needs no quotes."""
_JSON_STRING: Final = re.compile(r'"((?:[^"\\]|\\.)*+)"?(\s*:)?')
"""A string of a document that may be cut off, and the colon after a key."""
PLACEHOLDER: Final = "no_vector"
"""Name of the placeholder vector for a table without one. Milvus requires a vector field in every collection."""


class ProposalError(ElanusError):
    """The proposal is invalid. The message says why."""


class FieldProposal(
    msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, rename={"source": "from"}
):
    """A proposed field.

    `source` is its column, if the names differ. An `undeclared` one goes into the dynamic field. `metric` is that of
    a vector's index, if it is not the default.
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
    decimal: str = "."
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
        return _free(EMBEDDED, self.fields)

    @property
    def has_vectors(self) -> bool:
        """Whether there is a vector field besides those for full-text search. It may be the placeholder."""
        return bool(self.embed) or any(field.data_type.is_vector for field in self.fields.values())

    @property
    def has_placeholder(self) -> bool:
        """Whether it has the field `PLACEHOLDER`."""
        return any(field.dim and name.rstrip("_") == PLACEHOLDER for name, field in self.fields.items())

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
            outputs[name] = _free(f"{WORDS}_{name}" if outputs else WORDS, [*self.fields, *outputs.values()])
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
        """The conventions for parsing numbers and dates."""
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


def read_proposal(text: str) -> Proposal:
    """Parse and validate the TOML that `format_proposal` writes. Raises ProposalError."""
    try:
        return convert_proposal(tomllib.loads(text))
    except tomllib.TOMLDecodeError as error:
        raise ProposalError(f"invalid import schema: {error}") from None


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
    if missing or found.decimal not in (".", ","):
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


def format_proposal(proposal: Proposal, examples: Mapping[str, Sequence[str]], notes: Sequence[str] = ()) -> str:
    """Format the proposal as TOML, with example values of each field in comments."""
    lines = [f"# {_one_line(note)}" for note in notes]
    plain = {"collection": proposal.collection, "decimal": proposal.decimal, "dates": str(proposal.dates)}
    roles: dict[str, Any] = {"words": proposal.words, "analyzer": proposal.words and proposal.analyzer}
    roles |= {"fold_accents": proposal.analyzers and proposal.fold_accents, "embed": proposal.embed}
    optional = ("extra_embed", "extra_words", "more_words", "model", "ingestion_prompt", "search_prompt", "dynamic")
    roles |= {name: getattr(proposal, name) for name in optional}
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


def _one_line(value: str) -> str:
    return " ".join("".join(one if one.isprintable() else " " for one in value).split())


def _example(value: str) -> str:
    text = _one_line(value)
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


FAULTS_SHOWN: Final = 10
KEY_BYTES_MAX: Final = 512
_DYNAMIC_VALUE_BYTES: Final = 1024
"""A column with a longer value keeps its own field if it can, since the dynamic field's columns share one limit."""
_WORDY_BYTES: Final = 12
"""Columns with a shorter mean length are labels, which are not worth a full-text index."""


class SurveyResult(NamedTuple):
    """The column statistics, row count and invalid rows of all files."""

    columns: Mapping[str, ColumnSurvey]
    row_count: int
    faults: tuple[RowFault, ...]
    fault_count: int
    unsupported: Mapping[str, str] = {}
    """The columns that are left out, because no field type holds some of their values, each with the reason."""


def survey(sources: Sequence[TableSource], progress: Callable[[int], None]) -> SurveyResult:
    """Read every row once and collect statistics. `progress` receives the number of rows read so far."""
    columns: dict[str, ColumnSurvey] = {}
    faults: list[RowFault] = []
    unsupported: dict[str, str] = {}
    row_count = fault_count = 0
    for source in sources:
        for chunk in source.read():
            for name, array in chunk.columns.items():
                column = columns.setdefault(name, ColumnSurvey(name))
                column.has_nulls |= column.count == 0 and row_count > 0
                column.is_verbatim |= chunk.is_verbatim
                column.see(array, chunk.lines, is_text=source.is_text, is_json=source.is_json)
                if KEY_NAME.fullmatch(name) and not column.has_nulls:
                    column.retained.append(array)
            for name in columns.keys() - chunk.columns.keys():
                columns[name].has_nulls = True
            unsupported |= chunk.unsupported
            fault_count += len(chunk.faults)
            faults += chunk.faults[: FAULTS_SHOWN - len(faults)]
            row_count += len(chunk.lines)
            progress(row_count)
    columns = {name: column for name, column in columns.items() if name not in unsupported}
    if unsupported and not columns:
        raise ProposalError(f"no column can be imported: {'; '.join(_describe_unsupported(unsupported))}")
    return SurveyResult(columns, row_count, tuple(faults), fault_count, unsupported)


def _describe_unsupported(reasons: Mapping[str, str]) -> list[str]:
    return [warning(f"{name} is left out, because {reason}") for name, reason in reasons.items()]


def collection_name(paths: Sequence[str]) -> str:
    """Derive a collection name from the first file's name."""
    name = os.path.basename(os.path.normpath(paths[0]))
    stem = name.removesuffix(".gz").rpartition(".")[0] or name
    return field_names([stem])[stem]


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
) -> Proposal:
    """Propose a collection for these rows. Without `has_later_types`, it uses no type that needs Milvus 3.

    `metric` is for the dense vectors, and defaults to the one that the files name.

    Raises UnreadableError if a number or date is ambiguous, and ProposalError if one of `texts` is not a text
    column.
    """
    is_literal = all(source.is_literal for source in sources)
    # A column with neither name nor values is blank space next to the table.
    columns = {name: one for name, one in found.columns.items() if one.count or not name.startswith(UNNAMED)}
    has_commas = all(source.has_commas for source in sources if source.is_text)
    spelling = choose_spelling(columns.values(), requested, has_commas=has_commas)
    kinds = {name: _kind(column.found(spelling), column, has_later_types) for name, column in columns.items()}
    names = {name: name for name in kinds} if is_literal else field_names(list(kinds))
    if DYNAMIC_FIELD_NAME in kinds and kinds[DYNAMIC_FIELD_NAME].data_type is DataType.JSON:
        names[DYNAMIC_FIELD_NAME] = DYNAMIC_FIELD_NAME
    for column in (_find_column(choice, "be a vector", names) for choice in layout.vectors):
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
        key = next((name for name in _key_order(kinds) if _is_key(kinds[name], columns[name])), "")
    else:
        key = layout.key and _find_column(layout.key, "be the key", names)
    if key:
        key_field = _key_field(names[key], fields.pop(names[key]), columns[key])
        fields = {names[key]: key_field, **fields}
    else:
        fields = {_free("id", fields): FieldProposal("INT64", key=True, auto=True), **fields}
    proposal = Proposal(collection, fields, spelling.decimal, spelling.dates, dynamic=layout.is_open)
    proposal = _add_named_texts(proposal, texts, names)
    vectors = {name.rstrip("_") for name, field in fields.items() if field.data_type.is_vector}
    wants_words = layout.is_open or not (proposal.embed or vectors - {PLACEHOLDER})  # An export has the placeholder.
    is_default = not proposal.words and layout.has_default_words and wants_words
    if is_default:
        proposal = _add_default_words(proposal, found, is_literal=is_literal, must_have=bool(texts.analyzer))
    elif not (proposal.words or proposal.has_vectors):
        proposal = _add_placeholder(proposal)
    proposal = _add_analyzers(proposal, found, texts.analyzer)
    proposal = _limit_fields(proposal, found, keeps_names=not any(source.is_text for source in sources))
    if is_default and proposal.words:
        extras = tuple(name for name in _list_searchable(proposal, found) if name != proposal.words)
        proposal = msgspec.structs.replace(proposal, extra_words={proposal.words: extras} if extras else {})
    return convert_proposal(msgspec.to_builtins(proposal))


def _find_column(choice: str, purpose: str, names: Mapping[str, str]) -> str:
    """Return the column that the user means by its own name or by its field's. `names` has each column's field."""
    column = choice if choice in names else next((column for column, name in names.items() if name == choice), None)
    if column is None:
        raise ProposalError(f"there is no column {choice} to {purpose}; the columns are {list_names(list(names))}")
    return column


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


def _add_placeholder(proposal: Proposal) -> Proposal:
    placeholder = {_free(PLACEHOLDER, proposal.fields): FieldProposal("FLOAT_VECTOR", dim=2)}
    return msgspec.structs.replace(proposal, fields=proposal.fields | placeholder)


def _add_default_words(proposal: Proposal, found: SurveyResult, *, is_literal: bool, must_have: bool) -> Proposal:
    """Choose the main text field, if there is one.

    A column of hashes is the last resort of a table that `must_have` one, or has nothing else to search.
    A table of short values is a table first: it keeps its nulls, and has a vector field without its full-text search.
    """
    surveys = _surveys(proposal, found)
    declared = {name: surveys[name] for name, field in proposal.fields.items() if field.holds_strings}
    strings = {name: column for name, column in declared.items() if proposal.fields[name].data_type.is_string}
    others = {name: column for name, column in strings.items() if not proposal.fields[name].key}
    typed = {name: column for name, column in others.items() if not are_hashes(column.sample)}
    if main := proposal.embed or _choose_text_field(typed):
        # Missing values of a file become empty strings. Those in memory are never changed.
        is_required = not (is_literal and strings[main].has_nulls) and not proposal.has_placeholder
        return msgspec.structs.replace(_require_values(proposal, [main] * is_required), words=main)
    searchable = _list_searchable(proposal, found)
    short = [
        name
        for name in (strings if proposal.has_placeholder or not proposal.has_vectors else others)
        if name in searchable
    ]
    main = max(short, key=lambda name: (name in others, measure_wordiness(strings[name].sample)), default="")
    if not main and (must_have or not proposal.has_vectors):
        main = _choose_text_field(others)
    return msgspec.structs.replace(proposal if proposal.has_vectors else _add_placeholder(proposal), words=main)


def _add_analyzers(proposal: Proposal, found: SurveyResult, named: str) -> Proposal:
    """Give each indexed field the `named` analyzer, or else one that suits its texts."""
    if named and not proposal.words:
        raise ProposalError(
            Note(Option("analyzer"), " is for full-text search: name its column with ", Option("words"))
        )
    surveys = _surveys(proposal, found)
    analyzers = {name: named or choose_analyzer(surveys[name].sample) for name in proposal.analyzers}
    folds_accents = (
        bool(analyzers) and not named and all(should_fold_accents(surveys[name].sample) for name in analyzers)
    )
    analyzer = analyzers.pop(proposal.words, STANDARD)
    return msgspec.structs.replace(proposal, analyzer=analyzer, more_words=analyzers, fold_accents=folds_accents)


def sample_embedded(proposal: Proposal, found: SurveyResult) -> list[str]:
    """Return some of the strings that are embedded."""
    surveys = _surveys(proposal, found)
    names = (*proposal.extra_embed, proposal.embed)
    return [text for name in names for text in _sample_strings(proposal.fields[name], surveys[name])]


def _field_count(proposal: Proposal) -> int:
    """Return the number of fields that the columns and the functions' outputs would take, each in its own."""
    return len(proposal.fields.keys() - {DYNAMIC_FIELD_NAME}) + len(proposal.analyzers) + bool(proposal.embed)


def _limit_fields(proposal: Proposal, found: SurveyResult, *, keeps_names: bool) -> Proposal:
    """Move the last columns to the dynamic field while there are too many fields. Those with long values go last.

    `keeps_names` is that of `adapt_proposal`, so that a later import uses the same keys.
    """
    surveys = _surveys(proposal, found)
    inputs = {*proposal.analyzers, proposal.embed, *proposal.extra_embed}.union(*proposal.extra_words.values())
    movable = [
        name
        for name, field in reversed(proposal.fields.items())
        if not (field.key or field.undeclared or field.data_type.is_vector or name in inputs)
    ]
    movable.sort(key=lambda name: surveys[name].needs_field or surveys[name].longest > _DYNAMIC_VALUE_BYTES)
    moved = movable[: max(0, _field_count(proposal) - len(_dynamic_columns(proposal)) - FIELD_COUNT_MAX)]
    fields = {}
    for name, field in proposal.fields.items():
        if name in moved:
            field = msgspec.structs.replace(field, nullable=True, undeclared=True)
            if keeps_names and field.source and field.source not in proposal.fields:
                name, field = field.source, msgspec.structs.replace(field, source="")
        fields[name] = field
    return msgspec.structs.replace(proposal, fields=fields)


def _dynamic_columns(proposal: Proposal) -> list[str]:
    return [name for name, field in proposal.fields.items() if field.undeclared and name != DYNAMIC_FIELD_NAME]


def is_exported(sources: Sequence[TableSource], column: ColumnSurvey) -> bool:
    """Return whether `elanus export` is known to have written a column, as Parquet or CSV."""
    return column.is_verbatim or all(source.origin is not None for source in sources)


def _surveys(proposal: Proposal, found: SurveyResult) -> dict[str, ColumnSurvey]:
    """Return the column of each field that is read from the files."""
    sources = {name: field.source or name for name, field in proposal.fields.items() if not field.auto}
    return {name: found.columns[source] for name, source in sources.items() if source in found.columns}


def suggest_analyzers(proposal: Proposal, found: SurveyResult) -> dict[str, str]:
    """Return the analyzer that suits each text field."""
    surveys = _surveys(proposal, found).items()
    return {
        name: choose_analyzer(column.sample) for name, column in surveys if proposal.fields[name].data_type.is_string
    }


def has_proved(found: SurveyResult, proposal: Proposal, sources: Sequence[TableSource]) -> bool:
    """Return whether the survey behind this proposal has shown that every row can be imported."""
    surveys = _surveys(proposal, found).items()
    vectors = [column for name, column in surveys if proposal.fields[name].data_type.is_vector]
    if any(column.has_nulls or not column.vectors.is_regular for column in vectors):
        return False
    documents = [column for name, column in surveys if proposal.fields[name].data_type is DataType.JSON]
    if _dynamic_columns(proposal) or any(pa.types.is_nested(kind) for column in documents for kind in column.types):
        return False  # Their size as JSON is not known yet.
    longest = max((column.longest for column in found.columns.values()), default=0)
    are_alike = len({source.is_text for source in sources}) == 1
    return are_alike and not found.fault_count and not proposal.embed and longest <= min(TEXT_BYTES_MAX, JSON_BYTES_MAX)


def require_columns(proposal: Proposal, found: SurveyResult, schema: CollectionSchema | None = None) -> None:
    """Raise ProposalError if the files lack a field that the proposal, or the existing collection, requires.

    Raises WrittenValueError if the integers for a time are not microseconds.
    """
    for name, column in _surveys(proposal, found).items():
        if proposal.fields[name].data_type is DataType.TIMESTAMPTZ:
            column.integer_times.check()
    for name, field in proposal.fields.items():
        if not field.auto and (reason := found.unsupported.get(field.source or name)):
            raise ProposalError(
                Note(f"{name} cannot be imported, because {reason}", Advice("; remove it from ", Option("schema")))
            )
    filled = {*_surveys(proposal, found), *(name for name in proposal.fields if name.rstrip("_") == PLACEHOLDER)}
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


def notes_on(
    proposal: Proposal,
    found: SurveyResult,
    sources: Sequence[TableSource],
    *,
    is_there: bool = False,
    schema: CollectionSchema | None = None,
    can_replace: bool = True,
) -> list[str]:
    """Return what the user should know before importing. `is_there` means that the collection exists, with `schema`."""
    surveys = _surveys(proposal, found)
    left_out = [name for name, column in found.columns.items() if column not in surveys.values()]
    paths: dict[str, list[str]] = {}
    for source in sources:
        for note in source.notes:
            paths.setdefault(note, []).append(source.path)
    notes: list[str] = [Note(f"{list_names(files)}: ", note, kind=as_note(note).kind) for note, files in paths.items()]
    if is_there:
        has_keys = any(field.key for field in proposal.fields.values())
        outcome = "the rows are added, with new keys"
        if has_keys:
            outcome = "rows with the same keys are replaced" if can_replace else "the rows are added, with their keys"
        notes.append(f"{proposal.collection} exists already; {outcome}")
    stored_fields = schema.fields if schema is not None else ()
    generated = {stored.name.lower(): stored for stored in stored_fields if stored.auto_id or stored.is_function_output}
    notes += [describe_generated(generated[name.lower()]) for name in left_out if name.lower() in generated]
    left_out = [name for name in left_out if name.lower() not in generated]
    notes += _describe_unsupported(found.unsupported)
    if not is_there and _field_count(proposal) > FIELD_COUNT_MAX and (dynamic_columns := _dynamic_columns(proposal)):
        notes.append(
            f"a collection has at most {FIELD_COUNT_MAX} fields by default, so these columns go into the dynamic "
            f"field: {list_names(dynamic_columns)}"
        )
    notes += [warning(f"it has no field for {', '.join(left_out)}")] if left_out else []
    for name, field in proposal.fields.items():
        column = surveys.get(name)
        if column is None:
            if name.rstrip("_") == PLACEHOLDER:
                note = f"{name} is a placeholder of zeros, because a collection must have a vector field"
                if not proposal.words and any(other.data_type.is_string for other in proposal.fields.values()):
                    note = Note(
                        note,
                        Advice("; ", Option("words"), " or ", Option("embed"), " makes a new collection searchable"),
                    )
                notes.append(note)
            elif not field.auto:
                notes.append(warning(f"there is no column {field.source or name}, so {name} is null"))
            continue
        inferred = column.found(proposal.spelling)
        is_overruled = inferred.data_type is DataType.VARCHAR and not field.data_type.is_string
        notes += [inferred.note] if inferred.note and not is_overruled else []
        needs_text = name == proposal.embed and not proposal.extra_embed
        is_filled = field.data_type.is_string and not (field.nullable or field.key or needs_text)
        if is_filled and column.has_nulls:
            notes.append(f"{name} is not nullable, so its missing values become empty strings")
        if analyzer := proposal.analyzers.get(name):
            advice = Advice("; ", Option("words"), " chooses the columns")
            notes.append(Note(describe_choice(name, analyzer, column.sample), advice, kind=NoteKind.ANALYZER))
    for main, extras in proposal.extra_words.items():
        advice = Advice("; ", Option("words", main), " leaves those out")
        notes.append(Note(f"a search of {main} also reads {list_names(list(extras))}", advice))
    if proposal.more_words:
        joined = ",".join(reversed(proposal.analyzers))
        advice = Advice("; for one ranking over all, pass ", Option("words", joined))
        notes.append(Note("each of these columns is ranked by itself", advice))
    return notes


def describe_generated(field: FieldSchema) -> str:
    """Return the note on a column whose field the collection fills itself."""
    if field.auto_id:
        advice = Advice("; ", Option("keep_keys"), " keeps them, and replaces the rows that have them")
        return warning(f"the keys in {field.name} are not kept", advice)
    return f"{field.name} is computed again by the collection's function"


def examples_of(proposal: Proposal, found: SurveyResult) -> dict[str, Sequence[str]]:
    """Return a few of each field's values, as they stand in the files."""
    return {name: column.examples for name, column in _surveys(proposal, found).items()}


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


def _key_order(kinds: Mapping[str, ColumnType]) -> list[str]:
    """Return the columns whose names suggest a primary key, most likely first."""
    return sorted(filter(KEY_NAME.fullmatch, kinds), key=lambda name: (name.lower() not in ("id", "_id"), len(name)))


def _is_key(found: ColumnType, column: ColumnSurvey) -> bool:
    if column.has_nulls or found.data_type not in (DataType.INT64, DataType.VARCHAR) or column.longest > KEY_BYTES_MAX:
        return False
    retained = [one.cast(pa.int64()) if pa.types.is_floating(one.type) else one for one in column.retained]
    are_texts = found.data_type is DataType.VARCHAR or any(pa.types.is_large_string(one.type) for one in retained)
    kind = pa.large_string() if are_texts else pa.int64()
    values = pa.chunked_array([one.cast(kind) for one in retained], kind)
    return len(values) == column.count > 0 and pc.count_distinct(values).as_py() == len(values)


def _free(name: str, fields: Collection[str]) -> str:
    while name in fields:
        name = f"{name}_"
    return name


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


def _list_searchable(proposal: Proposal, found: SurveyResult) -> list[str]:
    """Return the fields that have words or codes, and not just URLs, UUIDs or hashes."""
    chosen = []
    for name, column in _surveys(proposal, found).items():
        field = proposal.fields[name]
        strings = _sample_strings(field, column) if field.holds_strings else []
        is_mixed = field.data_type is DataType.JSON
        if has_words_or_codes(strings) and (is_mixed or not are_hashes(strings)):
            chosen.append(name)
    return chosen


def _sample_strings(field: FieldProposal, column: ColumnSurvey) -> list[str]:
    if field.data_type.is_string:
        return column.sample
    return [string for text in column.sample for string, colon in _JSON_STRING.findall(text) if not colon]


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
