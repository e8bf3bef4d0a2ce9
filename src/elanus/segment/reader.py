"""The interface through which search reads a growing or sealed segment: columns, keys and MVCC visibility."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import pyarrow as pa

from elanus.expr import Lookup, ShredCache
from elanus.expr.binding.bound_tree import RowLeaf
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import VectorIndex
from elanus.index.vectors import Vectors
from elanus.model.columns import NUMPY_DTYPES, Column, Mask, Rows, Values, arrow_type
from elanus.model.elements import all_null
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.ttl import Expiry
from elanus.model.types import DataType, Metric
from elanus.rows.structs import counting_subfield
from elanus.segment.deletes import Timestamps
from elanus.segment.field_readers import FieldReader
from elanus.segment.pk_index import Key, KeyBound
from elanus.segment.virtual_columns import VirtualColumn


@dataclass(frozen=True, slots=True)
class Visibility:
    """The rows that a read may see.

    These are the rows as of `timestamp` in `partition_ids` (None: all) except `dropped_partitions`. Rows with a
    timestamp below `expire_before` are excluded, and so are rows that have expired under `expiry`, which `search.ttl`
    applies.
    """

    timestamp: int
    partition_ids: tuple[int, ...] | None = None
    dropped_partitions: tuple[int, ...] = ()
    expire_before: int = 0
    expiry: Expiry | None = None


class SegmentReader(Protocol):
    """An immutable view of a segment. Row numbers are stable for the reader's lifetime."""

    row_count: int
    primary_id: int
    may_repeat_keys: bool
    """Whether two visible rows might share a key. If not, the rows are in key order."""
    cache_owner: Hashable
    """The first part of the segment's keys in `cache.derived`."""
    prepared: dict[object, Any]
    """What `prepare` has retained: the field readers by field id, and the scorers."""

    def prepare(self, key: object, value: Any) -> None:
        """Retain a value that references the segment's columns or indexes, unless its files may be evicted."""
        ...

    @property
    def derived(self) -> ShredCache:
        """The segment's JSON paths, analyzed texts and access paths."""
        ...

    @property
    def timestamp_min(self) -> int:
        """No row is older."""
        ...

    @property
    def timestamp_max(self) -> int:
        """No row is newer."""
        ...

    @property
    def keys(self) -> Values:
        """Primary keys by row. This may read them all; take rows from `key_column`."""
        ...

    @property
    def key_column(self) -> Column:
        """The column of the primary keys."""
        ...

    @property
    def timestamps(self) -> Timestamps:
        """Record timestamps by row, uint64."""
        ...

    def timestamps_at(self, rows: Rows) -> Timestamps:
        """Return the record timestamps of these rows, without reading all others."""
        ...

    def field_reader(self, field_id: int) -> FieldReader:
        """Return the reader of a field, of `TIMESTAMP_ID` or of `PARTITION_IDS_ID`. Opening it may decode."""
        ...

    def is_loaded(self, field_id: int) -> bool:
        """Return whether the field is known to be in memory, and to stay there."""
        ...

    def fetch_us(self, field_ids: tuple[int, ...], row_count: int) -> float:
        """Estimate the cost of taking these fields of this many rows, with their decoding."""
        ...

    def lookup(self, leaf: RowLeaf) -> Lookup | None:
        """Return the cheapest lookup for the predicate; see `index_lookup.IndexedSource`."""
        ...

    def column(self, field_id: int) -> Column:
        """Return the column of all rows."""
        ...

    def value_bytes(self, field_id: int) -> float:
        """Return the approximate size in memory of one value of the field."""
        ...

    def decode_us(self, field_ids: Sequence[int], row_count: int) -> float:
        """Estimate the cost of the decoding that reading these fields of this many rows would cause now."""
        ...

    def vectors(self, field_id: int) -> Vectors | ScoredVectors:
        """Return a vector column in searchable form."""
        ...

    def graph_index(self, field_id: int, metric: Metric) -> VectorIndex | None:
        """Return the field's interim graph, if it has no index of its own and the graph can serve all rows."""
        ...

    def index(self, field_id: int) -> VectorIndex | None:
        """Return the index of a vector field, if it has one."""
        ...

    def find(self, keys: Values) -> tuple[Rows, Rows]:
        """Return all pairs (index in `keys`, row) with equal keys, whether visible or not."""
        ...

    def rows_by_key(self, start: KeyBound | None, count: int) -> tuple[Rows, Key | None]:
        """Return all rows, visible or not, of the smallest keys from `start` on, and the largest of those keys.

        There are about `count` rows or more, in no particular order. The key is None if no larger key exists."""
        ...

    def may_hide_rows(self, visibility: Visibility) -> bool:
        """Return False if the read is known to see every row, also under a TTL field."""
        ...

    def visible(self, visibility: Visibility, rows: Rows | None = None) -> Mask | None:
        """Return the visibility mask of all rows, or of `rows`. None means that all are visible."""
        ...


def visible_rows(
    timestamps: Timestamps, deleted_at: Timestamps | None, visibility: Visibility, timestamp_max: int
) -> Mask | None:
    """Apply the MVCC rule of `segment.deletes` and the TTL to whole columns. Return None if all rows are visible."""
    mask: Mask | None = None
    if timestamp_max > visibility.timestamp:
        mask = timestamps <= np.uint64(visibility.timestamp)
    if deleted_at is not None:
        alive = deleted_at > np.uint64(visibility.timestamp)
        mask = alive if mask is None else mask & alive
    if visibility.expire_before:
        fresh = timestamps >= np.uint64(visibility.expire_before)
        mask = fresh if mask is None else mask & fresh
    return mask


def backfill_column(
    schema: CollectionSchema, field: FieldSchema, row_count: int, column_of: Callable[[int], Column | None]
) -> Column:
    """Return the column for rows written before the field existed. `column_of` returns their stored columns."""
    like = counting_subfield(schema, field)
    if like is None:
        return VirtualColumn(missing_column(field, 1), row_count)
    return all_null(field, like, column_of(like.field_id) or missing_column(like, row_count))


def missing_column(field: FieldSchema, row_count: int) -> Column:
    """Return a column of the field's default, or of nulls. For added struct sub-fields, use `backfill_column`."""
    valid = None if field.default is not None else np.zeros(row_count, np.bool_)
    if field.data_type in NUMPY_DTYPES:
        dtype = np.dtype(NUMPY_DTYPES[field.data_type])
        if field.data_type.is_vector:
            return Column(np.zeros((row_count, field.width), dtype), valid)
        return Column(np.full(row_count, 0 if field.default is None else field.default, dtype), valid)
    kind = arrow_type(field.data_type, field.element_type)
    filler: object = [] if field.data_type is DataType.ARRAY else "" if kind == pa.large_string() else b""
    if field.data_type is DataType.JSON:
        filler = b"{}" if field.is_dynamic else b"null"
        valid = None if field.is_dynamic else valid
    return Column(pa.repeat(pa.scalar(filler if field.default is None else field.default, kind), row_count), valid)
