"""Decides how large a segment the data nodes can merge and index.

The estimates (`nodes/task_cost.py`) size a merge before it starts. If a node refuses a build all the same, the segment
is divided, and its parts record the refusal. That record limits the merges of their shard in proportion to the nodes'
room, so the parts merge again once there is room for it, and not before.

No merge is repeated in a loop: each further refusal of the same rows raises the record by at least `REFUSAL_GROWTH`.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from elanus.index.autoindex import prefer_sign_codes
from elanus.index.contract import ResolvedIndex
from elanus.index.registry import plugin_fault, resolve
from elanus.index.scalars.default_indexes import is_default_index
from elanus.meta.records import Collection
from elanus.model.channel import ORIGIN
from elanus.model.index import IndexDefinition
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import ROW_ADDRESSED_FORMAT, FileRef, RefusedBuild, SegmentEntry, TextFile
from elanus.nodes.protocols.contracts import TaskRoom
from elanus.nodes.shortage import Shortage
from elanus.nodes.task_cost import (
    copied_merge_bytes,
    index_build_bytes,
    merge_bytes,
    two_pass_build_bytes,
)

FITTING_SHARE: Final = 0.9
"""The share of the room that a task is sized to. The room varies, and not all of a task's memory follows its size."""
REFUSAL_GROWTH: Final = 1.25
SIZE_STEPS: Final = 1024
"""A fitting size is a multiple of this fraction of the largest."""

type _Index = tuple[FieldSchema, ResolvedIndex]


def peak_task_bytes(collection: Collection, entries: Sequence[SegmentEntry], room: TaskRoom | None) -> int:
    """Return the memory of the largest task that merges these segments into one, or indexes that.

    Without a `room`, a data node may be of 0.9.0, which copies the vectors that it merges or indexes.
    """
    whole, indexes = _extrapolate(entries, 1.0), list(_resolve_indexes(collection.schema, collection.built_indexes))
    if room is None:
        return max([copied_merge_bytes(entries), *(_copying_build_bytes(whole, *index) for index in indexes)])
    return _peak_bytes(collection.schema, indexes, entries, whole, room)


