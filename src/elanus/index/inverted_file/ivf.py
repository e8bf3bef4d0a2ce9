"""The base of IVF indexes: one list of vectors or codes per k-means centroid; a search scans the `nprobe` nearest.

See Sivic, Zisserman 2003, "Video Google". The IVF types differ only in their quantization.

There are never more lists than vectors: `nlist` is capped when a small segment is built, and `nprobe` is capped at the
number of lists.

A build streams: it trains on a sample, and encodes the vectors a block at a time from the segment's mapped file. Its
memory is therefore proportional to the index's size, not the vectors'.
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
"""The safety factor by which searches multiply the `nprobe` and the candidate count that calibration measured.

The margin is needed because, at a small `nprobe`, one list more or less changes the recall noticeably.
"""
ROWS_READ_PER_RANK: Final = 8
"""The fewest rows that an IVF search scans, as a multiple of k.

This minimum raises nprobe when k is far larger than any k that the build calibrated.
"""
TRAIN_SEED: Final = 1234
TRAINED_ROWS: Final = 1 << 16
"""The size of an IVF build's training sample, in rows, unless the number of centroids calls for more."""
TRAINED_ROWS_PER_CENTROID: Final = 64
"""The number of training rows that an IVF build samples for each centroid, if the segment has enough."""
ADDED_BYTES_MAX: Final = 16 * MIB
"""The most bytes of float32 vectors that a build adds to the lists at a time."""
BUILD_COPIES: Final = 3
"""The peak memory of an IVF build, as a multiple of the size of its lists and training sample.

The lists grow by doubling, and are then serialized.
"""
ID_BYTES: Final = 8
"""The size, in bytes, of a row number in a faiss list."""
NEAREST_LIST_FIRST: Final = 10
"""The value of faiss's `implem` that makes a fast scan run one query at a time, nearest list first.

faiss's default goes list by list, and so fills the result heaps with distant rows.
"""

NLIST: Final = IntegerParameter("nlist", 1, 65536, 128)
NPROBE: Final = IntegerParameter("nprobe", 1, 65536, NPROBE_DEFAULT)

SEARCH_US: Final = 15.0
"""The fixed cost of one IVF query, in microseconds."""
CENTROID_NS: Final = 0.15
"""The cost of comparing a query with one dimension of one centroid, in nanoseconds."""


