"""Estimates how long a background task will take and how much memory, and so which tasks a data node runs at the same
time.

It runs one long task at a time, since each may use every core and several times its input in memory. At the same time
it runs one short task, so that a small index need not wait for the build of a large one. The coordinator orders its
queue by the same estimate.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from elanus.model.schema import FieldSchema
from elanus.model.segment import SegmentEntry

SHORT_S_MAX: Final = 5.0
"""A task that is estimated to take no longer is a short one: 15 MB of vectors, 60 MB to merge, 500 MB of scalars, of
which an index reads one column."""
VECTOR_BYTES_PER_S: Final = 3e6
"""What one core makes of an HNSW graph."""
MERGE_BYTES_PER_S: Final = 12e6
SCALAR_BYTES_PER_S: Final = 100e6
IN_PLACE_RATIO: Final = 2
"""Memory of a build for each byte of its vectors, where these become part of the file."""
COPYING_RATIO: Final = 4
"""The same where the library has copies of its own, and for scalars."""
MERGED_RATIO: Final = 1.25
"""Memory for each byte that a merge makes."""


def build_s(entry: SegmentEntry, field: FieldSchema) -> float:
    """Seconds that an index of the field over a segment takes, roughly."""
    if field.data_type.is_vector:
        file = entry.vectors.get(field.field_id)
        return 0.0 if file is None else file.size_bytes / VECTOR_BYTES_PER_S
    return _scalar_bytes(entry, field) / SCALAR_BYTES_PER_S


def _scalar_bytes(entry: SegmentEntry, field: FieldSchema) -> int:
    """What is read of a field that has no vectors."""
    return entry.text_bytes(field.field_id) + (entry.scalar_bytes or entry.scalars.size_bytes)


def build_bytes(entry: SegmentEntry, field: FieldSchema, *, in_place: bool) -> int:
    """Memory that building an index of the field over a segment takes, roughly."""
    if not field.data_type.is_vector:
        return COPYING_RATIO * _scalar_bytes(entry, field)
    file = entry.vectors.get(field.field_id)
    return 0 if file is None else (IN_PLACE_RATIO if in_place else COPYING_RATIO) * file.size_bytes


def merge_bytes(inputs: Iterable[SegmentEntry], output_count: int) -> int:
    """Memory that merging segments takes, roughly: their scalars, and one new segment after the other."""
    sizes = [(entry.scalar_bytes or entry.scalars.size_bytes, _unpacked_bytes(entry)) for entry in inputs]
    return int(sum(scalars + MERGED_RATIO * size / max(1, output_count) for scalars, size in sizes))


def _unpacked_bytes(entry: SegmentEntry) -> int:
    """Of all data files."""
    packed = sum(file.size_bytes for file in entry.text_files)
    return entry.size_bytes - packed + sum(map(entry.text_bytes, entry.texts))


def merge_s(inputs: Iterable[SegmentEntry]) -> float:
    """Seconds that merging segments takes, roughly."""
    return sum(entry.size_bytes for entry in inputs) / MERGE_BYTES_PER_S


def is_short(estimated_s: float) -> bool:
    """Whether a task may run beside a long one."""
    return estimated_s <= SHORT_S_MAX
