"""Compaction and index build policy, decided from a shard's manifest alone.

Compaction aims for few, large segments, because queries have a per-segment cost. Small segments of one partition are
merged once there are enough of them. A segment is rewritten to reclaim space: when a large part of it is deleted, when
rows have expired, or when a large field was dropped. Deletes count only once they are older than the retention period,
since an earlier rewrite would have to keep their rows. `erasure_policy` adds the rewrites that a deadline demands.

Deletion vectors say exactly which rows a segment has lost. A delete file counts only once it is resolved into them.

Building an index takes far longer than merging. So no index is built for a segment that a running merge will replace.
For at most the build's own duration, it also waits for a merge that can start once those have finished, or for a future
merge with rows that are still growing. Searches use an interim index meanwhile.

A *burst* is many unindexed rows whose merge would rewrite far more indexed ones, which takes about twice as long as
indexing the burst alone. So while searches have to scan a burst, it is indexed first and merged afterwards.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from typing import Final, NamedTuple

import msgspec

from elanus.base.limits import MIB
from elanus.index.registry import is_readable, plugin_fault, resolve
from elanus.index.scalars.default_indexes import is_default_index, is_worth_indexing, list_requested_indexes
from elanus.meta.manifests import EditRefusal
from elanus.model.index import IndexDefinition
from elanus.model.schema import CollectionSchema
from elanus.model.segment import DeleteFile, FileRef, IndexFile, Manifest, SegmentEntry
from elanus.model.timestamp import TIMESTAMP_MAX, compose, physical_ms
from elanus.model.ttl import Expiry
from elanus.segment.virtual_columns import LARGE_BYTES

INDEX_ROWS_MIN: Final = 1024
"""Smaller segments are searched by brute force, and their index is reported as finished."""
INDEXED_TEXT_BYTES_MIN: Final = 8 * MIB
"""A segment with this much text gets a full-text index even if it has few rows."""
DELETE_FILES_MAX: Final = 64
"""At this many unapplied delete files, they are resolved at once."""
SIZE_RATIO_MAX: Final = 4
WAITING_SEGMENTS_MAX: Final = 16
"""Segments wait for each other only if at most this many of their size fill a segment."""
BURST_ROWS_MIN: Final = 20_000
"""A burst has more rows than this in all of a collection's shards. Fewer are scanned quickly."""
BURST_RATIO_MIN: Final = 2
"""Its merge rewrites more than this many times as many indexed rows."""
EXPIRED_MS_MAX: Final = 24 * 3600 * 1000
"""How long an expired row may wait for more rows of its segment to expire."""


class CompactionPolicy(msgspec.Struct, frozen=True):
    """Thresholds for compaction.

    `segment_bytes_max`: the largest segment that a merge may produce. `merge_count_min`: the number of small segments
    that triggers a merge. `deleted_ratio_min`: the share of deleted rows that triggers a rewrite. `expire_before`:
    rows with a lower timestamp have expired (collection TTL). `expiry`: per-row TTL. `output_ids`: function output
    fields; segments that lack one are left to `backfills`. `purge_before`: deletes up to this timestamp are
    older than the retention period. `defined`: the collection's current fields.
    """

    segment_bytes_max: int
    merge_count_min: int = 4
    deleted_ratio_min: float = 0.2
    expire_before: int = 0
    output_ids: tuple[int, ...] = ()
    expiry: Expiry | None = None
    purge_before: int = TIMESTAMP_MAX
    defined: LiveDefinitions | None = None
    expects_flushes: bool = False
    """Whether more segments may follow, because the shard is not idle."""


def plan_compactions(manifest: Manifest, policy: CompactionPolicy) -> list[tuple[SegmentEntry, ...]]:
    """Return groups of segments to merge into one segment each, each group within one partition.

    Segments with a size cap merge only with others of the same cap. Clustered segments are never merged.
    """
    plans: list[tuple[SegmentEntry, ...]] = []
    kinds: defaultdict[tuple[int, int, tuple[int, ...]], list[SegmentEntry]] = defaultdict(list)
    widths = _vector_widths(manifest)
    for entry in manifest.segments:
        if not any(map(entry.lacks_output, policy.output_ids)):
            kinds[entry.partition_id, entry.bytes_max, _large_virtual_ids(entry, widths)].append(entry)
    for _, entries in sorted(kinds.items()):
        mixed = [entry for entry in entries if not entry.clustered_by]
        groups = [group for group in _size_tiers(mixed, policy) if len(group) >= policy.merge_count_min]
        groups = [group for group in groups if not (policy.expects_flushes and _is_premature(group, policy))]
        merged = {entry.segment_id for group in groups for entry in group}
        plans += groups
        plans += [(e,) for e in entries if e.segment_id not in merged and _wants_rewrite(e, policy)]
    return plans


