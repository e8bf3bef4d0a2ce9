"""Finds the field of each column in an existing collection.

A derived name such as `field_2` depends on the other columns and on their order. So a field whose name an import has
changed records its column in its description, which every Milvus stores, and is matched by that first.
"""

from __future__ import annotations

import unicodedata
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

import msgspec

from elanus.exchange.notes import Advice, Note, Option, warning
from elanus.exchange.readers.json_tables import list_names
from elanus.exchange.readers.table_detection import is_unnamed
from elanus.exchange.schema.column_names import field_names, find_ambiguous
from elanus.exchange.schema.proposal import ProposalError
from elanus.model.schema import CollectionSchema, FieldSchema

_RECORD: Final = "Imported from the column "
"""Begins the description of a field that records its column, so it must never change."""
KEY_DESCRIPTION: Final = "The key of an imported row"
"""Marks a collection that would record its columns, although none has needed it. It must never change."""
RECORDED_CHARACTERS_MAX: Final = 500
"""A longer name is recorded by its beginning and a checksum."""
_FROM_ADVICE: Final = Advice("; `from` in ", Option("schema"), " names each field's column")


def record_column(column: str) -> str:
    """Return the description of a field that is filled from this column."""
    if len(column) <= RECORDED_CHARACTERS_MAX:
        return _RECORD + column
    return f"{_RECORD}{column[:RECORDED_CHARACTERS_MAX]}… {zlib.crc32(column.encode()):08x}"


def has_records(schema: CollectionSchema) -> bool:
    """Return whether the collection's fields record their columns, where their names differ."""
    return any(field.description.startswith((_RECORD, KEY_DESCRIPTION)) for field in schema.fields)


def has_record(field: FieldSchema | None) -> bool:
    """Return whether a field records its column."""
    return field is not None and field.description.startswith(_RECORD)


def _read_record(field: FieldSchema) -> str:
    return field.description.removeprefix(_RECORD)


def _takes_ambiguous_name(field: FieldSchema) -> bool:
    """Return whether the field may have been made for a column with an ambiguous name, as those of an export are.

    A wrong key would replace rows, so an imported key does only if its name is that of a column without ASCII letters.
    """
    if field.description == KEY_DESCRIPTION and not field.name.startswith("field"):
        return False
    return not has_record(field) and not field.auto_id


def find_key_candidate(schema: CollectionSchema, columns: Sequence[str]) -> str | None:
    """Return the column whose ambiguous name is that of an imported key, which it fills only if the user says so."""
    if schema.primary.auto_id:
        return None
    return _find_withheld(schema, columns, match_columns(schema, columns)).get(schema.primary.name)


def _find_withheld(
    schema: CollectionSchema, columns: Sequence[str], matches: Mapping[str, FieldSchema]
) -> dict[str, str]:
    """Return, for each field that no column fills, the column without a field whose derived name it has."""
    unmatched = {name.lower(): column for column, name in field_names(columns).items() if column not in matches}
    unfilled = [field.name for field in schema.fields if field not in matches.values()]
    return {name: unmatched[name.lower()] for name in unfilled if name.lower() in unmatched}


def record_chosen_key(schema: CollectionSchema, columns: Sequence[str], choice: str) -> CollectionSchema:
    """Return the schema as if its key recorded the candidate column, if the user has chosen that as the key.

    The name of a key that records a column stands for that column, so it chooses no other.
    """
    key, candidate = schema.primary, find_key_candidate(schema, columns)
    spellings = (candidate,) if has_record(key) else (candidate, key.name)
    if candidate is None or choice not in spellings:
        return schema
    recorded = msgspec.structs.replace(key, description=record_column(candidate))
    return msgspec.structs.replace(schema, fields=tuple(recorded if one == key else one for one in schema.fields))


