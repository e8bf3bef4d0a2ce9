"""The deleted rows of a sealed segment in memory. Deleting rows and reading them costs no pass over the other rows.

Each state is immutable, so a running read never sees a later delete, on whatever thread it runs. Its mask of live rows
is double-buffered: the next state reuses the buffer of the state before the current one, and only clears the rows
deleted since. If a read still uses that buffer, the current one is copied instead.
"""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np

from elanus.index.contract import Bytes, RowMask
from elanus.model.columns import Mask, Rows
from elanus.segment.deletes import RowDeletes, Timestamps
from elanus.segment.growing_columns import GrowingArray


@dataclass(frozen=True, slots=True)
class DeletedRows:
    """Distinct deleted `rows` in the order of their `timestamps`, and the mask of all other rows (None: all rows)."""

    rows: Rows
    timestamps: Timestamps
    live: RowMask | None = None
    timestamp_max: int = 0

    def live_at(self, timestamp: int, rows: Rows | None = None) -> Mask | None:
        """Return which of all rows, or of `rows`, were not deleted at `timestamp`. None means all."""
        if self.live is None:
            return None
        live = self.live.keep if rows is None else self.live.keep[rows]
        if timestamp >= self.timestamp_max:
            return live
        later = self.rows[self.timestamps.searchsorted(np.uint64(timestamp), "right") :]
        if rows is not None:
            live[~live] = np.isin(rows[~live], later)
            return live
        live = live.copy()
        live[later] = True
        return live


NONE_DELETED: Final = DeletedRows(np.empty(0, np.int64), np.empty(0, np.uint64))


class _Buffer(NamedTuple):
    """The memory of a mask: a byte per row, then a bit per row. It reflects the first `delete_count` deletes.

    NumPy makes `array` the base of every view of the mask, so it dies with the last of them.
    """

    memory: memoryview
    delete_count: int
    array: weakref.ref[Bytes]


class DeleteTracker:
    """Collects a segment's deletes. One thread adds to it, and any thread may read `state`."""

    def __init__(self, row_count: int) -> None:
        self.state = NONE_DELETED
        self._row_count = row_count
        self._rows, self._timestamps = GrowingArray(NONE_DELETED.rows), GrowingArray(NONE_DELETED.timestamps)
        self._current: _Buffer | None = None
        self._spare: _Buffer | None = None

    def add(self, deletes: RowDeletes) -> None:
        """Delete rows. A row that is already deleted keeps its timestamp, since deletes arrive in log order."""
        before = self.state
        rows, timestamps = deletes
        if before.live is not None:
            is_new = before.live.keep[rows]
            rows, timestamps = rows[is_new], timestamps[is_new]
        if not len(rows):
            return
        start = len(before.rows)
        if timestamps.min() < before.timestamp_max:  # Not in time order: start a new list, which no buffer reflects.
            rows, timestamps = np.concatenate([before.rows, rows]), np.concatenate([before.timestamps, timestamps])
            self._rows, self._timestamps = GrowingArray(rows), GrowingArray(timestamps)
            self._current, self._spare, start = None, None, 0
        order = np.argsort(timestamps, kind="stable")
        count = self._rows.write(start, rows[order])
        self._timestamps.write(start, timestamps[order])
        rows, timestamps = self._rows.view(count), self._timestamps.view(count)
        self.state = DeletedRows(rows, timestamps, self._live_mask(rows), int(timestamps[-1]))

    def _live_mask(self, deleted: Rows) -> RowMask:
        row_count, current, spare = self._row_count, self._current, self._spare
        if spare is not None and spare.array() is None:
            memory, done = spare.memory, spare.delete_count
        elif current is not None:
            memory, done = np.array(current.memory).data, current.delete_count
        else:
            ones = np.ones(row_count, np.uint8)
            memory, done = np.concatenate([ones, np.packbits(ones, bitorder="little")]).data, 0
        array = np.frombuffer(memory, np.uint8)
        keep, bits, rows = array[:row_count].view(np.bool_), array[row_count:], deleted[done:]
        keep[rows] = False
        np.bitwise_and.at(bits, rows >> 3, ~(1 << (rows & 7)).astype(np.uint8))
        self._spare, self._current = current, _Buffer(memory, len(deleted), weakref.ref(array))
        mask = RowMask(keep, row_count - len(deleted))
        mask.bits = bits
        mask.nbytes += bits.nbytes
        return mask
