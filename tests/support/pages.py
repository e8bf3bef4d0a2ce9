"""A collection with the default indexes that came with protocol version 8: those of MAX_SIM and of geometries."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa
from pymilvus import DataType, MilvusClient
from pymilvus.client.embedding_list import EmbeddingList

import elanus

COLLECTION = "pages"
FIELD = "tokens[vector]"
ROWS, DIMENSION = 4200, 16
TOKENS = np.random.default_rng(0).standard_normal((ROWS, 2, DIMENSION), np.float32).round(1)
"""Rounded, so that a stored example compresses well."""
QUERY = EmbeddingList(TOKENS[7])


def find_best(query: np.ndarray, keys: np.ndarray) -> list[int]:
    """Return the five best of `keys` by MAX_SIM_IP."""
    return list(keys[np.argsort(-(TOKENS[keys] @ query.T).max(axis=1).sum(axis=1))[:5]])


def create(client: MilvusClient) -> None:
    token = client.create_struct_field_schema().add_field("vector", DataType.FLOAT_VECTOR, dim=DIMENSION)
    schema = client.create_schema().add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("place", DataType.GEOMETRY)
    schema.add_field("tokens", DataType.ARRAY, element_type=DataType.STRUCT, struct_schema=token, max_capacity=2)
    index = client.prepare_index_params(FIELD, index_type="AUTOINDEX", metric_type="MAX_SIM_IP")
    client.create_collection(COLLECTION, schema=schema, index_params=index, consistency_level="Strong")
    write(client)


def write(client: MilvusClient) -> None:
    """Replace all rows by equal ones in a new segment."""
    tokens = [[{"vector": vector} for vector in vectors] for vectors in TOKENS.tolist()]
    places = [f"POINT ({key / 100} 0)" for key in range(ROWS)]
    elanus.write(client, COLLECTION, pa.table({"id": range(ROWS), "place": places, "tokens": tokens}), upsert=True)
    client.flush(COLLECTION)


def search(client: MilvusClient, **params: Any) -> Any:
    return client.search(COLLECTION, [QUERY], anns_field=FIELD, limit=5, search_params={"params": params})


def explain_search(client: Any) -> str:
    return str(client.explain(COLLECTION, [QUERY], anns_field=FIELD, limit=5))


def check_reads(client: MilvusClient) -> None:
    assert list(search(client)[0].ids) == find_best(TOKENS[7], np.arange(ROWS))
    near = client.query(COLLECTION, "st_dwithin(place, 'POINT (1 0)', 1200)", ["id"])
    assert [row["id"] for row in near] == [99, 100, 101]
