"""What background work a shard wants, decided from its manifest alone.

Compaction aims at few, large segments, because a query pays per segment: small segments of one partition are merged
once there are enough of them, and a segment is rewritten when deletes that it has not folded in might cover a good
part of it, or when delete files pile up.

An index takes far longer to build than a segment takes to merge. So none is built for a segment that a merge will
replace: one that runs, one that can begin when those that run have ended, or, for as long as the build itself would
take, one with rows that are still growing. Searches go through an interim index until then.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from typing import Final, NamedTuple

import msgspec

from elanus.base.limits import MIB
from elanus.index.registry import is_readable, resolve
from elanus.meta.manifests import Refused
from elanus.model.index import IndexDefinition
from elanus.model.schema import CollectionSchema
from elanus.model.segment import DeleteFile, FileRef, IndexFile, Manifest, SegmentEntry
from elanus.model.timestamp import physical_ms
from elanus.model.ttl import Expiry

INDEX_ROWS_MIN: Final = 1024
"""Segments with fewer rows are searched exactly; their index counts as finished."""
INDEXED_TEXT_BYTES_MIN: Final = 8 * MIB
"""Few texts, too, get an index of their words if they are so long."""
DELETE_FILES_MAX: Final = 16
SIZE_RATIO_MAX: Final = 4


class CompactionPolicy(msgspec.Struct, frozen=True):
    """`segment_bytes_max`: no merge makes a larger segment. `merge_count_min`: small segments that call for one.
    `deleted_ratio_min`: share of deletes not folded in that calls for a rewrite. `expire_before`: rows with a timestamp
    below it have outlived their time. `expiry`: so have rows by a time of their own. `output_ids`: fields that
    functions fill, which a rewrite does for all rows."""

    segment_bytes_max: int
    merge_count_min: int = 4
    deleted_ratio_min: float = 0.2
    expire_before: int = 0
    output_ids: tuple[int, ...] = ()
    expiry: Expiry | None = None


def plan_compactions(manifest: Manifest, policy: CompactionPolicy) -> list[tuple[SegmentEntry, ...]]:
    """Groups of segments, each of one partition, to be merged into one segment each. Those that were to keep within
    some size are merged with their like only, those that were dealt out by a field with none."""
    plans: list[tuple[SegmentEntry, ...]] = []
    for kind in sorted({(entry.partition_id, entry.bytes_max) for entry in manifest.segments}):
        entries = [entry for entry in manifest.segments if (entry.partition_id, entry.bytes_max) == kind]
        mixed = [entry for entry in entries if not entry.clustered_by]
        groups = [group for group in _alike(mixed, policy) if len(group) >= policy.merge_count_min]
        merged = {entry.segment_id for group in groups for entry in group}
        plans += groups
        plans += [(e,) for e in entries if e.segment_id not in merged and _wants_rewrite(e, manifest, policy)]
    return plans


def merged_soon(manifest: Manifest, merging: Iterable[Set[int]], policy: CompactionPolicy) -> set[int]:
    """Segments that can be merged with others once the merges that run, each of these segments, have ended."""
    segments = list(manifest.segments)
    for number, inputs in enumerate(merging, 1):
        gone = [entry for entry in segments if entry.segment_id in inputs]
        if gone:
            whole = FileRef("", sum(entry.size_bytes for entry in gone), 0)
            segments = [entry for entry in segments if entry.segment_id not in inputs]
            segments.append(msgspec.structs.replace(gone[0], segment_id=-number, scalars=whole, vectors={}, texts={}))
    plans = plan_compactions(msgspec.structs.replace(manifest, segments=tuple(segments)), policy)
    return {entry.segment_id for group in plans if len(group) > 1 for entry in group}


def may_await_its_like(entry: SegmentEntry, segment_bytes_max: int, age_s: float, build_s: float) -> bool:
    """Whether an index that takes `build_s` should wait while the segment's partition takes rows: another segment of
    that size would be merged with it, and its newest row is younger than the build is long. So waiting never costs more
    than the build that it may spare."""
    is_small = 2 * entry.size_bytes <= bytes_allowed(entry, segment_bytes_max)
    return is_small and not entry.clustered_by and age_s < build_s


def plan_rewrites(
    manifest: Manifest, segment_bytes_max: int, merging: Iterable[Set[int]] = ()
) -> list[tuple[SegmentEntry, ...]]:
    """All segments, in groups of one partition that fit together into one: what somebody asks for by hand, who waits
    until every segment was rewritten, those that stay alone too. The largest is joined by the smallest, as many as
    fit; but none that was dealt out by a field, whose values are neighbours. Those that are `merging` count as one."""
    plans: list[tuple[SegmentEntry, ...]] = [(entry,) for entry in manifest.segments if entry.clustered_by]
    others = [entry for entry in manifest.segments if not entry.clustered_by]
    for partition_id in sorted({entry.partition_id for entry in others}):
        entries = [entry for entry in others if entry.partition_id == partition_id]
        left = deque(sorted(_units(entries, merging), key=lambda one: (one.size_bytes, one.entries[0].segment_id)))
        while left:
            group, size = left.pop()
            while left and size + left[0].size_bytes <= segment_bytes_max:
                size += left[0].size_bytes
                group += left.popleft().entries
            plans.append(group)
    return plans


class _Unit(NamedTuple):
    """Segments that will be one, or one that is."""

    entries: tuple[SegmentEntry, ...]
    size_bytes: int


def _units(entries: Iterable[SegmentEntry], merging: Iterable[Set[int]]) -> list[_Unit]:
    owners = {segment_id: number for number, segment_ids in enumerate(merging) for segment_id in segment_ids}
    units: dict[tuple[bool, int], list[SegmentEntry]] = {}
    for entry in entries:
        owner = owners.get(entry.segment_id)
        units.setdefault((owner is None, entry.segment_id if owner is None else owner), []).append(entry)
    return [_Unit(tuple(unit), sum(entry.size_bytes for entry in unit)) for unit in units.values()]


def without_segments(manifest: Manifest, segment_ids: Set[int]) -> Manifest:
    """The manifest as if it had none of these."""
    segments = tuple(entry for entry in manifest.segments if entry.segment_id not in segment_ids)
    return msgspec.structs.replace(manifest, segments=segments)


def bytes_allowed(entry: SegmentEntry, segment_bytes_max: int) -> int:
    """How large a segment that replaces this one may be."""
    return min(segment_bytes_max, entry.bytes_max or segment_bytes_max)


def _alike(entries: Sequence[SegmentEntry], policy: CompactionPolicy) -> Iterator[tuple[SegmentEntry, ...]]:
    """All segments in groups that each fit into one, the smallest first. A segment much larger than all of a group
    together begins the next one, so that it is not rewritten for every small one that comes."""
    group: list[SegmentEntry] = []
    size = 0
    for entry in sorted(entries, key=lambda one: (one.size_bytes, one.segment_id)):
        is_full = size + entry.size_bytes > bytes_allowed(entry, policy.segment_bytes_max)
        if group and (is_full or entry.size_bytes > SIZE_RATIO_MAX * size):
            yield tuple(group)
            group, size = [], 0
        group.append(entry)
        size += entry.size_bytes
    if group:
        yield tuple(group)


def unfolded(entry: SegmentEntry, manifest: Manifest) -> list[DeleteFile]:
    """Delete files that the segment has not folded in."""
    return [file for file in manifest.deletes if file.through > entry.deletes_through]


def _wants_rewrite(entry: SegmentEntry, manifest: Manifest, policy: CompactionPolicy) -> bool:
    files = unfolded(entry, manifest)
    deleted = sum(file.row_count for file in files)
    if policy.expire_before > expiry_of(entry) or entry.unfilled:
        return True
    if policy.expiry is not None and policy.expiry.now_us >= row_expiry_of(entry, policy.expiry.field_id):
        return True
    if any(field_id not in entry.vectors for field_id in policy.output_ids):
        return True
    return deleted > policy.deleted_ratio_min * entry.row_count or len(files) > DELETE_FILES_MAX


def expiry_of(entry: SegmentEntry) -> int:
    """A segment is rewritten once rows up to this timestamp have outlived their time: half of them, as far as its first
    and last timestamp tell. What is left is rewritten when half of that has, so that a row is copied a few times."""
    return (entry.timestamp_min + entry.timestamp_max) // 2


def row_expiry_of(entry: SegmentEntry, field_id: int) -> float:
    """The same by the times of rows themselves, in microseconds; infinite where none is known."""
    times = entry.ranges.get(field_id)
    if times is None or not isinstance(times.lowest, int) or not isinstance(times.highest, int):
        return math.inf
    return (times.lowest + times.highest) // 2


def plan_builds(
    entries: Sequence[SegmentEntry],
    definitions: Sequence[IndexDefinition],
    schema: CollectionSchema,
    rows_min: int = INDEX_ROWS_MIN,
) -> list[tuple[SegmentEntry, IndexDefinition]]:
    """Segments that lack an index they should have, largest first."""
    missing = [
        (entry, definition)
        for entry in entries
        for definition in definitions
        if needs_index(entry, definition, schema, rows_min)
    ]
    return sorted(missing, key=lambda pair: (-pair[0].row_count, pair[0].segment_id, pair[1].index_id))


def needs_index(
    entry: SegmentEntry, definition: IndexDefinition, schema: CollectionSchema, rows_min: int = INDEX_ROWS_MIN
) -> bool:
    """Whether this segment should have a file of this index and has none that can be read."""
    field = schema.field_by_id(definition.field_id)
    if field is None:
        return False
    if entry.row_count < rows_min and entry.text_bytes(field.field_id) < INDEXED_TEXT_BYTES_MIN:
        return False
    if field.data_type.is_vector and definition.field_id not in entry.vectors:
        return False
    if not resolve(definition.params, field).needs_file:
        return False
    return all(file.index_id != definition.index_id or not is_readable(file) for file in entry.indexes)


def replace_segments(
    inputs: Sequence[SegmentEntry], outputs: Sequence[SegmentEntry], purge_before: int
) -> Callable[[Manifest], Manifest | Refused]:
    """The edit of a finished compaction: all inputs present and unchanged but for indexes and dropped fields, then
    outputs for inputs. These lack the rows that were gone at `purge_before`: deleted, or by their time."""

    def edit(manifest: Manifest) -> Manifest | Refused:
        names = {entry.segment_id for entry in inputs}
        present = {entry.segment_id for entry in manifest.segments}
        if not names <= present:
            return Refused(f"segments {sorted(names - present)} are gone")
        kept = tuple(entry for entry in manifest.segments if entry.segment_id not in names)
        # A file of texts that was handed on may have left the inputs since, its field having been dropped, and be gone.
        left = {file for entry in manifest.segments if entry.segment_id in names for file in entry.text_files}
        gone = {file for entry in inputs for file in entry.text_files} - left
        segments = (*kept, *(_without_texts(entry, gone) for entry in outputs))
        needed = [*(entry.deletes_through for entry in segments), *(one.after for one in manifest.imports)]
        folded = min(needed, default=manifest.flushed_through)
        return msgspec.structs.replace(
            manifest,
            segments=segments,
            deletes=tuple(file for file in manifest.deletes if file.through > folded),
            # Nothing deleted is above what the manifest covers, so that a pinned read of an idle shard stays possible.
            readable_from=max(manifest.readable_from, min(purge_before, manifest.timestamp_max)),
            expired_us=max(manifest.expired_us, 1000 * physical_ms(purge_before)),
        )

    return edit


def _without_texts(entry: SegmentEntry, gone: Set[FileRef]) -> SegmentEntry:
    texts = {field_id: own for field_id, own in entry.texts.items() if gone.isdisjoint(one.file for one in own)}
    return msgspec.structs.replace(entry, texts=texts)


def add_index(
    segment_id: int, file: IndexFile, definitions: Sequence[IndexDefinition]
) -> Callable[[Manifest], Manifest | Refused]:
    """The edit of a finished build; a file that could not be read and dropped indexes leave with it."""

    def edit(manifest: Manifest) -> Manifest | Refused:
        entry = manifest.segment(segment_id)
        if entry is None:
            return Refused(f"segment {segment_id} is gone")
        if any(known.index_id == file.index_id and is_readable(known) for known in entry.indexes):
            return manifest
        wanted = {definition.index_id for definition in definitions} - {file.index_id}
        indexes = (*(known for known in entry.indexes if known.index_id in wanted), file)
        changed = msgspec.structs.replace(entry, indexes=indexes)
        segments = tuple(changed if one.segment_id == segment_id else one for one in manifest.segments)
        return msgspec.structs.replace(manifest, segments=segments)

    return edit


class Defined(NamedTuple):
    """What a segment may have files of."""

    schema: CollectionSchema
    indexes: Sequence[IndexDefinition]

    def has_left(self, field_id: int) -> bool:
        """Whether a field of that id was dropped. One that is unknown may be on its way: shards hear of it first."""
        return field_id < self.schema.next_field_id and self.schema.field_by_id(field_id) is None


def has_dropped(manifest: Manifest, defined: Defined) -> bool:
    """Whether a segment has a file of its own for something that was dropped: an index, or a field's vectors or texts.
    Scalars share one file, which a compaction writes without those that are gone."""
    wanted = {definition.index_id for definition in defined.indexes}
    return any(
        any(file.index_id not in wanted for file in entry.indexes)
        or any(map(defined.has_left, (*entry.vectors, *entry.texts)))
        for entry in manifest.segments
    )


def drop_files(defined: Defined) -> Callable[[Manifest], Manifest | Refused]:
    """The edit by which such files leave."""

    def edit(manifest: Manifest) -> Manifest | Refused:
        wanted = {definition.index_id for definition in defined.indexes}
        segments = tuple(
            msgspec.structs.replace(
                entry,
                indexes=tuple(file for file in entry.indexes if file.index_id in wanted),
                vectors={one: file for one, file in entry.vectors.items() if not defined.has_left(one)},
                texts={one: files for one, files in entry.texts.items() if not defined.has_left(one)},
            )
            for entry in manifest.segments
        )
        return msgspec.structs.replace(manifest, segments=segments)

    return edit
