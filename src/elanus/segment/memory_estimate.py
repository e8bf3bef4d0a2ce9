"""Estimate the memory of a loaded sealed segment from its manifest entry alone.

The estimate covers what searches touch: decoded scalar columns, and mapped vector columns and indexes. The OS can evict
mapped pages, but a node whose working set exceeds its memory reads from disk for every query.
"""

from __future__ import annotations

from typing import Final

from elanus.index.graphs.column_graph import COLUMN_GRAPH_TYPES
from elanus.index.registry import answers_alone, is_readable, resident_bytes
from elanus.model.segment import FileRef, SegmentEntry

DECODED_RATIO: Final = 2
"""Assumed ratio of decoded size to file size for entries that do not record `scalar_bytes`."""
VECTORS_ON_DISK: Final = frozenset({"DISKANN", "IVF_RABITQ"})
"""Index types for more vectors than memory. A search reads only its candidates' raw vectors, so these do not count."""


def footprint(entry: SegmentEntry) -> int:
    """Return the bytes of memory that a node needs to serve this segment."""
    return sum(size_bytes for _, size_bytes in file_footprints(entry))


def file_footprints(entry: SegmentEntry) -> list[tuple[FileRef, int]]:
    """Return the files that count towards `footprint`, each with its share."""
    scalars = entry.scalar_bytes or DECODED_RATIO * entry.scalars.size_bytes
    readable = [one for one in entry.indexes if is_readable(one)]
    indexes = [
        (index.file, resident_bytes(index.resolved_type, index.searched_bytes, index.params)) for index in readable
    ]
    alone = {
        one.field_id for one in readable if answers_alone(one.resolved_type) or one.resolved_type in VECTORS_ON_DISK
    }
    vectors = [(file, file.size_bytes) for field_id, file in entry.vectors.items() if field_id not in alone]
    return [(entry.scalars, scalars), *vectors, *indexes]


def search_footprint(entry: SegmentEntry) -> int:
    """Return the part of `footprint` that the vectors and their indexes take."""
    return sum(size_bytes for _, size_bytes in search_footprints(entry))


def search_footprints(entry: SegmentEntry) -> list[tuple[FileRef, int]]:
    """Return the files that count towards `search_footprint`, each with its share."""
    files = {*entry.vectors.values(), *(index.file for index in entry.indexes if index.field_id in entry.vectors)}
    return [(file, size_bytes) for file, size_bytes in file_footprints(entry) if file in files]


def walk_footprint(entry: SegmentEntry) -> int:
    """Return the memory that the segment's graphs need even if their vectors stay on disk."""
    graphs = (index for index in entry.indexes if index.resolved_type in COLUMN_GRAPH_TYPES)
    return sum(index.walked_bytes or index.searched_bytes for index in graphs)
