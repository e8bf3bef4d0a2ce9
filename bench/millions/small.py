"""Small collections beside the large one, which stay cached when the node's files exceed its memory."""

from __future__ import annotations

from functools import partial
from typing import Final

import numpy as np
from pymilvus import DataType

import elanus
from bench.millions.stores import Store
from bench.millions.workload import BUCKETS, FILTER
from bench.support.workload import Floats
from bench.systems.client import wait_for

ROWS: Final = 60_000
DIMENSION: Final = 64
INTRINSIC_DIMENSION: Final = 16
QUERIES: Final = 200
ROUNDS: Final = 3
SEARCHES: Final = {
    "FLAT, top 10 of 10 %": ("FLAT", FILTER),
    "Default index, top 10 of 10 %": ("AUTOINDEX", FILTER),
    "Default index, top 10": ("AUTOINDEX", ""),
}
"""By label, the index type, which also names the collection, and the filter."""


def make_vectors() -> Floats:
    """Return the rows, followed by the queries."""
    random = np.random.default_rng(0)
    points = random.standard_normal((ROWS + QUERIES, INTRINSIC_DIMENSION), np.float32)
    return points @ random.standard_normal((INTRINSIC_DIMENSION, DIMENSION), np.float32)


def add_collections(store: Store) -> None:
    """Create, fill and index a collection of each index type."""
    keys = np.arange(ROWS)
    with store.serving():
        client = store.client
        for name in dict.fromkeys(index_type for index_type, _ in SEARCHES.values()):
            client.drop_collection(name)
            schema = client.create_schema().add_field("id", DataType.INT64, is_primary=True)
            schema.add_field("bucket", DataType.INT64).add_field("vector", DataType.FLOAT_VECTOR, dim=DIMENSION)
            index = client.prepare_index_params("vector", index_type=name, metric_type="L2")
            client.create_collection(name, schema=schema, index_params=index)
            elanus.write(client, name, {"id": keys, "bucket": keys % BUCKETS, "vector": make_vectors()[:ROWS]})
            client.flush(name)
            wait_for(partial(_is_indexed, store, name), f"the index of {name}")


def _is_indexed(store: Store, name: str) -> bool:
    return not store.client.describe_index(name, "vector")["pending_index_rows"]


def measure_cpu_ms(store: Store) -> dict[str, float]:
    """Return a running server's CPU time for each search, in its best round. The first rounds cache the files."""
    queries = make_vectors()[ROWS:].tolist()

    def measure_round(name: str, condition: str) -> float:
        before_s = store.read_usage()[0]
        for query in queries:
            store.client.search(name, [query], condition, 10)
        return float(1000 * (store.read_usage()[0] - before_s) / QUERIES)

    return {label: min(measure_round(*search) for _ in range(ROUNDS)) for label, search in SEARCHES.items()}
