"""Helpers that create and fill collections through the SDK."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from pymilvus import DataType, MilvusClient

INSERT_ROWS = 5000


def normal_vectors(count: int, dim: int) -> np.ndarray:
    """Return deterministic float32 vectors of shape (count, dim)."""
    return np.random.default_rng(3).normal(size=(count, dim)).astype(np.float32)


def create(
    client: MilvusClient,
    name: str,
    dim: int,
    index: Mapping[str, Any] | None = None,
    *,
    vector: str = "v",
    text: str | None = None,
    **more: Any,
) -> None:
    """Create a Strong-consistency collection with key `id`, a vector and optionally a short string field.

    Load it if an index is given.
    """
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field(vector, DataType.FLOAT_VECTOR, dim=dim)
    if text is not None:
        schema.add_field(text, DataType.VARCHAR, max_length=20)
    if index is not None:
        more["index_params"] = client.prepare_index_params()
        more["index_params"].add_index(vector, **index)
    client.create_collection(name, schema=schema, consistency_level="Strong", **more)


def fill(client: MilvusClient, name: str, values: np.ndarray) -> None:
    """Insert one row per vector, with its position as `id`, and flush."""
    for start in range(0, len(values), INSERT_ROWS):
        some = values[start : start + INSERT_ROWS]
        client.insert(name, [{"id": start + position, "v": vector} for position, vector in enumerate(some)])
    client.flush(name)


def create_index(client: MilvusClient, name: str, index: Mapping[str, Any], **more: Any) -> None:
    """Create an index on the vector field `v`."""
    indexes = client.prepare_index_params()
    indexes.add_index("v", **index)
    client.create_index(name, indexes, **more)


# --- rows with words ------------------------------------------------------------------------------------------------
def word_rows(start: int, end: int, dim: int) -> list[dict[str, Any]]:
    """Return rows of `id`, `vector` and `word`, derived deterministically from `id`."""
    vectors = np.random.default_rng(3).random((end, dim), np.float32)
    return [{"id": number, "vector": vectors[number], "word": f"w{number}"} for number in range(start, end)]


def stored_words(client: MilvusClient, name: str, **more: Any) -> dict[int, str]:
    """Return the stored word of each `id`."""
    found = client.query(name, "id >= 0", output_fields=["word"], consistency_level="Strong", limit=10_000, **more)
    return {row["id"]: row["word"] for row in found}
