"""Tells the file cache how searches use each of a segment's files, which decides their `eviction.Rank`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from elanus.index.declaration import DENSE_TYPES
from elanus.index.graphs.cold_graph import estimate_cold_bytes
from elanus.index.registry import has_learned_postings, is_readable
from elanus.model.schema import CollectionSchema
from elanus.model.segment import SegmentEntry
from elanus.model.types import DataType
from elanus.segment.cache.files import CachedFile

_FETCHED_BY_ROW: Final = frozenset({*DENSE_TYPES, DataType.SPARSE_FLOAT_VECTOR})


def describe_uses(files: Iterable[CachedFile[Any]], entry: SegmentEntry, schema: CollectionSchema) -> None:
    """Mark the files of which a search reads a few rows, and those of graphs that have a cold form."""
    read_by_row = set(entry.text_files)
    code_bytes = {}
    for index in filter(is_readable, entry.indexes):
        field = schema.field_by_id(index.field_id)
        if field is None or field.data_type not in _FETCHED_BY_ROW or index.field_id not in entry.vectors:
            continue
        read_by_row.add(entry.vectors[index.field_id])
        if index.code_bytes:
            code_bytes[index.file] = estimate_cold_bytes(index.code_bytes, field.dimension)
    postings = {index.file for index in entry.indexes if has_learned_postings(index)}
    for file in files:
        file.is_postings = file.ref in postings
        file.is_read_by_row = file.is_postings or file.ref in read_by_row
        file.code_bytes = code_bytes.get(file.ref, 0)
