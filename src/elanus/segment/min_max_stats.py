"""Pruning statistics, computed when a segment is written: scalar min/max and the clustering key's vector region."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.index.clustering.bounding_spheres import region_of
from elanus.index.declaration import DENSE_TYPES
from elanus.index.vectors import Vectors
from elanus.model.columns import Batch, Column, Values
from elanus.model.schema import CollectionSchema
from elanus.model.segment import RANGE_CHARACTERS_MAX, Region, ValueRange
from elanus.model.types import DataType


def has_range(data_type: DataType) -> bool:
    """Return whether filters compare values of this type by order."""
    return data_type.is_number or data_type in (DataType.BOOL, DataType.VARCHAR, DataType.TIMESTAMPTZ)


def value_ranges(batch: Batch, schema: CollectionSchema) -> dict[int, ValueRange]:
    """Return min/max by field id. A field that contains NaN is omitted, because NaN is in no range."""
    fields = [field.field_id for field in schema.fields if has_range(field.data_type)]
    ranges = {field_id: _range_of(batch.columns[field_id]) for field_id in fields}
    return {field_id: found for field_id, found in ranges.items() if found is not None}


def positions_in_range(ascending: Values, bounds: ValueRange | None) -> slice:
    """Return the positions of the sorted values that a field with these statistics (None: unknown) may hold."""
    if bounds is None or bounds.lowest is None or bounds.highest is None:
        return slice(0, len(ascending))

    def value_at(position: int) -> Any:
        value = ascending[position]
        return value.item() if isinstance(ascending, np.ndarray) else value.as_py()[:RANGE_CHARACTERS_MAX]

    positions = range(len(ascending))
    start = bisect_left(positions, bounds.lowest, key=value_at)
    return slice(start, bisect_right(positions, bounds.highest, key=value_at))


def vector_regions(batch: Batch, schema: CollectionSchema) -> dict[int, Region]:
    """Return the vector region of the clustering key, by field id.

    Other vector fields are spread over all segments, so regions would not prune them. A clustering key that was added
    to an existing collection may contain nulls, which belong to no region.
    """
    fields = [field.field_id for field in schema.fields if field.is_clustering_key and field.data_type in DENSE_TYPES]
    return {field_id: _region_of(batch.columns[field_id]) for field_id in fields}


def _region_of(column: Column) -> Region:
    if column.valid is not None and not column.valid.all():
        column = column.take(np.flatnonzero(column.valid))
    return region_of(Vectors(np.asarray(column.values)))


def _range_of(column: Column) -> ValueRange | None:
    values, valid = column.values, column.valid
    has_null = valid is not None and not valid.all()
    if valid is not None and has_null:
        values = values[valid] if isinstance(values, np.ndarray) else values.filter(pa.array(valid))
    if len(values) == 0:
        return ValueRange(None, None, has_null)
    if not isinstance(values, np.ndarray):
        lowest, highest = pc.min_max(values).as_py().values()
        return ValueRange(lowest[:RANGE_CHARACTERS_MAX], highest[:RANGE_CHARACTERS_MAX], has_null)
    lowest, highest = values.min().item(), values.max().item()
    return None if lowest != lowest else ValueRange(lowest, highest, has_null)
