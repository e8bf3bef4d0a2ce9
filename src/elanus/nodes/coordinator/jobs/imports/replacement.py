"""The commit of an import that replaces rows, in one shard.

With `write_mode=upsert`, it replaces them in all partitions. Without a mode, it replaces those of its own partition, if
an insert would. A delete or write by key during such a job hides the imported row, which then replaces none.

Once the shard is flushed through the commit's timestamp, every earlier row is in a sealed segment. A data node finds
those that have an imported key, and writes deletion vectors with that timestamp. The commit adds them together with the
imported segments.

A segment that loses rows gets a new id and keeps its files. Query nodes hold deletes by segment id, so a read of the
old view sees none of the import, and a read of the new one all of it. A compaction of the old id is refused.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from elanus.meta.manifests import EditRefusal
from elanus.model.segment import DeletionVector, Manifest, SegmentEntry
from elanus.nodes.coordinator.jobs.compaction.policy import with_segments

SEGMENTS_CHANGED: Final = EditRefusal("the segments whose rows the import replaces have changed meanwhile")
TASK_ROWS_MAX: Final = 16_000_000
"""Of the segments that one task searches. Bounds a data node's memory for the rows that it finds."""


class Replacement(NamedTuple):
    """What a shard had at `timestamp`, and by the id of each segment that loses rows, the entry that succeeds it."""

    manifest: Manifest
    timestamp: int
    successors: Mapping[int, SegmentEntry]

    def apply(self, manifest: Manifest) -> Manifest | EditRefusal:
        """Return the manifest with the successors. It refuses if earlier rows have moved since they were searched."""
        searched = {entry.segment_id: entry.deletion_vectors for entry in self.manifest.segments}
        if not {entry.segment_id for entry in earlier_segments(manifest, self.timestamp)} <= searched.keys():
            return SEGMENTS_CHANGED
        segments = []
        for entry in manifest.segments:
            successor = self.successors.get(entry.segment_id)
            if successor is not None:
                is_ahead = entry.deletes_through > successor.deletes_through
                if is_ahead or entry.deletion_vectors != searched[entry.segment_id]:
                    return SEGMENTS_CHANGED
                entry = replace(  # Its indexes may have changed.
                    entry,
                    segment_id=successor.segment_id,
                    deletes_through=successor.deletes_through,
                    deletion_vectors=successor.deletion_vectors,
                )
            segments.append(entry)
        return with_segments(manifest, segments)


def earlier_segments(manifest: Manifest, timestamp: int) -> list[SegmentEntry]:
    """Return the segments that may have rows from up to this timestamp."""
    return [entry for entry in manifest.segments if entry.timestamp_min <= timestamp]


def divide_segments(segments: Sequence[SegmentEntry]) -> Iterator[tuple[SegmentEntry, ...]]:
    """Yield the segments of each task."""
    task: list[SegmentEntry] = []
    row_count = 0
    for entry in segments:
        if task and row_count + entry.row_count > TASK_ROWS_MAX:
            yield tuple(task)
            task, row_count = [], 0
        task.append(entry)
        row_count += entry.row_count
    if task:
        yield tuple(task)


def plan_replacement(
    manifest: Manifest, timestamp: int, vectors: Mapping[int, tuple[DeletionVector, ...]], first_id: int
) -> Replacement:
    """`vectors` are all those of each segment that loses rows, and include the deletes of the manifest's files."""
    losing = (entry for entry in manifest.segments if entry.segment_id in vectors)
    successors = {
        entry.segment_id: replace(
            entry,
            segment_id=segment_id,
            deletes_through=manifest.flushed_through,
            deletion_vectors=vectors[entry.segment_id],
        )
        for segment_id, entry in enumerate(losing, first_id)
    }
    return Replacement(manifest, timestamp, successors)
