"""The planner returns min(k, passing) rows for any mask, keeps recall for correlated filters, and applies ranges
exactly.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from itertools import cycle, pairwise

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.base.errors import InvariantError
from elanus.index import registry
from elanus.index.calibrate import recall
from elanus.index.columns.sparse import pack_sparse_queries
from elanus.index.contract import BestRows, Bools, Floats, ResolvedIndex, RowMask, SearchParams, VectorIndex
from elanus.index.parameters import Setting
from elanus.index.planner import VectorSearch, estimate_us, plan_vector_search, search_planned
from elanus.index.plans import NEARLY_ALL
from elanus.index.post_filter import WIDENING_MAX
from elanus.index.scan.brute_force import cost_us, search_exact
from elanus.index.scan.faiss_kernels import library
from elanus.index.scan.range_search import in_range
from elanus.index.vectors import Vectors, normalize
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric
from elanus.testing.conformance.datasets import (
    Data,
    SparseData,
    assert_well_formed,
    entries_of,
    recall_by_score,
    reference_best,
    reference_scores,
)
from elanus.testing.conformance.filtered_search import FreeIndex, Subject, check_correlated

ROWS = 2000
K = 10
METRICS = (Metric.L2, Metric.IP, Metric.COSINE)


class PerfectIndex:
    """An exact index that reports zero cost, so that the planner always tries it first."""

    index_type = "PERFECT"
    scores_exactly = True
    size_bytes = 0

    def __init__(self, vectors: Floats, metric: Metric) -> None:
        self.vectors = Vectors(vectors)
        self.metric = metric
        self.row_count, self.dimension = vectors.shape
        self.asked: list[int] = []

    def search(self, queries: Floats, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        self.asked.append(k)
        return search_exact(self.vectors, queries, k, self.metric, mask)

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        return {**params, "rank": rank}

    def candidates(self, k: int, params: SearchParams) -> int:
        return k

    def cost_us(self, k: int, params: SearchParams) -> float:
        return 0.0


class ForgetfulIndex(PerfectIndex):
    """An index that drops every second result."""

    def search(self, queries: Floats, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        found = super().search(queries, k, mask, params)
        found.rows[:, k // 2 :] = -1
        found.scores[:, k // 2 :] = -np.inf if self.metric.larger_is_better else np.inf
        return found


class EvenIndex(PerfectIndex):
    """An index that finds only even rows, and costs more than a batched scan but less than a single-query scan."""

    def search(self, queries: Floats, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        self.asked.append(len(queries))
        return search_exact(self.vectors, queries, k, self.metric, RowMask.of(np.arange(self.row_count) % 2 == 0))

    def cost_us(self, k: int, params: SearchParams) -> float:
        return (cost_us(self.vectors, self.row_count, 1) + cost_us(self.vectors, self.row_count, 20) / 20) / 2


@cache
def data() -> tuple[Floats, Floats]:
    """Return clusters along a line, and queries near them."""
    random = np.random.default_rng(11)
    centres = random.normal(size=(40, 16))
    vectors = centres[random.integers(0, 40, ROWS)] + 0.5 * random.normal(size=(ROWS, 16))
    queries = centres[random.integers(0, 40, 20)] + 0.5 * random.normal(size=(20, 16))
    return vectors.astype(np.float32), queries.astype(np.float32)


BUILT: dict[str, dict[str, Setting]] = {
    "HNSW": {"M": 16, "efConstruction": 100},
    "HNSW_SQ": {"M": 16, "efConstruction": 100, "sq_type": "SQ8"},
    "HNSW_PQ": {"M": 16, "efConstruction": 100, "m": 8, "nbits": 5},
    "HNSW_PRQ": {"M": 16, "efConstruction": 100, "m": 4, "nbits": 5, "nrq": 2},
    "IVF_FLAT": {"nlist": 64},
    "IVF_SQ8": {"nlist": 64},
    "IVF_PQ": {"nlist": 64, "m": 8, "nbits": 5},
    "IVF_RABITQ": {"nlist": 64},
    "SCANN": {"nlist": 64},
    "DISKANN": {
        "max_degree": 24,
        "search_list_size": 60,
        "pq_code_budget_gb_ratio": 0.125,
        "search_cache_budget_gb_ratio": 0.1,
    },
}


METRIC_OF = dict(zip(BUILT, cycle(METRICS), strict=False))
"""One metric per type; the conformance suite covers all combinations with single queries."""


@cache
def real_index(kind: str) -> VectorIndex:
    parts = registry.build(ResolvedIndex(kind, METRIC_OF[kind], BUILT[kind], True), data()[0], 1)
    return registry.load(memoryview(b"".join(parts)))


@cache
def mask_for(kind: str, share: float, metric: Metric) -> Bools:
    """Select random rows, or those nearest to or farthest from the first query."""
    count = round(share * ROWS)
    keep = np.zeros(ROWS, np.bool_)
    if kind == "random":
        keep[np.random.default_rng(count).permutation(ROWS)[:count]] = True
    else:
        order = reference_best(reference_scores(data()[0], data()[1][:1], metric), ROWS, metric)[0]
        keep[order[:count] if kind == "near" else order[::-1][:count]] = True
    return keep


@settings(max_examples=60, deadline=None)
@given(
    kind=st.sampled_from(["random", "near", "far"]),
    share=st.sampled_from([0.0, 0.0005, 0.002, 0.01, 0.1, 0.5, 0.9, 0.995, 1.0]),
    metric=st.sampled_from(METRICS),
    query_count=st.sampled_from([1, 3, 20]),
    k=st.sampled_from([1, 10, 100]),
    forgetful=st.booleans(),
)
def test_result_is_complete_with_perfect_or_lossy_index(
    kind: str, share: float, metric: Metric, query_count: int, k: int, forgetful: bool
) -> None:
    vectors, queries = data()[0], data()[1][:query_count]
    keep = mask_for(kind, share, metric)
    index = (ForgetfulIndex if forgetful else PerfectIndex)(vectors, metric)
    column = Vectors(vectors)
    found = search_planned(index, column, VectorSearch(queries, k, metric), RowMask.of(keep))
    exact = search_exact(column, queries, k, metric, RowMask.of(keep))
    assert found.rows.tobytes() == exact.rows.tobytes()
    assert found.scores.tobytes() == exact.scores.tobytes()


@pytest.mark.extended
@settings(max_examples=60, deadline=None)
@given(
    index_type=st.sampled_from(sorted(BUILT)),
    kind=st.sampled_from(["random", "near", "far"]),
    count=st.integers(1, ROWS),
    k=st.integers(1, 60),
    query_count=st.sampled_from([1, 20]),
)
def test_any_index_and_filter_give_k_rows_with_high_recall(
    index_type: str, kind: str, count: int, k: int, query_count: int
) -> None:
    metric, vectors, queries = METRIC_OF[index_type], data()[0], data()[1][:query_count]
    keep = mask_for(kind, count / ROWS, metric)
    mask, index = RowMask.of(keep), FreeIndex(real_index(index_type))
    found = search_planned(index, Vectors(vectors), VectorSearch(queries, k, metric), mask)
    scores = reference_scores(vectors, queries, metric)
    assert_well_formed(found, scores, k, metric, keep)
    assert ((found.rows >= 0).sum(axis=1) == min(k, mask.count)).all()
    # Above NEARLY_ALL the user's search parameters decide; a single query with a small k may miss a row.
    if mask.count <= NEARLY_ALL * ROWS and query_count * k >= 100:
        assert recall_by_score(found, scores, reference_best(scores, k, metric, keep), metric) >= 0.95


def test_few_deletes_do_not_widen_the_search_and_anticorrelated_ones_do() -> None:
    vectors, queries = data()
    index = PerfectIndex(vectors, Metric.L2)
    keep = np.ones(ROWS, np.bool_)
    keep[np.random.default_rng(0).permutation(ROWS)[:20]] = False
    search_planned(index, Vectors(vectors), VectorSearch(queries[:1], K, Metric.L2), RowMask.of(keep))
    assert index.asked == [16]
    near = mask_for("near", 0.005, Metric.L2)
    search_planned(index, Vectors(vectors), VectorSearch(queries[:1], K, Metric.L2), RowMask.of(~near))
    assert index.asked[1] == 16
    assert len(index.asked) > 2


@settings(max_examples=40, deadline=None)
@given(kind=st.sampled_from(["near", "far"]), share=st.floats(0.01, 0.95), query_count=st.sampled_from([1, 20]))
def test_attempts_widen_step_by_step(kind: str, share: float, query_count: int) -> None:
    vectors, queries = data()
    index = PerfectIndex(vectors, Metric.L2)
    mask = RowMask.of(mask_for(kind, round(share, 2), Metric.L2))
    search_planned(index, Vectors(vectors), VectorSearch(queries[:query_count], K, Metric.L2), mask)
    assert all(2 * narrow <= wide <= WIDENING_MAX * narrow for narrow, wide in pairwise(index.asked))


@pytest.mark.parametrize("deleted", [0, 7])
def test_explicit_search_parameters_give_same_rows_for_any_batch_size(deleted: int) -> None:
    vectors, queries = data()
    index, column = EvenIndex(vectors, Metric.L2), Vectors(vectors)
    mask = RowMask.of(np.arange(ROWS) >= deleted)
    request = VectorSearch(queries, K, Metric.L2, {"ef": K})
    combined = search_planned(index, column, request, mask)
    alone = [search_planned(index, column, replace(request, queries=query[None]), mask) for query in queries]
    assert index.asked == [len(queries), *[1] * len(queries)]
    assert combined.rows.tolist() == np.concatenate([one.rows for one in alone]).tolist()
    # Without explicit search parameters no recall is implied, so the cheapest plan wins.
    search_planned(index, column, replace(request, params={"radius": 1e9}), mask)
    assert len(index.asked) == 1 + len(queries)


@pytest.mark.slow
@pytest.mark.parametrize("ef", [10, 20])
def test_recall_at_given_ef_matches_faiss_hnsw(ef: int) -> None:
    """Batched or not, recall is at least that of faiss's own HNSW graph, which is what Milvus searches."""
    rng = np.random.default_rng(8)
    made = rng.normal(size=(2200, 24)) @ rng.normal(size=(24, 128)) + rng.normal(size=(2200, 128))
    vectors, queries = np.split(normalize(made.astype(np.float32)), [2000])
    built = ResolvedIndex("HNSW", Metric.COSINE, {"M": 16, "efConstruction": 60}, True)
    index = registry.load(memoryview(b"".join(registry.build(built, vectors, 1))))
    column, request = Vectors(vectors), VectorSearch(queries, K, Metric.COSINE, {"ef": ef})
    combined = search_planned(index, column, request)
    alone = [search_planned(index, column, replace(request, queries=query[None])) for query in queries]
    assert combined.rows.tolist() == np.concatenate([one.rows for one in alone]).tolist()
    plain = library().IndexHNSWFlat(128, 16, library().METRIC_INNER_PRODUCT)
    plain.hnsw.efConstruction = 60
    plain.add(vectors)
    rows = plain.search(queries, K, params=library().SearchParametersHNSW(efSearch=ef))[1]
    truth = search_exact(column, queries, K, Metric.COSINE).rows
    assert 0.6 < recall(rows, truth) < 1
    assert recall(combined.rows, truth) >= recall(rows, truth) - 0.02


