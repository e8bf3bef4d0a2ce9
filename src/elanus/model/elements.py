"""Element-level access to ARRAY and vector array columns, whose elements may be null.

An ARRAY column uses Arrow nulls. A vector array row is just the concatenated floats of its vectors, so a null element
is stored as a vector of NaN. A NaN vector sent by a client also means null.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.model.columns import Column, Mask, arrow_type
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType

FLOAT_BYTES: Final = 4


def element_counts(field: FieldSchema, values: pa.Array) -> npt.NDArray[np.int64]:
    """Return the number of elements in each row, including nulls, with shape (rows,)."""
    if field.data_type is DataType.ARRAY:
        return np.asarray(pc.list_value_length(values)).astype(np.int64, copy=False)
    return np.asarray(pc.binary_length(values)).astype(np.int64, copy=False) // (FLOAT_BYTES * field.dimension)


def given(elements: pa.Array) -> Mask | None:
    """Return the mask of non-null array elements, or None if there are no nulls."""
    return np.asarray(elements.is_valid()) if elements.null_count else None


def filled(elements: pa.Array) -> pa.Array:
    """Replace null elements with 0, false or an empty string."""
    if not elements.null_count:
        return elements
    return elements.fill_null(pa.scalar("" if pa.types.is_large_string(elements.type) else 0).cast(elements.type))


def with_nulls(present: pa.Array, is_given: Mask) -> pa.Array:
    """Scatter `present` to the positions where `is_given` is true, with nulls elsewhere."""
    return present.take(pa.array(np.cumsum(is_given) - 1, mask=~is_given))


def given_vectors(vectors: npt.NDArray[np.float32]) -> Mask | None:
    """Return the mask of non-null vectors in a (vectors, dimension) array, or None if there are no nulls."""
    is_given: Mask = ~np.isnan(vectors[:, 0])
    return None if is_given.all() else is_given


def all_null(field: FieldSchema, like: FieldSchema, column: Column) -> Column:
    """Return a column of `field` whose elements are all null, with the row lengths of `column`, a column of `like`."""
    counts = element_counts(like, column.values)
    offsets = np.concatenate((np.zeros(1, np.int64), np.cumsum(counts)))
    kind, total = arrow_type(field.data_type, field.element_type), int(offsets[-1])
    if field.data_type is DataType.ARRAY:
        nulls = pa.nulls(total, kind.value_type)
        return Column(pa.LargeListArray.from_arrays(pa.array(offsets), nulls, type=kind), column.valid)
    floats = np.full(total * field.dimension, np.nan, "<f4")
    buffers = [None, pa.py_buffer(offsets * FLOAT_BYTES * field.dimension), pa.py_buffer(floats)]
    return Column(pa.Array.from_buffers(kind, len(counts), buffers), column.valid)
