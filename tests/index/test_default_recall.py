"""Every built-in index reaches the recall without parameters, and a generous parameter or a range loses none of it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from elanus.index import range_plans, registry
from elanus.index.columns.vector_arrays import INNER_METRICS, MultiVectors, pack_vector_array_queries
from elanus.index.contract import BestRows, SearchParams, VectorIndex
from elanus.index.effort import effort_parameters
from elanus.index.native.graph import KERNEL
from elanus.index.planner import VectorSearch, plan_vector_search, search_planned
from elanus.index.plans import IndexPlanner
from elanus.index.post_filter import choose_params
from elanus.index.segment_build import build_for_segment
from elanus.index.vector_array_index import CANDIDATES_MIN, build_vector_array_index
from elanus.model.types import DataType, Metric
from elanus.testing.conformance.distributions import CORPUS, Distribution
from elanus.testing.conformance.index import IndexCase, index_cases

pytestmark = pytest.mark.extended

LIST_ROWS, WORDS, DIMENSION = 2000, 3000, 24
DATA_TYPES = (DataType.FLOAT_VECTOR, DataType.BINARY_VECTOR, DataType.SPARSE_FLOAT_VECTOR)
CASES = {case.label: case for case in index_cases() if case.data_type in DATA_TYPES}


@pytest.fixture(autouse=True)
def _scans_are_expensive(monkeypatch: pytest.MonkeyPatch) -> None:
    """As on a large segment. A scan would find everything."""
    KERNEL.wait()
    monkeypatch.setattr(IndexPlanner, "scan_us", lambda *_: 1e9)
    monkeypatch.setattr(MultiVectors, "cost_us", lambda *_: 1e9)


@cache
def draw_texts(data_type: DataType) -> tuple[MultiVectors, np.ndarray]:
    """Return rows and queries. A token is its word's vector plus noise, and words follow Zipf's law."""
    rng, is_binary = np.random.default_rng(0), data_type is DataType.BINARY_VECTOR
    dimension = 64 if is_binary else DIMENSION
    words, weights = rng.normal(size=(WORDS, dimension)), 1 / np.arange(10, WORDS + 10)

    def draw_text(length: int) -> bytes:
        tokens = words[rng.choice(WORDS, length, p=weights / weights.sum())] + rng.normal(0, 0.4, (length, dimension))
        return (np.packbits(tokens > 0) if is_binary else tokens.astype(np.float32)).tobytes()

    rows = pa.array(map(draw_text, rng.integers(0, 12, LIST_ROWS)), pa.large_binary())
    queries = pack_vector_array_queries(list(map(draw_text, rng.integers(2, 20, 40))), data_type)
    return MultiVectors(rows, dimension, vector_type=data_type), queries


def build(case: IndexCase, metric: Metric, vectors: Any) -> VectorIndex:
    resolved = msgspec.structs.replace(case.resolved, metric=metric)
    return registry.load(memoryview(b"".join(build_for_segment(resolved, vectors, 1).parts)))


def search(index: VectorIndex, column: Any, request: VectorSearch) -> BestRows:
    """Search with the plan of a single query."""
    return plan_vector_search(index, column, replace(request, queries=request.queries[:1])).run(request)


def measure_recall(index: VectorIndex, column: Any, request: VectorSearch, truth: BestRows) -> float:
    sign = 1 if request.metric.larger_is_better else -1
    last = sign * truth.scores[:, -1:]
    return float((sign * search(index, column, request).scores >= last - 1e-5 * np.abs(last)).mean())


def list_generous_params(index: VectorIndex, k: int) -> Iterator[SearchParams]:
    """Yield each parameter alone, at its calibrated value and above."""
    calibrated = {**index.params_for(k, k, {}), **choose_params(index, k, {})}
    count = index.candidates(k, calibrated)
    if index.metric.compares_lists:
        yield {"retrieval_ann_ratio": 1.5 * count / k}
        return
    values: dict[str, Any] = {**calibrated, "reorder_k": count, "refine_k": count / k}
    values |= {
        name: max(values.get(name, 0), floor) for name, floor in (("ef", 48), ("nprobe", 8), ("search_list", 16))
    }
    for name in effort_parameters(registry.find_index_type(index.index_type)):
        yield from ({name: factor * values[name]} for factor in (1, 3))


def list_subjects() -> Iterator[Any]:
    """Yield all types and metrics. CI runs one metric of each type, and lists with two types."""
    for case in CASES.values():
        if case.index_type == "MINHASH_LSH":  # Its bands decide which rows match at all.
            continue
        is_quick = case.metric in (Metric.COSINE, Metric.HAMMING)
        yield pytest.param(case, case.metric, id=case.label, marks=() if is_quick else pytest.mark.soak)
        if DataType.ARRAY_OF_VECTOR in registry.find_index_type(case.index_type).data_types:
            metric = {inner: outer for outer, inner in INNER_METRICS.items()}[case.metric]
            is_quick = case.metric is Metric.COSINE and case.index_type in ("HNSW", "IVF_FLAT")
            yield pytest.param(case, metric, id=f"{case.label}-lists", marks=() if is_quick else pytest.mark.soak)


@pytest.mark.parametrize(("case", "metric"), list(list_subjects()))
def test_a_parameter_replaces_only_its_own_calibrated_value(case: IndexCase, metric: Metric) -> None:
    column, queries = draw_texts(case.data_type) if metric.compares_lists else (case.column, case.data.queries)
    index = build(case, metric, column if metric.compares_lists else case.data.buildable)
    for k in (1, 10, 100):
        request = VectorSearch(queries, k, metric)
        truth = search_planned(None, column, request)
        default_recall = measure_recall(index, column, request, truth)
        assert default_recall >= 0.95, k
        for params in list_generous_params(index, k):
            recall = measure_recall(index, column, request.with_params(params), truth)
            assert recall >= default_recall - 0.01, (k, params)


def test_a_stored_list_index_gets_the_floor_unless_a_search_sets_the_ratio() -> None:
    (column, queries), metric = draw_texts(DataType.FLOAT_VECTOR), Metric.MAX_SIM_COSINE
    resolved = msgspec.structs.replace(CASES["HNSW-COSINE-Float"].resolved, metric=metric)
    file = build_vector_array_index(registry.find_index_type("HNSW"), resolved, column, 1)
    index, request = registry.load(memoryview(b"".join(file))), VectorSearch(queries, 1, metric)
    assert index.candidates(1, {}) == CANDIDATES_MIN
    truth = search_planned(None, column, request)
    narrow = request.with_params(registry.validate_search("AUTOINDEX", metric, {"retrieval_ann_ratio": 3}))
    assert measure_recall(index, column, narrow, truth) < 0.7 < 0.9 < measure_recall(index, column, request, truth)
    for ignored in ({"retrieval_ann_ratio": "many"}, {"retrieval_ann_ratio": 3, "target_recall": 0.99}):
        assert registry.validate_search("HNSW", metric, ignored) == {}


def list_range_subjects() -> Iterator[Any]:
    for distribution in CORPUS:
        marks = () if distribution.name in ("near duplicates", "embeddings") else pytest.mark.soak
        for index_type in ("HNSW", "IVF_SQ8"):
            yield pytest.param(index_type, distribution, id=f"{index_type}-{distribution.label}", marks=marks)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("index_type", "distribution"), list(list_range_subjects()))
def test_a_range_search_with_a_generous_limit_finds_its_hits(
    index_type: str, distribution: Distribution, monkeypatch: pytest.MonkeyPatch
) -> None:
    data, metric = distribution.draw(5000, 100, 48), distribution.metric
    index = build(CASES[f"{index_type}-{metric}-Float"], metric, data.stored)
    request = VectorSearch(data.queries, 4096, metric)
    scores = np.median(search_planned(None, data.column, replace(request, k=301)).scores, axis=0).tolist()
    ranges = [{"radius": scores[rank]} for rank in (1, 10, 300)] + [{"radius": scores[12], "range_filter": scores[2]}]
    for params in ranges:
        rows = search(index, data.column, request.with_params(params)).rows
        with monkeypatch.context() as patch:
            patch.setattr(range_plans, "SHALLOW_DEPTHS", ())
            true_rows = search_planned(None, data.column, request.with_params(params)).rows
        assert (rows >= 0).sum() == pytest.approx((true_rows >= 0).sum(), rel=0.01), params


def test_the_cost_of_a_list_search_follows_the_length_of_its_query() -> None:
    column, _ = draw_texts(DataType.FLOAT_VECTOR)
    case = next(case for case in CASES.values() if (case.index_type, case.metric) == ("HNSW", Metric.COSINE))
    index = build(case, Metric.MAX_SIM, column)
    requests = [VectorSearch(column.pack_queries(np.arange(length)[None]), 10, Metric.MAX_SIM) for length in (8, 32)]
    short_us, long_us = (plan_vector_search(index, column, request).cost_us for request in requests)
    assert long_us == pytest.approx(4 * short_us)