@pytest.mark.extended
@pytest.mark.parametrize(("index_type", "outlier"), [("IVF_SQ8", -999.0), ("SCANN", 0.0), ("IVF_FLAT", 0.0)])
def test_a_search_without_parameters_uses_the_calibration(index_type: str, outlier: float) -> None:
    rng = np.random.default_rng(5)
    vectors, queries = rng.normal(size=(4000, 32)).astype(np.float32), rng.normal(size=(40, 32)).astype(np.float32)
    vectors[0] = outlier
    field = FieldSchema(100, "v", DataType.FLOAT_VECTOR, type_params={"dim": "32"})
    resolved = registry.resolve({"index_type": index_type, "metric_type": "L2"}, field)
    index, column = registry.load(memoryview(b"".join(registry.build(resolved, vectors, 1)))), Vectors(vectors)
    truth = search_exact(column, queries, K, Metric.L2, None).rows

    def measure(params: SearchParams) -> float:
        requests = (VectorSearch(query[None], K, Metric.L2, params) for query in queries)
        rows = [search_planned(index, column, request, None).rows[0] for request in requests]
        return float(np.mean([len(np.intersect1d(*pair)) / K for pair in zip(rows, truth, strict=True)]))

    assert measure({}) >= 0.93


def test_a_search_without_index_is_exact_and_a_foreign_index_is_refused() -> None:
    vectors, queries = data()
    found = search_planned(None, Vectors(vectors), VectorSearch(queries, K, Metric.L2))
    assert (found.rows == search_exact(Vectors(vectors), queries, K, Metric.L2).rows).all()
    with pytest.raises(InvariantError):
        search_planned(PerfectIndex(vectors, Metric.IP), Vectors(vectors), VectorSearch(queries, K, Metric.L2))
    with pytest.raises(InvariantError):
        search_planned(PerfectIndex(vectors[:9], Metric.L2), Vectors(vectors), VectorSearch(queries, K, Metric.L2))


