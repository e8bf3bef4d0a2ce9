"""Two further stores for `bench.parts.tiered_storage`: learned sparse vectors, and dense ones in many segments."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from pymilvus import DataType

from bench.cold.corpus import K

TIMEOUT_S: Final = 3600.0
SPARSE_DIMENSIONS: Final = 30_000
SPARSE_ENTRIES: Final = 120
SPARSE_QUERY_TERMS: Final = 8

SparseVector = dict[int, float]


def draw_sparse(rng: np.random.Generator, entry_count: int) -> SparseVector:
    """Return a vector whose low dimensions are the frequent ones."""
    dimensions = (SPARSE_DIMENSIONS * rng.random(entry_count) ** 2).astype(int) + np.arange(entry_count)
    return dict(zip(dimensions.tolist(), rng.random(entry_count).tolist(), strict=True))


def find_sparse_truth(vectors: Sequence[SparseVector], query: SparseVector) -> np.ndarray:
    """Return the positions of the K vectors with the largest inner products."""
    scores = np.array([sum(weight * vector.get(term, 0.0) for term, weight in query.items()) for vector in vectors])
    return np.argsort(-scores)[:K]


def fill_segments(client: Any, name: str, vectors: Any, segment_count: int) -> None:
    """Create and index a collection of sparse or dense vectors, whose keys are their positions."""
    is_dense = isinstance(vectors, np.ndarray)
    schema, indexes = client.create_schema(), client.prepare_index_params()
    schema.add_field("id", DataType.INT64, is_primary=True)
    if is_dense:
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=vectors.shape[1])
        indexes.add_index("vector", "AUTOINDEX", metric_type="COSINE")
    else:
        schema.add_field("vector", DataType.SPARSE_FLOAT_VECTOR)
        indexes.add_index("vector", "SPARSE_INVERTED_INDEX", metric_type="IP")
    client.create_collection(name, schema=schema)
    for number, keys in enumerate(np.array_split(np.arange(len(vectors)), segment_count)):
        client.create_partition(name, f"p{number}")
        client.insert(name, [{"id": key, "vector": vectors[key]} for key in keys.tolist()], partition_name=f"p{number}")
    client.flush(name, timeout=TIMEOUT_S)
    client.create_index(name, indexes, timeout=TIMEOUT_S)
    while client.describe_index(name, "vector")["pending_index_rows"]:
        time.sleep(1)