def _is_premature(group: Sequence[SegmentEntry], policy: CompactionPolicy) -> bool:
    """Return whether merging these segments now would have some of their rows indexed a third time.

    Large, indexed segments wait until they fill a segment, which is never merged again.
    """
    return _has_room_for_more(group, policy) and any(map(list_requested_indexes, group))


def may_grow_while_queued(group: Sequence[SegmentEntry], policy: CompactionPolicy) -> bool:
    """Return whether a merge of large, unindexed segments has room for another, and so should wait for a running one.

    Four full flushes exceed half a segment, so their output would never be merged again.
    """
    return len(group) > 1 and _has_room_for_more(group, policy) and not any(map(list_requested_indexes, group))


def _has_room_for_more(group: Sequence[SegmentEntry], policy: CompactionPolicy) -> bool:
    """Return whether another segment of the group's mean size fits into its merge, and a few of them would fill it."""
    total_bytes = sum(entry.size_bytes for entry in group)
    fitting_count = bytes_allowed(group[0], policy.segment_bytes_max) * len(group) // total_bytes
    return len(group) < fitting_count <= WAITING_SEGMENTS_MAX


def awaits_busy_segment(
    group: Sequence[SegmentEntry], busy: Sequence[SegmentEntry], merging: Iterable[Set[int]], policy: CompactionPolicy
) -> bool:
    """Return whether a merge is premature because one of the `busy` segments, or its running merge, could join it."""
    if len(group) < 2 or not _is_premature(group, policy):
        return False
    room_bytes = bytes_allowed(group[0], policy.segment_bytes_max) - sum(entry.size_bytes for entry in group)
    neighbours = (entry for entry in busy if entry.partition_id == group[0].partition_id)
    return any(unit.size_bytes <= room_bytes for unit in _units(neighbours, merging))


def merged_soon(manifest: Manifest, merging: Iterable[Set[int]], policy: CompactionPolicy) -> set[int]:
    """Return the segments that can be merged once the running merges, given by their inputs, have finished."""
    waiting = {entry.segment_id: entry for entry in manifest.segments}
    outputs: list[SegmentEntry] = []
    for number, inputs in enumerate(merging, 1):
        if gone := [waiting.pop(segment_id) for segment_id in sorted(inputs) if segment_id in waiting]:
            whole = FileRef("", sum(entry.size_bytes for entry in gone), 0)
            empty = dict.fromkeys(gone[0].vectors, FileRef("", 0, 0))
            outputs.append(msgspec.structs.replace(gone[0], segment_id=-number, scalars=whole, vectors=empty, texts={}))
    segments = [*waiting.values(), *outputs]
    plans = plan_compactions(msgspec.structs.replace(manifest, segments=tuple(segments)), policy)
    return {entry.segment_id for group in plans if len(group) > 1 for entry in group}


def find_burst(manifest: Manifest, policy: CompactionPolicy, waiting: Mapping[int, int], shard_count: int) -> set[int]:
    """Return the segments of a shard's burst. `waiting` has the row count of each that lacks an index, by its id."""
    burst_ids: set[int] = set()
    for group in plan_compactions(manifest, policy):
        own_ids = {entry.segment_id for entry in group} & waiting.keys()
        others = (entry for entry in group if entry.segment_id not in own_ids)
        indexed_count = sum(entry.row_count for entry in others if list_requested_indexes(entry))
        if indexed_count > BURST_RATIO_MIN * sum(map(waiting.__getitem__, own_ids)):
            burst_ids |= own_ids
    is_large = shard_count * sum(map(waiting.__getitem__, burst_ids)) > BURST_ROWS_MIN
    return burst_ids if is_large else set()


def should_delay_build(entry: SegmentEntry, segment_bytes_max: int, age_s: float, build_s: float) -> bool:
    """Return whether to delay an index build of `build_s` seconds while the segment's partition receives writes.

    True if the segment could merge with another of its size and its newest row is younger than `build_s`. The delay
    thus never exceeds the build that it may save. A segment that took longer than `build_s` to fill is not delayed,
    since the next one will not be full in time either.
    """
    is_small = 2 * entry.size_bytes <= bytes_allowed(entry, segment_bytes_max)
    filling_s = (physical_ms(entry.timestamp_max) - physical_ms(entry.timestamp_min)) / 1000
    return is_small and not entry.clustered_by and age_s < build_s and filling_s < build_s


