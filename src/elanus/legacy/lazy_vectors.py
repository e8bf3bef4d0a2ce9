"""The lazy vector columns of release 0.2.0, which read through a `FileHandle`.

Metadata is available without the file. Access to the values fetches the file, or only the requested rows where they can
be read separately (`remote_rows`). The classes are drop-in replacements for `Column` and `Vectors`, so a search that an
index answers, or whose filter matches nothing, reads no vectors.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from typing import Final

import numpy as np

from elanus.index.contract import Floats
from elanus.index.declaration import DENSE_TYPES
from elanus.index.vectors import WIDENING_NS, Stored, Vectors, as_float32
from elanus.legacy.remote_rows import RemoteRows
from elanus.model.columns import NUMPY_DTYPES, Column, Mask, Rows, Values
from elanus.model.schema import FieldSchema
from elanus.segment.formats.open_files import FileHandle, VectorFile
from elanus.segment.reader import missing_column

FETCHED_BYTE_NS: Final = 3.0
"""Cost of reading one byte from the object store. It steers the planner towards plans that read few vectors."""


class LazyVectorColumn(Column):
    """A lazily fetched vector column in its stored type."""

    file: FileHandle[VectorFile]
    field: FieldSchema
    row_count: int
    rows: Mapping[int, RemoteRows]
    """Remote row readers by field id. A field has one once its file has been resident."""

    def __init__(
        self, file: FileHandle[VectorFile], field: FieldSchema, row_count: int, rows: Mapping[int, RemoteRows]
    ) -> None:
        self.__dict__.update(file=file, field=field, row_count=row_count, rows=rows)  # Column is frozen

    @property
    def remote(self) -> RemoteRows | None:
        """The remote row reader, if the file is not resident and supports range reads."""
        return self.rows.get(self.field.field_id) if self.file.value is None else None

    def __len__(self) -> int:
        return self.row_count

    @property
    def is_dense(self) -> bool:
        """Whether every vector has the same size."""
        return self.field.data_type in DENSE_TYPES

    @property
    def values(self) -> Values:
        return self.file.get().column.values

    @cached_property
    def valid(self) -> Mask | None:
        """The validity mask, cached because every search reads it."""
        may_lack = self.field.nullable or self.field.is_function_output
        return self.file.get().column.valid if may_lack else None

    @property
    def nbytes(self) -> int:
        """Approximate size in memory."""
        if not self.is_dense:
            return super().nbytes
        return self.row_count * self.field.dimension * np.dtype(NUMPY_DTYPES[self.field.data_type]).itemsize

    def stored(self, rows: Rows) -> Stored:
        """Return the dense vectors of these rows in their stored type."""
        remote = self.remote
        if remote is not None and remote.are_few(rows):
            self.file.request()
            return remote.take(rows)
        return np.asarray(self.values).take(rows, axis=0)

    def take(self, rows: Rows) -> Column:
        if self.remote is None:
            return super().take(rows)
        return Column(self.stored(rows), None if self.valid is None else self.valid[rows])

    def slice(self, start: int, stop: int) -> Column:
        """Return rows [start, stop) without copying."""
        return super().slice(start, stop) if start < stop else missing_column(self.field, 0)


class LazyVectors(Vectors):
    """A lazily fetched dense column, prepared for search. Norms are computed on first use and cached."""

    column: LazyVectorColumn

    def __init__(self, column: LazyVectorColumn) -> None:
        self.__dict__.update(column=column)  # Vectors is frozen

    def __len__(self) -> int:
        return self.column.row_count

    @property
    def values(self) -> Stored:
        return np.asarray(self.column.values)

    @property
    def dimension(self) -> int:
        return self.column.field.dimension

    @cached_property
    def _dtype(self) -> np.dtype[np.generic]:
        return np.dtype(NUMPY_DTYPES[self.column.field.data_type])

    @property
    def is_wide(self) -> bool:
        return self._dtype == np.float32 and self.column.remote is None

    @property
    def widening_ns(self) -> float:
        fetched_ns = FETCHED_BYTE_NS * self._dtype.itemsize if self.column.file.value is None else 0.0
        return WIDENING_NS[self._dtype.kind][self._dtype.itemsize] + fetched_ns

    @property
    def is_local(self) -> bool:
        return self.column.file.value is not None

    def take(self, rows: Rows) -> Floats:
        return as_float32(self.column.stored(rows))
