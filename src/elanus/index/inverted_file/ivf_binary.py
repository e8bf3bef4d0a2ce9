"""BIN_IVF_FLAT: IVF over binary vectors.

Centroids come from k-means over the bits, rounded back to bits. A search scans the lists whose centroids are nearest
under its own metric. The file holds these arrays, with rows and vectors in list order:

    centroids uint8 (lists, width), offsets int64 (lists + 1), rows int32 (n), vectors uint8 (n, width)
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from elanus.base.errors import check
from elanus.base.limits import KIB
from elanus.index.calibrate import POINTS_VERSION, calibrate, in_threads
from elanus.index.columns.binary import sample_bits
from elanus.index.compiled.bits import BitLists, BitSearchOptions, nearest_bits
from elanus.index.contract import BestRows, Bytes, Effort, ResolvedIndex, RowMask, SearchParams, VectorIndex
from elanus.index.declaration import Declaration
from elanus.index.file import Trailer, read_array, read_trailer, write_arrays
from elanus.index.inverted_file.ivf import NLIST, NPROBE, NPROBE_DEFAULT, TRAIN_SEED, Probes
from elanus.index.scan.brute_force import empty_best_rows
from elanus.index.scan.faiss_kernels import library, run_build_step, threads_set
from elanus.index.scan.refine import quiet_clustering
from elanus.model.types import DataType, Metric

# The cost model, measured on 20k rows of 384 bits.
SEARCH_US: Final = 20.0
"""The fixed cost of one query, in microseconds."""
ROW_NS: Final = 1.5
"""The fixed cost of comparing a query with one row or centroid, in nanoseconds."""
WORD_NS: Final = 0.4
"""The cost of comparing 64 bits of a row or centroid, in nanoseconds."""
PLAIN_FACTOR: Final = 10.0
"""How many times slower a search is without its numba kernel."""

COMPILED_BYTES_MIN: Final = 512 * KIB
"""The smallest size of the indexed vectors, in bytes, for which a search starts compiling the numba kernel.

A smaller index does not justify the memory that numba takes, so it uses the kernel only if that is compiled already
(`Kernel.now`).
"""


class BinaryLists:
    """The IVF lists, either freshly built or memory-mapped."""

    def __init__(self, arrays: Mapping[str, npt.NDArray[Any]]) -> None:
        rows = arrays["rows"].view()
        offsets = arrays["offsets"].view()
        rows.flags.writeable = offsets.flags.writeable = False
        self._lists = BitLists(_words(arrays["centroids"]), offsets, rows, _words(arrays["vectors"]))

    @property
    def count(self) -> int:
        """The number of lists."""
        return len(self._lists.centroids)

    def search(self, queries: Bytes, k: int, nprobe: int, metric: Metric, keep: np.ndarray | None) -> BestRows:
        """Return each query's top k rows from its `nprobe` nearest lists, among the rows in the mask `keep`.

        A `keep` of None allows all rows. `queries` has shape (q, dim / 8).
        """
        passing = np.empty(0, np.uint8) if keep is None else keep.view(np.uint8)
        options = BitSearchOptions(min(k, len(self._lists.rows)), nprobe, metric is Metric.JACCARD, passing)
        result = empty_best_rows(len(queries), k, metric)
        if options.k and len(queries):
            kernel = nearest_bits.soon if self._lists.vectors.nbytes >= COMPILED_BYTES_MIN else nearest_bits.now
            negated_distances, rows, counts = kernel(self._lists, _words(queries), options)
            for position, count in enumerate(counts.tolist()):
                result.rows[position, :count] = rows[position, :count]
                np.negative(negated_distances[position, :count], out=result.scores[position, :count])
        return result


def _words(vectors: Bytes) -> npt.NDArray[Any]:
    """View the vectors as 64-bit words if possible. Read-only, as numba compiles separately for writable arrays."""
    words = np.ascontiguousarray(vectors)
    words = words.view(np.uint64) if words.shape[1] % 8 == 0 else words.view()
    words.flags.writeable = False
    return words


class BinIvfFlatIndex:
    """A memory-mapped BIN_IVF_FLAT index."""

    index_type = "BIN_IVF_FLAT"
    scores_exactly = True

    def __init__(self, data: memoryview) -> None:
        trailer = read_trailer(data)
        self._efforts = trailer.efforts
        self._list_count = int(trailer.params["nlist"])
        self._lists = BinaryLists({name: read_array(data, trailer, name) for name in trailer.sections})
        self.metric = trailer.metric
        self.row_count = trailer.row_count
        self.dimension = trailer.dimension
        self.size_bytes = len(data)
        if not nearest_bits.is_ready:  # Until a search has requested the kernel, the planner prefers scans.
            self._lists.search(np.zeros((1, self.dimension // 8), np.uint8), 1, 1, self.metric, None)

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """Search the nearest lists. Queries are uint8 (q, dim / 8)."""
        check(8 * queries.shape[1] == self.dimension, "queries and vectors differ in dimension")
        keep = None if mask is None else mask.keep
        nprobe = self._nprobe(params)
        return self._lists.search(np.ascontiguousarray(queries, np.uint8), k, nprobe, self.metric, keep)

    def candidates(self, k: int, params: SearchParams) -> int:
        return k

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        """Return `params` with an `nprobe` that finds the `rank` nearest rows, by the index's recall calibration."""
        probes = Probes(self._efforts, self._list_count, self.row_count)
        return {**params, "nprobe": probes.needed(k, rank, params)}

    def cost_us(self, k: int, params: SearchParams) -> float:
        nprobe = self._nprobe(params)
        rows = self._list_count + 2 * self.row_count * nprobe / self._list_count
        compiled_us = SEARCH_US + rows * (self.dimension / 64 * WORD_NS + ROW_NS) / 1000
        return compiled_us if nearest_bits.is_ready else PLAIN_FACTOR * compiled_us

    def _nprobe(self, params: SearchParams) -> int:
        value = params.get("nprobe", NPROBE_DEFAULT)
        return min(self._list_count, value if isinstance(value, int) else NPROBE_DEFAULT)


