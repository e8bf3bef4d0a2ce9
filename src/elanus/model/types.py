"""Milvus's enumerations, with its numeric values, and properties derived from them."""

from __future__ import annotations

from enum import IntEnum, StrEnum
from functools import cached_property

from elanus.model.errors import BadParameterError
from elanus.model.metrics import MetricExtension, find_metric_extension


class DataType(IntEnum):
    """Field types, numbered as on the wire."""

    NONE = 0
    BOOL = 1
    INT8 = 2
    INT16 = 3
    INT32 = 4
    INT64 = 5
    FLOAT = 10
    DOUBLE = 11
    STRING = 20
    VARCHAR = 21
    ARRAY = 22
    JSON = 23
    GEOMETRY = 24
    TEXT = 25
    TIMESTAMPTZ = 26
    BINARY_VECTOR = 100
    FLOAT_VECTOR = 101
    FLOAT16_VECTOR = 102
    BFLOAT16_VECTOR = 103
    SPARSE_FLOAT_VECTOR = 104
    INT8_VECTOR = 105
    ARRAY_OF_VECTOR = 106
    ARRAY_OF_STRUCT = 200
    STRUCT = 201

    @property
    def label(self) -> str:
        """The name in Milvus's messages: `Int64`, `VarChar`, `FloatVector`."""
        return _LABELS[self]

    @cached_property
    def is_vector(self) -> bool:
        """Whether values are vectors of any kind."""
        return DataType.BINARY_VECTOR <= self <= DataType.ARRAY_OF_VECTOR

    @cached_property
    def is_integer(self) -> bool:  # type: ignore[override]  # It hides the method of `int`.
        """Whether the type is INT8, INT16, INT32 or INT64."""
        return DataType.INT8 <= self <= DataType.INT64

    @cached_property
    def is_floating(self) -> bool:
        """Whether the type is FLOAT or DOUBLE."""
        return self in (DataType.FLOAT, DataType.DOUBLE)

    @cached_property
    def is_number(self) -> bool:
        """Whether the type is an integer or floating-point type."""
        return self.is_integer or self.is_floating

    @cached_property
    def is_string(self) -> bool:
        """Whether the type is VARCHAR, TEXT or STRING."""
        return self in (DataType.VARCHAR, DataType.TEXT, DataType.STRING)


_LABELS = {
    DataType.NONE: "None",
    DataType.BOOL: "Bool",
    DataType.INT8: "Int8",
    DataType.INT16: "Int16",
    DataType.INT32: "Int32",
    DataType.INT64: "Int64",
    DataType.FLOAT: "Float",
    DataType.DOUBLE: "Double",
    DataType.STRING: "String",
    DataType.VARCHAR: "VarChar",
    DataType.ARRAY: "Array",
    DataType.JSON: "JSON",
    DataType.GEOMETRY: "Geometry",
    DataType.TEXT: "Text",
    DataType.TIMESTAMPTZ: "Timestamptz",
    DataType.BINARY_VECTOR: "BinaryVector",
    DataType.FLOAT_VECTOR: "FloatVector",
    DataType.FLOAT16_VECTOR: "Float16Vector",
    DataType.BFLOAT16_VECTOR: "BFloat16Vector",
    DataType.SPARSE_FLOAT_VECTOR: "SparseFloatVector",
    DataType.INT8_VECTOR: "Int8Vector",
    DataType.ARRAY_OF_VECTOR: "ArrayOfVector",
    DataType.ARRAY_OF_STRUCT: "ArrayOfStruct",
    DataType.STRUCT: "Struct",
}


