"""A vector column whose file may be away: what is known of it without the file is here, and asking for more brings it,
or a few of its rows where these can be read alone (`rows`).

Both classes look like what they stand for. That an index answers, or that a filter passes nothing, takes no vectors.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from typing import Final

import numpy as np

from elanus.index.contract import Floats
from elanus.index.declaration import DENSE_TYPES
from elanus.index.vectors import WIDENING_NS, Stored, Vectors, as_float32
from elanus.model.columns import NUMPY_DTYPES, Column, Mask, Rows, Values
from elanus.model.schema import FieldSchema
from elanus.segment.cache.remote_rows import FarRows
from elanus.segment.formats.open_files import Opened, VectorFile
from elanus.segment.reader import missing_column

FETCHED_BYTE_NS: Final = 3.0
"""What reading one byte costs that is still in the store, so that whoever plans a search reads few."""


class FiledColumn(Column):
    """The column as it is stored."""

    file: Opened[VectorFile]
    field: FieldSchema
    row_count: int
    rows: Mapping[int, FarRows]
    """By field; those of this one are there once the file was."""

    def __init__(
        self, file: Opened[VectorFile], field: FieldSchema, row_count: int, rows: Mapping[int, FarRows]
    ) -> None:
        self.__dict__.update(file=file, field=field, row_count=row_count, rows=rows)  # a column is frozen

    @property
    def far(self) -> FarRows | None:
        """The rows, where the file is away and they can be read alone."""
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
        """Kept, as every search asks."""
        may_lack = self.field.nullable or self.field.is_function_output
        return self.file.get().column.valid if may_lack else None

    @property
    def nbytes(self) -> int:
        """Approximate size in memory."""
        if not self.is_dense:
            return super().nbytes
        return self.row_count * self.field.dimension * np.dtype(NUMPY_DTYPES[self.field.data_type]).itemsize

    def stored(self, rows: Rows) -> Stored:
        """Dense vectors of these rows."""
        far = self.far
        if far is not None and far.are_few(rows):
            return far.take(rows)
        return np.asarray(self.values).take(rows, axis=0)

    def take(self, rows: Rows) -> Column:
        """The rows at these indexes, in this order."""
        if self.far is None:
            return super().take(rows)
        return Column(self.stored(rows), None if self.valid is None else self.valid[rows])

    def slice(self, start: int, stop: int) -> Column:
        """Rows [start, stop), without a copy."""
        return super().slice(start, stop) if start < stop else missing_column(self.field, 0)


class FiledVectors(Vectors):
    """A dense column as searches take it. Norms are computed at first need and kept."""

    column: FiledColumn

    def __init__(self, column: FiledColumn) -> None:
        self.__dict__.update(column=column)  # as above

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
        return self._dtype == np.float32 and self.column.far is None

    @property
    def widening_ns(self) -> float:
        fetched_ns = FETCHED_BYTE_NS * self._dtype.itemsize if self.column.file.value is None else 0.0
        return WIDENING_NS[self._dtype.kind][self._dtype.itemsize] + fetched_ns

    def take(self, rows: Rows) -> Floats:
        return as_float32(self.column.stored(rows))
