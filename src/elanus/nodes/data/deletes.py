"""Resolves a shard's delete files, which name keys, into deletion vectors, which name the rows of one segment."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np

from elanus.base.runtime.interfaces import Runtime
from elanus.model.segment import DeleteFile, DeletionVector, SegmentEntry
from elanus.nodes.protocols.contracts import ResolveDeletesTask
from elanus.objects import paths
from elanus.objects.block_checksums import BlockVerifier
from elanus.objects.checksums import read_by_block, read_verified, write_file
from elanus.objects.store import ObjectStore
from elanus.segment.deletes import ALL_PARTITIONS, Deletes, RowDeletes, concatenate_deletes, decode_deletes, rows_hit
from elanus.segment.formats.deletion_vectors import count_retained, encode_deletion_vector, read_deletion_vector
from elanus.segment.formats.files import ScalarFile
from elanus.segment.min_max_stats import positions_in_range
from elanus.segment.pk_index import sort_order


async def resolve_deletes(
    runtime: Runtime, objects: ObjectStore, task: ResolveDeletesTask
) -> dict[int, tuple[DeletionVector, ...]]:
    """Return all vectors of each segment that loses rows, by segment id. Raises CorruptedError, ObjectNotFoundError."""
    contents = [await read_verified(runtime, objects, one.file) for one in task.files]
    deletes = await runtime.compute.run_background(_sorted_by_key, contents, task.files)
    del contents
    resolved = {}
    for entry in task.segments:
        candidates = await runtime.compute.run_background(_candidates, deletes, entry, task.primary_id)
        if len(candidates) and (vectors := await _resolve_segment(runtime, objects, task, entry, candidates)):
            resolved[entry.segment_id] = vectors
    return resolved


def _sorted_by_key(contents: Sequence[bytes], files: Sequence[DeleteFile]) -> Deletes:
    parts = [decode_deletes(data, one.file.key) for data, one in zip(contents, files, strict=True)]
    deletes = concatenate_deletes(parts)
    return deletes.take(sort_order(deletes.keys.values))


def _candidates(deletes: Deletes, entry: SegmentEntry, primary_id: int) -> Deletes:
    """Return the deletes that the segment's key range, partition and timestamps do not rule out."""
    inside = positions_in_range(deletes.keys.values, entry.ranges.get(primary_id))
    in_scope = np.isin(deletes.partition_ids[inside], (ALL_PARTITIONS, entry.partition_id))
    is_later = deletes.timestamps[inside] > np.uint64(entry.deletable_after)
    return deletes.take(inside.start + np.flatnonzero(in_scope & is_later))


async def _resolve_segment(
    runtime: Runtime, objects: ObjectStore, task: ResolveDeletesTask, entry: SegmentEntry, deletes: Deletes
) -> tuple[DeletionVector, ...]:
    """Write the segment's next vector and return all its vectors, or none if it loses no row."""
    run = runtime.compute.run_background
    find_rows = partial(run, _unmarked_rows_hit, entry, task.primary_id, deletes)
    hit = await read_by_block(runtime, objects, entry.scalars, find_rows)
    if not len(hit.rows):
        return ()
    earlier = [await read_deletion_vector(runtime, objects, one, entry.row_count) for one in entry.deletion_vectors]
    new = await run(hit.without, earlier)
    if not len(new.rows):
        return ()
    retained = count_retained(entry.deletion_vectors, len(new.rows))
    parts = [*earlier[retained:], new]
    key = paths.deletion_vector(task.collection_id, task.vchannel, entry.segment_id, task.token)
    vector = DeletionVector(
        through=task.files[-1].through,
        row_count=sum(len(part.rows) for part in parts),
        timestamp_max=max(int(part.timestamps.max()) for part in parts),
        timestamp_min=min(int(part.timestamps.min()) for part in parts),
        file=await write_file(runtime, objects, key, await run(encode_deletion_vector, parts)),
    )
    return (*entry.deletion_vectors[:retained], vector)


def _unmarked_rows_hit(
    entry: SegmentEntry, primary_id: int, deletes: Deletes, data: memoryview, verifier: BlockVerifier | None
) -> RowDeletes:
    """Return the rows that the deletes hide, except those that the scalar file already marks."""
    scalars = ScalarFile(data, entry.scalars.key, verifier)
    found = scalars.key_index(primary_id).find(deletes.keys.values)
    hit = rows_hit(deletes, found, entry, scalars.timestamps_at)
    return hit.without([scalars.marked_rows()]) if len(hit.rows) else hit
