"""The base of IVF indexes: one list of vectors or codes per k-means centroid; a search scans the `nprobe` nearest.

See Sivic, Zisserman 2003, "Video Google". The IVF types differ only in their quantization.

There are never more lists than vectors: `nlist` is capped when a small segment is built, and `nprobe` is capped at the
number of lists.

A build streams: it trains on a sample, and encodes the vectors a block at a time from the segment's mapped file. Its
memory therefore follows the size of the index, not that of the vectors.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np

from elanus.base.crc32 import crc32
from elanus.base.errors import check
from elanus.base.limits import MIB
from elanus.index.calibrate import (
    POINTS_VERSION,
    RANKS,
    WIDTH_FACTORS,
    Sample,
    calibrate_probes,
    candidates_for,
    draw_rows,
    effort_for,
    reuse_or_calibrate,
    sample_dense,
)
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import BestRows, Effort, Floats, ResolvedIndex, RowMask, Rows, SearchParams, VectorIndex
from elanus.index.declaration import FLOAT_METRICS, FLOAT_TYPES, Declaration
from elanus.index.defaults import default_params
from elanus.index.file import Trailer, map_faiss, read_trailer, write
from elanus.index.inverted_file.list_plans import ListPlanner, zero_nans
from elanus.index.inverted_file.list_ranges import UnverifiedLists
from elanus.index.parameters import IntegerParameter, Parameter, Setting
from elanus.index.plans import IndexPlanner, PlanningIndex, VectorSearch
from elanus.index.progress import report_progress
from elanus.index.scan.faiss_kernels import FaissIndex, faiss_metric, library, run_build_step, selector, threads_set
from elanus.index.scan.refine import CANDIDATES, candidate_count, quiet_clustering, sets_candidates, training_rows
from elanus.index.vectors import FETCHED_BYTE_US, Vectors, prepare
from elanus.model.types import Metric

NPROBE_DEFAULT: Final = 8
NPROBE_MARGIN: Final = 1.3
"""Safety factor on the calibrated nprobe and candidate count. With few lists, one more or less matters."""
ROWS_READ_PER_RANK: Final = 8
"""Far beyond the calibrated ranks, a search scans at least this many rows per row requested."""
TRAIN_SEED: Final = 1234
TRAINED_ROWS: Final = 1 << 16
TRAINED_ROWS_PER_CENTROID: Final = 64
"""A build trains on the larger of these numbers of rows."""
ADDED_BYTES_MAX: Final = 16 * MIB
BUILD_COPIES: Final = 3
"""The memory of a build per byte of its lists, which grow by doubling and are then serialized, or of its sample."""
ID_BYTES: Final = 8
NEAREST_LIST_FIRST: Final = 10
"""faiss's fast scan of one query at a time. Its default goes list by list, and so fills the heaps with far rows."""

NLIST: Final = IntegerParameter("nlist", 1, 65536, 128)
NPROBE: Final = IntegerParameter("nprobe", 1, 65536, NPROBE_DEFAULT)

SEARCH_US: Final = 15.0
CENTROID_NS: Final = 0.15
"""Cost of one query: SEARCH_US, CENTROID_NS per centroid dimension, and `IvfType.row_ns` per row scanned."""


@dataclass(frozen=True)
class IvfSpec:
    """The arguments for creating an empty IVF index. `metric` is faiss's enum, `quantizer` the centroid index."""

    quantizer: Any
    dimension: int
    count: int
    row_count: int
    metric: int
    params: Mapping[str, Setting]


