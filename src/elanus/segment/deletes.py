"""Deletes in columnar form, and the MVCC rule by which they hide rows.

A row is hidden at T iff some delete has an equal key, a scope (one partition, or 0 for all) that covers the row, and
row.timestamp < delete.timestamp <= T. For each row, a segment stores `deleted_at`: the smallest timestamp of a delete
that applies, or TIMESTAMP_MAX if none does. That value only drops from TIMESTAMP_MAX to a timestamp above every read
already in flight, so a growing segment can update it in place under concurrent readers at an earlier T. A sealed
segment lists only its deleted rows (`deleted_rows`).

Two refinements concern rows that were written but not visible. A delete by a filter applies only to the rows that the
filter could see: row.timestamp <= delete.read_timestamp. A delete by key also applies to the rows of an import that had
started and not yet committed (`SegmentEntry.staged_at`), which no read then ever sees.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from elanus.base.errors import CorruptedError
from elanus.model.channel import Position
from elanus.model.columns import Column, Mask, Rows, Values, concatenate, from_arrow, repeated, to_arrow
from elanus.model.segment import SegmentEntry
from elanus.model.timestamp import TIMESTAMP_MAX
from elanus.segment.cache.small_file_cache import cache_small_files

ALL_PARTITIONS: Final = 0
RECORD_OVERHEAD_BYTES: Final = 600
"""Memory of the Python objects of one buffered delete record."""
_RANGE_CHECK_KEYS_MIN: Final = 4096
Timestamps = npt.NDArray[np.uint64]


@dataclass(frozen=True, slots=True)
class Deletes:
    """Deletes in log order: `keys`, `timestamps` (uint64) and `partition_ids` (int64) of equal length.

    `read_timestamps` (uint64) is 0 for a delete by key, and None if all are.
    """

    keys: Column
    timestamps: Timestamps
    partition_ids: Rows
    read_timestamps: Timestamps | None = None

    def __len__(self) -> int:
        return len(self.timestamps)

    def take(self, positions: Rows) -> Deletes:
        """Return the deletes at these positions."""
        read_timestamps = None if self.read_timestamps is None else self.read_timestamps[positions]
        keys = self.keys.take(positions)
        return Deletes(keys, self.timestamps[positions], self.partition_ids[positions], read_timestamps)

    def follow_rows(self, positions: Rows, row_timestamps: Timestamps, staged_at: int = 0) -> Mask:
        """Return whether each of these deletes is late enough to apply to the row of that timestamp."""
        written_at = np.uint64(staged_at) if staged_at else row_timestamps
        follows: Mask = written_at < self.timestamps[positions]
        if self.read_timestamps is not None:
            read_at = self.read_timestamps[positions]
            follows &= (read_at == 0) | (row_timestamps <= read_at)
        return follows


class RowDeletes(NamedTuple):
    """Deletes resolved to one segment: distinct `rows`, and the timestamp of the first delete that hides each."""

    rows: Rows
    timestamps: Timestamps

    @classmethod
    def of_marks(cls, deleted_at: Timestamps | None) -> RowDeletes:
        """Return the rows that a `deleted_at` column marks."""
        marks = never_deleted(0) if deleted_at is None else deleted_at
        rows = np.flatnonzero(marks != np.uint64(TIMESTAMP_MAX))
        return cls(rows, marks[rows])

    @classmethod
    def earliest(cls, rows: Rows, timestamps: Timestamps) -> RowDeletes:
        """Return the first delete of each row, among rows that may repeat."""
        if len(rows) < 2:
            return cls(rows, timestamps)
        order = np.lexsort((timestamps, rows))
        first = order[np.diff(rows[order], prepend=-1) != 0]
        return cls(rows[first], timestamps[first])

    def without(self, others: Sequence[RowDeletes]) -> RowDeletes:
        """Return the deletes of the rows that none of `others` has."""
        is_new = np.ones(len(self.rows), np.bool_)
        for other in others:
            is_new &= ~np.isin(self.rows, other.rows)
        return RowDeletes(self.rows[is_new], self.timestamps[is_new])


def never_deleted(row_count: int) -> Timestamps:
    """Return a `deleted_at` array in which no row is deleted."""
    return np.full(row_count, TIMESTAMP_MAX, np.uint64)


def hide(
    deletes: Deletes, found: tuple[Rows, Rows], timestamps: Timestamps, deleted_at: Timestamps, partitions: Rows | int
) -> Rows:
    """Lower `deleted_at` for the (delete index, row) pairs in `found` that satisfy the rule.

    `partitions` is each row's partition, or the single partition of all rows. Return the delete index of each pair
    that took effect.
    """
    delete_rows, rows = found
    if len(rows) == 0:
        return delete_rows
    stamps = deletes.timestamps[delete_rows]
    scope = deletes.partition_ids[delete_rows]
    home = partitions if isinstance(partitions, int) else partitions[rows]
    effective: Mask = deletes.follow_rows(delete_rows, timestamps[rows]) & ((scope == ALL_PARTITIONS) | (scope == home))
    np.minimum.at(deleted_at, rows[effective], stamps[effective])
    return delete_rows[effective]


def rows_hit(
    deletes: Deletes, found: tuple[Rows, Rows], entry: SegmentEntry, timestamps_of: Callable[[Rows], Timestamps]
) -> RowDeletes:
    """Apply the rule to the (delete index, row) pairs `found` in a sealed segment.

    `timestamps_of` returns the stored timestamps of rows. It is called only if the entry's own do not decide.
    """
    delete_rows, rows = found
    stamps, scope = deletes.timestamps[delete_rows], deletes.partition_ids[delete_rows]
    effective = (scope == ALL_PARTITIONS) | (scope == entry.partition_id)
    if len(rows) and (stamps.min() <= entry.timestamp_max or deletes.read_timestamps is not None):
        newest = repeated(entry.timestamp_max, len(rows), np.uint64)
        follows = deletes.follow_rows(delete_rows, newest, entry.staged_at)
        if entry.timestamp_min < entry.timestamp_max and not follows.all():
            follows = deletes.follow_rows(delete_rows, timestamps_of(rows))
        effective &= follows
    return RowDeletes.earliest(rows[effective], stamps[effective])


def concatenate_deletes(parts: Sequence[Deletes]) -> Deletes:
    """Concatenate one or more batches of deletes."""
    read_timestamps = None
    if any(part.read_timestamps is not None for part in parts):
        read_timestamps = np.concatenate(list(map(_read_timestamps, parts)))
    return Deletes(
        concatenate([part.keys for part in parts]),
        np.concatenate([part.timestamps for part in parts]),
        np.concatenate([part.partition_ids for part in parts]),
        read_timestamps,
    )


def _read_timestamps(deletes: Deletes) -> Timestamps:
    return np.zeros(len(deletes), np.uint64) if deletes.read_timestamps is None else deletes.read_timestamps


def encode_deletes(deletes: Deletes) -> pa.Buffer:
    """Encode a delete file: Parquet with the columns `key`, `timestamp`, `partition_id` and `read_timestamp`.

    The last is omitted if all deletes are by key.
    """
    table = pa.table(
        {
            "key": to_arrow(deletes.keys),
            "timestamp": pa.array(deletes.timestamps),
            "partition_id": pa.array(deletes.partition_ids),
        }
    )
    if deletes.read_timestamps is not None:
        table = table.append_column("read_timestamp", pa.array(deletes.read_timestamps))
    sink = pa.BufferOutputStream()
    pq.write_table(table, sink, compression="zstd")
    return sink.getvalue()


def decode_deletes(data: bytes | memoryview, name: str) -> Deletes:
    """Decode a delete file. Raises CorruptedError if it is malformed."""
    try:
        return _decoded(data)
    except pa.ArrowInvalid as error:
        raise CorruptedError(f"{name}: not a delete file: {error}") from error


@cache_small_files
def _decoded(data: bytes | memoryview) -> Deletes:
    # Avoid `read_table`, which spends 7 ms on dataset discovery.
    table = pq.ParquetFile(pa.BufferReader(pa.py_buffer(data))).read(use_threads=False)
    timestamps: Any = from_arrow(table.column("timestamp")).values
    partition_ids: Any = from_arrow(table.column("partition_id")).values
    read_timestamps: Any = None
    if "read_timestamp" in table.column_names:
        read_timestamps = from_arrow(table.column("read_timestamp")).values
    return Deletes(from_arrow(table.column("key")), timestamps, partition_ids, read_timestamps)


def _memory_bytes(deletes: Deletes) -> int:
    column_count = 2 if deletes.read_timestamps is None else 3
    return RECORD_OVERHEAD_BYTES + deletes.keys.nbytes + column_count * deletes.timestamps.nbytes


def _lie_apart(keys: Values, others: Values) -> bool:
    """Return whether two key ranges are disjoint, as those of the records of one large delete are."""
    ours, theirs = pc.min_max(keys).as_py(), pc.min_max(others).as_py()
    return not len(keys) or bool(ours["max"] < theirs["min"] or theirs["max"] < ours["min"])


class DeleteLog:
    """Buffer of a shard's recent deletes by log position, for segments that apply them later."""

    def __init__(self) -> None:
        self._positions: list[Position] = []
        self._parts: list[Deletes] = []
        self.count = 0
        """Number of buffered deletes."""
        self.memory_bytes = 0

    def add(self, position: Position, deletes: Deletes) -> None:
        """Append a delete record. Positions must increase."""
        self._positions.append(position)
        self._parts.append(deletes)
        self.count += len(deletes)
        self.memory_bytes += _memory_bytes(deletes)

    @property
    def last(self) -> Position | None:
        """Position of the newest buffered delete."""
        return self._positions[-1] if self._positions else None

    def between(self, after: Position, through: Position) -> Deletes | None:
        """Return the deletes with after < position <= through, or None if there are none."""
        parts = self.parts_between(after, through)
        return concatenate_deletes(parts) if parts else None

    def parts_between(self, after: Position, through: Position) -> list[Deletes]:
        """Return the same deletes as `between`, record by record, without the cost of concatenation."""
        return self._parts[bisect_right(self._positions, after) : bisect_right(self._positions, through)]

    def drop_through(self, position: Position) -> None:
        """Discard the deletes at or below `position`."""
        count = bisect_right(self._positions, position)
        del self._positions[:count], self._parts[:count]
        self.count = sum(map(len, self._parts))
        self.memory_bytes = sum(map(_memory_bytes, self._parts))

    def deleted_since(self, keys: Values, timestamp: int) -> Mask:
        """Return which of `keys` were deleted after `timestamp`."""
        is_deleted = np.zeros(len(keys), np.bool_)
        for part in reversed(self._parts):
            recent = np.flatnonzero(part.timestamps > np.uint64(timestamp))
            if len(part) and not len(recent):
                break
            named = part.keys.take(recent).values
            if len(named) > _RANGE_CHECK_KEYS_MIN and _lie_apart(keys, named):
                continue
            is_deleted |= np.isin(keys, named) if isinstance(named, np.ndarray) else np.asarray(pc.is_in(keys, named))
        return is_deleted
