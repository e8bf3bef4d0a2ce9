"""HNSW over binary vectors: faiss's graph under Hamming distance.

JACCARD divides the Hamming distance by the size of the union. Rows near a query share most of its bits and so have
about the same bit count, which makes the JACCARD order nearly the same as the HAMMING order. The same graph therefore
serves JACCARD like a quantized index: HAMMING selects the candidates and JACCARD rescores them. The build measures how
many candidates are needed (`calibrate`). If no number is enough, searches use brute force.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.index.calibrate import calibrate
from elanus.index.columns.binary import sample_bits
from elanus.index.contract import BestRows, Bytes
from elanus.index.file import Trailer, map_faiss, write
from elanus.index.graphs.hnsw_search_params import hnsw_search_parameters
from elanus.index.parameters import Setting
from elanus.index.scan.faiss_kernels import FaissIndex, fill_graph, library, threads_set
from elanus.model.types import Metric

GRAPH_METRICS: Final = frozenset({Metric.HAMMING, Metric.JACCARD})
VISIT_US: Final = 0.8
"""The cost of a search per unit of `ef`, whatever the dimension, in microseconds.

Measured on 20k rows of 128 to 3072 bits.
"""
VISIT_BIT_US: Final = 0.0005
"""The cost of each unit of `ef` per bit of a vector, in microseconds. Measured on 20k rows of 128 to 3072 bits."""
_ROW_BITS: Final = 32
_NOTHING: Final = np.iinfo(np.int64).max


class BitGraph:
    """A memory-mapped binary graph. Scores are Hamming distances."""

    def __init__(self, data: memoryview) -> None:
        self._index, self._alive = map_faiss(data, is_binary=True)

    def search(self, queries: np.ndarray, k: int, parameters: Any) -> BestRows:
        """Return faiss's approximate k nearest rows. All ef candidates are fetched, so that ties break by row."""
        return nearest_bits(self._index, np.ascontiguousarray(queries, np.uint8), k, parameters)


def nearest_bits(index: FaissIndex, queries: Bytes, k: int, parameters: Any) -> BestRows:
    """Return the approximate k nearest rows of a faiss binary graph by Hamming distance, with ties broken by row."""
    distances, rows = index.search(queries, max(k, parameters.efSearch), params=parameters)
    keys = np.where(rows < 0, _NOTHING, (distances.astype(np.int64) << _ROW_BITS) | rows)
    keys = np.sort(keys, axis=1)[:, :k]
    return _unpack(keys)


def _unpack(keys: npt.NDArray[np.int64]) -> BestRows:
    is_hit = keys != _NOTHING
    scores = np.where(is_hit, keys >> _ROW_BITS, np.inf).astype(np.float32)
    return BestRows(scores, np.where(is_hit, keys & ((1 << _ROW_BITS) - 1), -1))


def build_bits(
    trailer: Trailer, values: Bytes, threads: int, ladder: Callable[[int], Sequence[int]]
) -> Sequence[memoryview]:
    """Build and calibrate a graph over binary vectors (n, dim / 8), and return its file.

    `ladder(rank)` returns the values of `ef` that the calibration tries for the `rank` nearest rows.
    """
    values = np.ascontiguousarray(values, np.uint8)
    with threads_set(threads):
        index = _graph(values, trailer.params)

        def search(queries: np.ndarray, k: int, ef: int) -> BestRows:
            return nearest_bits(index, queries, k, hnsw_search_parameters(ef))

        metric = trailer.metric
        chosen_from = len(values) if metric is Metric.JACCARD else 0
        efforts = calibrate(search, sample_bits(values, metric), ladder, chosen_from)
    return write(index, msgspec.structs.replace(trailer, efforts=efforts))


def _graph(values: Bytes, params: Mapping[str, Setting]) -> Any:
    index = library().IndexBinaryHNSW(8 * values.shape[1], int(params["M"]))
    index.hnsw.efConstruction = int(params["efConstruction"])
    if len(values):
        fill_graph(index, values)
    return index
