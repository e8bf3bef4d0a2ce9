"""Resolves a shard's delete files, which name keys, into deletion vectors, which name the rows of one segment."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np

from elanus.base.runtime.interfaces import Runtime
from elanus.model.columns import Column
from elanus.model.segment import DeleteFile, DeletionVector, SegmentEntry
from elanus.nodes.data.imported_keys import read_key_batches
from elanus.nodes.protocols.contracts import ReplacingRows, ResolveDeletesTask
from elanus.objects import paths
from elanus.objects.block_checksums import BlockVerifier
from elanus.objects.checksums import read_by_block, read_verified, write_file
from elanus.objects.store import ObjectStore
from elanus.segment.deletes import ALL_PARTITIONS, Deletes, RowDeletes, concatenate_deletes, decode_deletes, rows_hit
from elanus.segment.formats.deletion_vectors import count_retained, encode_deletion_vector, read_deletion_vector
from elanus.segment.formats.files import ScalarFile
from elanus.segment.min_max_stats import positions_in_range
from elanus.segment.pk_index import find_rows, sort_order


async def resolve_deletes(
    runtime: Runtime, objects: ObjectStore, task: ResolveDeletesTask
) -> dict[int, tuple[DeletionVector, ...]]:
    """Return all vectors of each segment that loses rows, by segment id. Raises CorruptedError, ObjectNotFoundError."""
    contents = [await read_verified(runtime, objects, one.file) for one in task.files]
    deletes = await runtime.compute.run_background(_sorted_by_key, contents, task.files) if contents else None
    del contents
    replaced = None if task.replacing is None else await _find_replaced(runtime, objects, task, task.replacing, deletes)
    resolved = {}
    for entry in task.segments:
        if replaced is not None and entry.segment_id not in replaced:
            continue
        hits = [] if replaced is None else replaced.pop(entry.segment_id)
        if deletes is not None:
            hits.append(await _find_rows(runtime, objects, task, entry, deletes))
        hit = hits[0] if len(hits) == 1 else await runtime.compute.run_background(_keep_earliest, hits)
        if vectors := await _write_vector(runtime, objects, task, entry, hit):
            resolved[entry.segment_id] = vectors
    return resolved


async def _find_replaced(
    runtime: Runtime, objects: ObjectStore, task: ResolveDeletesTask, replacing: ReplacingRows, logged: Deletes | None
) -> dict[int, list[RowDeletes]]:
    """Return the rows that have an imported key, by the id of each segment that has some. `logged` is sorted by key."""
    replaced: dict[int, list[RowDeletes]] = {}
    async for keys, _ in read_key_batches(runtime, objects, replacing.segments, task.primary_id):
        if replacing.staged_at and logged is not None:
            keys = await runtime.compute.run_background(_omit_hidden, keys, replacing, logged)
        # A row that has the very timestamp of the commit counts as earlier.
        just_after = np.full(len(keys), replacing.timestamp + 1, np.uint64)
        deletes = Deletes(keys, just_after, np.full(len(keys), ALL_PARTITIONS, np.int64))
        for entry in task.segments:
            rows, timestamps = await _find_rows(runtime, objects, task, entry, deletes)
            if len(rows):
                replaced.setdefault(entry.segment_id, []).append(RowDeletes(rows, timestamps - np.uint64(1)))
    return replaced


def _omit_hidden(keys: Column, replacing: ReplacingRows, logged: Deletes) -> Column:
    """Return the imported keys whose rows no delete has hidden before the commit. They are all in one partition."""
    rows, positions = find_rows(logged.keys.values, keys.values)
    committed_at = np.full(len(rows), replacing.timestamp, np.uint64)
    hides = logged.follow_rows(positions, committed_at, replacing.staged_at)
    hides &= logged.timestamps[positions] <= committed_at
    hides &= np.isin(logged.partition_ids[positions], (ALL_PARTITIONS, replacing.segments[0].partition_id))
    return keys.take(np.delete(np.arange(len(keys)), rows[hides]))


def _keep_earliest(hits: Sequence[RowDeletes]) -> RowDeletes:
    rows, timestamps = (np.concatenate(columns) for columns in zip(*hits, strict=True))
    return RowDeletes.earliest(rows, timestamps)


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


async def _find_rows(
    runtime: Runtime, objects: ObjectStore, task: ResolveDeletesTask, entry: SegmentEntry, deletes: Deletes
) -> RowDeletes:
    run = runtime.compute.run_background
    candidates = await run(_candidates, deletes, entry, task.primary_id)
    if not len(candidates):
        return RowDeletes.of_marks(None)
    find_hits = partial(run, _unmarked_rows_hit, entry, task.primary_id, candidates)
    return await read_by_block(runtime, objects, entry.scalars, find_hits)


async def _write_vector(
    runtime: Runtime, objects: ObjectStore, task: ResolveDeletesTask, entry: SegmentEntry, hit: RowDeletes
) -> tuple[DeletionVector, ...]:
    """Write the segment's next vector and return all its vectors, or none if it loses no row."""
    run = runtime.compute.run_background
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
        through=task.files[-1].through if task.replacing is None else task.replacing.through,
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