def plan_rewrites(
    manifest: Manifest, segment_bytes_max: int, merging: Iterable[Set[int]] = ()
) -> list[tuple[SegmentEntry, ...]]:
    """Plan a manual compaction: all segments, in groups of one partition that fit into one segment.

    Single-segment groups are included, since only their merge can tell whether they would change. The largest segment
    is filled up with the smallest ones. Clustered segments stay alone to preserve their ranges. The inputs of each
    running merge (`merging`) count as one segment.
    """
    plans: list[tuple[SegmentEntry, ...]] = [(entry,) for entry in manifest.segments if entry.clustered_by]
    partitions: defaultdict[tuple[int, tuple[int, ...]], list[_Unit]] = defaultdict(list)
    widths = _vector_widths(manifest)
    for unit in _units((entry for entry in manifest.segments if not entry.clustered_by), merging):
        partitions[unit.entries[0].partition_id, _large_virtual_ids(unit.entries[0], widths)].append(unit)
    for _, units in sorted(partitions.items()):
        left = deque(sorted(units, key=lambda one: (one.size_bytes, one.entries[0].segment_id)))
        while left:
            group, size = left.pop()
            while left and size + left[0].size_bytes <= segment_bytes_max:
                size += left[0].size_bytes
                group += left.popleft().entries
            plans.append(group)
    return plans


def _vector_widths(manifest: Manifest) -> dict[int, float]:
    """Return the bytes per row of each vector field that some segment stores, by its largest such segment."""
    entries = sorted(manifest.segments, key=lambda entry: entry.row_count)
    return {one: file.size_bytes / max(1, entry.row_count) for entry in entries for one, file in entry.vectors.items()}


def _large_virtual_ids(entry: SegmentEntry, widths: Mapping[int, float]) -> tuple[int, ...]:
    """Return the vector fields that the segment lacks, and that a merge would fill with a large number of nulls."""
    lacking = (field_id for field_id in sorted(widths) if field_id not in entry.vectors)
    return tuple(field_id for field_id in lacking if entry.row_count * widths[field_id] > LARGE_BYTES)


class _Unit(NamedTuple):
    """A segment, or the inputs of a running merge."""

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
    """Return a copy of the manifest without these segments."""
    segments = tuple(entry for entry in manifest.segments if entry.segment_id not in segment_ids)
    return msgspec.structs.replace(manifest, segments=segments)


def bytes_allowed(entry: SegmentEntry, segment_bytes_max: int) -> int:
    """Return the maximum size of a segment that replaces this one."""
    return min(segment_bytes_max, entry.bytes_max or segment_bytes_max)


def _size_tiers(entries: Sequence[SegmentEntry], policy: CompactionPolicy) -> Iterator[tuple[SegmentEntry, ...]]:
    """Yield size-tiered groups that each fit into one segment, smallest first.

    A segment much larger than the group so far starts a new group, so that it is not rewritten for each new small one.
    """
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


def unapplied_deletes(entry: SegmentEntry, manifest: Manifest) -> list[DeleteFile]:
    """Return the delete files that have not been applied to the segment's files."""
    return [file for file in manifest.deletes if file.through > entry.deletes_through]


def has_new_deletes(entry: SegmentEntry, manifest: Manifest) -> bool:
    """Return whether rows of the segment may have been deleted since it was written."""
    return bool(entry.deletion_vectors or unapplied_deletes(entry, manifest))


def _wants_rewrite(entry: SegmentEntry, policy: CompactionPolicy) -> bool:
    if policy.expire_before > expiry_of(entry):
        return True
    if policy.expiry is not None and policy.expiry.now_us >= row_expiry_of(entry, policy.expiry.field_id):
        return True
    if policy.defined is not None and any(map(policy.defined.has_left, entry.large_field_ids)):
        return True
    return reclaimable_from(entry, policy) <= policy.purge_before


def reclaimable_from(entry: SegmentEntry, policy: CompactionPolicy) -> float:
    """Return the timestamp by which enough of the segment's rows may be deleted to rewrite it; infinite if never.

    Only its own marks and deletion vectors count. A delete file does so once it is resolved.
    """
    marks = [(entry.deleted_until, entry.deleted_count)]
    marks += [(vector.timestamp_max, vector.row_count) for vector in entry.deletion_vectors]
    return _share_reached_at(marks, entry.row_count, policy.deleted_ratio_min)


