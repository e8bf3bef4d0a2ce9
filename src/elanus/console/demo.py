"""The demo data as the console loads it: the same collection that `elanus demo` creates with a client."""

from __future__ import annotations

from functools import cache
from importlib.resources import files
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from elanus.wire.console.protocol import DemoQuery
from elanus.wire.rest import bodies as b


def _field(name: str, data_type: str, element: str = "", **params: Any) -> b.FieldBody:
    return b.FieldBody(
        field_name=name,
        data_type=data_type,
        element_data_type=element,
        element_type_params=params,
        is_primary=name == "package",
    )


_FIELDS: Final = [
    _field("package", "VarChar", max_length=256),
    _field("section", "VarChar", max_length=64),
    _field("installed_size_kb", "Int64"),
    _field("depends", "Int32"),
    _field("tags", "Array", "VarChar", max_capacity=256, max_length=128),
    _field("description", "VarChar", max_length=1024, enable_analyzer=True, analyzer_params={"type": "english"}),
    _field("words", "SparseFloatVector"),
    _field("embedding", "FloatVector", dim=384),
]
_BM25: Final = b.FunctionBody(
    name="count_words", type="BM25", input_field_names=["description"], output_field_names=["words"]
)
COLLECTION: Final = b.CreateCollectionBody(
    collection_name="debian",
    schema=b.SchemaBody(fields=_FIELDS, functions=[_BM25]),
    index_params=[
        b.IndexBody(
            field_name="embedding", index_type="HNSW", metric_type="COSINE", params={"M": 16, "efConstruction": 200}
        ),
        b.IndexBody(field_name="words", index_type="SPARSE_INVERTED_INDEX", metric_type="BM25"),
    ],
)


def packages() -> pa.Table:
    """Return the collection's rows."""
    return _read("packages").select([field.field_name for field in _FIELDS if field.field_name != "words"])


@cache
def queries() -> list[DemoQuery]:
    """Return the questions that come with their embeddings, so that dense search can be tried without a model."""
    table = _read("queries")
    flat = table["embedding"].combine_chunks().flatten().to_numpy(zero_copy_only=False)
    vectors = flat.astype(np.float64).round(5).reshape(len(table), -1).tolist()
    return [DemoQuery(text=text, vector=one) for text, one in zip(table["text"].to_pylist(), vectors, strict=True)]


def _read(name: str) -> pa.Table:
    return pq.ParquetFile(
        pa.BufferReader(files("elanus.app").joinpath("sample", f"{name}.parquet").read_bytes())
    ).read()
