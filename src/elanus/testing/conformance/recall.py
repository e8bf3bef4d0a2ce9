"""Checks an approximate index's recall on a distribution of the corpus (`distributions`).

On a few thousand rows the planner would rather scan, which finds everything. So these checks make it use the index, as
it would on a large segment.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final
from unittest.mock import patch

import numpy as np

from elanus.index import planner, plans
from elanus.index.autoindex import HNSW_PARAMS
from elanus.index.contract import BestRows, RowMask, SearchParams, VectorIndex
from elanus.index.effort import EFFORT, scaled_params
from elanus.index.native.graph import KERNEL
from elanus.index.native.structs import Walk
from elanus.index.planner import VectorSearch, search_planned
from elanus.index.profiling import SCAN
from elanus.index.scan.faiss_kernels import faiss_metric, library
from elanus.index.vectors import Residency, Vectors, normalize
from elanus.model.types import Metric
from elanus.testing.conformance.datasets import Data, assert_well_formed, recall_by_score, recalls_by_score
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


def measure_served_recall(index: VectorIndex, data: Data, k: int, mask: RowMask | None, residency: Residency) -> float:
    """Return the recall@k without parameters, by the plan that a server makes for one query. Check the scores."""
    column, truth = Vectors(data.stored), data.truth(index.metric)
    column.note_residency(residency)
    plan = planner.plan_vector_search(index, column, VectorSearch(data.queries[:1], k, index.metric), mask)
    hits = plan.run(VectorSearch(data.queries, k, index.metric))
    keep = np.ones(index.row_count, np.bool_) if mask is None else mask.keep
    assert_well_formed(hits, truth.scores, k, index.metric, keep)
    return recall_by_score(hits, truth.scores, truth.best(k, np.tile(keep, (len(data.queries), 1))), index.metric)


def search_counting(
    index: VectorIndex, data: Data, params: SearchParams, mask: RowMask | None = None
) -> tuple[float, float]:
    """Search a graph one query at a time, as a server would, and return the recall@K and the distances per query.

    The graph kernel must be ready, and no other thread may search.
    """
    distance_count, entries = 0, KERNEL.entries

    def count_kernel(name: str, scratch: np.ndarray, *arguments: object) -> int:
        nonlocal distance_count
        short = entries[name](scratch, *arguments)
        distance_count += int(np.frombuffer(scratch, Walk.dtype(), 1)["scored"][0]) if short >= 0 else 0
        return short

    def count_scan(strategy: str, *_: object) -> None:
        nonlocal distance_count
        if strategy == SCAN:
            distance_count += index.row_count if mask is None else mask.count

    requests = [VectorSearch(query[None], K, index.metric, params) for query in data.queries]
    counting = {name: partial(count_kernel, name) for name in entries}
    with patch.object(KERNEL, "entries", counting), patch.object(plans, "note_scan", count_scan):
        results = list(map(planner.plan_vector_search(index, data.column, requests[0], mask).run, requests))
    found = BestRows(*map(np.concatenate, zip(*results, strict=True)))
    truth = data.truth(index.metric)
    best = truth.ranking[:, :K] if mask is None else truth.best(K, np.tile(mask.keep, (len(requests), 1)))
    return recall_by_score(found, truth.scores, best, index.metric), distance_count / len(requests)


def build_faiss_graph(data: Data, metric: Metric) -> Any:
    """Build faiss's own HNSW index with AUTOINDEX's parameters, as the reference for the graph kernel."""
    graph = library().IndexHNSWFlat(data.shape[1], HNSW_PARAMS["M"], faiss_metric(metric))
    graph.hnsw.efConstruction = HNSW_PARAMS["efConstruction"]
    graph.add(normalize(data.stored) if metric is Metric.COSINE else data.stored)
    return graph


def check_recall(index: VectorIndex, distribution: Distribution, data: Data) -> None:
    """Check the recall that Elanus guarantees: under a filter, and without parameters.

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
    yield None
    for share in SHARES:
        yield RowMask.of(np.random.default_rng(1).random(index.row_count) < share)