def _share_reached_at(deletes: Iterable[tuple[int, int]], row_count: int, share: float) -> float:
    """Return the timestamp by which (timestamp, count) pairs add up to more than a share of the rows, or to all."""
    total = 0
    for timestamp, count in sorted(deletes):
        total += count
        if total > share * row_count or total >= row_count:
            return timestamp
    return math.inf


def expiry_of(entry: SegmentEntry) -> int:
    """Return the timestamp whose expiry triggers a rewrite: the midpoint of the segment's timestamps.

    Each rewrite thus removes about half of the remaining rows, so a row is copied only a few times. A segment that
    spans days is rewritten `EXPIRED_MS_MAX` after its oldest row.
    """
    return min((entry.timestamp_min + entry.timestamp_max) // 2, entry.timestamp_min + compose(EXPIRED_MS_MAX))


def row_expiry_of(entry: SegmentEntry, field_id: int) -> float:
    """Like `expiry_of`, for a per-row TTL field, in microseconds. Infinite if the field's range is unknown."""
    times = entry.ranges.get(field_id)
    if times is None or not isinstance(times.lowest, int) or not isinstance(times.highest, int):
        return math.inf
    return min((times.lowest + times.highest) // 2, times.lowest + 1000 * EXPIRED_MS_MAX)


def plan_builds(
    entries: Sequence[SegmentEntry],
    definitions: Sequence[IndexDefinition],
    schema: CollectionSchema,
    rows_min: int = INDEX_ROWS_MIN,
) -> list[tuple[SegmentEntry, IndexDefinition]]:
    """Return the missing (segment, index) pairs, largest segment first."""
    missing = [
        (entry, definition)
        for entry in entries
        for definition in definitions
        if needs_index(entry, definition, schema, rows_min)
    ]
    return sorted(missing, key=lambda pair: (-pair[0].row_count, pair[0].segment_id, pair[1].index_id))


def _has_index(entry: SegmentEntry, index_id: int) -> bool:
    return any(index_id in (file.index_id, file.match_index_id) and is_readable(file) for file in entry.indexes)


def needs_index(
    entry: SegmentEntry, definition: IndexDefinition, schema: CollectionSchema, rows_min: int = INDEX_ROWS_MIN
) -> bool:
    """Return whether the segment needs a file for this index and has no readable one."""
    field = schema.field_by_id(definition.field_id)
    if field is None or entry.deleted_total >= entry.row_count:
        return False
    if is_default_index(definition.index_id) and not is_worth_indexing(entry, field):
        return False
    if entry.row_count < rows_min and entry.text_bytes(field.field_id) < INDEXED_TEXT_BYTES_MIN:
        return False
    if field.data_type.is_vector and definition.field_id not in entry.vectors:
        return False
    if _has_index(entry, definition.index_id):
        return False
    return not plugin_fault(definition.params, field) and resolve(definition.params, field).needs_file


def replace_segments(
    inputs: Sequence[SegmentEntry], outputs: Sequence[SegmentEntry], purge_before: int, expired_ms: int | None = None
) -> Callable[[Manifest], Manifest | EditRefusal]:
    """Return the manifest edit that commits a compaction by replacing `inputs` with `outputs`.

    All inputs must be present, and unchanged except for indexes, dropped fields and deletes that the outputs have too.
    The outputs omit the rows that were deleted at `purge_before`, or had expired at `expired_ms` (by default, then).
    """
    expired_us = 1000 * (physical_ms(purge_before) if expired_ms is None else expired_ms)

    def edit(manifest: Manifest) -> Manifest | EditRefusal:
        names = {entry.segment_id for entry in inputs}
        present = {entry.segment_id for entry in manifest.segments}
        if not names <= present:
            return EditRefusal(f"segments {sorted(names - present)} are gone")
        resolved = max(entry.deletes_through for entry in manifest.segments if entry.segment_id in names)
        if any(entry.deletes_through < resolved for entry in outputs):
            return EditRefusal("the inputs have resolved later deletes, whose files may be gone")
        retained = tuple(entry for entry in manifest.segments if entry.segment_id not in names)
        # A text file reused by an output may since have been removed from the inputs, if its field was dropped.
        left = {file for entry in manifest.segments if entry.segment_id in names for file in entry.text_files}
        gone = {file for entry in inputs for file in entry.text_files} - left
        segments = (*retained, *(_without_texts(entry, gone) for entry in outputs))
        return msgspec.structs.replace(
            with_segments(manifest, segments),
            # Capped at the manifest's last timestamp, which no delete exceeds, so pinned reads of an idle shard work.
            readable_from=max(manifest.readable_from, min(purge_before, manifest.timestamp_max)),
            expired_us=max(manifest.expired_us, expired_us),
        )

    return edit


def limit_segments(segment_ids: Set[int], bytes_max: int) -> Callable[[Manifest], Manifest | EditRefusal]:
    """Return the manifest edit that sets `SegmentEntry.bytes_max` of these segments."""

    def edit(manifest: Manifest) -> Manifest | EditRefusal:
        segments = tuple(
            msgspec.structs.replace(entry, bytes_max=bytes_max) if entry.segment_id in segment_ids else entry
            for entry in manifest.segments
        )
        return msgspec.structs.replace(manifest, segments=segments)

    return edit


def with_segments(manifest: Manifest, segments: Sequence[SegmentEntry]) -> Manifest:
    """Return the manifest with these segments, and without the delete files that are then no longer needed."""
    return msgspec.structs.replace(manifest, segments=tuple(segments), deletes=_needed_deletes(manifest, segments))


def _needed_deletes(manifest: Manifest, segments: Sequence[SegmentEntry]) -> tuple[DeleteFile, ...]:
    """Return the delete files that one of `segments`, or an import in progress, has not applied."""
    needed = [*(entry.deletes_through for entry in segments), *(one.after for one in manifest.imports)]
    folded = min(needed, default=manifest.flushed_through)
    return tuple(file for file in manifest.deletes if file.through > folded)


def _without_texts(entry: SegmentEntry, gone: Set[FileRef]) -> SegmentEntry:
    texts = {field_id: own for field_id, own in entry.texts.items() if gone.isdisjoint(one.file for one in own)}
    return msgspec.structs.replace(entry, texts=texts)


def add_index(
    segment_id: int, file: IndexFile, definitions: Sequence[IndexDefinition]
) -> Callable[[Manifest], Manifest | EditRefusal]:
    """Return the manifest edit that commits an index build. It also removes unreadable files and dropped indexes."""

    def edit(manifest: Manifest) -> Manifest | EditRefusal:
        entry = manifest.segment(segment_id)
        if entry is None:
            return EditRefusal(f"segment {segment_id} is gone")
        if any(known.index_id == file.index_id and is_readable(known) for known in entry.indexes):
            return manifest
        if _has_index(entry, file.index_id):
            return EditRefusal(f"a BM25 index of segment {segment_id} serves its text matches")
        defined = {definition.index_id for definition in definitions} - {file.index_id, file.match_index_id}
        indexes = (*(known for known in entry.indexes if known.index_id in defined), file)
        changed = msgspec.structs.replace(entry, indexes=indexes)
        segments = tuple(changed if one.segment_id == segment_id else one for one in manifest.segments)
        return msgspec.structs.replace(manifest, segments=segments)

    return edit


class LiveDefinitions(NamedTuple):
    """A collection's current fields and indexes, for which segments may have files."""

    schema: CollectionSchema
    indexes: Sequence[IndexDefinition]

    def has_left(self, field_id: int) -> bool:
        """Return whether the field was dropped.

        A higher, unknown id may be a new field, which shards learn of first.
        """
        return field_id < self.schema.next_field_id and self.schema.field_by_id(field_id) is None


def has_dropped(manifest: Manifest, defined: LiveDefinitions) -> bool:
    """Return whether the manifest has a separate file for a dropped index, vector field or text field, or a delete file
    that only dropped partitions needed.
    """
    live_ids = {definition.index_id for definition in defined.indexes}
    return _needed_deletes(manifest, manifest.segments) != manifest.deletes or any(
        any(file.index_id not in live_ids for file in entry.indexes)
        or any(map(defined.has_left, (*entry.vectors, *entry.texts)))
        for entry in manifest.segments
    )


def drop_files(defined: LiveDefinitions) -> Callable[[Manifest], Manifest | EditRefusal]:
    """Return the manifest edit that removes the files that `has_dropped` finds."""

    def edit(manifest: Manifest) -> Manifest | EditRefusal:
        live_ids = {definition.index_id for definition in defined.indexes}
        segments = tuple(
            msgspec.structs.replace(
                entry,
                indexes=tuple(file for file in entry.indexes if file.index_id in live_ids),
                vectors={one: file for one, file in entry.vectors.items() if not defined.has_left(one)},
                texts={one: files for one, files in entry.texts.items() if not defined.has_left(one)},
            )
            for entry in manifest.segments
        )
        return with_segments(manifest, segments)

    return edit