def estimate_fitting_bytes(
    collection: Collection, entries: Sequence[SegmentEntry], room: TaskRoom | None, bytes_max: int
) -> int:
    """Return the size, up to `bytes_max`, of the largest segment of such rows whose merge and builds fit the room."""
    total_bytes = sum(entry.size_bytes for entry in entries)
    if room is None or not total_bytes:
        return bytes_max
    # A default index is not worth smaller segments.
    requested = (one for one in collection.built_indexes if not is_default_index(one.index_id))
    indexes = list(_resolve_indexes(collection.schema, requested))

    def estimate(step: int) -> int:
        factor = bytes_max * step / SIZE_STEPS / total_bytes
        half = _extrapolate(entries, factor / 2)
        return _peak_bytes(collection.schema, indexes, (half, half), _extrapolate(entries, factor), room)

    usable_bytes = FITTING_SHARE * room.size_bytes
    if estimate(SIZE_STEPS) <= usable_bytes:
        return bytes_max
    step = bisect_right(range(1, SIZE_STEPS), usable_bytes, key=estimate)
    return max(1, bytes_max * max(1, step) // SIZE_STEPS)


def limit_by_refusals(
    collection: Collection, entries: Sequence[SegmentEntry], room: TaskRoom | None, bytes_max: int
) -> int:
    """Return the size, up to `bytes_max`, that these segments' refused builds allow. Dropped indexes allow any."""
    index_ids = {definition.index_id for definition in collection.built_indexes}
    for refused in (entry.refused_build for entry in entries):
        if refused is not None and refused.index_id in index_ids:
            shortage = None if room is None else Shortage(refused.needed_bytes, room.size_bytes)
            bytes_max = min(bytes_max, scale_to_room(refused.segment_bytes, shortage))
    return bytes_max


def scale_to_room(size_bytes: int, shortage: Shortage | None) -> int:
    """Return the segment size that fits, given the shortage at `size_bytes`. If that is unknown, it is half."""
    share = 0.5 if shortage is None else FITTING_SHARE * shortage.room_bytes / shortage.needed_bytes
    return int(share * size_bytes) + 1


def record_refusal(index_id: int, size_bytes: int, needed_bytes: int, earlier: RefusedBuild | None) -> RefusedBuild:
    """Return the record for the parts of a segment whose build was refused, and which may have an `earlier` record."""
    if earlier is not None and earlier.index_id == index_id:
        needed_bytes = max(needed_bytes, int(REFUSAL_GROWTH * earlier.memory_ratio * size_bytes))
    return RefusedBuild(index_id, size_bytes, needed_bytes)


def inherit_refusal(inputs: Iterable[SegmentEntry]) -> RefusedBuild | None:
    """Return the record that a merge's outputs keep: that of the newest index, with the most memory for its size."""
    records = filter(None, (entry.refused_build for entry in inputs))
    return max(records, key=lambda refused: (refused.index_id, refused.memory_ratio), default=None)


def _peak_bytes(
    schema: CollectionSchema,
    indexes: Sequence[_Index],
    inputs: Sequence[SegmentEntry],
    whole: SegmentEntry,
    room: TaskRoom,
) -> int:
    """Implement `peak_task_bytes` for the merge of `inputs` into `whole`."""
    whole_ids = {entry.segment_id for entry in inputs if not entry.deleted_total}
    peak_bytes = merge_bytes(inputs, 1, schema, whole_ids, room.upload_bytes_max)
    if room.downloads_files:
        peak_bytes += sum(file.size_bytes for entry in inputs for file in entry.data_files)
    for field, resolved in indexes:
        needed_bytes = two_pass_build_bytes(whole, field, resolved, room.threads)
        needed_bytes = needed_bytes or _copying_build_bytes(whole, field, resolved)
        if room.downloads_files:
            needed_bytes += whole.vectors.get(field.field_id, whole.scalars).size_bytes
        peak_bytes = max(peak_bytes, needed_bytes)
    return peak_bytes


def _copying_build_bytes(whole: SegmentEntry, field: FieldSchema, resolved: ResolvedIndex) -> int:
    is_stored = not field.data_type.is_vector or field.field_id in whole.vectors
    return index_build_bytes(whole, field, resolved) if is_stored else 0


def _resolve_indexes(schema: CollectionSchema, definitions: Iterable[IndexDefinition]) -> Iterator[_Index]:
    """Yield the indexes that have files."""
    for definition in definitions:
        field = schema.field_by_id(definition.field_id)
        if field is not None and not plugin_fault(definition.params, field):
            resolved = prefer_sign_codes(definition.params, field) or resolve(definition.params, field)
            if resolved.needs_file:
                yield field, resolved


def _extrapolate(entries: Sequence[SegmentEntry], factor: float) -> SegmentEntry:
    """Return the entry of a segment with `factor` times the rows of all these. It has only what the estimates read."""

    def scale(sizes: Iterable[int]) -> int:
        return int(factor * sum(sizes))

    def scale_files(files: Iterable[FileRef | None]) -> FileRef:
        return FileRef("", scale(file.size_bytes for file in files if file is not None), 0)

    def scale_texts(field_id: int) -> tuple[TextFile]:
        file = scale_files(one.file for entry in entries for one in entry.texts.get(field_id, ()))
        return (TextFile(file, row_count, scale(entry.text_bytes(field_id) for entry in entries)),)

    row_count = scale(entry.row_count for entry in entries)
    vector_ids = {field_id for entry in entries for field_id in entry.vectors}
    text_ids = {field_id for entry in entries for field_id in entry.texts}
    sized_ids = {field_id for entry in entries for field_id in entry.field_bytes}
    return SegmentEntry(
        segment_id=0,
        partition_id=0,
        row_count=row_count,
        schema_version=0,
        deletes_through=ORIGIN,
        timestamp_min=0,
        timestamp_max=0,
        scalars=scale_files(entry.scalars for entry in entries),
        scalar_bytes=scale(entry.scalar_bytes or entry.scalars.size_bytes for entry in entries),
        vectors={one: scale_files(entry.vectors.get(one) for entry in entries) for one in vector_ids},
        texts={one: scale_texts(one) for one in text_ids},
        field_bytes={one: scale(entry.field_bytes.get(one, 0) for entry in entries) for one in sized_ids},
        format_version=ROW_ADDRESSED_FORMAT,
    )
