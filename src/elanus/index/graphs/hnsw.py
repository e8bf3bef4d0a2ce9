"""HNSW: faiss's graph over the vectors themselves (Malkov, Yashunin 2016, "Efficient and robust approximate nearest
neighbor search using Hierarchical Navigable Small World graphs"); those of a narrow type as they are stored.

The types beside it have the same graph over codes: it is built over the vectors, and its storage exchanged.

Builds and searches read vectors at random, so that memory bandwidth is what they cost. Where a byte for each number
tells neighbours apart as well, the graph is built and walked over such codes, and the few rows that are left are
ranked by their vectors, which stand behind it in the file. Where halves do, the graph is built over these, and walked
over the vectors.

COSINE is inner product over normalised vectors. Search parameters are faiss objects, built once per `ef` and shared:
faiss only reads them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec
import numpy as np

from elanus.base.errors import check
from elanus.index.calibrate import POINTS_VERSION, calibrate, candidates_for, effort_for, sample_dense
from elanus.index.contract import BestRows, Floats, ResolvedIndex, RowMask, SearchParams, VectorIndex
from elanus.index.declaration import FLOAT_METRICS, FLOAT_TYPES, LIST_TYPES, Declaration
from elanus.index.errors import SearchParameterError
from elanus.index.file import (
    Effort,
    Trailer,
    map_beside,
    map_faiss,
    read_trailer,
    write,
    write_beside,
    write_over,
)
from elanus.index.graphs.hnsw_binary import GRAPH_METRICS, VISIT_BIT_US, VISIT_US, BitGraph, build_bits
from elanus.index.graphs.hnsw_search_params import walk
from elanus.index.parameters import INT32_MAX, IntegerParameter, Parameter, Setting
from elanus.index.scan.brute_force import best_among
from elanus.index.scan.faiss_kernels import faiss_metric, fill_graph, library, selector, threads_set
from elanus.index.scan.refine import CANDIDATES, candidate_count, natively_coded, quantizer, scalar_codes
from elanus.index.scan.sq8 import ByteCoded, ByteCodes
from elanus.index.vectors import OwnVectors, Vectors, normalised
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric

M: Final = IntegerParameter("M", 2, 2048, 30)
EF_CONSTRUCTION: Final = IntegerParameter("efConstruction", 1, INT32_MAX, 360)
EF: Final = IntegerParameter("ef", 1, INT32_MAX)

EF_MIN_DEFAULT: Final = 48
EF_CACHE_MAX: Final = 256
EF_RATIOS: Final = (1, 1.5, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64)
EF_MARGIN: Final = 1.1
"""Factor on the calibrated ef: real queries may be harder than samples of the data."""
EF_PER_RANK_FALLBACK: Final = 3.0

BYTES: Final = "BYTE"
SCAFFOLDS: Final = (BYTES, "FP16")
"""Codes that a graph may be built over in the place of floats, the fastest first."""
WALKED: Final = "walked"
"""The parameter of a file that says over which codes the graph is walked, where the vectors stand behind it."""
WALKED_FACTOR: Final = 0.7
"""What a visit costs there, where one over floats costs 1."""
SCAFFOLD_SAMPLE_ROWS: Final = 4096
SCAFFOLD_PROBES: Final = 256
SCAFFOLD_VALUE_MAX: Final = 60000.0
SCAFFOLD_RATIO_MIN: Final = 20.0
"""How much farther than a code moves a vector its nearest neighbour must be."""

SEARCH_US: Final = 40.0
EF_US: Final = 0.3
EF_DIMENSION_US: Final = 0.005
"""Cost of one query: SEARCH_US + ef (EF_US + EF_DIMENSION_US dim M / 16). Measured at 60k x 384, M=16."""


class FloatGraph:
    """A mapped graph over floats, or over codes of them."""

    def __init__(self, data: memoryview, trailer: Trailer) -> None:
        self._index, self._alive = map_beside(data) if WALKED in trailer.params else map_faiss(data)
        self._normalises = trailer.metric is Metric.COSINE

    def search(self, queries: np.ndarray, k: int, parameters: Any) -> BestRows:
        """The k nearest rows that faiss finds."""
        queries = normalised(queries) if self._normalises else np.ascontiguousarray(queries, np.float32)
        scores = np.empty((len(queries), k), np.float32)
        rows = np.empty((len(queries), k), np.int64)
        pointer = library().swig_ptr
        self._index.search_c(len(queries), pointer(queries), k, pointer(scores), pointer(rows), parameters)
        return BestRows(scores, rows)

    def byte_codes(self) -> ByteCodes:
        """What a graph over bytes is walked over."""
        downcast = library().downcast_index
        return ByteCodes.of(downcast(downcast(self._index.base_index).storage), self)


class HnswIndex(ByteCoded):
    """A mapped file of one of the types."""

    def __init__(self, kind: HnswType, data: memoryview) -> None:
        trailer = read_trailer(data)
        self._is_binary = trailer.metric in GRAPH_METRICS
        self._graph = BitGraph(data) if self._is_binary else FloatGraph(data, trailer)
        self._trailer = trailer
        self._is_walked = WALKED in trailer.params
        self._factor = WALKED_FACTOR if self._is_walked else kind.cost_factor(trailer.params)
        self.index_type = trailer.index_type
        self.scores_exactly = trailer.metric is not Metric.JACCARD and not kind.is_coded(trailer.params)
        self._parameters: dict[tuple[int, int], Any] = {}
        self._needed: dict[int, int] = {}
        self.metric = trailer.metric
        self.row_count = trailer.row_count
        self.dimension = trailer.dimension
        self.size_bytes = len(data)
        if self._is_walked and isinstance(self._graph, FloatGraph):
            self.byte_codes = self._graph.byte_codes()

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """See the contract. With a mask, faiss walks the graph as without one and reports the kept rows it met."""
        width = self.dimension // 8 if self._is_binary else self.dimension
        check(queries.shape[1] == width, "queries and vectors differ in dimension")
        ef = self._ef(k, params)
        asked = self._shared(ef, k) if mask is None else self._asked(ef, k, selector(mask))
        return self._graph.search(queries, k, asked)

    def candidates(self, k: int, params: SearchParams) -> int:
        """See the contract. Of JACCARD as many as the calibration calls for, and all that a larger ef looks at."""
        if self.scores_exactly:
            return k
        if self._is_binary and CANDIDATES not in params:
            return max(candidates_for(self._trailer.efforts, k, self.row_count), self._given(params))
        return candidate_count(k, params, self._trailer.params)

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        """ef and candidates from the file's calibration; of a larger ef as much more as the rank calls for."""
        needed = self._needed_ef(rank)
        given = self._given(params)
        if given:
            needed = max(needed, math.ceil(given * max(1.0, needed / self._needed_ef(k))))
        if self.scores_exactly:
            return {**params, "ef": max(needed, rank)}
        wanted = candidates_for(self._trailer.efforts, rank, self.row_count)
        return {**params, "ef": max(needed, wanted), CANDIDATES: wanted}

    def cost_us(self, k: int, params: SearchParams) -> float:
        """See the constants."""
        degree = int(self._trailer.params["M"]) / 16
        visit_us = EF_US + EF_DIMENSION_US * self.dimension * degree
        if self._is_binary:
            visit_us = VISIT_US + VISIT_BIT_US * self.dimension
        return SEARCH_US + self._ef(k, params) * visit_us * self._factor

    def _ef(self, k: int, params: SearchParams) -> int:
        wanted = self._given(params) or max(EF_MIN_DEFAULT, self._given(self.params_for(k, k, {})))
        return max(k, min(wanted, self.row_count))  # faiss takes memory for as many as it is told

    def _needed_ef(self, rank: int) -> int:
        found = self._needed.get(rank)
        if found is None:
            found = math.ceil(effort_for(self._trailer.efforts, rank, EF_PER_RANK_FALLBACK) * EF_MARGIN)
            if len(self._needed) < EF_CACHE_MAX:
                self._needed[rank] = found
        return found

    def _given(self, params: SearchParams) -> int:
        value = params.get("ef", 0)
        return value if isinstance(value, int) else 0

    def _shared(self, ef: int, k: int) -> Any:
        found = self._parameters.get((ef, k))
        if found is None:
            found = self._asked(ef, k, None)
            if len(self._parameters) < EF_CACHE_MAX:
                self._parameters[ef, k] = found
        return found

    def _asked(self, ef: int, k: int, chosen: Any) -> Any:
        asked = walk(ef, chosen)
        if not self._is_walked:
            return asked
        # faiss rounds the product with k down.
        factor = (_ranked(k, ef) + 0.5) / k
        return library().IndexRefineSearchParameters(k_factor=factor, base_index_params=asked)


