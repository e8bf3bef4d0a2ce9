"""Default indexes: scalar indexes that sealed segments get without a request, on the fields that filters often use.

Their definitions are derived from the schema, and each segment's data decide what is built. The files are those of
INVERTED, or of RTREE for a geometry. A JSON field's index covers only its frequent paths, so filters on other paths
scan.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np

from elanus.base.thresholds import DEFAULT_THRESHOLDS
from elanus.expr.execution.json_shredding import BLOCK_BYTES, decoded_values
from elanus.index.scalars.contract import Path
from elanus.index.scalars.extract import column_values
from elanus.index.scalars.inverted import keyed_file
from elanus.index.scalars.json_index import build_path_index
from elanus.index.scalars.rtree import box_file
from elanus.model.columns import Column
from elanus.model.index import IndexDefinition
from elanus.model.properties import DEFAULT_INDEXES_PROPERTY, is_enabled
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import IndexFile, SegmentEntry
from elanus.model.types import DataType

LABEL: Final = "DEFAULT_INDEX"
"""The index type by which EXPLAIN names a default index."""
FIRST_ID: Final = 1 << 61
"""The id of a default (automatically created) scalar index is this number plus the id of its field.

Such ids are above all ids that are allocated to users' indexes, and below the ids of text match indexes.
"""
FIELDS_MAX: Final = 16
"""The most fields of a collection that get a default index."""
PATHS_MAX: Final = 32
"""The most paths of a JSON field that its default index covers."""
PATH_DEPTH_MAX: Final = 4
"""The most nested keys in a JSON path that a default index covers."""
PATH_SHARE_MIN: Final = 0.05
"""The least fraction of the sampled documents that must have a JSON path for it to be indexed."""
SAMPLE_ROWS_MAX: Final = 512
"""The most documents that are sampled to choose the JSON paths to index."""
ROWS_MIN: Final = 4096
"""The fewest rows at which a segment gets default indexes. A smaller one is scanned in about the time of a lookup."""
INTEGER_ROWS_MIN: Final = DEFAULT_THRESHOLDS.sorted_rows_max + 1
"""The same for an integer field. A smaller segment sorts a field's numbers in memory once filters use it."""
STRING_BYTES_MAX: Final = 128
"""The largest mean string length, in bytes, at which a field is indexed automatically.

An index of longer strings would be little more than a second copy of them.
"""
ARRAY_BYTES_MAX: Final = 1024
"""The largest mean array size, in bytes, at which a field is indexed automatically.

An index of larger arrays would be little more than a second copy of them.
"""
_OFFSET_BYTES: Final = 8
_ELEMENT_TYPES: Final = (DataType.VARCHAR, DataType.INT8, DataType.INT16, DataType.INT32, DataType.INT64)
_PRIORITIES: Final = {
    DataType.JSON: 0,
    **dict.fromkeys((DataType.VARCHAR, DataType.ARRAY), 1),
    DataType.GEOMETRY: 2,
    **dict.fromkeys((DataType.INT8, DataType.INT16, DataType.INT32, DataType.INT64), 3),
}
"""The field types that get a default index. Those with a lower number take the `FIELDS_MAX` places first."""


def define_default_indexes(
    schema: CollectionSchema, requested: Sequence[IndexDefinition], properties: Mapping[str, str]
) -> tuple[IndexDefinition, ...]:
    """Return the definitions of the scalar indexes that a collection gets without the user asking for them.

    Fields that a `requested` index covers get none. The number of fields is limited; see `_PRIORITIES`.
    """
    if not is_enabled(properties, DEFAULT_INDEXES_PROPERTY):
        return ()
    fields = [field for field in schema.fields if _is_eligible(field)]
    fields = [field for field in fields if not any(_covers(index, field) for index in requested)]
    fields.sort(key=lambda field: _PRIORITIES[field.data_type])
    return tuple(
        IndexDefinition(FIRST_ID + field.field_id, "", field.field_id, field.name, _choose_params(field))
        for field in fields[:FIELDS_MAX]
    )


