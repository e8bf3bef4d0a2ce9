"""Names the files that a task maps. On a bucket without a cache they are downloaded, so the task reserves them."""

from __future__ import annotations

from collections.abc import Sequence

from elanus.index.contract import ResolvedIndex
from elanus.index.inverted_index.text_builds import find_reusable_postings
from elanus.index.registry import is_readable, starts_from_base
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import FileRef, IndexFile, SegmentEntry
from elanus.model.types import DataType
from elanus.nodes.protocols.contracts import BuildTask
from elanus.rows.structs import counting_subfield


def find_base(task: BuildTask, field: FieldSchema, resolved: ResolvedIndex) -> tuple[SegmentEntry, IndexFile] | None:
    """Return the input with the most live rows among those whose index the build can start from, and that index."""
    if field.vector_type is DataType.BINARY_VECTOR:
        return None
    indexed = [
        (entry, index)
        for entry in task.inputs
        for index in entry.indexes
        if index.index_id == task.definition.index_id
        and index.resolved_type == resolved.index_type
        and is_readable(index)
    ]
    return max(indexed, key=lambda pair: pair[0].row_count - pair[0].deleted_total, default=None)


def list_base_files(task: BuildTask, field: FieldSchema, resolved: ResolvedIndex) -> list[FileRef]:
    """Return what a vector build maps beside its own vectors: those and the index of the input that it starts from."""
    base = find_base(task, field, resolved) if starts_from_base(resolved.index_type) else None
    return [] if base is None else [base[0].vectors[field.field_id], base[1].file]


def list_text_build_files(task: BuildTask, field: FieldSchema, match_index_id: int) -> list[FileRef]:
    """Return what a match index's build maps: its texts, and the postings and texts of the inputs that it reuses."""
    files = list_column_files(task.entry, task.schema, field)
    for entry, index in find_reusable_postings(task.entry, task.inputs, match_index_id):
        files += (index.file, *list_column_files(entry, task.schema, field))
    return files


def list_column_files(entry: SegmentEntry, schema: CollectionSchema, field: FieldSchema) -> list[FileRef]:
    """Return what `DataNode._open_column` maps."""
    if counting_subfield(schema, field) is not None:
        return list(entry.data_files)
    return [entry.scalars, *(one.file for one in entry.texts.get(field.field_id, ()))]


def list_merged_files(inputs: Sequence[SegmentEntry]) -> list[FileRef]:
    """Return what a merge may map."""
    staged = [one.file for entry in inputs for own in entry.staged.values() for one in own]
    return [*(file for entry in inputs for file in entry.data_files), *staged]
