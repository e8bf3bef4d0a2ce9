"""Measures how many candidates a MAX_SIM search must rescore for `calibrate.RECALL`.

Each sample query mixes vectors from several rows. A query made from a single row would be too easy: it would find that
row at once.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cache, partial
from itertools import pairwise, takewhile
from typing import Final

import numpy as np
from msgspec.structs import replace

from elanus.index.calibrate import RANKS, SAMPLE_SEED, TIE_TOLERANCE, lowest_sufficient_effort
from elanus.index.columns.vector_arrays import MultiVectors
from elanus.index.contract import Effort, Floats, VectorIndex
from elanus.index.file import read_trailer, write_parts
from elanus.index.scan.faiss_kernels import threads_set
from elanus.index.vector_array_index import CANDIDATES_MIN, QUERY_VECTORS
from elanus.model.types import Metric

QUERY_COUNT: Final = 48
"""The number of sample queries in a calibration."""
SAMPLE_VECTORS: Final = 16
"""The number of vectors in each sample query."""
CANDIDATE_COUNTS: Final = tuple(CANDIDATES_MIN << doublings for doublings in range(8))
"""The candidate counts that a calibration tries."""
CANDIDATES_MARGIN: Final = 1.2
"""The safety factor on the calibrated candidate count, since real queries may be harder than the samples."""
SCORED_FLOATS: Final = 1 << 20
"""The approximate number of floats (vectors times dimension) that are scored at a time to find true neighbours."""


def add_calibration(
    file: Sequence[memoryview], lists: MultiVectors, load: Callable[[memoryview], VectorIndex], threads: int
) -> Sequence[memoryview]:
    """Measure how many candidates MAX_SIM searches of the index `file` must rescore, and store that in the file.

    Return the new file. `lists` are the indexed vector arrays, and `load` opens an index file. If at most
    `CANDIDATES_MIN` rows have vectors, the file is returned unchanged.
    """
    if np.count_nonzero(np.diff(lists.bounds)) <= CANDIDATES_MIN:
        return file
    with threads_set(threads):
        efforts = _calibrate(load(memoryview(b"".join(file))), lists)
    return write_parts(file[:-1], replace(read_trailer(file[-1]), efforts=efforts))


def _calibrate(index: VectorIndex, lists: MultiVectors) -> tuple[Effort, ...]:
    """Return, for each k in `RANKS`, the number of candidate rows that a MAX_SIM search must rescore.

    The number exceeds the row count if brute force would be cheaper than rescoring enough candidates.
    """
    elements = np.random.default_rng(SAMPLE_SEED).integers(lists.bounds[-1], size=(QUERY_COUNT, SAMPLE_VECTORS))
    queries = lists.pack_queries(elements)
    scores = _score_rows(lists, queries, index.metric)
    descending = np.sort(scores, axis=1)[:, ::-1]
    scan_us = lists.cost_us(queries[0, : QUERY_VECTORS * lists.dimension])
    counts = [CANDIDATES_MIN, *takewhile(lambda count: index.cost_us(count, {}) < scan_us, CANDIDATE_COUNTS[1:])]

    @cache
    def score_candidates(count: int) -> Floats:
        rows = index.search(queries, count, None, {}).rows
        return np.where(rows < 0, -np.inf, np.take_along_axis(scores, rows, axis=1))

    def bound_recall(rank: int, count: int) -> float:
        last = descending[:, rank - 1 : rank]
        true_counts = (score_candidates(count) >= last - TIE_TOLERANCE * np.abs(last)).sum(axis=1)
        recalls = np.minimum(true_counts / rank, 1)
        return float(recalls.mean() - recalls.std() / math.sqrt(QUERY_COUNT))

    points = []
    for rank in RANKS:
        count = lowest_sufficient_effort(counts, partial(bound_recall, rank))
        count = len(lists) + 1 if count is None else math.ceil(CANDIDATES_MARGIN * count)
        points.append(Effort(rank, count, count))
    return tuple(points)


def _score_rows(lists: MultiVectors, queries: Floats, metric: Metric) -> Floats:
    """Return the exact scores (q, rows), negated for a distance so that larger is better. Empty rows get -inf."""
    scores = np.full((len(queries), len(lists)), -np.inf, np.float32)
    sign = 1 if metric.larger_is_better else -1
    starts = lists.rows_of(np.arange(0, lists.bounds[-1], SCORED_FLOATS // lists.dimension))
    for start, stop in pairwise([*np.unique(starts).tolist(), len(lists)]):
        block = MultiVectors(lists.values[start:stop], lists.dimension, vector_type=lists.vector_type)
        for line, query in zip(scores, queries, strict=True):
            scored = block.scored(query, metric, None)
            line[start + scored.rows] = sign * scored.scores
    return scores
