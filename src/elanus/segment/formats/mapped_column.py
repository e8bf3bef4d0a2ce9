"""Columns that view a mapped file whose blocks are verified on first use.

Taking rows verifies only their blocks. Code that does not know these classes reads `values`, which verifies them all.
In a sparse copy, verifying an absent block raises `CacheMissError`.
"""

from __future__ import annotations

import math
from functools import cached_property
from typing import Final

import numpy as np

from elanus.base.cache_miss import FetchSize, map_gathering_misses
from elanus.base.thresholds import Thresholds
from elanus.index.contract import Floats
from elanus.index.vectors import FETCHED_BYTE_US, WIDENING_NS, Stored, Vectors, as_float32, cache_once
from elanus.model.columns import Column, Mask, Rows, Values
from elanus.objects.block_checksums import BLOCK_BYTES, VERIFIED_BYTE_US, BlockVerifier

_FEW_ROWS: Final = 24
"""Up to this many rows, a loop is cheaper than array operations."""
_ROWS_PER_BLOCK_MAX: Final = 4
"""Taking more rows than this for each of a column's blocks verifies them all."""
_OFFSET_BYTES: Final = 8
_NO_ROWS: Final = np.empty(0, np.int64)


def mapped_column(
    values: Values,
    verifier: BlockVerifier | None,
    valid: Mask | None,
    thresholds: Thresholds,
) -> Column:
    """Return the column of `values`, which view the verifier's file (None: it is verified). Raises CorruptedError."""
    if verifier is None:
        return Column(values, valid)
    column = MappedColumn(values, verifier, valid)
    if column.nbytes <= thresholds.eager_column_bytes_max and not column.absent_bytes:
        return Column(column.values, valid)
    return column


class MappedColumn(Column):
    """Numbers, dense vectors, strings or JSON. Every method raises CorruptedError if it meets damage.

    Row i of `unverified` has `row_bytes` bytes at `start + i * row_bytes`. For strings, these are their `offsets` into
    the text at `text_start`, which ends at `stop`.
    """

    unverified: Column
    verifier: BlockVerifier
    offsets: Rows | None
    row_bytes: int
    start: int
    text_start: int
    stop: int
    valid: Mask | None = None
    is_known_verified = False
    """Whether `verify_all` has succeeded. Unlike `is_verified`, it does not ask the verifier."""

    def __init__(self, values: Values, verifier: BlockVerifier, valid: Mask | None = None) -> None:
        if isinstance(values, np.ndarray):
            start, offsets, row_bytes = verifier.offset_of(values), None, values.nbytes // len(values)
            text_start = stop = start + values.nbytes
        else:
            _, offset_buffer, text = values.buffers()
            offsets, row_bytes = np.frombuffer(offset_buffer, np.int64), _OFFSET_BYTES
            start, text_start = verifier.offset_of(offsets), verifier.offset_of(np.frombuffer(text, np.uint8))
            stop = text_start + text.size
        self.__dict__.update(  # Column is frozen
            unverified=Column(values, valid),
            valid=valid,
            verifier=verifier,
            offsets=offsets,
            row_bytes=row_bytes,
            start=start,
            text_start=text_start,
            stop=stop,
        )

    def __len__(self) -> int:
        return len(self.unverified)

    @cached_property
    def values(self) -> Values:
        self.verify_all()
        return self.unverified.values

    def verify_all(self) -> None:
        """Verify every block of the column."""
        if not self.is_known_verified:
            self.verifier.verify(self.start, self.stop)
            self.__dict__["is_known_verified"] = True

    @property
    def is_verified(self) -> bool:
        """Whether all blocks are verified."""
        if self.is_known_verified:
            return True
        if not self.verifier.is_verified(self.start, self.stop):
            return False
        self.verify_all()
        return True

    @property
    def absent_bytes(self) -> int:
        """About how much of the column is only in the object store."""
        return 0 if self.is_known_verified else self.verifier.absent_bytes(self.start, self.stop)

    @property
    def nbytes(self) -> int:
        return self.stop - self.start

    def verify_us(self, row_count: int) -> float:
        """Estimate the cost of verification that taking this many scattered rows would cause now."""
        pending_bytes = 0 if self.is_known_verified else self.verifier.pending_bytes(self.start, self.stop)
        return VERIFIED_BYTE_US * pending_bytes * min(1.0, row_count * BLOCK_BYTES / self.nbytes)

    def verify_span(self, start: int, stop: int) -> None:
        """Verify the rows [start, stop)."""
        offsets, verify = self.offsets, self.verifier.verify
        verify(self.start + start * self.row_bytes, self.start + (stop + (offsets is not None)) * self.row_bytes)
        if offsets is not None:
            verify(self.text_start + offsets.item(start), self.text_start + offsets.item(stop))

    def verify_rows(self, rows: Rows) -> None:
        """Verify these rows."""
        if self.is_verified or (self.offsets is None and self.verifier.are_verified(self.start, self.row_bytes, rows)):
            return
        if len(rows) <= _FEW_ROWS:
            listed, offsets = rows.tolist(), self.offsets
            if offsets is not None:
                listed = self.verifier.find_unverified_strings(self.start, offsets, self.text_start, listed)
            if listed:
                map_gathering_misses(self._verify_row, listed)
        elif len(rows) * BLOCK_BYTES >= _ROWS_PER_BLOCK_MAX * self.nbytes:
            self.verify_all()
        else:
            rows, offsets = rows.astype(np.int64) % len(self), self.offsets
            starts = self.start + rows * self.row_bytes
            self.verifier.verify_ranges(starts, starts + self.row_bytes * (1 if offsets is None else 2))
            if offsets is not None:
                self.verifier.verify_ranges(self.text_start + offsets[rows], self.text_start + offsets[rows + 1])

    def prefetch(self, rows: Rows) -> None:
        """Start reading these rows from disk. Raises one CacheMissError for all that are absent."""
        if not self.verifier.is_complete:
            self.verify_rows(rows)
        starts = self.start + rows * self.row_bytes
        stops = starts + self.row_bytes
        if self.offsets is not None:
            self.verifier.verify_ranges(starts, stops + self.row_bytes)
            starts, stops = self.text_start + self.offsets[rows], self.text_start + self.offsets[rows + 1]
        self.verifier.prefetch_ranges(starts, stops)

    def _verify_row(self, row: int) -> None:
        row = row if row >= 0 else row + len(self)
        self.verify_span(row, row + 1)

    def take(self, rows: Rows) -> Column:
        if not self.is_known_verified:
            self.verify_rows(rows)
        return self.unverified.take(rows)

    def slice(self, start: int, stop: int) -> Column:
        if start >= stop:
            return self.unverified.take(_NO_ROWS)
        self.verify_span(min(start, len(self)), min(stop, len(self)))
        return self.unverified.slice(start, stop)