class HnswType(Declaration):
    """Base of the types."""

    data_types = FLOAT_TYPES | LIST_TYPES | {DataType.INT8_VECTOR}
    metrics = FLOAT_METRICS
    file_version = POINTS_VERSION
    builds_in_place = True
    build_parameters: tuple[Parameter, ...] = (M, EF_CONSTRUCTION)
    search_parameters: tuple[Parameter, ...] = (EF,)

    def is_coded(self, params: Mapping[str, Setting]) -> bool:
        """Whether the graph stands over something else than the vectors."""
        return True

    def cost_factor(self, params: Mapping[str, Setting]) -> float:
        """What a visit costs, where one over floats costs 1."""
        return 1.0

    def storage(self, values: Floats, metric: int, params: Mapping[str, Setting]) -> Any:
        """A faiss index that holds the codes of all vectors, row by row; None for the vectors themselves."""
        raise NotImplementedError

    def fitted(self, params: dict[str, Setting], row_count: int) -> dict[str, Setting]:
        """The parameters as that many rows allow them."""
        return params

    def check_search(self, params: SearchParams, k: int) -> None:
        """ef must hold k rows."""
        ef = params.get("ef", k)
        if isinstance(ef, int) and ef < k:
            raise SearchParameterError(f"ef({ef}) should be larger than k({k})")

    def build(self, resolved: ResolvedIndex, vectors: Any, threads: int) -> Sequence[memoryview]:
        """The graph over all vectors, calibrated."""
        metric = resolved.metric or Metric.COSINE
        values = np.ascontiguousarray(vectors, np.float32)
        if metric is Metric.COSINE:
            values = normalised(values, out=values if isinstance(vectors, OwnVectors) else None)
        params = self.fitted(resolved.params, len(values))
        trailer = Trailer(self.name, metric, len(values), values.shape[1], params)
        with threads_set(threads):
            scaffold = _scaffold(values)
            graph = _graph(values, faiss_metric(metric), params, scaffold)
            codes = self.storage(values, faiss_metric(metric), params)
            if codes is not None:
                graph = _over(graph, codes, trailer)
            elif scaffold == BYTES:
                trailer = msgspec.structs.replace(trailer, params=params | {WALKED: BYTES})
            trailer = msgspec.structs.replace(trailer, efforts=self._efforts(graph, values, trailer))
        if codes is not None:
            return write(graph, trailer)
        return (write_beside if WALKED in trailer.params else write_over)(graph, values, trailer)

    def load(self, data: memoryview) -> VectorIndex:
        """Maps the file."""
        return HnswIndex(self, data)

    def _efforts(self, graph: Any, values: Floats, trailer: Trailer) -> tuple[Effort, ...]:
        # Values are normalised already, so inner product orders them as the cosine does.
        plain = Metric.IP if trailer.metric is Metric.COSINE else trailer.metric
        is_coded, is_walked = self.is_coded(trailer.params), WALKED in trailer.params
        column = Vectors(values)

        def search(queries: np.ndarray, k: int, ef: int) -> BestRows:
            if is_coded:
                return BestRows(*graph.search(queries, k, params=walk(ef)))
            # The graph stands on what it was built over: it finds the same neighbourhood, and floats order it.
            count = _ranked(k, ef) if is_walked else max(k, ef)
            met = graph.search(queries, count, params=walk(ef))[1]
            return best_among(column, queries, k, plain, met)

        return calibrate(search, sample_dense(values, plain), _ladder, len(values) if is_coded else 0)


