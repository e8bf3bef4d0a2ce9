"""Virtual columns: the default or null of a field that was added after a segment's rows were written.

Adding a field costs nothing for each existing row. A read copies the value only for the rows that it returns. Where a
virtual column would be large, it stays virtual through flushes and compactions: the segment's files omit the field, and
its rows are not merged with rows that have values of their own.
"""

from __future__ import annotations

from functools import cached_property
from typing import Final

import numpy as np

from elanus.base.limits import MIB
from elanus.model.columns import Column, Mask, Rows, Values

LARGE_BYTES: Final = 16 * MIB
"""A smaller virtual column is filled in when its rows are merged or written."""


class VirtualColumn(Column):
    """`row_count` repetitions of the single row in `one`."""

    one: Column
    row_count: int

    def __init__(self, one: Column, row_count: int) -> None:
        self.__dict__.update(one=one, row_count=row_count)  # Column is frozen

    def __len__(self) -> int:
        return self.row_count

    @cached_property
    def values(self) -> Values:
        """The values of all rows, built on first use, such as by a filter."""
        return self._filled(self.row_count).values

    @cached_property
    def valid(self) -> Mask | None:
        return None if self.one.valid is None else np.zeros(self.row_count, np.bool_)

    @property
    def nbytes(self) -> int:
        """The size that the column would have if it were filled in."""
        return self.row_count * self.one.nbytes

    def take(self, rows: Rows) -> Column:
        return self._filled(len(rows))

    def slice(self, start: int, stop: int) -> Column:
        return VirtualColumn(self.one, len(range(self.row_count)[start:stop])).unless_small()

    def unless_small(self) -> Column:
        """Return this column if it is large, and otherwise an ordinary column of the same values."""
        return self if is_large_virtual(self) else self._filled(self.row_count)

    def _filled(self, row_count: int) -> Column:
        return self.one.take(np.zeros(row_count, np.int64))


def is_large_virtual(column: Column) -> bool:
    """Return whether the column is virtual and too large to be filled in."""
    return isinstance(column, VirtualColumn) and column.nbytes > LARGE_BYTES
