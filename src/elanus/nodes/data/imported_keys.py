"""Reads the keys of an import's segments, in batches that bound a data node's memory."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Final

import numpy as np

from elanus.base.runtime.interfaces import Runtime
from elanus.model.columns import Column, concatenate
from elanus.model.errors import ImportFailedError
from elanus.model.imports import KeyCheckTask
from elanus.model.segment import SegmentEntry
from elanus.objects.block_checksums import BlockVerifier
from elanus.objects.checksums import read_by_block
from elanus.objects.store import ObjectStore
from elanus.rows.field_ops import key_at
from elanus.segment.formats.files import ScalarFile
from elanus.segment.pk_index import find_rows, has_duplicates, sort_order

BATCH_KEYS_MAX: Final = 4_000_000
"""Unless one segment has more."""


def count_batch_keys(segments: Sequence[SegmentEntry]) -> int:
    """Return the most keys that a batch of these segments can have."""
    largest = max((entry.row_count for entry in segments), default=0)
    return min(sum(entry.row_count for entry in segments), BATCH_KEYS_MAX + largest)


async def read_key_batches(
    runtime: Runtime, objects: ObjectStore, segments: Sequence[SegmentEntry], primary_id: int
) -> AsyncIterator[tuple[Column, Sequence[SegmentEntry]]]:
    """Yield the sorted keys of a few segments at a time, and the segments that follow them."""
    parts: list[Column] = []
    key_count = 0
    for count, entry in enumerate(segments, 1):
        read = partial(runtime.compute.run_background, _read_keys, entry, primary_id)
        parts.append(await read_by_block(runtime, objects, entry.scalars, read))
        key_count += entry.row_count
        if key_count >= BATCH_KEYS_MAX or count == len(segments):
            yield await runtime.compute.run_background(_merge_keys, parts), segments[count:]
            parts, key_count = [], 0


async def check_keys(runtime: Runtime, objects: ObjectStore, task: KeyCheckTask) -> None:
    """Raise ImportFailedError if a key repeats."""
    run = runtime.compute.run_background
    async for keys, later_segments in read_key_batches(runtime, objects, task.segments, task.primary_id):
        await run(_check_distinct, keys)
        async for later_keys, _ in read_key_batches(runtime, objects, later_segments, task.primary_id):
            shared, _rows = await run(find_rows, keys.values, later_keys.values)
            if len(shared):
                raise _repeated(later_keys, int(shared[0]))


def _read_keys(entry: SegmentEntry, primary_id: int, data: memoryview, verifier: BlockVerifier | None) -> Column:
    keys = ScalarFile(data, entry.scalars.key, verifier).column(primary_id)
    return keys.take(np.arange(len(keys)))  # a copy, which does not need the file


def _merge_keys(parts: Sequence[Column]) -> Column:
    keys = concatenate(parts)
    return keys.take(sort_order(keys.values))


def _check_distinct(keys: Column) -> None:
    if has_duplicates(keys.values):
        values = np.asarray(keys.values)
        raise _repeated(keys, int(np.argmax(values[1:] == values[:-1])))


def _repeated(keys: Column, position: int) -> ImportFailedError:
    return ImportFailedError(
        f"the primary key {key_at(keys, position)!r} is in more than one row of the files, and this import "
        "replaces rows by their keys: keep one row of each key"
    )
