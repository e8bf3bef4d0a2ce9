"""Growing segments: rows that are durable in the WAL but not yet flushed.

One streaming node owns a growing segment and only one task modifies it. Its buffers (`growing_columns`) are
append-only, so a `GrowingReader` taken at n rows stays valid while more rows are appended.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable, Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from elanus.base.runtime.offload import BYTE_US
from elanus.expr import Lookup, ShredCache
from elanus.expr.binding.bound_tree import RowLeaf
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import RowMask, VectorIndex
from elanus.index.declaration import DENSE_TYPES
from elanus.index.vectors import Vectors, as_float32, squared_norms
from elanus.model.channel import ORIGIN, Position
from elanus.model.columns import FEW_ROWS, Batch, Column, FewStrings, Mask, Rows, Values
from elanus.model.reads import PARTITION_IDS_ID
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import common_fingerprints
from elanus.model.timestamp import TIMESTAMP_MAX
from elanus.model.types import Metric
from elanus.segment.access_paths import look_up
from elanus.segment.deletes import Deletes, Timestamps, hide
from elanus.segment.field_readers import ColumnReader, FieldReader
from elanus.segment.formats.files import TIMESTAMP_ID
from elanus.segment.growing_columns import GrowingArray, GrowingColumn
from elanus.segment.interim_graphs import GraphKey, GraphSlot
from elanus.segment.interim_index import InterimHeads
from elanus.segment.key_filter import GrowingFilter, ProbedKeys
from elanus.segment.pk_index import Key, KeyBound, KeyRuns, take_values
from elanus.segment.reader import Visibility, backfill_column, visible_rows
from elanus.segment.vector_columns import searchable
from elanus.segment.virtual_columns import VirtualColumn, is_large_virtual

COMPARED_MAX: Final = 8
"""Up to this many partition ids are compared one by one; larger sets use `np.isin`."""
ROW_OVERHEAD_BYTES: Final = 44
"""Memory per row beyond its values: two timestamps, the partition, the key index entry and a squared norm."""
APPEND_BYTE_US: Final = 0.002
"""Cost of copying one byte into memory that is not yet committed, including page faults."""
FILTERED_KEYS_MIN: Final = 64
"""Fewer keys are searched for at once, which costs less than hashing them."""
HASHED_ROWS_PER_KEY_MAX: Final = 8
"""How many rows a lookup adds to the Bloom filter for each of its keys, so that its time follows its own size."""
_LIVE_ROWS: Final = "live rows"


class GrowingSegment:
    """Rows of all partitions of one shard between two positions of its log."""

    def __init__(self, segment_id: int, schema: CollectionSchema) -> None:
        self.segment_id = segment_id
        self.schema = schema
        self.primary_id = schema.primary.field_id
        self.row_count = 0
        self.size_bytes = 0
        self.timestamp_min = TIMESTAMP_MAX
        self.timestamp_max = 0
        self.first_position = ORIGIN
        self.last_position = ORIGIN
        self.deleted_count = 0
        self.deleted_at_max = 0
        """No row was deleted later."""
        self.unfilled_rows: Counter[int] = Counter()
        """By the id of a function's output field, the rows that were written before the function was added."""
        self.analyzers: dict[int, str] = {}
        """The fingerprints that the writes of all rows have in common; see `SegmentEntry.analyzers`."""
        self._columns: dict[int, GrowingColumn] = {}
        self._fields: dict[int, FieldSchema] = {}
        """The field of every column, including dropped fields that a read in flight may still need."""
        self._virtual: dict[int, VirtualColumn] = {}
        """The fields for which no row has brought a value."""
        self._timestamps = GrowingArray(np.empty(0, np.uint64))
        self._deleted_at = GrowingArray(np.empty(0, np.uint64))
        self._partitions = GrowingArray(np.empty(0, np.int64))
        self._squares: dict[int, GrowingArray] = {}
        self._staged_squares: dict[int, tuple[npt.NDArray[Any], npt.NDArray[np.float32]]] = {}
        self._searchable: dict[int, Vectors | ScoredVectors] = {}
        self._keys = KeyRuns()
        self._key_filter = GrowingFilter()
        self.cache_owner: Hashable = object()
        self.texts = ShredCache()
        """Analyzed texts, JSON paths and access paths, each of a prefix of the rows."""
        self.prepared: dict[object, Any] = {}
        self.interim = InterimHeads()
        self.graphs: dict[GraphKey, GraphSlot] = {}

    def stage(self, batch: Batch) -> None:
        """Copy a batch in ahead of its `append`, so that the append is fast.

        May run on any thread while nothing else is appended. Readers see no change, and the copy is harmless if the
        `append` never comes.
        """
        for field_id, growing in list(self._columns.items()):
            column = batch.columns.get(field_id)
            if column is not None:
                growing.stage(column)
        for field_id in list(self._squares):
            if field_id in batch.columns:
                values = np.asarray(batch.columns[field_id].values)
                self._staged_squares[field_id] = (values, squared_norms(as_float32(values)))

    def can_take(self, batch: Batch) -> bool:
        """Return whether appending the batch would not fill in a large virtual column."""
        return not self._virtual or self.large_virtual_ids.isdisjoint(batch.columns)

    @property
    def large_virtual_ids(self) -> frozenset[int]:
        """The fields whose columns are virtual and too large to be filled in."""
        return frozenset(field_id for field_id, column in self._virtual.items() if is_large_virtual(column))

    def append(
        self,
        batch: Batch,
        partition_ids: Rows,
        timestamp: int,
        position: Position,
        analyzers: dict[int, str] | None = None,
    ) -> None:
        """Add the rows of one record. Fields the batch lacks (older schema) get their default or null."""
        if self.row_count == 0:
            self.first_position = position
            self.analyzers = analyzers or {}
        elif self.analyzers and analyzers != self.analyzers:
            self.analyzers = common_fingerprints([self.analyzers, analyzers or {}])
        count = batch.row_count
        for field in self.schema.fields:
            column = batch.columns.get(field.field_id)
            if column is None:
                column = backfill_column(self.schema, field, count, batch.columns.get)
                self._count_unfilled(field, count)
            self._add_column(field, column, self.row_count)
        self._timestamps.repeat(timestamp, count)
        self._deleted_at.repeat(TIMESTAMP_MAX, count)
        self._partitions.extend(partition_ids)
        keys = batch.columns[self.primary_id]
        self._keys.add(keys if isinstance(keys, FewStrings) else keys.values, self.row_count)
        self.row_count += count
        self.size_bytes += batch.nbytes
        self.timestamp_min = min(self.timestamp_min, timestamp)
        self.timestamp_max = timestamp
        self.last_position = position

    def part(self, segment_id: int, start: int, stop: int) -> GrowingSegment:
        """Return rows [start, stop) and their deletes as a new segment. The caller sets its positions."""
        part = GrowingSegment(segment_id, self.schema)
        part.first_position, part.last_position = self.first_position, self.last_position
        if stop == start:
            return part
        for field in self.schema.fields:
            column = self.column(field.field_id, stop)
            if isinstance(column, VirtualColumn):
                part._add_column(field, VirtualColumn(column.one, stop - start), 0)
            else:
                part._add_column(field, column.slice(start, stop), 0)
        timestamps, deleted_at = self.timestamps(stop)[start:], self.deleted_at(stop)[start:]
        part._timestamps.extend(timestamps)
        part._deleted_at.extend(deleted_at)
        part._partitions.extend(self.partition_ids(stop)[start:])
        part._keys.add(part.column(self.schema.primary.field_id, stop - start).values, 0)
        part.row_count = stop - start
        part.analyzers = self.analyzers
        part.unfilled_rows = +Counter({one: min(rows, stop) - start for one, rows in self.unfilled_rows.items()})
        part.size_bytes = self.size_bytes * part.row_count // self.row_count
        part.timestamp_min, part.timestamp_max = int(timestamps[0]), int(timestamps[-1])
        part.deleted_at_max = self.deleted_at_max
        part.deleted_count = int(np.count_nonzero(deleted_at != np.uint64(TIMESTAMP_MAX)))
        return part

    def extend_schema(self, schema: CollectionSchema) -> None:
        """Switch to a newer schema. Existing rows get the default or null in added fields."""
        known = {field.field_id for field in self.schema.fields}
        self.schema = schema
        count = self.row_count
        if count:
            for field in schema.fields:
                if field.field_id not in known:
                    column = backfill_column(schema, field, count, lambda field_id: self.column(field_id, count))
                    self._add_column(field, column, 0)
                    self._count_unfilled(field, count)

    def _count_unfilled(self, field: FieldSchema, row_count: int) -> None:
        if field.is_function_output:
            self.unfilled_rows[field.field_id] += row_count

    def _add_column(self, field: FieldSchema, column: Column, rows_before: int) -> None:
        if field.field_id not in self._columns:
            self._fields.setdefault(field.field_id, field)
            if isinstance(column, VirtualColumn):
                self._virtual[field.field_id] = VirtualColumn(column.one, rows_before + len(column))
                return
            self._columns[field.field_id] = GrowingColumn(column)
            if (earlier := self._virtual.get(field.field_id)) is not None:
                self._add_column(field, earlier, 0)
                del self._virtual[field.field_id]  # Only now, since other threads read the field.
        self._columns[field.field_id].extend(column, rows_before)
        if field.data_type in DENSE_TYPES:
            self._add_squares(field, column)

    def _add_squares(self, field: FieldSchema, column: Column) -> None:
        """Append the squared norms that searches of a dense field need."""
        values = np.asarray(column.values)
        staged = self._staged_squares.pop(field.field_id, None)
        squares = staged[1] if staged is not None and staged[0] is values else squared_norms(as_float32(values))
        if field.field_id not in self._squares:
            self._squares[field.field_id] = GrowingArray(squares)
        self._squares[field.field_id].extend(squares)

    def apply_deletes(self, deletes: Deletes, keys: ProbedKeys | None = None) -> Rows:
        """Hide rows added before these deletes, and return the positions of the deletes that hid one.

        Pass the deletes' `keys` if most of them are probably absent.
        """
        count = self.row_count
        probes, rows = self._keys.find(deletes.keys.values) if keys is None else self._find_rare(keys)
        if not len(rows):
            return probes
        # Deletes arrive in timestamp order, so a hidden row is not affected again, and is counted once.
        deleted_at = self._deleted_at.view(count)
        alive = deleted_at[rows] == np.uint64(TIMESTAMP_MAX)
        found = (probes[alive], rows[alive])
        self.deleted_at_max = max(self.deleted_at_max, int(deletes.timestamps.max()))
        effective = hide(deletes, found, self.timestamps(count), deleted_at, self.partition_ids(count))
        self.deleted_count += len(effective)
        return effective

    def _find_rare(self, keys: ProbedKeys) -> tuple[Rows, Rows]:
        """Like `find`, but search only the keys that pass a Bloom filter, if that has caught up with the rows."""
        values, known = keys.values, self._key_filter
        if len(values) < FILTERED_KEYS_MIN or not self.row_count:
            return self._keys.find(values)
        stop = min(self.row_count, known.key_count + HASHED_ROWS_PER_KEY_MAX * len(values))
        known.add(self.column(self.primary_id, stop).values[known.key_count :])
        if known.key_count < self.row_count:
            return self._keys.find(values)
        candidates = np.flatnonzero(known.may_hold(keys))
        probes, rows = self._keys.find(take_values(values, candidates))
        return candidates[probes], rows

    @property
    def memory_bytes(self) -> int:
        """Estimated memory of the rows, hidden ones included."""
        return self.size_bytes + ROW_OVERHEAD_BYTES * self.row_count + self._key_filter.nbytes

    @property
    def derived_bytes(self) -> int:
        """The size of what filters have cached, which `memory_bytes` does not include."""
        return self.texts.nbytes

    def forget_derived(self) -> None:
        """Drop what filters have cached, and what was prepared."""
        self.texts, self.prepared = ShredCache(), {}

    def column(self, field_id: int, row_count: int) -> Column:
        """Return the first `row_count` rows of a field."""
        virtual = self._virtual.get(field_id)
        if virtual is None:
            return self._columns[field_id].view(row_count)
        return virtual if len(virtual) == row_count else VirtualColumn(virtual.one, row_count)

    def value_bytes(self, field_id: int, row_count: int) -> float:
        """Return the mean size of the field's first `row_count` values."""
        virtual = self._virtual.get(field_id)
        return self._columns[field_id].value_bytes(row_count) if virtual is None else virtual.one.nbytes

    def is_virtual(self, field_id: int) -> bool:
        """Return whether no row has brought a value for the field."""
        return field_id in self._virtual

    def vectors(self, field_id: int, row_count: int) -> Vectors | ScoredVectors:
        """Return the first rows of a vector field in searchable form, cached until rows are added."""
        known = self._searchable.get(field_id)
        if known is not None and len(known) == row_count:
            return known
        values, squares = self.column(field_id, row_count).values, self._squares.get(field_id)
        if squares is not None:
            found: Vectors | ScoredVectors = Vectors(np.asarray(values), squares.view(row_count))
        else:
            found = searchable(values, self._fields[field_id])
        self._searchable[field_id] = found
        return found

    def timestamps(self, row_count: int) -> Timestamps:
        """Return the record timestamps of the first rows."""
        return self._timestamps.view(row_count)

    def deleted_at(self, row_count: int) -> Timestamps:
        """Return the delete timestamps of the first rows; TIMESTAMP_MAX for live rows."""
        return self._deleted_at.view(row_count)

    def partition_ids(self, row_count: int) -> Rows:
        """Return the partition ids of the first rows."""
        return self._partitions.view(row_count)

    def find(self, keys: Values) -> tuple[Rows, Rows]:
        """Return all pairs (index in `keys`, row) with equal keys, including deleted rows."""
        return self._keys.find(keys)

    def rows_by_key(self, start: KeyBound | None, count: int) -> tuple[Rows, Key | None]:
        """See `SegmentReader.rows_by_key`."""
        return self._keys.rows_by_key(start, count)

    def row_counts(self) -> dict[int, int]:
        """Return the row count of each partition, including deleted rows."""
        ids, counts = np.unique(self._partitions.view(self.row_count), return_counts=True)
        return dict(zip(ids.tolist(), counts.tolist(), strict=True))

    def reader(self) -> GrowingReader:
        """Return a reader over the current rows."""
        return GrowingReader(self, self.row_count)