def test_many_wide_searches_are_split_into_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elanus.index.post_filter.WIDTH_ENTRIES_MAX", 100)
    vectors, queries = data()
    index = PerfectIndex(vectors, Metric.IP)
    mask = RowMask.of(mask_for("random", 0.5, Metric.IP))
    found = search_planned(index, Vectors(vectors), VectorSearch(queries, K, Metric.IP), mask)
    assert len(index.asked) >= 5
    assert (found.rows == search_exact(Vectors(vectors), queries, K, Metric.IP, mask).rows).all()


@settings(max_examples=40, deadline=None)
@given(
    metric=st.sampled_from(METRICS),
    low=st.floats(0, 0.2),
    width=st.floats(0.0005, 0.5),
    one_sided=st.booleans(),
    share=st.sampled_from([0.01, 0.5, 1.0]),
    with_index=st.booleans(),
    query_count=st.sampled_from([1, 8]),
)
def test_range_search_matches_its_definition(
    metric: Metric, low: float, width: float, one_sided: bool, share: float, with_index: bool, query_count: int
) -> None:
    vectors, queries = data()[0], data()[1][:query_count]
    keep = mask_for("random", share, metric)
    scores = reference_scores(vectors, queries, metric).astype(np.float32)
    positions = np.array([min(1.0, low + width), low])
    radius, inner = np.quantile(scores, 1 - positions if metric.larger_is_better else positions)
    params: dict[str, object] = {"radius": float(radius)}
    if not one_sided:
        params["range_filter"] = float(inner)
    index = PerfectIndex(vectors, metric) if with_index else None
    request = VectorSearch(queries, 50, metric, params)
    found = search_planned(index, Vectors(vectors), request, RowMask.of(keep))
    assert_well_formed(found, reference_scores(vectors, queries, metric), 50, metric, keep)
    assert in_range(found.scores[found.rows >= 0], metric, params).all()
    # Rows within rounding of a bound may fall on either side of it.
    margin = np.float32(1e-4) * (1 + np.abs(scores))
    below, above = (np.asarray(moved, np.float32) for moved in (scores - margin, scores + margin))
    surely = in_range(below, metric, params) & in_range(above, metric, params) & keep
    maybe = (in_range(below, metric, params) | in_range(above, metric, params)) & keep
    counts = (found.rows >= 0).sum(axis=1)
    assert (counts >= np.minimum(50, surely.sum(axis=1))).all()
    assert (counts <= maybe.sum(axis=1)).all()
    if one_sided:
        return
    unbounded = search_planned(None, Vectors(vectors), request, RowMask.of(keep))
    assert unbounded.rows.tobytes() == found.rows.tobytes()


