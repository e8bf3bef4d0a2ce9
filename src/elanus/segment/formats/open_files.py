"""What the files of a segment are opened as."""

from __future__ import annotations

from typing import Generic, NoReturn, Protocol, TypeVar

from elanus.base.errors import InvariantError
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.vectors import Vectors
from elanus.model.columns import Column
from elanus.model.schema import FieldSchema
from elanus.segment.vector_columns import searchable

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Opened(Protocol[T_co]):
    """What a file was opened as, whenever it is asked for."""

    @property
    def may_leave(self) -> bool:
        """Whether it may be away another time."""
        ...

    @property
    def value(self) -> T_co | None:
        """The same without asking for it: None while it is away."""
        ...

    def get(self) -> T_co:
        """What it was opened as; raises `segment.file_cache.AwayError` while the file is away."""
        ...

    def ask(self) -> None:
        """Count a use by somebody who does without it while it is away."""
        ...


class HeldFile(Generic[T]):
    """A file that is never away."""

    __slots__ = ("value",)
    may_leave = False

    def __init__(self, value: T) -> None:
        self.value = value

    def get(self) -> T:
        """What it was opened as."""
        return self.value

    def ask(self) -> None:
        """Does nothing: uses count only for files that may leave."""


class Unread:
    """A file that was not opened, as the reader does without it."""

    may_leave = False
    value = None

    def get(self) -> NoReturn:
        """Raises `InvariantError`: whoever asks has left out too much."""
        raise InvariantError("a file is asked for that was left out")

    def ask(self) -> None:
        """Does nothing: there is no file to be used."""


class VectorFile:
    """A vector column as it is stored, in `data`, and as searches take it."""

    __slots__ = ("_searchable", "column", "data")

    def __init__(self, column: Column, data: memoryview | bytes) -> None:
        self.column = column
        self.data = data
        self._searchable: Vectors | ScoredVectors | None = None

    def searchable(self, field: FieldSchema) -> Vectors | ScoredVectors:
        """Made at first need, and kept as long as the file is open."""
        if self._searchable is None:
            self._searchable = searchable(self.column.values, field)
        return self._searchable
