"""faiss factory strings as index types, checked against faiss's own factory."""

from __future__ import annotations

from typing import Any

import pytest

from elanus.index import registry
from elanus.index.errors import IndexParameterError
from elanus.index.scan.faiss_kernels import library
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType

FLOATS = FieldSchema(101, "v", DataType.FLOAT_VECTOR, type_params={"dim": "16"})
BITS = FieldSchema(101, "v", DataType.BINARY_VECTOR, type_params={"dim": "64"})


def named(name: str, metric: str = "L2", **more: str) -> dict[str, str]:
    return {"index_type": "FAISS", "metric_type": metric, "faiss_index_name": name, **more}


@pytest.mark.parametrize(
    ("name", "index_type", "params"),
    [
        ("Flat", "FLAT", {}),
        ("IVF64,Flat", "IVF_FLAT", {"nlist": 64}),
        ("IVF64,SQ8", "IVF_SQ8", {"nlist": 64}),
        ("IVF7,PQ4", "IVF_PQ", {"nlist": 7, "pq.M": 4, "pq.nbits": 8}),
        ("IVF7,PQ4x6", "IVF_PQ", {"nlist": 7, "pq.M": 4, "pq.nbits": 6}),
        ("IVF64,RaBitQ", "IVF_RABITQ", {"nlist": 64}),
        ("HNSW16", "HNSW", {"hnsw.nb_neighbors": 16}),
        ("HNSW16,Flat", "HNSW", {"hnsw.nb_neighbors": 16}),
        ("HNSW16,SQ8", "HNSW_SQ", {"hnsw.nb_neighbors": 16}),
        ("HNSW16,PQ4", "HNSW_PQ", {"hnsw.nb_neighbors": 16}),
        ("BFlat", "BIN_FLAT", {}),
        ("BIVF9", "BIN_IVF_FLAT", {"nlist": 9}),
    ],
)
def test_names(name: str, index_type: str, params: dict[str, int]) -> None:
    binary = name.startswith("B")
    field, metric = (BITS, "HAMMING") if binary else (FLOATS, "L2")
    stored = registry.validate_definition(named(name, metric), field)
    assert stored == named(name, metric)
    resolved = registry.resolve(stored, field)
    assert resolved.index_type == index_type
    factory = library().index_binary_factory if binary else library().index_factory
    made = factory(field.dimension, name)
    ours = {"nlist": "nlist", "pq.M": "m", "pq.nbits": "nbits", "hnsw.nb_neighbors": "M"}
    for path, value in params.items():
        assert resolved.params[ours[path]] == value
        assert _of(made, path) == value


def _of(index: Any, path: str) -> int:
    for part in path.split("."):
        index = getattr(index, part)
    return int(index(1)) if callable(index) else int(index)


@pytest.mark.parametrize(
    ("params", "field", "text"),
    [
        (named(""), FLOATS, "param 'faiss_index_name' not exist"),
        (named("OPQ8,IVF64,PQ8"), FLOATS, "faiss_index_name OPQ8,IVF64,PQ8 is not served"),
        (named("IVF99999999,Flat"), FLOATS, r"param 'nlist' \(99999999\) should be in range \[1, 65536\]"),
        (named("HNSW100000"), FLOATS, r"param 'M' \(100000\) should be in range"),
        (named("IVF8,PQ3"), FLOATS, "should be a multiple of the number of subquantizers"),
        (named("BFlat"), FLOATS, "can't build with this index BIN_FLAT"),
        (named("Flat", "HAMMING"), BITS, "can't build with this index FLAT"),
        (named("IVF8,Flat", "COSINE", nlist="0"), BITS, "can't build with this index IVF_FLAT"),
    ],
)
def test_refused_names(params: dict[str, str], field: FieldSchema, text: str) -> None:
    with pytest.raises(IndexParameterError, match=text):
        registry.validate_definition(params, field)
