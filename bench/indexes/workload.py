"""One segment's vectors and queries, its indexes as a server builds and plans them, and their timing."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from mmap import ACCESS_READ, mmap
from tempfile import TemporaryFile
from typing import Any, Final, NamedTuple

import numpy as np

from bench.support.workload import Dataset, K
from elanus.base.runtime.core_reservation import available_cores
from elanus.index import registry
from elanus.index.columns.binary import BinaryVectors
from elanus.index.contract import VectorIndex
from elanus.index.planner import Scorer, VectorSearch, search_planned
from elanus.index.scan.faiss_kernels import threads_set
from elanus.index.segment_build import build_for_segment
from elanus.index.vectors import Vectors
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric

Search = Callable[[np.ndarray], np.ndarray]
"""From one query (1, dim) to its rows (1, k)."""

CORES: Final = available_cores()
RECALL_MIN: Final = 0.95
QUERIES, ROUNDS = 300, 10


class Built(NamedTuple):
    """An index (None for a type without one), the CPU time of its build, and the size that searches read."""

    loaded: VectorIndex | None
    build_s: float
    size_bytes: int


class Workload:
    """The data as unit vectors, or as their signs."""

    def __init__(self, data: Dataset, *, is_binary: bool) -> None:
        self.is_binary = is_binary
        self.metric = Metric.HAMMING if is_binary else Metric.COSINE
        self.dimension = int(data.vectors.shape[1])
        self.values = np.packbits(data.vectors > 0, axis=1) if is_binary else data.vectors
        queries = data.queries[:QUERIES]
        self.queries = np.packbits(queries > 0, axis=1) if is_binary else queries
        self.column: Any = BinaryVectors(self.values) if is_binary else Vectors(self.values)
        self.true_scores = search_planned(None, self.column, VectorSearch(self.queries, K, self.metric)).scores
        self._built: dict[str, Built] = {}

    def build(self, index_type: str, params: Mapping[str, Any]) -> Built:
        """Build and load an index, once."""
        definition = {"index_type": index_type, "metric_type": str(self.metric)}
        definition |= {name: str(value) for name, value in params.items()}
        if str(definition) not in self._built:
            self._built[str(definition)] = self._build(definition)
        return self._built[str(definition)]

    def _build(self, definition: dict[str, str]) -> Built:
        data_type = DataType.BINARY_VECTOR if self.is_binary else DataType.FLOAT_VECTOR
        field = FieldSchema(100, "v", data_type, type_params={"dim": str(self.dimension)})
        resolved = registry.resolve(registry.validate_definition(definition, field), field)
        if not resolved.needs_file:
            return Built(None, 0.0, 0)
        file, build_s = time_build(lambda: build_for_segment(resolved, self.values, CORES, data_type=data_type))
        return Built(registry.load(map_parts(file.parts)), build_s, file.searched_bytes)

    def prepare_search(self, built: Built, params: Mapping[str, Any], k: int = K) -> Search:
        return prepare_search(Scorer(built.loaded, self.column), k, self.metric, params)

    def measure_recall(self, search: Search) -> float:
        return self.count_recall(np.concatenate([search(query[None]) for query in self.queries]))

    def count_recall(self, rows: np.ndarray) -> float:
        """Return the share of all queries' hits (q, k) that are at least as good as the k-th best."""
        worst = self.true_scores[:, -1:]
        if self.is_binary:
            is_true = np.bitwise_count(self.values[rows] ^ self.queries[:, None]).sum(axis=2) <= worst
        else:
            is_true = np.einsum("qd,qkd->qk", self.queries, self.values[rows]) >= worst - 1e-5
        return float((is_true & (rows >= 0)).mean())

    def time_in_turns(self, searches: Sequence[Search], passes: int = 1) -> list[float]:
        return time_in_turns(searches, self.queries, passes)


def prepare_search(scorer: Scorer, k: int, metric: Metric, params: Mapping[str, Any]) -> Search:
    """Return a search that keeps its plan, as a segment does."""

    def search(query: np.ndarray) -> np.ndarray:
        request = VectorSearch(query, k, metric, params)
        return scorer.plan(request, None).run(request).rows

    return search


def time_in_turns(searches: Sequence[Search], queries: np.ndarray, passes: int = 1) -> list[float]:
    """Return each search's median CPU time for a query, in microseconds. A round has a share of the queries."""
    shares = np.array_split(queries[:, None], ROUNDS) * passes
    return list(np.median([[_time_queries_us(search, share) for search in searches] for share in shares], axis=0))


def _time_queries_us(search: Search, queries: np.ndarray) -> float:
    read_cpu_s = getattr(search, "read_cpu_s", time.thread_time)
    start_s = read_cpu_s()
    for query in queries:
        search(query)
    return 1e6 * (read_cpu_s() - start_s) / len(queries)


def time_build[T](build: Callable[[], T]) -> tuple[T, float]:
    """Return what a build on all cores makes, and its CPU seconds."""
    start_s = time.process_time()
    with threads_set(CORES):
        return build(), time.process_time() - start_s


def map_parts(parts: Sequence[memoryview]) -> memoryview:
    with TemporaryFile() as file:
        file.writelines(parts)
        file.flush()
        return memoryview(mmap(file.fileno(), 0, access=ACCESS_READ))