class BinIvfFlat(Declaration):
    """The BIN_IVF_FLAT index type."""

    name = "BIN_IVF_FLAT"
    data_types = frozenset({DataType.BINARY_VECTOR})
    metrics = frozenset({Metric.HAMMING, Metric.JACCARD})
    file_version = POINTS_VERSION
    build_parameters = (NLIST,)
    search_parameters = (NPROBE,)

    def build(self, resolved: ResolvedIndex, vectors: Any, threads: int) -> Sequence[memoryview]:
        """Build a binary IVF index and return its file. The build also measures the `nprobe` that searches need."""
        values = np.ascontiguousarray(vectors, np.uint8)
        row_count, width = values.shape
        list_count = max(1, min(int(resolved.params["nlist"]), row_count))
        metric = resolved.metric or Metric.HAMMING
        with threads_set(threads):
            arrays = run_build_step(partial(_cluster, values, list_count), values.nbytes)
            efforts = _efforts(BinaryLists(arrays), values, metric, threads)
        trailer = Trailer(self.name, metric, row_count, 8 * width, {"nlist": list_count}, efforts)
        return write_arrays(arrays, trailer)

    def load(self, data: memoryview) -> VectorIndex:
        return BinIvfFlatIndex(data)


def _cluster(values: Bytes, list_count: int) -> dict[str, npt.NDArray[Any]]:
    """Cluster binary vectors into `list_count` IVF lists, and return the index file's arrays by name."""
    faiss = library()
    width = values.shape[1]
    coarse = faiss.IndexBinaryFlat(8 * width)
    index = faiss.IndexBinaryIVF(coarse, 8 * width, list_count)
    quiet_clustering(index.cp)
    index.cp.seed = TRAIN_SEED
    index.train(_training_bits(values, list_count))
    centroids = faiss.vector_to_array(coarse.xb).reshape(list_count, width)
    nearest = coarse.search(values, 1)[1][:, 0] if len(values) else np.empty(0, np.int64)
    order = np.argsort(nearest, kind="stable")
    offsets = np.concatenate(([0], np.cumsum(np.bincount(nearest, minlength=list_count)))).astype(np.int64)
    return {"centroids": centroids, "offsets": offsets, "rows": order.astype(np.int32), "vectors": values[order]}


def _training_bits(values: Bytes, least: int) -> Bytes:
    if len(values):
        return values
    return np.zeros((least, values.shape[1]), np.uint8)


def _efforts(lists: BinaryLists, values: Bytes, metric: Metric, threads: int) -> tuple[Effort, ...]:
    def search(queries: np.ndarray, k: int, nprobe: int) -> BestRows:
        return lists.search(queries, k, nprobe, metric, None)

    count = lists.count
    steps = sorted({min(count, max(1, round(1.5**step))) for step in range(28)})
    return calibrate(in_threads(search, threads), sample_bits(values, metric), lambda rank: steps)
