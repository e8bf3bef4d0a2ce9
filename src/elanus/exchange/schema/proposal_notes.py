"""What a user should know about a proposal before the import."""

from __future__ import annotations

from collections.abc import Sequence

from elanus.base.limits import FIELD_COUNT_MAX
from elanus.exchange.notes import Advice, Note, NoteKind, Option, as_note, warning
from elanus.exchange.readers.file_readers import TableSource
from elanus.exchange.readers.json_tables import list_names
from elanus.exchange.schema.analyzer_choice import (
    describe_choice,
)
from elanus.exchange.schema.key_choice import describe_generated_keys
from elanus.exchange.schema.proposal import PLACEHOLDER, Proposal, count_fields, list_dynamic_columns
from elanus.exchange.schema.survey import SurveyResult, describe_unsupported, find_surveys
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema, FieldSchema
from elanus.model.types import DataType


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
    surveys = find_surveys(proposal, found)
    left_out = [name for name in found.table_columns if found.columns[name] not in surveys.values()]
    paths: dict[str, list[str]] = {}
    for source in sources:
        for note in source.notes:
            paths.setdefault(note, []).append(source.path)
    notes: list[str] = [
        Note(f"{list_names(files)}: ", note, kind=as_note(note).kind) if any(files) else note
        for note, files in paths.items()
    ]
    if is_there:
        has_keys = any(field.key for field in proposal.fields.values())
        outcome = "the rows are added, with new keys"
        if has_keys:
            outcome = "rows with the same keys are replaced" if can_replace else "the rows are added, with their keys"
        notes.append(f"{proposal.collection} exists already; {outcome}")
    elif not proposal.key_name:
        notes.append(describe_generated_keys(found, proposal.spelling))
    stored_fields = schema.fields if schema is not None else ()
    generated = {stored.name.lower(): stored for stored in stored_fields if stored.auto_id or stored.is_function_output}
    notes += [describe_generated(generated[name.lower()]) for name in left_out if name.lower() in generated]
    left_out = [name for name in left_out if name.lower() not in generated]
    notes += describe_unsupported(found.unsupported)
    if (
        not is_there
        and count_fields(proposal) > FIELD_COUNT_MAX
        and (dynamic_columns := list_dynamic_columns(proposal))
    ):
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
        inputs = [list_names([name for name in extras if name != DYNAMIC_FIELD_NAME])]
        if DYNAMIC_FIELD_NAME in extras:
            inputs.append("the dynamic field")
        notes.append(Note(f"a search of {main} also reads {' and '.join(filter(None, inputs))}", advice))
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
