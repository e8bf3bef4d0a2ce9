"""AUTOINDEX: resolves to the recommended index type for a field. The stored definition still says AUTOINDEX.

The choice depends only on the field and the metric, never on the rows, so every segment gets the same type.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from elanus.index.columns.binary import BINARY_METRICS
from elanus.index.contract import ResolvedIndex
from elanus.index.declaration import FLOAT_METRICS, FLOAT_TYPES, LIST_TYPES, Declaration
from elanus.index.errors import IndexParameterError, IndexTypeNotServedError
from elanus.index.inverted_index.minhash_lsh import MinHashLsh
from elanus.index.inverted_index.sparse_index import SparseInverted
from elanus.index.scalar_types import auto_scalar
from elanus.index.sign_codes import SignCodes
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric

AUTO_METRIC: Final = Metric.COSINE
"""The default metric of dense vectors."""
_OTHER_METRICS: Final = {
    DataType.BINARY_VECTOR: Metric.HAMMING,
    DataType.SPARSE_FLOAT_VECTOR: Metric.IP,
    DataType.ARRAY_OF_VECTOR: Metric.MAX_SIM_COSINE,
}
"""The default metrics of the vector types that are not dense."""
_SCANNED: Final = {DataType.BINARY_VECTOR: "BIN_FLAT"}
"""The index type of each vector type that AUTOINDEX searches by brute force."""
HNSW_PARAMS: Final = {"M": 18, "efConstruction": 240}
"""The build parameters of the HNSW graph that AUTOINDEX resolves to."""
ALLOWED_KEYS: Final = frozenset({"index_type", "metric_type", "mmap.enabled", "dim"})
"""The keys that an AUTOINDEX definition on a vector field may have."""


def auto_metric(field: FieldSchema) -> Metric:
    """Return the default metric for a field."""
    if field.holds_signatures:
        return Metric.MHJACCARD
    if field.holds_terms:
        return Metric.BM25
    if field.data_type is DataType.ARRAY_OF_VECTOR and field.vector_type is DataType.BINARY_VECTOR:
        return Metric.MAX_SIM_HAMMING
    # A vector array with nullable elements supports only element-level search.
    if field.element_nullable:
        return AUTO_METRIC
    return _OTHER_METRICS.get(field.data_type, AUTO_METRIC)


def prefer_sign_codes(params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex | None:
    """Return the 1-bit codes that a definition's segments get in place of a graph, or None if they get none.

    That is AUTOINDEX with a MAX_SIM metric on float vectors. It still resolves to HNSW, whose search parameters it
    takes, since older segments keep their graphs.
    """
    is_automatic = params.get("index_type", "").upper() in ("", Auto.name)
    if is_automatic and params.get("metric_type") in SignCodes.metrics and field.vector_type in FLOAT_TYPES:
        return SignCodes().resolve(params, field)
    return None


class Auto(Declaration):
    """The AUTOINDEX type.

    It uses HNSW for dense vectors and arrays of them (but see `prefer_sign_codes`), an inverted index for sparse
    vectors, MINHASH_LSH for MinHash signatures, brute force for other binary vectors, and a type that suits the field
    for scalars.
    """

    name = "AUTOINDEX"
    data_types = FLOAT_TYPES | LIST_TYPES | {DataType.INT8_VECTOR, DataType.BINARY_VECTOR, DataType.SPARSE_FLOAT_VECTOR}
    metrics = FLOAT_METRICS | BINARY_METRICS | {Metric.BM25}

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        """Raise an error unless AUTOINDEX can be defined on `field` with these `params`.

        For a vector field, the user may choose only the metric. A scalar field is checked by the index type that
        AUTOINDEX picks for it.
        """
        if not field.data_type.is_vector:
            auto_scalar(field).check_field(params, field)
            return
        if set(params) - ALLOWED_KEYS:
            raise IndexParameterError("only metric type can be passed when use AutoIndex")
        if field.data_type not in self.data_types:
            raise IndexTypeNotServedError(f"index type AUTOINDEX on {field.data_type.label} field is not served yet")

    def resolve(self, params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
        """Return the index that AUTOINDEX builds for this field, such as HNSW for dense vectors."""
        if not field.data_type.is_vector:
            return auto_scalar(field).resolve(params, field)
        if params["metric_type"] == Metric.MHJACCARD:
            return MinHashLsh().resolve(params, field)
        if field.vector_type in _SCANNED:
            return ResolvedIndex(_SCANNED[field.vector_type], Metric(params["metric_type"]), {}, needs_file=False)
        if field.data_type is DataType.SPARSE_FLOAT_VECTOR:
            return SparseInverted().resolve(params, field)
        return ResolvedIndex("HNSW", Metric(params["metric_type"]), dict(HNSW_PARAMS), needs_file=True)
