"""Checks an approximate index's recall on a distribution of the corpus (`distributions`).

On a few thousand rows the planner would rather scan, which finds everything. So these checks make it use the index, as
it would on a large segment.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import numpy as np

from elanus.index.autoindex import HNSW_PARAMS
from elanus.index.contract import RowMask, SearchParams, VectorIndex
from elanus.index.effort import CALIBRATED_TYPES, EFFORT, scaled_params
from elanus.index.planner import VectorSearch, search_planned
from elanus.index.scan.faiss_kernels import faiss_metric, library
from elanus.index.vectors import normalize
from elanus.model.types import Metric
from elanus.testing.conformance.datasets import Data, recalls_by_score
from elanus.testing.conformance.distributions import Distribution
from elanus.testing.conformance.filtered_search import RECALL_MIN, FreeIndex, K

SHARES: Final = (0.9, 0.3)
LEARNED_EFFORT: Final = 32.0
LEARNED_GAIN_MIN: Final = 0.1
"""This multiple of the calibrated parameters must gain so much recall, unless it reaches `RECALL_MIN`."""


def measure_recalls(index: VectorIndex, data: Data, params: SearchParams, mask: RowMask | None = None) -> np.ndarray:
    """Return each query's recall@K, where a row that ties with a true one counts."""
    truth, request = data.truth(index.metric), VectorSearch(data.queries, K, index.metric, params)
    found = search_planned(FreeIndex(index), data.column, request, mask)
    assert found.is_full, "rows are missing"
    keep = np.ones(index.row_count, np.bool_) if mask is None else mask.keep
    assert keep[found.rows].all(), "a row that does not pass came back"
    return recalls_by_score(found, truth.scores, truth.best(K, np.tile(keep, (len(data.queries), 1))), index.metric)


def build_faiss_graph(data: Data, metric: Metric) -> Any:
    """Build faiss's own HNSW index with AUTOINDEX's parameters, as the reference for the graph kernel."""
    graph = library().IndexHNSWFlat(data.shape[1], HNSW_PARAMS["M"], faiss_metric(metric))
    graph.hnsw.efConstruction = HNSW_PARAMS["efConstruction"]
    graph.add(normalize(data.stored) if metric is Metric.COSINE else data.stored)
    return graph


def check_recall(index: VectorIndex, distribution: Distribution, data: Data) -> None:
    """Check the recall that Elanus guarantees: under a filter, and without parameters if the type calibrates them.

    For queries that the build cannot foresee, a proxy learns the effort, and searches exactly if none is enough. There,
    more effort must find more.
    """
    for mask in _guaranteed_masks(index):
        recalls, required = measure_recalls(index, data, {}, mask), RECALL_MIN
        if not distribution.is_foreseeable:
            required = min(RECALL_MIN, recalls.mean() + LEARNED_GAIN_MIN)
            recalls = measure_recalls(index, data, scaled_params(index, K, {EFFORT: LEARNED_EFFORT}), mask)
        noise, passing = 2 * recalls.std() / np.sqrt(len(recalls)), index.row_count if mask is None else mask.count
        assert recalls.mean() + noise >= required, f"recall {recalls.mean():.3f} among {passing} rows"


def _guaranteed_masks(index: VectorIndex) -> Iterator[RowMask | None]:
    if index.index_type in CALIBRATED_TYPES:
        yield None
    for share in SHARES:
        yield RowMask.of(np.random.default_rng(1).random(index.row_count) < share)