def _among(ids: Rows, requested: Collection[int]) -> Mask:
    """Return the mask of `ids` that are in `requested`, which is usually small."""
    if len(requested) > COMPARED_MAX:
        return np.isin(ids, np.fromiter(requested, np.int64, len(requested)))
    found = np.zeros(len(ids), np.bool_)
    for one in requested:
        found |= ids == one
    return found


class GrowingReader:
    """A view of a growing segment at a fixed row count; also a `text_match.GrowingSource`.

    Any thread may use it, except for `vectors`, `index`, `graph_index` and `find_live_rows`.
    """

    first_row = 0
    may_repeat_keys = True

    def __init__(self, segment: GrowingSegment, row_count: int) -> None:
        self.segment = segment
        self.row_count = row_count
        self.primary_id = segment.primary_id
        self.cache_owner = segment.cache_owner
        self.prepared = segment.prepared

    def prepare(self, key: object, value: Any) -> None:
        self.prepared[key] = value

    @property
    def timestamp_min(self) -> int:
        return self.segment.timestamp_min

    @property
    def timestamp_max(self) -> int:
        return self.segment.timestamp_max

    def field_reader(self, field_id: int) -> FieldReader:
        segment = self.segment
        if field_id == TIMESTAMP_ID:
            return ColumnReader(Column(self.timestamps))
        if field_id == PARTITION_IDS_ID:
            return ColumnReader(Column(segment.partition_ids(self.row_count)))
        if segment.is_virtual(field_id):
            return ColumnReader(self.column(field_id))
        reader = self.prepared[field_id] = segment._columns[field_id]
        return reader

    def is_loaded(self, field_id: int) -> bool:
        return not self.segment.is_virtual(field_id)

    def fetch_us(self, field_ids: tuple[int, ...], row_count: int) -> float:
        if row_count <= FEW_ROWS:  # The size of all fields is at hand.
            return BYTE_US * row_count * self.segment.size_bytes / max(self.row_count, 1)
        return BYTE_US * row_count * sum(self.value_bytes(one) if one > TIMESTAMP_ID else 8 for one in field_ids)

    def lookup(self, leaf: RowLeaf) -> Lookup | None:
        return look_up(self, self.segment.texts, leaf)

    @property
    def keys(self) -> Values:
        return self.column(self.segment.primary_id).values

    @property
    def key_column(self) -> Column:
        return self.column(self.segment.primary_id)

    @property
    def timestamps(self) -> Timestamps:
        return self.segment.timestamps(self.row_count)

    def timestamps_at(self, rows: Rows) -> Timestamps:
        return self.timestamps[rows]

    def decode_us(self, field_ids: Sequence[int], row_count: int) -> float:
        return 0.0

    def column(self, field_id: int) -> Column:
        return self.segment.column(field_id, self.row_count)

    def value_bytes(self, field_id: int) -> float:
        return self.segment.value_bytes(field_id, self.row_count)

    def whole_column(self, field_id: int) -> Column:
        """Return the same as `column`, since this reader starts at row 0."""
        return self.column(field_id)

    @property
    def texts(self) -> ShredCache:
        """The segment's cache of analyzed text and shredded JSON paths."""
        return self.segment.texts

    derived = texts

    def vectors(self, field_id: int) -> Vectors | ScoredVectors:
        return self.segment.vectors(field_id, self.row_count)

    def index(self, field_id: int) -> VectorIndex | None:
        interim = self.segment.interim  # Asking for the vectors would fill in a virtual column.
        return interim.index(field_id, self.vectors(field_id)) if interim.has(field_id) else None

    def graph_index(self, field_id: int, metric: Metric) -> VectorIndex | None:
        slot = self.segment.graphs.get((field_id, metric))
        return None if slot is None else slot.index(self.vectors(field_id))

    def find(self, keys: Values) -> tuple[Rows, Rows]:
        probes, rows = self.segment.find(keys)
        if not len(rows):
            return probes, rows
        inside = rows < self.row_count
        return probes[inside], rows[inside]

    def rows_by_key(self, start: KeyBound | None, count: int) -> tuple[Rows, Key | None]:
        rows, last = self.segment.rows_by_key(start, count)
        return rows[rows < self.row_count], last

    def may_hide_rows(self, visibility: Visibility) -> bool:
        segment = self.segment
        is_in_time = segment.timestamp_max <= visibility.timestamp and visibility.expire_before <= segment.timestamp_min
        is_whole = visibility.partition_ids is None and not visibility.dropped_partitions
        return not (is_in_time and is_whole) or segment.deleted_count > 0 or visibility.expiry is not None

    def find_live_rows(self, visibility: Visibility) -> RowMask | None:
        """Return the rows that are not deleted, if nothing else hides a row from this read; otherwise None.

        The result is one object until the next write, so the plans that were made for it stay cached.
        """
        segment = self.segment
        is_current = visibility.timestamp >= max(segment.timestamp_max, segment.deleted_at_max)
        is_whole = visibility.partition_ids is None and not visibility.dropped_partitions
        may_expire = visibility.expiry is not None or visibility.expire_before > segment.timestamp_min
        if not segment.deleted_count or not is_current or not is_whole or may_expire:
            return None
        version = self.row_count, segment.deleted_count
        known: tuple[tuple[int, int], RowMask] | None = self.prepared.get(_LIVE_ROWS)
        if known is None or known[0] != version:
            known = version, RowMask.of(segment.deleted_at(self.row_count) == np.uint64(TIMESTAMP_MAX))
            self.prepare(_LIVE_ROWS, known)
        return known[1]

    def visible(self, visibility: Visibility, rows: Rows | None = None) -> Mask | None:
        if not self.may_hide_rows(visibility):
            return None
        segment, count = self.segment, self.row_count
        chosen = slice(None) if rows is None else rows
        deleted_at = segment.deleted_at(count)[chosen] if segment.deleted_count else None
        mask = visible_rows(segment.timestamps(count)[chosen], deleted_at, visibility, segment.timestamp_max)
        for partition_ids, requested in ((visibility.partition_ids, True), (visibility.dropped_partitions, False)):
            if partition_ids is None or (not requested and not partition_ids):
                continue
            inside = _among(segment.partition_ids(count)[chosen], partition_ids)
            inside = inside if requested else ~inside
            mask = inside if mask is None else mask & inside
        return mask
