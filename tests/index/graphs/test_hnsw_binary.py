"""Binary HNSW in hard cases: very different bit counts, and many duplicates."""

from __future__ import annotations

import numpy as np
import pytest

from elanus.index import registry
from elanus.index.columns.binary import BinaryVectors
from elanus.index.contract import Bytes, RowMask, VectorIndex
from elanus.index.planner import VectorSearch, nearest, search_planned
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric
from elanus.testing.conformance.datasets import recall_by_score, reference_best, reference_bit_scores

pytestmark = pytest.mark.slow

DIMENSION = 512
ROWS = 6000
K = 10


def fingerprints(count: int, random: np.random.Generator) -> Bytes:
    """Return sparse and dense fingerprints, in families that share most of their bits."""
    families = np.random.default_rng(1)
    bits = families.random((60, DIMENSION)) < families.uniform(0.04, 0.4, (60, 1))
    is_retained = random.random((count, DIMENSION)) < 0.85
    added = random.random((count, DIMENSION)) < 0.01
    return np.packbits((bits[random.integers(0, 60, count)] & is_retained) | added, axis=1)


def built(vectors: Bytes, metric: Metric) -> VectorIndex:
    field = FieldSchema(100, "v", DataType.BINARY_VECTOR, type_params={"dim": str(DIMENSION)})
    provided = {"index_type": "HNSW", "metric_type": metric.value, "M": "16", "efConstruction": "80"}
    resolved = registry.resolve(registry.validate_definition(provided, field), field)
    return registry.load(memoryview(b"".join(registry.build(resolved, vectors, 1))))


@pytest.mark.extended
@pytest.mark.parametrize("metric", [Metric.HAMMING, Metric.JACCARD])
def test_families_with_different_bit_counts(metric: Metric) -> None:
    random = np.random.default_rng(5)
    vectors, queries = fingerprints(ROWS, random), fingerprints(50, random)
    index, scores = built(vectors, metric), reference_bit_scores(vectors, queries, metric)
    column, request = BinaryVectors(vectors), VectorSearch(queries, K, metric)
    some = random.random(ROWS) < 0.3
    for keep, found in (
        (np.ones(ROWS, np.bool_), nearest(index, column, request, K, {"ef": 200})),
        (some, search_planned(index, column, request, RowMask.of(some))),
    ):
        truth = reference_best(scores, K, metric, keep)
        assert recall_by_score(found, scores, truth, metric) >= 0.95
        own = np.take_along_axis(scores, found.rows, axis=1)
        np.testing.assert_allclose(found.scores, own, atol=1e-6)


def test_every_row_equal() -> None:
    """Distances give the graph no guidance, yet no row may be returned twice, for any `ef`."""
    vectors = np.repeat(fingerprints(1, np.random.default_rng(6)), 3000, axis=0)
    index = built(vectors, Metric.HAMMING)
    for params in ({}, {"ef": 2**31 - 1}):
        found = nearest(index, BinaryVectors(vectors), VectorSearch(vectors[:1], K, Metric.HAMMING), K, params)
        assert found.scores.tolist() == [[0.0] * K]
        assert len(set(found.rows[0])) == K
