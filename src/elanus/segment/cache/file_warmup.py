"""Applies the warmup policies of fields and indexes to a segment's files."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from elanus.index.registry import INDEX_ROWS_MIN
from elanus.index.scalars.default_indexes import is_default_index
from elanus.model.index import Warmup
from elanus.model.schema import CollectionSchema
from elanus.model.segment import FileRef, SegmentEntry


def file_warmups(
    entry: SegmentEntry,
    schema: CollectionSchema,
    by_field: Mapping[int, Warmup],
    by_index: Mapping[int, Warmup],
    warm_index_fields: Collection[int],
    *,
    is_move: bool = False,
) -> dict[FileRef, Warmup]:
    """Return the warmup policy of each of the segment's files. Scalar fields, except texts, share one file.

    `warm_index_fields` are the vector fields whose index has warmup. In a segment that is too small to get that index,
    every search scans their vectors, so those are warmed in its place. A planned move (`is_move`) does so for a segment
    of any size that lacks the index, because the node that it leaves has those vectors.
    """
    sharing = (field for field in schema.fields if not field.data_type.is_vector)
    scalars = [field.field_id for field in sharing if field.field_id not in entry.texts]
    soonest = min((by_field.get(one, Warmup.SYNC) for one in scalars), key=list(Warmup).index)
    warmups: dict[FileRef, Warmup] = {entry.scalars: soonest}
    warmups |= {file: by_field.get(field_id, Warmup.DISABLE) for field_id, file in entry.vectors.items()}
    for field_id, texts in entry.texts.items():
        warmups |= {one.file: by_field.get(field_id, Warmup.DISABLE) for one in texts}
    warmups |= {one.file: by_index.get(one.index_id, Warmup.SYNC) for one in entry.indexes}
    for index in entry.indexes:
        if (vectors := entry.rescoring_file(index)) is not None:
            warmups[vectors] = min(warmups[vectors], warmups[index.file], key=list(Warmup).index)
    if is_move or entry.row_count < INDEX_ROWS_MIN:
        scanned_ids = set(warm_index_fields) - {index.field_id for index in entry.indexes}
        warmups |= {file: Warmup.SYNC for field_id, file in entry.vectors.items() if field_id in scanned_ids}
    return warmups | dict.fromkeys(default_index_files(entry), Warmup.DISABLE)


def default_index_files(entry: SegmentEntry) -> list[FileRef]:
    """Return the files that only a filter on their field opens, so that they delay no load."""
    return [index.file for index in entry.indexes if is_default_index(index.index_id)]
