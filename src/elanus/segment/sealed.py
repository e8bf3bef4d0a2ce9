"""Sealed segments: the rows of one partition in files, sorted by key, plus the deletes applied since.

The data is immutable; only deletes and indexes change. `deleted` and the set of indexes are each replaced in one
assignment, and `deletes_through` is the position up to which every delete of the shard has been applied. A field
without its index may have an interim index.

Deletes are always in memory. Everything else is in files, which a query node may evict (`cache.file_cache`), so the
segment retains no view of those. A large file is verified or fetched as it is read, so every read may raise
CorruptedError or CacheMissError.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeGuard

import numpy as np

from elanus.base.errors import CorruptedError, check
from elanus.base.runtime.offload import BYTE_US, HIT_US
from elanus.expr import Lookup, ShredCache
from elanus.expr.binding.bound_tree import ColumnCompare, RowLeaf
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import Bytes, VectorIndex
from elanus.index.declaration import DENSE_TYPES
from elanus.index.graphs.cold_graph import ColdGraph, name_as_unverified
from elanus.index.post_filter import as_planning
from elanus.index.scalars.contract import ScalarIndex
from elanus.index.vectors import SCATTERED_SHARE_MAX, Residency, Vectors
from elanus.model.channel import ORIGIN, Position
from elanus.model.columns import NUMPY_DTYPES, Column, Mask, Rows, Values, repeated
from elanus.model.reads import PARTITION_IDS_ID
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import IndexFile, SegmentEntry, ValueRange
from elanus.model.types import Metric
from elanus.segment.access_paths import look_up
from elanus.segment.deleted_rows import DeletedRows, DeleteTracker
from elanus.segment.deletes import Deletes, RowDeletes, Timestamps, never_deleted, rows_hit
from elanus.segment.field_readers import ColumnReader, open_reader
from elanus.segment.formats.column_chunks import ColumnChunk, chunk_blocks
from elanus.segment.formats.files import TIMESTAMP_ID, ScalarFile
from elanus.segment.formats.key_index import KeyIndex
from elanus.segment.formats.mapped_column import MappedColumn
from elanus.segment.formats.open_files import FileHandle, VectorFile
from elanus.segment.formats.text_files import TextLocatorColumn, TextSource
from elanus.segment.interim_graphs import GraphKey, GraphSlot
from elanus.segment.interim_index import InterimHeads
from elanus.segment.key_lookup import plan_key_lookup
from elanus.segment.pk_index import Key, KeyBound
from elanus.segment.reader import Visibility, backfill_column, visible_rows
from elanus.segment.vector_columns import searchable
from elanus.segment.virtual_columns import VirtualColumn

NO_TEXTS: Final[Mapping[int, Sequence[TextSource]]] = {}
FIELD_LISTS_MAX: Final = 64
_NO_DELETES: Final = RowDeletes.of_marks(None)


class BuiltScalar(NamedTuple):
    """A scalar index and the file it was mapped from."""

    file: IndexFile
    built: FileHandle[ScalarIndex]


class SealedSegment:
    """A loaded segment, which is also its own `SegmentReader`.

    If its files can be evicted, callers must read it inside `CachedSegmentFiles.read`. `texts` has the source files
    of TEXT fields, by field id. `remote_rows` is ignored, since the vector files themselves serve single rows.
    """

    def __init__(
        self,
        entry: SegmentEntry,
        schema: CollectionSchema,
        scalars: FileHandle[ScalarFile],
        vectors: Mapping[int, FileHandle[VectorFile]],
        remote_rows: object = None,
        texts: Mapping[int, Sequence[TextSource]] = NO_TEXTS,
    ) -> None:
        opened = scalars.get()
        if opened.row_count != entry.row_count:
            raise CorruptedError(f"{entry.scalars.key}: {opened.row_count} rows, the manifest says {entry.row_count}")
        self.entry = entry
        self.schema = schema
        self.row_count = entry.row_count
        self.cache_owner: Hashable = entry.segment_id
        self.deletes_through = ORIGIN if entry.deletion_vectors else entry.deletes_through
        """Nothing is claimed until `fold_deletes` has read the deletion vectors."""
        self.indexes: Mapping[int, FileHandle[VectorIndex | ColdGraph]] = {}
        self._has_used_codes = False
        self.interim = InterimHeads()
        self.graphs: dict[GraphKey, GraphSlot] = {}
        self.scalar_indexes: tuple[BuiltScalar, ...] = ()
        self.shreds = ShredCache(entry.row_count)
        self._chunk_shreds: dict[tuple[int, int], ShredCache] = {}
        """The paths of large JSON fields, by field id and the chunk's first block."""
        self.primary_id = self.sorted_field_id = schema.primary.field_id
        self.index_ids: tuple[int, ...] = ()
        self.is_resident = False
        """Whether the files stay mapped, so that `prepared` may view them."""
        self.residency = Residency.MEMORY
        """Where the pages of its mapped files are. The query node keeps it up to date."""
        self.prepared: dict[object, Any] = {}
        self._scalars = scalars
        self._vectors = vectors
        self._texts = texts
        is_evictable = scalars.may_leave and opened.has_key_index
        self._key_index = None if is_evictable else opened.key_index(self.sorted_field_id)
        self._cached = {} if is_evictable else {self.sorted_field_id: self.key_column}
        """Columns that view no evictable file: keys, vectors, and fields added after the segment was written."""
        self._searchable: dict[int, Vectors | ScoredVectors] = {}
        self._stored: dict[int, bool] = {}
        self._dropped: dict[int, FieldSchema] = {}
        """Dropped fields, retained for reads in flight."""
        self.block_bounds = opened.block_bounds
        dtypes = {one.field_id: NUMPY_DTYPES.get(one.data_type) for one in schema.fields}
        fixed = {one: np.dtype(dtype).itemsize * entry.row_count for one, dtype in dtypes.items() if dtype is not None}
        self._sizes = fixed | entry.field_bytes | {TIMESTAMP_ID: 8 * entry.row_count}
        """The decoded size of the scalar file's columns, where it is known."""
        self._decoded_ids = self._constant_ids()
        """Fields that are known to need no decoding."""
        self._value_bytes: dict[int, float] = {}
        self._row_us: dict[tuple[int, ...], float] = {}
        """The cost of copying one row, by its fields."""
        self._deletes = DeleteTracker(entry.row_count)
        self._deletes.add(opened.marked_rows())
        self.deleted: DeletedRows = self._deletes.state
        """The rows that the deletes applied so far hide."""
        self.deleted_count = len(self.deleted.rows)
        self.may_repeat_keys = self.key_index.has_duplicates

    def _constant_ids(self) -> set[int]:
        """Return the id of the timestamps if all rows have the same, as those of an import do."""
        return {TIMESTAMP_ID} if self.entry.timestamp_min == self.entry.timestamp_max else set()

    def prepare(self, key: object, value: Any) -> None:
        if self.is_resident:
            self.prepared[key] = value

    @property
    def derived(self) -> ShredCache:
        return self.shreds

    @property
    def timestamp_min(self) -> int:
        return self.entry.timestamp_min

    @property
    def timestamp_max(self) -> int:
        return self.entry.timestamp_max

    @property
    def key_index(self) -> KeyIndex:
        return self._key_index or self._scalars.get().key_index(self.sorted_field_id)

    @property
    def key_column(self) -> Column:
        return (self._key_index or self.key_index).column

    @property
    def keys(self) -> Values:
        return self.key_column.values

    @property
    def timestamps(self) -> Timestamps:
        if self.entry.timestamp_min == self.entry.timestamp_max:
            return np.broadcast_to(np.uint64(self.entry.timestamp_max), self.row_count)
        return self._scalars.get().timestamps()

    def timestamps_at(self, rows: Rows) -> Timestamps:
        if self.entry.timestamp_min == self.entry.timestamp_max:
            return repeated(self.entry.timestamp_max, len(rows), np.uint64)
        return self._scalars.get().timestamps_at(rows)

    @property
    def deleted_at(self) -> Timestamps | None:
        """Delete timestamps by row, built on each use; None when no row was ever deleted."""
        deleted = self.deleted
        if deleted.live is None:
            return None
        marks = never_deleted(self.row_count)
        marks[deleted.rows] = deleted.timestamps
        return marks

    @property
    def derived_bytes(self) -> int:
        """Size of the decoded columns, JSON paths, access paths and stored codes; see `cache.derived`."""
        scalars = self._scalars.value
        by_chunk = sum([one.nbytes for one in list(self._chunk_shreds.values())]) if self._chunk_shreds else 0
        codes = sum(cold.codes.decoded_bytes for cold in self._cold_graphs()) if self._has_used_codes else 0
        return self.shreds.nbytes + by_chunk + codes + (0 if scalars is None else scalars.decoded_bytes)

    def forget_derived(self) -> None:
        """Drop what `derived_bytes` counts, except for the keys, and what was prepared."""
        self.prepared = {}
        self.shreds, self._decoded_ids = ShredCache(self.row_count), self._constant_ids()
        self._chunk_shreds = {}
        for cold in self._cold_graphs():
            cold.codes.forget_decoded()
        if self._scalars.value is not None:
            self._scalars.value.forget()

    def column(self, field_id: int) -> Column:
        if not self.is_resident:
            return self._open_column(field_id)
        reader: ColumnReader = self.prepared.get(field_id) or self.field_reader(field_id)
        return reader.column

    def field_reader(self, field_id: int) -> ColumnReader:
        prepared = self.prepared  # If it is dropped meanwhile, so is this reader.
        reader: ColumnReader | None = prepared.get(field_id)
        if reader is None:
            reader = open_reader(self._open_column(field_id))
            if self.is_resident:
                prepared[field_id] = reader
        return reader

    def is_loaded(self, field_id: int) -> bool:
        reader = self.prepared.get(field_id)
        return reader is not None and bool(reader.is_loaded)

    def _open_column(self, field_id: int) -> Column:
        entry = self.entry
        if field_id == PARTITION_IDS_ID:
            return VirtualColumn(Column(np.array([entry.partition_id], np.int64)), self.row_count)
        if field_id == TIMESTAMP_ID:
            if entry.timestamp_min == entry.timestamp_max:
                return VirtualColumn(Column(np.array([entry.timestamp_max], np.uint64)), self.row_count)
            return self._scalars.get().lazy_column(TIMESTAMP_ID, 8 * self.row_count)
        cached = self._cached.get(field_id)
        if cached is not None:
            return cached
        if (file := self._vectors.get(field_id)) is not None:
            return file.get().column if file.may_leave else self._cached.setdefault(field_id, file.get().column)
        if field_id == self.sorted_field_id:
            return self.key_column
        if self._is_stored(field_id):
            scalars, texts = self._scalars.get(), self._texts.get(field_id)
            if texts is not None:
                return TextLocatorColumn(texts, scalars.lazy_column(field_id, 8 * self.row_count))
            if len(self.block_bounds) <= 2 and field_id not in scalars.included:
                return scalars.column(field_id)
            return scalars.lazy_column(field_id, self._sizes.get(field_id) or self._column_bytes(field_id))
        column = backfill_column(self.schema, self._field(field_id), self.row_count, self.column)
        return self._cached.setdefault(field_id, column)

    def chunks(self, field_id: int) -> Sequence[ColumnChunk]:
        """Return the parts in which a large JSON field is scanned, or none; see `column_source.chunks_of`."""
        scalars = self._scalars.get() if len(self.block_bounds) > 2 and self._is_encoded(field_id) else None
        column = None if scalars is None else scalars.block_column(field_id, self._column_bytes(field_id))
        if column is None or len(runs := chunk_blocks(column)) < 2:
            return ()
        caches = self._chunk_shreds
        return [ColumnChunk(column, run, caches.setdefault((field_id, run.start), ShredCache())) for run in runs]

    def value_bytes(self, field_id: int) -> float:
        """Return the mean value size, cached because every search needs it and Arrow's `nbytes` is slow."""
        known = self._value_bytes.get(field_id)
        if known is None:
            size_bytes = self._column_bytes(field_id) if self._is_encoded(field_id) else self.column(field_id).nbytes
            known = self._value_bytes[field_id] = size_bytes / max(self.row_count, 1)
        return known

    def fetch_us(self, field_ids: tuple[int, ...], row_count: int) -> float:
        row_us = self._row_us.get(field_ids)
        if row_us is None:
            if len(self._row_us) >= FIELD_LISTS_MAX:
                self._row_us.clear()
            row_bytes = sum(self.value_bytes(one) if one > TIMESTAMP_ID else 8 for one in field_ids)
            row_us = self._row_us[field_ids] = BYTE_US * row_bytes
        if self._decoded_ids.issuperset(field_ids):
            return row_us * row_count
        return row_us * row_count + self.decode_us(field_ids, row_count)

    def decode_us(self, field_ids: Sequence[int], row_count: int) -> float:
        if self._decoded_ids.issuperset(field_ids) or (scalars := self._scalars.value) is None:
            return 0.0
        total_us = 0.0
        for field_id in field_ids:
            if field_id in self._decoded_ids:
                continue
            if field_id != self.sorted_field_id and (reader := self.prepared.get(field_id)) is not None:
                read_us = reader.read_us(row_count)
                total_us += read_us
                if not read_us and reader.is_loaded:
                    self._decoded_ids.add(field_id)
            elif (mapped := self.unverified_column(field_id)) is not None and mapped.verifier.is_complete:
                is_key = field_id == self.sorted_field_id
                total_us += self.key_index.verify_us(row_count) if is_key else mapped.verify_us(row_count)
            elif not self._is_encoded(field_id) or scalars.is_decoded(field_id):
                self._decoded_ids.add(field_id)
            else:  # Measuring a column whose size an earlier release did not record would decode it.
                total_us += scalars.decode_us(field_id, self._sizes.get(field_id, self.entry.scalar_bytes), row_count)
        return total_us

    def unverified_column(self, field_id: int) -> MappedColumn | None:
        """Return the field's column if it is mapped and may have blocks that are not verified."""
        file = self._vectors.get(field_id)
        column = None if file is None or file.value is None else file.value.column
        if field_id == self.sorted_field_id:
            column = self.key_column
        return column if isinstance(column, MappedColumn) and not column.is_verified else None

    def block_ranges(self, field_id: int) -> Sequence[ValueRange | None]:
        """Return a field's min/max statistics in each block; None where they are unknown."""
        if field_id not in self.entry.ranges or field_id in self._texts:  # It may have NaN, or is not stored.
            return [None] * (len(self.block_bounds) - 1)
        return self._scalars.get().block_ranges(field_id)

    def _is_encoded(self, field_id: int) -> bool:
        """Return whether the field's values must be decoded from the scalar file."""
        is_elsewhere = field_id in self._cached or field_id in self._vectors or field_id in self._texts
        return not is_elsewhere and field_id != self.sorted_field_id and self._is_stored(field_id)

    def _column_bytes(self, field_id: int) -> int:
        """Return the decoded size of a column of the scalar file."""
        known = self._sizes.get(field_id)
        if known is None:
            known = self._sizes[field_id] = self._scalars.get().estimate_bytes(field_id)
        return known

    def _field(self, field_id: int) -> FieldSchema:
        field = self.schema.field_by_id(field_id) or self._dropped.get(field_id)
        check(field is not None, f"segment {self.entry.segment_id} has no field {field_id}")
        assert field is not None
        return field

    def _is_stored(self, field_id: int) -> bool:
        """Return whether the segment was written with this scalar field."""
        if field_id not in self._stored:
            self._stored[field_id] = self._scalars.get().has(field_id)
        return self._stored[field_id]

    def extend_schema(self, schema: CollectionSchema) -> None:
        """Switch to a newer schema. Rows read the default or null in added fields."""
        if schema.version > self.schema.version:
            left = {field.field_id for field in schema.fields}
            self._dropped |= {one.field_id: one for one in self.schema.fields if one.field_id not in left}
            self.schema = schema

    def vectors(self, field_id: int) -> Vectors | ScoredVectors:
        known = self._searchable.get(field_id)
        if known is None:
            file, field = self._vectors.get(field_id), self._field(field_id)
            known = searchable(self.column(field_id).values, field) if file is None else file.get().searchable(field)
            if file is None or not file.may_leave:
                self._searchable[field_id] = known
        if isinstance(known, Vectors) and known.residency is not self.residency:
            known.note_residency(self.residency)
        return known

    def graph_index(self, field_id: int, metric: Metric) -> VectorIndex | None:
        slot = self.graphs.get((field_id, metric))
        if slot is None or slot.graph is None or field_id in self.indexes:
            return None
        return slot.index(self.vectors(field_id))

    def index(self, field_id: int) -> VectorIndex | None:
        built = self.indexes.get(field_id)
        if built is None or (built.value is None and self.can_search_without_index(field_id)):
            if built is not None:
                built.request()
            return self.interim.index(field_id, self.vectors(field_id)) if self.interim.has(field_id) else None
        index = built.get()
        if not isinstance(index, ColdGraph):
            return index
        if (graph := index.graph) is not None:
            return graph
        vectors = self.vectors(field_id)
        assert isinstance(vectors, Vectors)
        if self.interim.has(field_id):
            return name_as_unverified(self.interim.index(field_id, vectors))
        self._has_used_codes = True
        return index.index_of_codes(vectors)

    @property
    def awaits_index(self) -> bool:
        """Whether a vector index is not open, or is searched by its stored codes."""
        is_open = all(file.value is not None for file in self.indexes.values())
        return not is_open or any(cold.graph is None for cold in self._cold_graphs())

    @property
    def walked_parts(self) -> list[Bytes]:
        """The links and codes of the graphs that are open."""
        return [part for file in self.indexes.values() for part in as_planning(_open_graph(file.value)).walked_parts]

    def prefetch(self, field_ids: Sequence[int], rows: Rows) -> None:
        """Start reading these rows of the wide, mapped fields, whose page faults would read far more."""
        if len(rows) > SCATTERED_SHARE_MAX * self.row_count:
            return
        for field_id in field_ids:
            column = self.column(field_id)
            if isinstance(column, MappedColumn) and field_id != self.primary_id:
                column.prefetch(rows)
            elif field_id in self._vectors and isinstance(vectors := self.vectors(field_id), Vectors):
                vectors.prefetch(rows)

    def _cold_graphs(self) -> list[ColdGraph]:
        return [index for file in self.indexes.values() if isinstance(index := file.value, ColdGraph)]

    def can_search_without_index(self, field_id: int) -> bool:
        """Return whether the interim index and range reads can serve the field while its index is not resident."""
        file = self._vectors.get(field_id)
        is_remote = file is not None and file.may_leave and self._field(field_id).data_type in DENSE_TYPES
        return is_remote and self.interim.has(field_id)

    def lookup(self, leaf: RowLeaf) -> Lookup | None:
        """Return the cheapest lookup in the keys or a scalar index, or else that in an access path."""
        if isinstance(leaf, ColumnCompare):
            return None
        field_id = leaf.operand.field_id
        if field_id == self.sorted_field_id and (by_key := plan_key_lookup(self.key_index, leaf)) is not None:
            return by_key
        best = None
        for file, built in self.scalar_indexes:
            if (file.match_field_id or file.field_id) == field_id:
                lookup = built.get().lookup(leaf)
                if lookup is not None and (best is None or lookup.cost < best.cost):
                    best = lookup
        return best or look_up(self, self.shreds, leaf)

    def apply_deletes(self, deletes: Deletes, through: Position) -> None:
        """Apply a batch of deletes that directly follows `deletes_through`."""
        self.delete_rows(self.resolve_deletes(deletes))
        self.deletes_through = max(self.deletes_through, through)

    def estimate_deletes_us(self, deletes: Deletes) -> float:
        """Estimate the cost of `resolve_deletes`."""
        count = len(deletes.timestamps)
        cost_us = HIT_US * count + self.decode_us((self.sorted_field_id,), count)
        if count and np.minimum.reduce(deletes.timestamps) <= self.entry.timestamp_max:
            cost_us += self.decode_us((TIMESTAMP_ID,), count)
        return cost_us

    def resolve_deletes(self, deletes: Deletes) -> RowDeletes:
        """Return the rows that the deletes hide. Runs on any thread."""
        found = self.key_index.find(deletes.keys.values) if len(deletes) else None
        if found is None or not len(found[1]):
            return _NO_DELETES
        return rows_hit(deletes, found, self.entry, self.timestamps_at)

    def delete_rows(self, deletes: RowDeletes) -> None:
        """Apply resolved deletes, without advancing `deletes_through`."""
        if len(deletes.rows):
            self._deletes.add(deletes)
            self.deleted = self._deletes.state
            self.deleted_count = len(self.deleted.rows)

    def find(self, keys: Values) -> tuple[Rows, Rows]:
        return (self._key_index or self.key_index).find(keys)

    def rows_by_key(self, start: KeyBound | None, count: int) -> tuple[Rows, Key | None]:
        return self.key_index.rows_by_key(start, count)

    def may_hide_rows(self, visibility: Visibility) -> bool:
        entry = self.entry
        is_in_time = entry.timestamp_max <= visibility.timestamp and visibility.expire_before <= entry.timestamp_min
        return not is_in_time or self.deleted_count > 0 or visibility.expiry is not None

    def is_current_at(self, timestamp: int) -> bool:
        """Return whether no row was written or deleted after the timestamp."""
        return self.entry.timestamp_max <= timestamp and self.deleted.timestamp_max <= timestamp

    def visible(self, visibility: Visibility, rows: Rows | None = None) -> Mask | None:
        live, entry = self.deleted.live_at(visibility.timestamp, rows), self.entry
        if entry.timestamp_max <= visibility.timestamp and visibility.expire_before <= entry.timestamp_min:
            return live  # avoids reading the timestamps
        timestamps = self.timestamps if rows is None else self.timestamps_at(rows)
        mask = visible_rows(timestamps, None, visibility, entry.timestamp_max)
        return mask if live is None else live if mask is None else mask & live

    def covers(self, visibility: Visibility) -> bool:
        """Return whether the read includes this segment's partition."""
        partition_id = self.entry.partition_id
        chosen = visibility.partition_ids is None or partition_id in visibility.partition_ids
        return chosen and partition_id not in visibility.dropped_partitions


def _open_graph(index: VectorIndex | ColdGraph | None) -> VectorIndex | None:
    return index.graph if isinstance(index, ColdGraph) else index


def is_on_disk(reader: object) -> TypeGuard[SealedSegment]:
    """Return whether this is a sealed segment whose reads may wait for the disk."""
    return isinstance(reader, SealedSegment) and reader.residency is Residency.DISK
