"""The input of filter evaluation: a `Source` of columns, and optional capabilities that speed it up."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol, runtime_checkable

import numpy as np

from elanus.base.lru import LruCache
from elanus.base.runtime.thread_pools import thread_lock
from elanus.model.columns import Column, Mask, Rows

SHRED_ENTRIES_MAX: Final = 32
SHRED_BYTES_MAX: Final = 256 * 1024 * 1024
SHRED_ROW_BYTES: Final = 64
"""A large source may cache this much per row, enough for two JSON paths. Its process's budget still applies."""

type PlannedLookups = dict[object, Any]
"""The index lookup of each leaf on one source, or None. A filter's estimate and its evaluation share them."""


class Source(Protocol):
    """The rows of one segment. `column` returns all `row_count` values of a field, null-filled if it is absent."""

    @property
    def row_count(self) -> int:
        """Number of rows."""
        ...

    def column(self, field_id: int) -> Column:
        """Return all values of one field."""
        ...


class Shreddable(Protocol):
    """A value that can be stored in a `ShredCache`."""

    @property
    def nbytes(self) -> int:
        """Size in memory."""
        ...


class ShredCache:
    """An LRU cache of data derived from one immutable source, such as shredded JSON paths or each row's group.

    It is bounded in entries and bytes. Compute threads may share it; at worst an entry is computed twice.
    """

    __slots__ = ("_creating", "_entries")

    def __init__(self, row_count: int = 0) -> None:
        bytes_max = max(SHRED_BYTES_MAX, SHRED_ROW_BYTES * row_count)
        self._entries = LruCache[tuple[object, ...], Any](SHRED_ENTRIES_MAX, bytes_max=bytes_max)
        self._creating = thread_lock()

    def get[Shredded: Shreddable](self, key: tuple[object, ...], kind: type[Shredded]) -> Shredded | None:
        """Return the entry for `key`, or None."""
        entry = self._entries.get(key)
        return entry if isinstance(entry, kind) else None

    def get_or_create[Shredded: Shreddable](self, key: tuple[object, ...], kind: type[Shredded]) -> Shredded:
        """Return the entry for `key`, or cache an empty one. Threads that call at once get the same."""
        with self._creating:
            entry = self.get(key, kind)
            if entry is None:
                self.put(key, entry := kind())
            return entry

    def put(self, key: tuple[object, ...], entry: Shreddable) -> None:
        """Cache an entry, unless it alone exceeds the size limit."""
        self._entries.put(key, entry, int(entry.nbytes))

    @property
    def nbytes(self) -> int:
        """Size in memory of all entries."""
        return self._entries.nbytes


@runtime_checkable
class ShredSource(Protocol):
    """An immutable source with a cache of shredded JSON paths."""

    @property
    def shreds(self) -> ShredCache:
        """This source's own cache."""
        ...


def find_cache(source: Source) -> tuple[ShredCache | None, int]:
    """Return the cache of a `ShredSource` or `GrowingSource`, and where the source's rows start in its entries."""
    # `isinstance` with a protocol would cost more than a small scan.
    return getattr(source, "shreds", None) or getattr(source, "texts", None), getattr(source, "first_row", 0)


@runtime_checkable
class SortedSource(Protocol):
    """A source whose rows are sorted in ascending order by one field without nulls."""

    @property
    def sorted_field_id(self) -> int:
        """The id of the sort field, or -1 if there is none."""
        ...


def chunks_of(source: Source, field_id: int) -> Sequence[Source]:
    """Return the consecutive parts in which a source wants a JSON field to be scanned; none to scan it whole."""
    chunks: Callable[[int], Sequence[Source]] | None = getattr(source, "chunks", None)
    return () if chunks is None else chunks(field_id)


class Scope:
    """A source, or a selection of its rows. Every mask computed in a scope has the scope's length.

    `trace`, if given, collects how each leaf was evaluated: an index type or `scan`.
    """

    __slots__ = ("count", "lookups", "rows", "source", "trace")

    def __init__(
        self, source: Source, rows: Rows | None, trace: list[str] | None = None, lookups: PlannedLookups | None = None
    ) -> None:
        self.lookups = {} if lookups is None else lookups
        self.source = source
        self.rows = rows
        self.trace = trace
        self.count = source.row_count if rows is None else len(rows)

    def column(self, field_id: int) -> Column:
        """Return the field's values in this scope."""
        column = self.source.column(field_id)
        rows = self.rows
        if rows is None:
            return column
        is_range = len(rows) > 1 and rows.item(-1) - rows.item(0) == len(rows) - 1 and (np.diff(rows) == 1).all()
        return column.slice(rows.item(0), rows.item(-1) + 1) if is_range else column.take(rows)

    def narrow(self, positions: Rows) -> Scope:
        """Return the sub-scope of the rows at these offsets within this scope."""
        return Scope(self.source, positions if self.rows is None else self.rows[positions], self.trace, self.lookups)

    def note(self, served_by: str) -> None:
        """Record in the trace how a leaf was evaluated."""
        if self.trace is not None:
            self.trace.append(served_by)

    def is_sorted_by(self, field_id: int) -> bool:
        """Return whether the scope is a whole source sorted by this field."""
        return self.rows is None and getattr(self.source, "sorted_field_id", None) == field_id

    def full(self, value: bool) -> Mask:
        """Return a mask filled with `value`."""
        return np.full(self.count, value, np.bool_)
