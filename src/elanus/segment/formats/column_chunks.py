"""Runs of blocks of a large JSON column, on which a filter is evaluated one at a time.

A chunk's documents are decoded only to shred a path, and are not retained. Each chunk caches its own paths, so a filter
never holds the whole column, and one that reads few chunks shreds only those.
"""

from __future__ import annotations

from functools import cached_property
from typing import Final

import numpy as np

from elanus.base.limits import MIB
from elanus.expr import ShredCache
from elanus.model.columns import Column, Mask, Rows, Values
from elanus.segment.formats.block_column import BlockColumn

CHUNK_BYTES: Final = 16 * MIB
CHUNK_ROWS_MIN: Final = 1 << 16
"""Fewer documents would not be worth the scan kernel."""


def chunk_blocks(column: BlockColumn) -> list[range]:
    """Return the blocks of each chunk."""
    count = len(column.bounds) - 1
    step = max(count * CHUNK_BYTES // max(column.nbytes, 1), CHUNK_ROWS_MIN // column.bounds.item(1) + 1)
    return [range(start, min(start + step, count)) for start in range(0, count, step)]


class ColumnChunk:
    """Some blocks of one column, as a `ShredSource` that lives for one evaluation."""

    def __init__(self, column: BlockColumn, blocks: range, shreds: ShredCache) -> None:
        self._parent, self._blocks = column, blocks
        self.row_count = column.bounds.item(blocks.stop) - column.bounds.item(blocks.start)
        self.shreds = shreds

    def column(self, field_id: int) -> Column:
        """Return the chunk's rows of its column, whose documents are freed with the result."""
        return _ChunkColumn(self._parent, self._blocks, self.shreds)


class _ChunkColumn(Column):
    parent: BlockColumn
    blocks: range
    shreds: ShredCache
    start: int
    stop: int

    def __init__(self, parent: BlockColumn, blocks: range, shreds: ShredCache) -> None:
        start, stop = parent.bounds.item(blocks.start), parent.bounds.item(blocks.stop)
        self.__dict__.update(parent=parent, blocks=blocks, shreds=shreds, start=start, stop=stop)  # Column is frozen

    def __len__(self) -> int:
        return self.stop - self.start

    @cached_property
    def _decoded(self) -> Column:
        whole = self.parent.cache.whole
        return self.parent.decode(self.blocks) if whole is None else whole.slice(self.start, self.stop)

    @property
    def values(self) -> Values:
        return self._decoded.values

    @property
    def valid(self) -> Mask | None:
        if not self.parent.may_have_nulls:
            return None
        valid = self.shreds.get(("valid",), np.ndarray)
        if valid is None:
            valid = np.ones(len(self), np.bool_) if self._decoded.valid is None else self._decoded.valid
            self.shreds.put(("valid",), valid)
        return valid

    def take(self, rows: Rows) -> Column:
        return self.parent.take(rows + self.start)
