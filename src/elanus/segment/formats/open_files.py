"""Handles to the opened files of a segment."""

from __future__ import annotations

from typing import NoReturn, Protocol

from elanus.base.errors import InvariantError
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.declaration import DENSE_TYPES
from elanus.index.vectors import Vectors
from elanus.model.columns import Column
from elanus.model.schema import FieldSchema
from elanus.segment.formats.mapped_column import MappedColumn, MappedVectors
from elanus.segment.vector_columns import searchable


class FileHandle[T](Protocol):
    """A handle to an opened file that may not be resident."""

    @property
    def may_leave(self) -> bool:
        """Whether the file can be evicted."""
        ...

    @property
    def value(self) -> T | None:
        """The opened file, or None if it is not resident. Does not count as a use."""
        ...

    def get(self) -> T:
        """Return the opened file. Raises `cache.files.FileNotResidentError` if it is not resident."""
        ...

    def request(self) -> None:
        """Count a use by a reader that can proceed without the file if it is not resident."""
        ...


class ResidentFile[T]:
    """A handle to a file that is always resident."""

    __slots__ = ("value",)
    may_leave = False

    def __init__(self, value: T) -> None:
        self.value = value

    def get(self) -> T:
        return self.value

    def request(self) -> None:
        """Do nothing: uses are counted only for evictable files."""


class UnopenedFile:
    """A placeholder for a file that the reader chose not to open."""

    may_leave = False
    value = None

    def get(self) -> NoReturn:
        """Raise InvariantError: the caller skipped a file that it needs."""
        raise InvariantError("tried to read a segment file that was not opened")

    def request(self) -> None:
        """Do nothing: there is no file."""


class VectorFile:
    """An open vector file: its bytes (`data`), its stored column, and its searchable form."""

    __slots__ = ("_searchable", "column", "data")

    def __init__(self, column: Column, data: memoryview | bytes) -> None:
        self.column = column
        self.data = data
        self._searchable: Vectors | ScoredVectors | None = None

    def searchable(self, field: FieldSchema) -> Vectors | ScoredVectors:
        """Return the searchable form, created on first use and cached while the file is open."""
        if self._searchable is None:
            column = self.column
            if isinstance(column, MappedColumn) and field.data_type in DENSE_TYPES and not column.is_verified:
                self._searchable = MappedVectors(column)
            else:
                self._searchable = searchable(column.values, field)
        return self._searchable
