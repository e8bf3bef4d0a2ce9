"""A catalogue of products with a field of each common type, made from the descriptions of Debian's packages."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pymilvus import DataType, Function, FunctionType

import elanus

NAME: Final = "items"
DIMENSION: Final = 16
EPOCH: Final = 1_700_000_000
"""The first row's time in seconds. Each further row is a minute later."""
ROWS_PER_SELLER: Final = 100
TIMEOUT_S: Final = 3600
FIELDS: Final[dict[str, tuple[Any, dict[str, Any]]]] = {
    "id": (DataType.VARCHAR, {"max_length": 64, "is_primary": True}),
    "vector": (DataType.FLOAT_VECTOR, {"dim": DIMENSION}),
    "title": (DataType.VARCHAR, {"max_length": 200}),
    "text": (DataType.VARCHAR, {"max_length": 9000, "enable_analyzer": True, "enable_match": True}),
    "brand": (DataType.VARCHAR, {"max_length": 40}),
    "seller": (DataType.INT64, {}),
    "area": (DataType.INT64, {}),
    "price": (DataType.DOUBLE, {}),
    "rating": (DataType.FLOAT, {"nullable": True}),
    "stocked": (DataType.BOOL, {}),
    "created": (DataType.INT64, {}),
    "added": (DataType.TIMESTAMPTZ, {}),
    "tags": (DataType.ARRAY, {"element_type": DataType.VARCHAR, "max_length": 32, "max_capacity": 16}),
    "place": (DataType.GEOMETRY, {}),
    "meta": (DataType.JSON, {}),
}


def normalize(vectors: np.ndarray) -> np.ndarray:
    return np.asarray(vectors / np.linalg.norm(vectors, axis=-1, keepdims=True), np.float32)


def _draw_labels(rng: np.random.Generator, prefix: str, label_count: int, size: int, offset: int) -> pa.Array:
    """Draw labels by Zipf's law, whose head a larger `offset` flattens."""
    weights = 1 / np.arange(offset, label_count + offset)
    labels = pa.array([f"{prefix}-{number}" for number in range(label_count)])
    return labels.take(rng.choice(label_count, size, p=weights / weights.sum()))


def _draw_documents(rng: np.random.Generator, names: list[str]) -> list[str]:
    count = len(names)
    draws = [rng.integers(top, size=count).tolist() for top in (count // ROWS_PER_SELLER, 20, 10**6, 100)]
    documents = []
    for row, (name, user, colour, views, percentile) in enumerate(zip(names, *draws, strict=True)):
        document = {
            "user": f"u{user}",
            "colour": f"c{colour}",
            "views": views,
            "file": {"path": f"/docs/{name}/{row}.md"},
        }
        document["labels"] = [f"l{views % 300}", f"l{colour}"]
        if not percentile:
            document["promo"] = f"p{views % 50}"
        documents.append(json.dumps(document, separators=(",", ":")))
    return documents


def build_catalogue(data: Path, row_count: int) -> pa.Table:
    """Return the products, with random keys. `area` follows the vector, and `x` and `y` repeat `place` for DuckDB."""
    rng = np.random.default_rng(1)
    packages = pq.read_table(data, columns=["package", "description", "embedding"])
    names, texts = packages["package"].to_pylist(), packages["description"].to_pylist()
    embeddings = packages["embedding"].combine_chunks().flatten().to_numpy().reshape(len(packages), -1)
    short = embeddings[:, :DIMENSION].astype(np.float32)
    picks = rng.integers(len(names), size=(row_count, 6))
    picked_names = [names[pick] for pick in picks[:, 0].tolist()]
    vectors = normalize(short[picks[:, 0]] + 0.4 * short[picks[:, 1]])
    digits = rng.bytes(16 * row_count).hex()
    created = EPOCH + 60 * np.arange(row_count)
    x, y = rng.uniform(5, 15, row_count).round(5), rng.uniform(45, 55, row_count).round(5)
    documents = _draw_documents(rng, picked_names)
    tag_offsets = np.arange(0, 3 * row_count + 1, 3, np.int32)
    columns = {
        "id": [digits[at : at + 32] for at in range(0, len(digits), 32)],
        "vector": pa.FixedSizeListArray.from_arrays(vectors.ravel(), DIMENSION),
        "title": [f"{name} {row % 997}" for row, name in enumerate(picked_names)],
        "text": [". ".join([texts[pick] for pick in line]) for line in picks.tolist()],
        "brand": _draw_labels(rng, "brand", 1000, row_count, 1),
        "seller": rng.integers(row_count // ROWS_PER_SELLER, size=row_count),
        "area": (vectors @ vectors[:100].T).argmax(axis=1),
        "price": rng.uniform(1, 1000, row_count).round(2),
        "rating": pa.array(rng.uniform(1, 5, row_count).astype(np.float32), mask=rng.random(row_count) < 0.2),
        "stocked": rng.random(row_count) < 0.8,
        "created": created,
        "added": pa.array(created * 10**6, pa.timestamp("us", "UTC")),
        "tags": pa.ListArray.from_arrays(tag_offsets, _draw_labels(rng, "tag", 500, 3 * row_count, 10)),
        "place": [f"POINT ({east} {north})" for east, north in zip(x.tolist(), y.tolist(), strict=True)],
        "meta": documents,
        "x": x,
        "y": y,
    }
    return pa.table(columns)


def fill(client: Any, table: pa.Table, index_type: str) -> None:
    """Store, merge and index the catalogue. Merging first spares one index build of each row."""
    schema, indexes = client.create_schema(), client.prepare_index_params()
    for name, (kind, params) in FIELDS.items():
        schema.add_field(name, kind, **params)
    schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["terms"]))
    indexes.add_index("vector", index_type=index_type, metric_type="COSINE")
    indexes.add_index("terms", index_type="AUTOINDEX", metric_type="BM25")
    client.create_collection(NAME, schema=schema)
    elanus.write(client, NAME, table.select(list(FIELDS)))
    client.flush(NAME, timeout=TIMEOUT_S)
    job = client.compact(NAME)
    while client.get_compaction_state(job) != "Completed":
        time.sleep(0.3)
    client.create_index(NAME, indexes, timeout=TIMEOUT_S)
    while any(client.describe_index(NAME, name)["pending_index_rows"] for name in client.list_indexes(NAME)):
        time.sleep(0.5)