class Metric(StrEnum):
    """Vector metrics, with Milvus's names.

    `Metric(name)` also returns a singleton for a plug-in metric, which does not appear when iterating. It raises
    UnknownMetricError if there is no such metric.
    """

    L2 = "L2"
    IP = "IP"
    COSINE = "COSINE"
    HAMMING = "HAMMING"
    JACCARD = "JACCARD"
    SUBSTRUCTURE = "SUBSTRUCTURE"
    SUPERSTRUCTURE = "SUPERSTRUCTURE"
    MHJACCARD = "MHJACCARD"
    BM25 = "BM25"
    MAX_SIM = "MAX_SIM"
    MAX_SIM_COSINE = "MAX_SIM_COSINE"
    MAX_SIM_IP = "MAX_SIM_IP"
    MAX_SIM_L2 = "MAX_SIM_L2"
    MAX_SIM_HAMMING = "MAX_SIM_HAMMING"
    MAX_SIM_JACCARD = "MAX_SIM_JACCARD"

    @classmethod
    def _missing_(cls, value: object) -> Metric:
        name = str(value)
        extension = find_metric_extension(name) if name.isupper() else None
        if extension is None:
            raise UnknownMetricError(name)
        made = str.__new__(cls, name)
        made._name_ = made._value_ = name
        return _PLUGIN_METRICS.setdefault(name, made)

    @property
    def extension(self) -> MetricExtension | None:
        """The plug-in that implements the metric, or None for a built-in metric."""
        return find_metric_extension(self._value_) if self._value_ in _PLUGIN_METRICS else None

    @property
    def larger_is_better(self) -> bool:
        """Whether a larger score means more similar."""
        extension = self.extension
        return self in _SIMILARITIES if extension is None else extension.larger_is_better

    @property
    def compares_lists(self) -> bool:
        """Whether the metric compares two vector arrays rather than two vectors."""
        return self.startswith("MAX_SIM")


class UnknownMetricError(BadParameterError):
    """No built-in or plug-in metric has this name."""

    def __init__(self, name: str) -> None:
        super().__init__(f"metric type {name} is not known, and no installed package provides it")


_PLUGIN_METRICS: dict[str, Metric] = {}
"""Interned plug-in metrics, because metrics are compared by identity."""
_SIMILARITIES = frozenset(
    {
        Metric.IP,
        Metric.COSINE,
        Metric.MHJACCARD,
        Metric.BM25,
        Metric.MAX_SIM,
        Metric.MAX_SIM_COSINE,
        Metric.MAX_SIM_IP,
    }
)


class FunctionType(IntEnum):
    """The type of a schema function or search function."""

    UNKNOWN = 0
    BM25 = 1
    TEXT_EMBEDDING = 2
    RERANK = 3
    MINHASH = 4

    @property
    def label(self) -> str:
        """The name in Milvus's messages."""
        return _FUNCTION_LABELS[self]


_FUNCTION_LABELS = {
    FunctionType.UNKNOWN: "Unknown",
    FunctionType.BM25: "BM25",
    FunctionType.TEXT_EMBEDDING: "TextEmbedding",
    FunctionType.RERANK: "Rerank",
    FunctionType.MINHASH: "MinHash",
}


class ConsistencyLevel(IntEnum):
    """How fresh a read must be."""

    STRONG = 0
    SESSION = 1
    BOUNDED = 2
    EVENTUALLY = 3
    CUSTOMIZED = 4

    @classmethod
    def named(cls, text: str) -> ConsistencyLevel | None:
        """Return the level with this name or number, or None."""
        return next((level for level in cls if text.lower() in (level.name.lower(), str(int(level)))), None)


class LoadStatus(IntEnum):
    """Whether a collection, or some of its partitions, can be searched."""

    NOT_EXIST = 0
    NOT_LOADED = 1
    LOADING = 2
    LOADED = 3


class IndexStatus(IntEnum):
    """The build state of an index over the existing rows."""

    UNISSUED = 1
    IN_PROGRESS = 2
    FINISHED = 3
    FAILED = 4


class CompactionStatus(IntEnum):
    """The state of a manual compaction."""

    EXECUTING = 1
    COMPLETED = 2


class SegmentStatus(IntEnum):
    """The lifecycle state of a segment."""

    GROWING = 2
    SEALED = 3
    FLUSHED = 4


class SnapshotRestoreState(StrEnum):
    """The state of a restore job, with the names that clients see."""

    EXECUTING = "RestoreSnapshotExecuting"
    COMPLETED = "RestoreSnapshotCompleted"
    FAILED = "RestoreSnapshotFailed"