class Hnsw(HnswType):
    """HNSW itself, the one of them that takes binary vectors, too."""

    name = "HNSW"
    data_types = HnswType.data_types | {DataType.BINARY_VECTOR}
    metrics = FLOAT_METRICS | GRAPH_METRICS

    def build(self, resolved: ResolvedIndex, vectors: Any, threads: int) -> Sequence[memoryview]:
        """The graph over all vectors, calibrated."""
        if resolved.metric not in GRAPH_METRICS:
            return super().build(resolved, vectors, threads)
        row_count, width = vectors.shape
        trailer = Trailer(self.name, resolved.metric, row_count, 8 * width, resolved.params)
        return build_bits(trailer, vectors, threads, _ladder)

    def resolve(self, params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
        """With the code that holds the field's numbers."""
        return natively_coded(super().resolve(params, field), field)

    def is_coded(self, params: Mapping[str, Setting]) -> bool:
        """Halves of normalised vectors are near them, no more."""
        return "code" in params

    def storage(self, values: Floats, metric: int, params: Mapping[str, Setting]) -> Any:
        """Floats, or scalar codes of the stored type."""
        return scalar_codes(values, metric, str(params["code"])) if "code" in params else None


def _ladder(rank: int) -> Sequence[int]:
    """Values of ef to try for that many rows."""
    return [math.ceil(rank * ratio) for ratio in EF_RATIOS]


def _over(graph: Any, codes: Any, trailer: Trailer) -> Any:
    """The same graph over codes; `codes` must outlive it."""
    index = library().IndexHNSWFlat()
    index.d, index.ntotal, index.metric_type = trailer.dimension, trailer.row_count, graph.metric_type
    index.is_trained = True
    index.hnsw = graph.hnsw
    index.storage, index.own_fields = codes, False
    return index


def _ranked(k: int, ef: int) -> int:
    """How many of the nearest rows by bytes are ranked by their vectors, so that the k nearest are among them; no more
    than the walk keeps in mind anyway, if that is enough."""
    return min(2 * k, max(ef, k + k // 4))


def _graph(values: Floats, metric: int, params: Mapping[str, Setting], code: str | None) -> Any:
    """The graph over codes of these vectors, or over themselves."""
    faiss = library()
    degree = int(params["M"])
    if code is None:
        index = faiss.IndexHNSWFlat(values.shape[1], degree, metric)
    else:
        index = faiss.IndexHNSWSQ(values.shape[1], quantizer(code), degree, metric)
        index.train(values)
    index.hnsw.efConstruction = int(params["efConstruction"])
    if len(values):
        fill_graph(index, values)
    return index


def _scaffold(values: Floats) -> str | None:
    """The first of the codes that moves vectors by much less than what lies between them and their nearest neighbours,
    judged on a sample."""
    step = max(1, len(values) // SCAFFOLD_SAMPLE_ROWS)
    sample = np.ascontiguousarray(values[::step][:SCAFFOLD_SAMPLE_ROWS])
    if len(sample) < 2:
        return None
    ends = np.array([[values.min()], [values.max()]], np.float32)
    if not np.abs(ends).max() < SCAFFOLD_VALUE_MAX:
        return None
    flat = library().IndexFlatL2(values.shape[1])
    flat.add(sample)
    squares, _ = flat.search(sample[:SCAFFOLD_PROBES], 2)
    apart = np.quantile(np.sqrt(np.maximum(squares[:, 1], 0)), 0.05)
    for code in SCAFFOLDS:
        coder = library().IndexScalarQuantizer(values.shape[1], quantizer(code))
        coder.train(np.repeat(ends, values.shape[1], axis=1))
        moved = np.linalg.norm(sample - coder.sa_decode(coder.sa_encode(sample)), axis=1).max()
        if apart > SCAFFOLD_RATIO_MIN * moved:
            return code
    return None