class IvfType(Declaration):
    """The base class of the IVF index types."""

    data_types = FLOAT_TYPES
    metrics = FLOAT_METRICS
    file_version = POINTS_VERSION
    build_parameters: tuple[Parameter, ...] = (NLIST,)
    search_parameters: tuple[Parameter, ...] = (NPROBE,)

    def is_coded(self, params: Mapping[str, Setting]) -> bool:
        """Return whether the lists hold quantized codes instead of the raw vectors."""
        return True

    def row_ns(self, dimension: int, params: Mapping[str, Setting]) -> float:
        """Return the nanoseconds to scan one row."""
        raise NotImplementedError

    def code_bytes(self, dimension: int, params: Mapping[str, Setting]) -> int:
        """Return an upper bound on the bytes that a list stores for one vector."""
        return 4 * dimension

    def build_bytes(self, row_count: int, dimension: int, params: Mapping[str, Setting]) -> int:
        """Estimate the memory of a build from mapped float32 vectors."""
        sample_bytes = min(row_count, self._training_rows_max(params)) * 4 * dimension
        return BUILD_COPIES * (sample_bytes + row_count * (self.code_bytes(dimension, params) + ID_BYTES))

    def _training_rows_max(self, params: Mapping[str, Setting]) -> int:
        return max(TRAINED_ROWS, TRAINED_ROWS_PER_CENTROID * max(int(params["nlist"]), self.training_rows_min(params)))

    def empty(self, lists: IvfSpec) -> Any:
        """Create an untrained, empty faiss index."""
        raise NotImplementedError

    def training_rows_min(self, params: Mapping[str, Setting]) -> int:
        """Return the minimum number of training rows, apart from needing one per list."""
        return 1

    def search_parameters_of(self, nprobe: int, chosen: Any, params: SearchParams) -> Any:
        """Return faiss's search parameters. `chosen` is a selector or None."""
        return library().SearchParametersIVF(nprobe=nprobe, sel=chosen)

    def fit_parameters(self, params: dict[str, Setting], row_count: int) -> dict[str, Setting]:
        """Adjust the parameters to what `row_count` rows can support."""
        return params | {"nlist": max(1, min(int(params["nlist"]), row_count))}

    def build(self, resolved: ResolvedIndex, vectors: Any, threads: int) -> Sequence[memoryview]:
        """Train the centroids on a sample, assign all vectors to lists, and calibrate."""
        metric = resolved.metric or Metric.COSINE
        values = np.ascontiguousarray(vectors, np.float32)
        params = self.fit_parameters(resolved.params, len(values))
        trailer = Trailer(self.name, metric, len(values), values.shape[1], params)
        with threads_set(threads):
            index = self._fill(values, trailer)
            efforts = reuse_or_calibrate(resolved.similar_efforts, partial(self._calibrate, index, values, trailer))
        return write(index, msgspec.structs.replace(trailer, efforts=efforts))

    def load(self, data: memoryview) -> VectorIndex:
        return IvfIndex(self, data)

    def _fill(self, values: Floats, trailer: Trailer) -> Any:
        faiss = library()
        metric, count, dimension = trailer.metric, int(trailer.params["nlist"]), trailer.dimension
        coarse = (faiss.IndexFlatL2 if metric is Metric.L2 else faiss.IndexFlatIP)(dimension)
        index = self.empty(IvfSpec(coarse, dimension, count, len(values), faiss_metric(metric), trailer.params))
        lists = faiss.extract_index_ivf(index)
        quiet_clustering(lists.cp)
        lists.cp.seed = TRAIN_SEED
        lists.cp.spherical = metric is Metric.COSINE
        least = max(count, self.training_rows_min(trailer.params))
        sample = training_rows(prepare(draw_rows(values, self._training_rows_max(trailer.params)), metric), least)
        run_build_step(partial(index.train, sample), values)
        del sample
        step = max(1, ADDED_BYTES_MAX // (4 * dimension))
        for start in range(0, len(values), step):
            report_progress((1 + start / len(values)) / 2)
            run_build_step(partial(index.add, prepare(values[start : start + step], metric)), values)
        return index

    def _calibrate(self, index: FaissIndex, values: Floats, trailer: Trailer, query_count: int) -> tuple[Effort, ...]:
        coded = len(values) if self.is_coded(trailer.params) else 0

        def search(queries: np.ndarray, k: int, nprobe: int) -> BestRows:
            return BestRows(*index.search(queries, k, params=self.search_parameters_of(nprobe, None, {})))

        sample = sample_dense(values, trailer.metric, query_count)
        return calibrate_probes(search, sample, _probes_needed(index, sample), coded) if sample.truths else ()


def _probes_needed(index: FaissIndex, sample: Sample) -> Rows:
    """Return the nprobe (q, largest rank) from which each query of the sample reaches each of its true rows."""
    faiss = library()
    lists, queries = faiss.extract_index_ivf(index), sample.queries
    if isinstance(index, faiss.IndexPreTransform):
        queries = index.chain.at(0).apply(queries)
    list_of = np.zeros(index.ntotal, np.int32)
    for number in range(lists.nlist):
        if size := lists.invlists.list_size(number):
            list_of[faiss.rev_swig_ptr(lists.invlists.get_ids(number), size)] = number
    probes = []
    for query, rows in zip(queries, sample.truths[max(sample.truths)], strict=True):
        reached_at = np.full(lists.nlist, lists.nlist)
        reached_at[lists.quantizer.search(query[None], lists.nlist)[1][0]] = np.arange(1, lists.nlist + 1)
        probes.append(reached_at[list_of[rows]])
    return np.array(probes)


class Probes(NamedTuple):
    """Chooses nprobe from an index file's calibration."""

    efforts: Sequence[Effort]
    list_count: int
    row_count: int

    def needed(self, k: int, rank: int, params: SearchParams) -> int:
        """Return nprobe for `contract.VectorIndex.params_for`. A larger given nprobe is scaled up for `rank`."""
        needed, requested = self._of(rank), params.get("nprobe", 1)
        scaled = requested * max(1.0, needed / self._of(k)) if isinstance(requested, int) else 1
        return min(self.list_count, math.ceil(max(needed, scaled)))

    def _of(self, rank: int) -> float:
        rows_read = ROWS_READ_PER_RANK * rank * self.list_count / max(self.row_count, 1)
        return max(effort_for(self.efforts, rank, self.list_count) * NPROBE_MARGIN, rows_read)


class IvfIndex(PlanningIndex):
    """A memory-mapped index of any IVF type."""

    fetches_by_query = True

    def __init__(self, kind: IvfType, data: memoryview) -> None:
        trailer = read_trailer(data)
        self._index, self._alive = map_faiss(data)
        self._lists, self._rotation, self._rotation_checksum = self._index, None, 0
        if isinstance(self._index, library().IndexPreTransform):
            self._separate_rotation()
        self._kind = kind
        self._trailer = trailer
        self._list_count = int(trailer.params["nlist"])
        self.index_type = trailer.index_type
        self.scores_exactly = not kind.is_coded(trailer.params)
        self.metric = trailer.metric
        self.row_count = trailer.row_count
        self.dimension = trailer.dimension
        self.size_bytes = len(data)
        self.unverified: UnverifiedLists | None = None
        """Set by a loader that has verified only the rest of the file."""

    def _separate_rotation(self) -> None:
        """Take IVF_RABITQ apart, so that a query is rotated once for all segments."""
        faiss = library()
        self._rotation = rotation = faiss.downcast_VectorTransform(self._index.chain.at(0))
        self._rotation_checksum = crc32(faiss.vector_to_array(rotation.A).data.cast("B"))
        self._lists = faiss.downcast_index(self._index.index)
        self._lists.implem = NEAREST_LIST_FIRST

    def planner(self, vectors: Vectors | ScoredVectors) -> IndexPlanner:
        return ListPlanner(self, vectors)

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """Search the nearest lists, applying the mask within them."""
        request = VectorSearch(queries, k, self.metric)
        best = self.scan_lists(request, k, self.prepare_parameters(params, mask))
        return best if self.scores_exactly else zero_nans(best)

    def prepare_parameters(self, params: SearchParams, mask: RowMask | None = None) -> Any:
        """Return faiss's parameters for `scan_lists`. Searches and threads may share them."""
        chosen = None if mask is None else selector(mask)
        return self._kind.search_parameters_of(self._nprobe(params), chosen, params)

    def scan_lists(self, request: VectorSearch, count: int, parameters: Any) -> BestRows:
        """Return the `count` best rows of each query's nearest lists, with faiss's scores."""
        check(request.queries.shape[1] == self.dimension, "queries and vectors differ in dimension")
        queries = np.ascontiguousarray(request.prepared_queries, np.float32)
        if self._rotation is not None:
            rotated = request.rotated_queries
            if self._rotation_checksum not in rotated:
                rotated[self._rotation_checksum] = self._rotation.apply(queries)
            queries = rotated[self._rotation_checksum]
        scores, rows = np.empty((len(queries), count), np.float32), np.empty((len(queries), count), np.int64)
        pointer = library().swig_ptr
        if (unverified := self.unverified) is None:
            self._lists.search_c(len(queries), pointer(queries), count, pointer(scores), pointer(rows), parameters)
        else:  # The lists are verified between choosing and scanning them.
            distances, lists = self._lists.quantizer.search(queries, parameters.nprobe)
            if unverified.verify(lists[lists >= 0]):
                self.unverified = None
            arrays = map(pointer, (lists, distances, scores, rows))
            self._lists.search_preassigned_c(len(queries), pointer(queries), count, *arrays, False, parameters)
        return BestRows(scores, rows)

    def candidates(self, k: int, params: SearchParams) -> int:
        return k if self.scores_exactly else candidate_count(k, params, self._trailer.params)

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        """Choose nprobe and the candidate count from the calibration."""
        efforts = self._trailer.efforts
        nprobe = Probes(efforts, self._list_count, self.row_count).needed(k, rank, params)
        if self.scores_exactly:
            return {**params, "nprobe": nprobe}
        needed = math.ceil(candidates_for(efforts, rank, self.row_count) * NPROBE_MARGIN)
        return {**params, "nprobe": nprobe, CANDIDATES: needed}

    def complete_params(self, k: int, params: SearchParams) -> SearchParams:
        """Codes that reach the recall with no number of candidates get the most that a build tries."""
        completed = {"nprobe": self._nprobe(default_params(self, k, {}))}
        if not (self.scores_exactly or sets_candidates(params, self._trailer.params)):
            count_max = math.ceil(NPROBE_MARGIN * WIDTH_FACTORS[-1] * max(k, RANKS[0]))
            completed[CANDIDATES] = min(self.candidates(k, self.params_for(k, k, {})), count_max)
        return {**completed, **params}

    def cost_us(self, k: int, params: SearchParams) -> float:
        read = self.row_count * self._nprobe(params) / self._list_count
        rows_ns = read * self._kind.row_ns(self.dimension, self._trailer.params)
        return SEARCH_US + (self._list_count * self.dimension * CENTROID_NS + rows_ns) / 1000

    def fetch_us(self, k: int, params: SearchParams, query_count: int) -> float:
        """Estimate the wait for the object store of this many queries."""
        unverified = self.unverified
        if unverified is None:
            return 0.0
        unprobed_share = (1 - self._nprobe(params) / self._list_count) ** query_count
        return FETCHED_BYTE_US * unverified.absent_bytes * (1 - unprobed_share)

    def _nprobe(self, params: SearchParams) -> int:
        value = params.get("nprobe", NPROBE_DEFAULT)
        return min(self._list_count, value if isinstance(value, int) else NPROBE_DEFAULT)
