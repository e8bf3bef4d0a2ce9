"""The interface between scalar index types and their users.

Rows are offsets in the column. Flat values are NumPy arrays (BOOL as uint8) or large_string. An index's *keys* are
its sorted distinct values, and an *ordinal* is a position among them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from elanus.expr.binding.bound_tree import RowLeaf
from elanus.expr.execution.index_lookup import Lookup
from elanus.model.columns import Mask, Rows, Values
from elanus.model.types import DataType

type KeyOrdinals = range | Rows
"""Positions in an index's sorted distinct values, as a range or as an ascending array."""
type Path = tuple[str | int, ...]


@dataclass(frozen=True, slots=True)
class IndexedValues:
    """The input of a scalar index build: the values to index, and the row of each.

    Value i belongs to row `owners[i]`, and `owners` is ascending. `value_type` is the type of one value. If `is_list`,
    the values are array elements, so a row may have many. `valid` marks the non-NULL rows (None: all).

    An index on a JSON path also sets `path`. `solid` then marks the rows for which EXISTS is true at that path. If
    `numeric_texts`, strings such as "1.5" are included as numbers.
    """

    row_count: int
    value_type: DataType
    values: Values
    owners: Rows
    is_list: bool = False
    path: Path | None = None
    numeric_texts: bool = False
    valid: Mask | None = None
    solid: Mask | None = None


class ScalarIndex(Protocol):
    """A built, memory-mapped scalar index. It is immutable and safe for concurrent lookups."""

    @property
    def index_type(self) -> str:
        """The name of the index type, such as INVERTED."""
        ...

    @property
    def row_count(self) -> int:
        """The number of rows in the indexed column."""
        ...

    @property
    def size_bytes(self) -> int:
        """The size of the index file in bytes."""
        ...

    def lookup(self, leaf: RowLeaf) -> Lookup | None:
        """Return a lookup for a predicate (never `!=`) on the indexed field, or None if the index cannot answer it."""
        ...
