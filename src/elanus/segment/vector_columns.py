"""Converts vector columns and queries to the form that searches use."""

from __future__ import annotations

import numpy as np

from elanus.index.columns.binary import BinaryVectors
from elanus.index.columns.sparse import SparseVectors
from elanus.index.columns.vector_arrays import MultiVectors
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.declaration import DENSE_TYPES
from elanus.index.vectors import Vectors, as_float32
from elanus.model.columns import Values
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType


def searchable(values: Values, field: FieldSchema) -> Vectors | ScoredVectors:
    """Wrap a column for search without copying. The wrapper caches values that it derives on first use."""
    data_type = field.data_type
    if data_type is DataType.ARRAY_OF_VECTOR:
        return MultiVectors.of(values, field)
    if data_type is DataType.SPARSE_FLOAT_VECTOR:
        return SparseVectors(values)
    dense = np.asarray(values)
    return BinaryVectors(dense) if data_type is DataType.BINARY_VECTOR else Vectors(dense)


def query_array(queries: np.ndarray, data_type: DataType) -> np.ndarray:
    """Convert queries from the field's storage dtype to the dtype that its search uses."""
    return as_float32(queries) if data_type in DENSE_TYPES else queries
