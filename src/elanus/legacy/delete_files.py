"""Merges a shard's small delete files into one, so that a trickle of deletes does not force segments to be rewritten.

Elanus resolves them into deletion vectors instead.

Only files older than the retention period are merged: the merged file has the timestamp of its newest input, and must
not postpone the purging of older deletes. A segment that has applied a part of the merged file applies that part again,
which changes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from elanus.base.errors import ElanusError, OutcomeUnknownError, suppress_transient
from elanus.meta.manifests import EditRefusal, ShardEdit
from elanus.meta.store import Compare
from elanus.model.segment import DeleteFile, Manifest
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.objects import paths
from elanus.objects.checksums import read_verified, write_file
from elanus.segment.deletes import concatenate_deletes, decode_deletes, encode_deletes

MERGED_FILES_MIN: Final = 16
MERGED_ROWS_MAX: Final = 250_000
"""Bounds the coordinator's memory for one merge."""


def plan_delete_merge(manifest: Manifest, purge_before: int) -> tuple[DeleteFile, ...]:
    """Return the consecutive delete files to merge; none if there are too few."""
    old = [file for file in manifest.deletes if file.timestamp_max <= purge_before]
    start, row_count = len(old), 0
    while start and row_count + old[start - 1].row_count <= MERGED_ROWS_MAX:
        start -= 1
        row_count += old[start].row_count
    return manifest.deletes[start : len(old)] if len(old) - start >= MERGED_FILES_MIN else ()


async def merge_delete_files(
    context: CoordinatorContext, guard: Compare, manifest: Manifest, inputs: tuple[DeleteFile, ...]
) -> None:
    """Replace consecutive delete files by one, unless one of them has left the manifest meanwhile."""
    runtime, objects = context.runtime, context.objects
    contents = [(await read_verified(runtime, objects, one.file), one.file.key) for one in inputs]
    key = paths.deletes(manifest.collection_id, manifest.vchannel, inputs[-1].through, context.token())
    file = await write_file(runtime, objects, key, await runtime.compute.run_background(_concatenate, contents))
    row_count, timestamp_max = sum(one.row_count for one in inputs), max(one.timestamp_max for one in inputs)
    merged = DeleteFile(inputs[0].after, inputs[-1].through, row_count, file, timestamp_max)

    def edit(newest: Manifest) -> Manifest | EditRefusal:
        if not set(inputs) <= set(newest.deletes):
            return EditRefusal("a delete file is gone")
        first = newest.deletes.index(inputs[0])
        deletes = (*newest.deletes[:first], merged, *newest.deletes[first + len(inputs) :])
        return msgspec.structs.replace(newest, deletes=deletes)

    is_unreferenced = False
    try:
        outcome = await context.manifests.commit((ShardEdit(manifest.vchannel, edit),), (guard,))
        is_unreferenced = isinstance(outcome, EditRefusal)
    except ElanusError as error:
        is_unreferenced = not isinstance(error, OutcomeUnknownError)
        raise
    finally:
        if is_unreferenced:
            with suppress_transient():
                await objects.delete(key)


def _concatenate(contents: Sequence[tuple[bytes, str]]) -> memoryview:
    return memoryview(encode_deletes(concatenate_deletes([decode_deletes(data, key) for data, key in contents])))