def match_columns(
    schema: CollectionSchema, columns: Sequence[str], *, by_record: bool = True, by_derived_name: bool = True
) -> dict[str, FieldSchema]:
    """Return the field of each column that has one. No two get the same.

    A field with a record takes only that column, in any letter case and Unicode form, or the one of its own name.
    Without `by_record`, the names are those that the user has given to fields.
    """
    free = {field.name: field for field in schema.fields if not (field.is_dynamic or field.struct_name)}
    matches: dict[str, FieldSchema] = {}

    def match(spell_column: Callable[[str], str | None], spell_field: Callable[[FieldSchema], str]) -> None:
        by_spelling: dict[str | None, FieldSchema] = {spell_field(field): field for field in free.values()}
        for column in columns:
            if column not in matches and (field := by_spelling.pop(spell_column(column), None)):
                matches[column] = free.pop(field.name)

    derived = field_names(columns)
    takers = {field.name.lower() for field in schema.fields if _takes_ambiguous_name(field)}
    for column in find_ambiguous(columns):
        if derived[column].lower() not in takers:
            del derived[column]
    if by_record and not _are_own_names(schema, columns):
        match(record_column, lambda field: field.description)
    match(lambda column: column, lambda field: field.name)
    match(lambda column: _fold(record_column(column)), lambda field: _fold(field.description))
    free = {name: field for name, field in free.items() if not (by_record and has_record(field))}
    match(lambda column: column.strip().lower(), lambda field: field.name.lower())
    if by_derived_name:
        match(lambda column: derived.get(column, "").lower(), lambda field: field.name.lower())
    return matches


def _are_own_names(schema: CollectionSchema, columns: Collection[str]) -> bool:
    """Return whether the columns are named after the fields, as in an export, and not as in the first table."""
    recorded = [field for field in schema.fields if has_record(field)]
    foreign = {record_column(column) for column in columns if schema.field(column) is None}
    return all(field.name in columns and field.description not in foreign for field in recorded)


def _fold(text: str) -> str:
    return " ".join(unicodedata.normalize("NFKC", text).casefold().split())


def describe_matches(
    schema: CollectionSchema, names: Mapping[str, str], columns: Sequence[str], *, is_declared: bool
) -> list[str]:
    """Return notes on the columns that may not be those of their fields. `names` has each one's field or key.

    Raises ProposalError if a column would be left out, although it may be another spelling of a field's.
    """
    matches = {column: field for column, name in names.items() if (field := schema.field(name))}
    notes: list[str] = []
    renamed = []
    for column, field in matches.items():
        if not has_record(field):
            if _fold(column) != _fold(field.name):
                renamed.append(column)
        elif _fold(field.description) != _fold(record_column(column)):
            notes.append(f"the column {column} fills {field.name}, which was made for {_read_record(field)}")
    if is_declared:
        return notes
    for name, column in _find_withheld(schema, columns, matches).items():
        if (unfilled := schema.field(name)) and has_record(unfilled):
            note = f"the column {column} does not fill {name}, which was made for {_read_record(unfilled)}"
            if column not in names and (unfilled.nullable or unfilled.default is not None):  # Else it is required.
                advice = "rename it if it is that column, and else remove it"
                raise ProposalError(Note(f"{note}, and no other field takes it: {advice}", _FROM_ADVICE))
            notes.append(warning(note, _FROM_ADVICE))

    def list_pairs(chosen: Collection[str]) -> str:
        return ", ".join(f"{column} → {name}" for column, name in names.items() if column in chosen)

    unrecorded = {column for column in find_ambiguous(columns) & names.keys() if not has_record(matches.get(column))}
    if any(_fold(names[column]) != _fold(column) for column in unrecorded):
        doubt = f"{schema.name} does not record these columns, so check the pairs, which depend on their order"
        notes.append(warning(f"{doubt}: {list_pairs(unrecorded)}", _FROM_ADVICE))
    elif renamed:
        notes.append(f"these columns fill fields of other names: {list_pairs(renamed)}")
    if unnamed := list(filter(is_unnamed, names)):
        notes.append(f"these columns have no name, so their positions decide their fields: {list_names(unnamed)}")
    return notes