def test_estimates_fall_with_the_work() -> None:
    vectors, queries = data()
    column, index = Vectors(vectors), real_index("HNSW")
    one, many = VectorSearch(queries[:1], K, Metric.L2), VectorSearch(queries, K, Metric.L2)
    few = RowMask.of(mask_for("random", 0.01, Metric.L2))
    assert estimate_us(None, column, one, few) < estimate_us(None, column, one)
    assert estimate_us(index, column, one) <= estimate_us(None, column, one)
    assert estimate_us(None, column, one) < estimate_us(None, column, many)


@pytest.mark.parametrize("share", [0.5, 1.0])
def test_planning_does_not_query_the_index(share: float) -> None:
    vectors, queries = data()
    index, column = PerfectIndex(vectors, Metric.L2), Vectors(vectors)
    mask = RowMask.of(mask_for("random", share, Metric.L2))
    request = VectorSearch(queries, K, Metric.L2)
    search = plan_vector_search(index, column, request, mask)
    assert (search.cost_us, index.asked) == (0, [])
    assert (search.run(request).rows == search_exact(column, queries, K, Metric.L2, mask).rows).all()
    assert len(index.asked) > 0


EXTENDED_ROWS = 100_000
EXTENDED = {
    "HNSW": {"M": "16", "efConstruction": "60"},
    "HNSW_SQ": {"M": "16", "efConstruction": "60"},
    "HNSW_PQ": {"M": "16", "efConstruction": "60", "m": "8"},
    "HNSW_PRQ": {"M": "16", "efConstruction": "60", "m": "4", "nrq": "2"},
    "IVF_FLAT": {"nlist": "256"},
    "IVF_SQ8": {"nlist": "256"},
    "IVF_PQ": {"nlist": "256", "m": "8"},
    "IVF_RABITQ": {"nlist": "256"},
    "SCANN": {"nlist": "256"},
    "DISKANN": {"max_degree": "24", "search_list_size": "50"},
    "BIN_IVF_FLAT": {"nlist": "256"},
    "SPARSE_INVERTED_INDEX": {},
}
"""Definitions of every index type that supports filters."""