@dataclass(frozen=True)
class IvfSpec:
    """The arguments for creating an empty IVF index of `count` lists.

    `metric` is faiss's enum, and `quantizer` the faiss index that holds the centroids.
    """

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
        """Estimate the bytes of memory that a build needs when it streams mapped float32 vectors."""
        sample_bytes = min(row_count, self._training_rows_max(params)) * 4 * dimension
        return BUILD_COPIES * (sample_bytes + row_count * (self.code_bytes(dimension, params) + ID_BYTES))

    def _training_rows_max(self, params: Mapping[str, Setting]) -> int:
        return max(TRAINED_ROWS, TRAINED_ROWS_PER_CENTROID * max(int(params["nlist"]), self.training_rows_min(params)))

    def empty(self, lists: IvfSpec) -> Any:
        """Create an untrained, empty faiss index."""
        raise NotImplementedError

    def training_rows_min(self, params: Mapping[str, Setting]) -> int:
        """Return the fewest training rows that the type's quantizer needs. The caller also ensures one row per list."""
        return 1

    def search_parameters_of(self, nprobe: int, chosen: Any, params: SearchParams) -> Any:
        """Return faiss's search parameters. `chosen` is a faiss selector of the passing rows, or None for all."""
        return library().SearchParametersIVF(nprobe=nprobe, sel=chosen)

    def fit_parameters(self, params: dict[str, Setting], row_count: int) -> dict[str, Setting]:
        """Return the build parameters with `nlist` capped at `row_count`."""
        return params | {"nlist": max(1, min(int(params["nlist"]), row_count))}

    def build(self, resolved: ResolvedIndex, vectors: Any, threads: int) -> Sequence[memoryview]:
        """Build an IVF index and return its file. The build also measures the `nprobe` that searches need."""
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
        metric = trailer.metric
        count = int(trailer.params["nlist"])
        dimension = trailer.dimension
        coarse = (faiss.IndexFlatL2 if metric is Metric.L2 else faiss.IndexFlatIP)(dimension)
        index = self.empty(IvfSpec(coarse, dimension, count, len(values), faiss_metric(metric), trailer.params))
        lists = faiss.extract_index_ivf(index)
        quiet_clustering(lists.cp)
        lists.cp.seed = TRAIN_SEED
        lists.cp.spherical = metric is Metric.COSINE
        least = max(count, self.training_rows_min(trailer.params))
        sample = training_rows(prepare(draw_rows(values, self._training_rows_max(trailer.params)), metric), least)
        run_build_step(partial(index.train, sample), values.nbytes)
        del sample
        step = max(1, ADDED_BYTES_MAX // (4 * dimension))
        for start in range(0, len(values), step):
            report_progress((1 + start / len(values)) / 2)
            run_build_step(partial(index.add, prepare(values[start : start + step], metric)), values.nbytes)
        return index

    def _calibrate(self, index: FaissIndex, values: Floats, trailer: Trailer, query_count: int) -> tuple[Effort, ...]:
        coded = len(values) if self.is_coded(trailer.params) else 0

        def search(queries: np.ndarray, k: int, nprobe: int) -> BestRows:
            return BestRows(*index.search(queries, k, params=self.search_parameters_of(nprobe, None, {})))

        sample = sample_dense(values, trailer.metric, query_count)
        if sample.truths:
            return calibrate_probes(search, sample, _probes_needed(index, sample), coded)
        return ()


def _probes_needed(index: FaissIndex, sample: Sample) -> Rows:
    """Return, for each sample query and each of its true neighbours, the lowest nprobe that scans the neighbour's list.

    The shape is (queries, neighbours), for the largest k in `sample.truths`.
    """
    faiss = library()
    lists = faiss.extract_index_ivf(index)
    queries = sample.queries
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
    """Chooses `nprobe` for an IVF index from the recall measurements (`efforts`) that its build stored."""

    efforts: Sequence[Effort]
    list_count: int
    row_count: int

    def needed(self, k: int, rank: int, params: SearchParams) -> int:
        """Return the `nprobe` needed to find the `rank` nearest rows, according to the index's recall calibration.

        `params` are the user's parameters for a top-k search. If their `nprobe` is, say, twice what k rows need, the
        result is doubled too.
        """
        needed = self._of(rank)
        requested = params.get("nprobe", 1)
        if isinstance(requested, int):
            scaled = requested * max(1.0, needed / self._of(k))
        else:
            scaled = 1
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
        self._lists = self._index
        self._rotation = None
        self._rotation_checksum = 0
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
        """The lists whose checksums are not yet verified, or None if the whole file is verified."""

    def _separate_rotation(self) -> None:
        """Take the random rotation out of faiss's IVF_RABITQ index, so that searches can apply it themselves.

        Segments with the same rotation then share one rotated copy of each query.
        """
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
        """Convert search parameters and a mask to faiss's parameter object, which searches and threads may share."""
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
        if self.scores_exactly:
            return k
        return candidate_count(k, params, self._trailer.params)

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        """Return `params` with the `nprobe` and the candidate count needed to find the `rank` nearest rows.

        Both come from the recall calibration of the index's build.
        """
        efforts = self._trailer.efforts
        nprobe = Probes(efforts, self._list_count, self.row_count).needed(k, rank, params)
        if self.scores_exactly:
            return {**params, "nprobe": nprobe}
        needed = math.ceil(candidates_for(efforts, rank, self.row_count) * NPROBE_MARGIN)
        return {**params, "nprobe": nprobe, CANDIDATES: needed}

    def complete_params(self, k: int, params: SearchParams) -> SearchParams:
        """Return the user's search parameters, with `nprobe` and the number of candidates to rescore added if missing.

        The added values come from the recall calibration of the index's build. If no number of candidates reached the
        target recall there, the largest number that a build tries is used.
        """
        completed = {"nprobe": self._nprobe(default_params(self, k, {}))}
        if not (self.scores_exactly or sets_candidates(params, self._trailer.params)):
            count_max = math.ceil(NPROBE_MARGIN * WIDTH_FACTORS[-1] * max(k, RANKS[0]))
            completed[CANDIDATES] = min(self.candidates(k, self.params_for(k, k, {})), count_max)
        return {**completed, **params}

    def cost_us(self, k: int, params: SearchParams) -> float:
        scanned_rows = self.row_count * self._nprobe(params) / self._list_count
        rows_ns = scanned_rows * self._kind.row_ns(self.dimension, self._trailer.params)
        return SEARCH_US + (self._list_count * self.dimension * CENTROID_NS + rows_ns) / 1000

    def fetch_us(self, k: int, params: SearchParams, query_count: int) -> float:
        """Estimate the microseconds that `query_count` queries wait for lists from the object store."""
        unverified = self.unverified
        if unverified is None:
            return 0.0
        unprobed_share = (1 - self._nprobe(params) / self._list_count) ** query_count
        return FETCHED_BYTE_US * unverified.absent_bytes * (1 - unprobed_share)

    def _nprobe(self, params: SearchParams) -> int:
        value = params.get("nprobe", NPROBE_DEFAULT)
        return min(self._list_count, value if isinstance(value, int) else NPROBE_DEFAULT)
