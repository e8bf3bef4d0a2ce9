"""Element-wise access to ARRAY and vector array columns, whose elements may be null.

An ARRAY column uses Arrow's nulls. A row of a vector array is the concatenated bytes of its vectors in their storage
type. A vector of NaN is a null element, also when a client sends it, so int8 and binary elements cannot be null.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.model.columns import NUMPY_DTYPES, Column, Mask, arrow_type
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType

NULL_VALUES: Final = {DataType.FLOAT_VECTOR: np.nan, DataType.FLOAT16_VECTOR: np.nan, DataType.BFLOAT16_VECTOR: 0x7FC0}
"""The stored value that fills a null vector element (NaN), for the vector types that have one."""


def vector_bytes(field: FieldSchema) -> int:
    """Return the size of one element of a vector array field."""
    return field.width * np.dtype(NUMPY_DTYPES[field.vector_type]).itemsize


def element_vectors(field: FieldSchema, data: bytes | memoryview | npt.NDArray[np.uint8]) -> npt.NDArray[Any]:
    """View the bytes of one or more vector array rows as a (vectors, width) matrix of the storage type."""
    return np.frombuffer(data, NUMPY_DTYPES[field.vector_type]).reshape(-1, field.width)


def null_vectors(vector_type: DataType, count: int, width: int) -> npt.NDArray[Any]:
    """Return `count` null vectors of a type in `NULL_VALUES`."""
    return np.full((count, width), NULL_VALUES[vector_type], NUMPY_DTYPES[vector_type])


def is_nan(values: npt.NDArray[Any]) -> Mask:
    """Return which stored vector values are NaN. uint16 values are bfloat16 bit patterns."""
    found: Mask = (values & 0x7FFF) > 0x7F80 if values.dtype == np.uint16 else np.isnan(values)
    return found


def element_counts(field: FieldSchema, values: pa.Array) -> npt.NDArray[np.int64]:
    """Return the number of elements in each row, including nulls, with shape (rows,)."""
    if field.data_type is DataType.ARRAY:
        return np.asarray(pc.list_value_length(values)).astype(np.int64, copy=False)
    return np.asarray(pc.binary_length(values)).astype(np.int64, copy=False) // vector_bytes(field)


def non_null_mask(elements: pa.Array) -> Mask | None:
    """Return the mask of non-null array elements, or None if there are no nulls."""
    return np.asarray(elements.is_valid()) if elements.null_count else None


def fill_null_elements(elements: pa.Array) -> pa.Array:
    """Replace null elements with 0, false or an empty string."""
    if not elements.null_count:
        return elements
    return elements.fill_null(pa.scalar("" if pa.types.is_large_string(elements.type) else 0).cast(elements.type))


def with_nulls(present: pa.Array, is_non_null: Mask) -> pa.Array:
    """Scatter `present` to the positions where `is_non_null` is true, with nulls elsewhere."""
    return present.take(pa.array(np.cumsum(is_non_null) - 1, mask=~is_non_null))


def non_null_vector_mask(vectors: npt.NDArray[Any]) -> Mask | None:
    """Return the mask of non-null vectors in a (vectors, dimension) array, or None if there are no nulls."""
    is_non_null: Mask = ~is_nan(vectors[:, 0])
    return None if is_non_null.all() else is_non_null


def all_null(field: FieldSchema, like: FieldSchema, column: Column) -> Column:
    """Return a column of `field` whose elements are all null, with the row lengths of `column`, a column of `like`."""
    counts = element_counts(like, column.values)
    offsets = np.concatenate((np.zeros(1, np.int64), np.cumsum(counts)))
    kind, total = arrow_type(field.data_type, field.element_type), int(offsets[-1])
    if field.data_type is DataType.ARRAY:
        nulls = pa.nulls(total, kind.value_type)
        return Column(pa.LargeListArray.from_arrays(pa.array(offsets), nulls, type=kind), column.valid)
    vectors = null_vectors(field.vector_type, total, field.width)
    buffers = [None, pa.py_buffer(offsets * vector_bytes(field)), pa.py_buffer(vectors)]
    return Column(pa.Array.from_buffers(kind, len(counts), buffers), column.valid)