def _choose_params(field: FieldSchema) -> dict[str, str]:
    if field.data_type is DataType.GEOMETRY:
        return {"index_type": "RTREE"}
    return {"index_type": "INVERTED", "json_cast_type": "JSON"}


def _is_eligible(field: FieldSchema) -> bool:
    if field.data_type is DataType.ARRAY:
        is_subfield = "[" in field.name  # Predicates on struct elements use no index.
        return field.element_type in _ELEMENT_TYPES and not is_subfield
    return field.data_type in _PRIORITIES and not field.is_primary


def _covers(index: IndexDefinition, field: FieldSchema) -> bool:
    if index.field_id != field.field_id:
        return False
    if field.data_type is not DataType.JSON:
        return True
    return index.params.get("json_cast_type", "").upper() == "JSON" and not index.document_path(field)


def is_default_index(index_id: int) -> bool:
    """Return whether this is the id of a default index."""
    return FIRST_ID <= index_id < 2 * FIRST_ID


def list_requested_indexes(entry: SegmentEntry) -> list[IndexFile]:
    """Return the segment's indexes other than the default ones."""
    return [index for index in entry.indexes if not is_default_index(index.index_id)]


def is_worth_indexing(entry: SegmentEntry, field: FieldSchema) -> bool:
    """Return whether a segment has enough rows, and values of a suitable size, for a default index on `field`."""
    if field.data_type.is_integer:
        return entry.row_count >= INTEGER_ROWS_MIN and field.field_id in entry.ranges
    size_bytes = entry.field_bytes.get(field.field_id)
    if size_bytes is None or entry.row_count < ROWS_MIN:
        return False
    mean_bytes = size_bytes // entry.row_count - _OFFSET_BYTES
    if field.data_type is DataType.JSON:
        return mean_bytes > len("{}")  # An unused dynamic field needs none.
    if field.data_type is DataType.GEOMETRY:
        return mean_bytes > 0
    return mean_bytes <= (ARRAY_BYTES_MAX if field.data_type is DataType.ARRAY else STRING_BYTES_MAX)


def build_default_index(field: FieldSchema, column: Column) -> Sequence[memoryview]:
    """Build the file of a field's default index."""
    if field.data_type is DataType.JSON:
        return build_path_index(LABEL, column, choose_paths(column))
    if field.data_type is DataType.GEOMETRY:
        return box_file(LABEL, column_values(column, field))
    return keyed_file(LABEL, column_values(column, field))


def choose_paths(column: Column) -> list[Path]:
    """Return the JSON paths to index by default: the most frequent ones with short values, judging by a sample."""
    affordable_count = 1 + len(column) * BLOCK_BYTES // max(1, column.nbytes)
    sample_count = min(len(column), SAMPLE_ROWS_MAX, affordable_count)
    # Evenly spaced rows could miss a kind of document that recurs periodically.
    rows = np.random.default_rng(0).choice(len(column), sample_count, replace=False)
    pending: list[tuple[Path, Any]] = [((), document) for document in decoded_values(column.take(rows), ())]
    counts = Counter[Path]()
    excess_bytes = Counter[Path]()
    while pending:
        path, value = pending.pop()
        if isinstance(value, dict):
            if len(path) < PATH_DEPTH_MAX:
                pending += [((*path, key), member) for key, member in value.items()]
        elif value is not None:
            counts[path] += 1
            excess_bytes[path] += _measure_excess(value)
    frequent = [path for path, count in counts.items() if count >= PATH_SHARE_MIN * sample_count]
    short = [path for path in frequent if excess_bytes[path] <= 0]
    return sorted(short, key=lambda path: (-counts[path], len(path), path))[:PATHS_MAX]


def _measure_excess(value: object) -> int:
    """Return by how many bytes a JSON value exceeds the size limit for arrays or for strings; negative if smaller."""
    if isinstance(value, list):
        return sum(_OFFSET_BYTES + _measure_string(element) for element in value) - ARRAY_BYTES_MAX
    return _measure_string(value) - STRING_BYTES_MAX


def _measure_string(value: object) -> int:
    return len(value.encode()) if isinstance(value, str) else 0
