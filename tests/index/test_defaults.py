"""A search without parameters uses the calibration, in every index type and on every path."""

from __future__ import annotations

from functools import cache

import numpy as np
import pytest

from elanus.index import registry
from elanus.index.contract import RowMask, SearchParams, VectorIndex
from elanus.index.defaults import BACKGROUND, default_params
from elanus.index.inverted_file.ivf import IvfIndex
from elanus.index.inverted_file.list_plans import CodedVectors
from elanus.index.planner import VectorSearch, plan_vector_search
from elanus.index.vectors import Vectors
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric
from elanus.testing.conformance.datasets import Data, recall_by_score, reference_best
from elanus.testing.conformance.filtered_search import K
from elanus.testing.conformance.recall import measure_recalls
from tests.support.rescoring import rescore

ROWS, DIMENSION = 4000, 32

pytestmark = pytest.mark.extended


@cache
def draw() -> Data:
    rng = np.random.default_rng(5)
    return Data(*(rng.normal(size=(count, DIMENSION)).astype(np.float32) for count in (ROWS, 60)))


@cache
def build(index_type: str, *, is_nullable: bool = False) -> VectorIndex:
    field = FieldSchema(100, "v", DataType.FLOAT_VECTOR, type_params={"dim": str(DIMENSION)})
    coarse = {"m": "8", "nbits": "4"} if index_type == "HNSW_PQ" else {}
    resolved = registry.resolve({"index_type": index_type, "metric_type": "L2", **coarse}, field)
    non_null = np.arange(ROWS) > 0 if is_nullable else None
    return registry.load(memoryview(b"".join(registry.build(resolved, draw().stored, 1, non_null))))


@pytest.mark.parametrize("index_type", ["IVF_FLAT", "HNSW_SQ", "HNSW", "DISKANN"])
def test_defaults_never_search_less_than_the_index_would(index_type: str) -> None:
    """On a line, the calibration asks for very little."""
    vectors = np.outer(np.linspace(0, 1, ROWS), np.ones(DIMENSION)).astype(np.float32)
    field = FieldSchema(100, "v", DataType.FLOAT_VECTOR, type_params={"dim": str(DIMENSION)})
    resolved = registry.resolve({"index_type": index_type, "metric_type": "L2"}, field)
    index = registry.load(memoryview(b"".join(registry.build(resolved, vectors, 1))))
    params = default_params(index, K, {})
    assert index.cost_us(K, params) >= index.cost_us(K, {})
    assert index.candidates(K, params) >= index.candidates(K, {})


@pytest.mark.parametrize("params", [{}, {BACKGROUND: True}, {"target_recall": 0.95}])
def test_a_sampled_search_has_the_defaults_of_the_search_that_it_repeats(params: SearchParams) -> None:
    assert measure_recalls(build("SCANN"), draw(), params).mean() >= 0.93
    assert measure_recalls(build("SCANN"), draw(), {**params, "nprobe": 8}).mean() < 0.7


def test_a_nullable_column_gets_the_calibration() -> None:
    non_null = RowMask.of(np.arange(ROWS) > 0)
    assert measure_recalls(build("IVF_SQ8", is_nullable=True), draw(), {}, non_null).mean() >= 0.93


def test_vectors_on_disk_get_the_calibration() -> None:
    index, data = build("SCANN"), draw()
    assert isinstance(index, IvfIndex)
    column, request = Vectors(data.stored), VectorSearch(data.queries, K, Metric.L2)
    estimates = CodedVectors(index, column).plan(request, None).run(request)
    hits, scores = rescore([column], [estimates], data.queries, K, Metric.L2)[0], data.scores(Metric.L2)
    assert recall_by_score(hits, scores, reference_best(scores, K, Metric.L2), Metric.L2) >= 0.93


@pytest.mark.parametrize(("index_type", "keeps_bound"), [("SCANN", True), ("HNSW_PQ", False)])
def test_only_ivf_keeps_its_own_defaults_when_it_would_fetch(index_type: str, keeps_bound: bool) -> None:
    class RemoteVectors(Vectors):
        is_local = False

        def fetch_us(self, row_count: float) -> float:
            return 1000.0 * row_count

    index, data = build(index_type), draw()
    request = VectorSearch(data.queries[:1], K, Metric.L2)
    fetched_rows = plan_vector_search(index, RemoteVectors(data.stored), request).cost_us // 1000
    assert (fetched_rows <= K + 1) is keeps_bound
