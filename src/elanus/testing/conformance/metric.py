"""The conformance suite for plug-in metrics, checked against a float64 reference for one pair of vectors.

Install the plug-in's package, then call `check_metric` with the metric's name.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np

from elanus.index.columns.custom_metric import BLOCK_FLOATS, CustomMetricVectors, column_for_metric
from elanus.index.contract import Floats, RowMask
from elanus.index.planner import VectorSearch, search_planned
from elanus.index.vectors import Vectors, as_float32
from elanus.model.metrics import MetricExtension, find_metric_extension
from elanus.model.types import DataType, Metric
from elanus.testing.conformance.datasets import DENSE_TYPES, assert_well_formed, data_of, reference_best
from elanus.testing.conformance.filtered_search import SHARES, K

Reference = Callable[[np.ndarray, np.ndarray], float]
"""Returns the score of two float64 vectors of shape (dim,)."""
TOLERANCE: Final = 1e-4
QUERIES: Final = 6


def check_metric(name: str, reference: Reference) -> None:
    """Raise a descriptive AssertionError if Elanus cannot serve the installed metric `name`."""
    assert name not in Metric.__members__, f"{name} is a metric of Elanus, which cannot be replaced"
    extension = find_metric_extension(name)
    assert extension is not None, f"no installed package has an entry point {name} in elanus.metrics"
    assert isinstance(extension.larger_is_better, bool)
    assert extension.float_ns > 0
    check_scores(extension, reference)
    for data_type in DENSE_TYPES:
        check_search(name, reference, data_type)


def check_scores(extension: MetricExtension, reference: Reference) -> None:
    """Check scores for all block sizes, zero vectors and duplicates. A row's score must not depend on its block."""
    data = data_of(DataType.FLOAT_VECTOR)
    vectors, query = as_float32(data.stored), data.queries[0]
    untouched = vectors.copy(), query.copy()
    expected = _reference_scores(vectors, query[None], reference)[0]
    for count in (0, 1, 2, 7, len(vectors)):
        scores = np.asarray(extension.scores(query, vectors[:count]))
        assert scores.shape == (count,), f"scores of {count} vectors have shape {scores.shape}"
        np.testing.assert_allclose(scores, expected[:count], rtol=TOLERANCE, atol=TOLERANCE)
    alone = np.concatenate([np.asarray(extension.scores(query, vectors[row : row + 1])) for row in range(50)])
    batched = np.asarray(extension.scores(query, vectors))[:50]
    assert alone.tobytes() == batched.tobytes(), "a row's score depends on the block it is in"
    assert (vectors == untouched[0]).all(), "vectors were changed"
    assert (query == untouched[1]).all(), "the query was changed"
    wide = np.ones((2, BLOCK_FLOATS), np.float32)
    assert np.asarray(extension.scores(wide[0], wide)).shape == (2,)


def check_search(name: str, reference: Reference, data_type: DataType) -> None:
    """Check planned searches: the best rows in order, with every mask, with a radius, and with k above the
    row count."""
    metric, data = Metric(name), data_of(data_type)
    column = column_for_metric(Vectors(data.stored), metric, {})
    assert isinstance(column, CustomMetricVectors)
    queries = data.queries[:QUERIES]
    scores = _reference_scores(as_float32(data.stored), queries, reference)
    random = np.random.default_rng(5)
    for share in (0.0, *SHARES):
        keep = random.random(len(column)) < share
        for k in (K, len(column) + 1):
            found = search_planned(None, column, VectorSearch(queries, k, metric), RowMask.of(keep))
            assert_well_formed(found, scores, k, metric, keep)
            assert ((found.rows >= 0).sum(axis=1) == min(k, keep.sum())).all()
            truth = np.sort(np.take_along_axis(scores, reference_best(scores, k, metric, keep), axis=1), axis=1)
            own = np.sort(np.take_along_axis(scores, found.rows, axis=1), axis=1)
            present = min(k, int(keep.sum()))
            if present == k:
                np.testing.assert_allclose(own, truth, rtol=TOLERANCE, atol=TOLERANCE)
    radius = float(np.median(scores))
    ranged = search_planned(None, column, VectorSearch(queries, K, metric, {"radius": radius}))
    inside = ranged.scores[ranged.rows >= 0]
    assert (inside > radius if metric.larger_is_better else inside < radius).all()


def _reference_scores(vectors: Floats, queries: Floats, reference: Reference) -> np.ndarray:
    x, q = vectors.astype(np.float64), queries.astype(np.float64)
    return np.array([[reference(query, vector) for vector in x] for query in q])