def extended_data(index_type: str) -> Data:
    """Return enough rows that ten pass a 0.01 % filter."""
    random = np.random.default_rng(17)
    if index_type == "BIN_IVF_FLAT":
        centres = random.integers(0, 256, (200, 16), np.uint8)
        flipped = np.packbits(random.random((EXTENDED_ROWS + 8, 128)) < 0.15, axis=1)
        bits = centres[random.integers(0, 200, len(flipped))] ^ flipped
        return Data(bits[:EXTENDED_ROWS], bits[EXTENDED_ROWS:])
    if index_type == "SPARSE_INVERTED_INDEX":
        has = random.random((EXTENDED_ROWS + 4, 40)) < 0.3
        dense = np.where(has, random.gamma(2.0, 1.0, has.shape), 0).astype(np.float32)
        dense[:, 0] += np.float32(0.01)
        return SparseData(
            dense[:EXTENDED_ROWS], pack_sparse_queries([entries_of(row) for row in dense[EXTENDED_ROWS:]])
        )
    centres = random.normal(size=(200, 16))
    values = centres[random.integers(0, 200, EXTENDED_ROWS + 8)] + 0.6 * random.normal(size=(EXTENDED_ROWS + 8, 16))
    return Data(values[:EXTENDED_ROWS].astype(np.float32), values[EXTENDED_ROWS:].astype(np.float32))


@pytest.mark.extended
@pytest.mark.parametrize("index_type", EXTENDED)
@pytest.mark.sampled(1)
def test_recall_holds_when_ten_of_many_rows_pass(index_type: str) -> None:
    data = extended_data(index_type)
    data_type, metric = DataType.FLOAT_VECTOR, Metric.L2
    weak: dict[str, object] = {"nprobe": 1}
    if index_type.startswith("HNSW"):
        weak = {"ef": K}
    if index_type == "DISKANN":
        weak = {"search_list": K}
    if index_type == "BIN_IVF_FLAT":
        data_type, metric = DataType.BINARY_VECTOR, Metric.HAMMING
    if index_type == "SPARSE_INVERTED_INDEX":
        data_type, metric, weak = DataType.SPARSE_FLOAT_VECTOR, Metric.IP, {}
    field = FieldSchema(100, "v", data_type, type_params={"dim": str(data.shape[1])})
    provided = {"index_type": index_type, "metric_type": metric.value, **EXTENDED[index_type]}
    resolved = registry.resolve(registry.validate_definition(provided, field), field)
    index = registry.load(memoryview(b"".join(registry.build(resolved, data.buildable, 2))))
    check_correlated(Subject(index, data, data.column, weak, weak))