class MappedVectors(Vectors):
    """A dense `MappedColumn`, prepared for search."""

    column: MappedColumn

    def __init__(self, column: MappedColumn) -> None:
        self.__dict__.update(column=column)  # Vectors is frozen

    def __len__(self) -> int:
        return len(self.column)

    @cache_once
    def values(self) -> Stored:
        return np.asarray(self.column.values)

    @cached_property
    def dimension(self) -> int:
        return int(self.column.unverified.values.shape[1])

    @property
    def is_wide(self) -> bool:
        """Whether kernels may read `values` in place of the rows that `take` would copy."""
        return self.column.is_verified and self.values.dtype == np.float32

    @property
    def absent_bytes(self) -> int:
        """About how much of the column is only in the object store."""
        return self.column.absent_bytes

    @property
    def is_local(self) -> bool:
        return not self.column.absent_bytes

    @property
    def is_verified(self) -> bool:
        return self.column.is_verified

    @property
    def unverified(self) -> Vectors:
        return Vectors(np.asarray(self.column.unverified.values))

    @property
    def widening_ns(self) -> float:
        dtype = self.column.unverified.values.dtype
        return float(WIDENING_NS[dtype.kind][dtype.itemsize])

    def fetch_us(self, row_count: float) -> float:
        column = self.column
        rows_per_block = row_count * (BLOCK_BYTES + column.row_bytes) / column.nbytes
        return FETCHED_BYTE_US * column.absent_bytes * (1 - math.exp(-rows_per_block))

    def measure_fetch(self, rows: Rows) -> FetchSize:
        column = self.column
        starts = column.start + rows.astype(np.int64) * column.row_bytes
        return column.verifier.measure_fetch(starts, starts + column.row_bytes)

    def mark_local(self, rows: Rows) -> Mask:
        column = self.column
        starts = column.start + rows.astype(np.int64) * column.row_bytes
        return column.verifier.mark_local(starts, starts + column.row_bytes)

    def verify_all(self) -> None:
        self.column.verify_all()

    def require(self, rows: Rows) -> None:
        super().require(rows)
        self.column.verify_rows(rows)

    def view_for(self, rows: Rows) -> Floats | None:
        self.require(rows)
        values = np.asarray(self.column.unverified.values)
        return values if values.dtype == np.float32 else None

    def prefetch(self, rows: Rows) -> None:
        """Raises one CacheMissError for all of these rows that are absent."""
        self.column.prefetch(rows)

    def take(self, rows: Rows) -> Floats:
        return as_float32(np.asarray(self.column.take(rows).values))
