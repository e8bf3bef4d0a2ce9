"""The graph kernel builds and searches HNSW at least as well as faiss, for every metric, vector type and filter."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.index import registry
from elanus.index.contract import BestRows, Floats, ResolvedIndex, RowMask
from elanus.index.effort import BACKGROUND, plan_search
from elanus.index.file import map_with_refine_vectors, read_trailer
from elanus.index.graphs import hnsw
from elanus.index.graphs.hnsw import HnswIndex
from elanus.index.native import graph
from elanus.index.native.builder import build_graph
from elanus.index.native.graph import KERNEL, KERNEL_ROWS_MIN, KernelGraph, Widths
from elanus.index.planner import EXACT, VectorSearch, VectorSearchPlan, plan_vector_search, search_planned
from elanus.index.scan.brute_force import search_exact
from elanus.index.scan.faiss_kernels import faiss_metric, library
from elanus.index.scan.refine import quantizer
from elanus.index.vectors import Vectors, as_float32, normalize
from elanus.model.types import DataType, Metric
from elanus.testing.conformance import index as conformance
from elanus.testing.conformance.datasets import assert_well_formed, recall_by_score, reference_best, reference_scores
from elanus.testing.conformance.filtered_search import passing_rows

K = 10
ROWS, QUERIES = 4096, 100
DIMENSION = 83
"""It has a part for each width of the kernel's loops."""
METRICS = (Metric.L2, Metric.IP, Metric.COSINE)
BUILT = {"M": 8, "efConstruction": 60}

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _compiled() -> None:
    pytest.importorskip("numba", reason="numba is not installed: faiss serves all graphs")
    assert KERNEL.wait()


def drawn(seed: int = 1, rows: int = ROWS, dimension: int = DIMENSION) -> tuple[Floats, Floats]:
    """Return vectors and queries near a subspace, like embeddings."""
    rng = np.random.default_rng(seed)
    made = rng.normal(size=(rows + QUERIES, 16)) @ rng.normal(size=(16, dimension))
    made = (made + rng.normal(size=made.shape)).astype(np.float32)
    return made[:rows], made[rows:]


def file_of(vectors: Floats, metric: Metric, threads: int = 1) -> memoryview:
    return memoryview(b"".join(registry.build(ResolvedIndex("HNSW", metric, dict(BUILT), True), vectors, threads)))


def loaded(data: memoryview) -> HnswIndex:
    index = registry.load(data)
    assert isinstance(index, HnswIndex)
    assert index.kernel_graph is not None
    return index


@cache
def usual(metric: Metric) -> memoryview:
    return file_of(drawn()[0], metric)


def recall_of(rows: np.ndarray, vectors: Floats, queries: Floats, metric: Metric) -> float:
    """Count a row if its float64 score is among the K best, so that duplicates may stand in for each other."""
    scores = reference_scores(vectors, queries, metric) * (1 if metric.larger_is_better else -1)
    return float((np.take_along_axis(scores, rows, axis=1) >= np.sort(scores, axis=1)[:, -K, None]).mean())


def faiss_recall(vectors: Floats, queries: Floats, metric: Metric, ef: int) -> float:
    """Return the recall of faiss's graph over the raw vectors."""
    plain = library().IndexHNSWFlat(vectors.shape[1], BUILT["M"], faiss_metric(metric))
    plain.hnsw.efConstruction = BUILT["efConstruction"]
    plain.add(normalize(vectors) if metric is Metric.COSINE else vectors)
    rows = plain.search(queries, K, params=library().SearchParametersHNSW(efSearch=ef))[1]
    return recall_of(rows, vectors, queries, metric)


def _outlier(vectors: Floats) -> Floats:
    vectors[7, 3] = 1e4
    return vectors


def _zeros(vectors: Floats) -> Floats:
    vectors[:ROWS:400] = 0
    return vectors


SHAPES: dict[str, Callable[[Floats], Floats]] = {
    "plain": lambda vectors: vectors,
    "scaled dimensions": lambda vectors: vectors * np.logspace(-3, 3, DIMENSION, dtype=np.float32),
    "one large dimension": lambda vectors: vectors * np.where(np.arange(DIMENSION), 1, 300).astype(np.float32),
    "one offset dimension": lambda vectors: vectors + np.where(np.arange(DIMENSION), 0, 500).astype(np.float32),
    "outlier": _outlier,
    "heavy tails": lambda vectors: vectors**3,
    "positive": lambda vectors: vectors + np.float32(30),
    "tiny": lambda vectors: vectors * np.float32(1e-12),
    "zero vectors": _zeros,
}
SHAPED = [
    pytest.param(shape, metric, marks=() if number % 3 == at and number < 5 else pytest.mark.extended)
    for number, shape in enumerate(SHAPES)
    for at, metric in enumerate(METRICS)
]


@pytest.mark.extended
@pytest.mark.sampled(4)
@pytest.mark.parametrize(("shape", "metric"), SHAPED)
def test_recall_is_that_of_faiss_on_raw_vectors(shape: str, metric: Metric) -> None:
    vectors, queries = np.split(SHAPES[shape](np.concatenate(drawn())), [ROWS])
    index = loaded(file_of(vectors, metric))
    found = index.search(queries, K, None, {"ef": 40})
    assert recall_of(found.rows, vectors, queries, metric) >= faiss_recall(vectors, queries, metric, 40) - 0.02
    exact = search_exact(Vectors(vectors), queries, 1, metric)
    same = found.rows[:, 0] == exact.rows[:, 0]
    np.testing.assert_allclose(found.scores[same, 0], exact.scores[same, 0], rtol=1e-4)


@pytest.mark.parametrize(("shape", "has_codes"), [("plain", True), ("outlier", False)])
def test_codes_are_used_unless_they_would_misrank_neighbours(shape: str, has_codes: bool) -> None:
    described = loaded(file_of(SHAPES[shape](drawn()[0]), Metric.L2)).kernel_graph
    assert described is not None
    assert described.has_codes is has_codes


HNSW_CASES = [
    case
    for case in conformance.index_cases()
    if case.index_type == "HNSW" and case.data_type is not DataType.BINARY_VECTOR
]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "case",
    [pytest.param(case, marks=pytest.mark.extended if at % 5 else ()) for at, case in enumerate(HNSW_CASES)],
    ids=lambda case: case.label,
)
def test_hnsw_conforms_without_the_kernel(case: conformance.IndexCase, monkeypatch: pytest.MonkeyPatch) -> None:
    """The usual run of the suite meets the kernel. faiss builds and searches on machines that cannot run it."""
    monkeypatch.setattr(KERNEL, "entries", {})
    monkeypatch.setattr(KERNEL, "is_possible", False)
    monkeypatch.setattr(conformance, "_FILES", {})
    for check in set(conformance.CHECKS) - {conformance.check_time, conformance.check_correlated}:
        check(case)


@pytest.mark.extended
@pytest.mark.sampled(4)
@pytest.mark.parametrize("kind", ["random", "near", "far"])
@pytest.mark.parametrize("metric", METRICS)
def test_filtered_walk_keeps_recall_however_the_filter_correlates(
    metric: Metric, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(graph, "EF_US", 1e-3)  # so that the planner always walks
    monkeypatch.setattr(graph, "EF_BYTE_US", 0.0)
    (vectors, queries), index = drawn(), loaded(usual(metric))
    column, scores = Vectors(vectors), reference_scores(vectors, queries[:40], metric)
    for share in (0.02, 0.3, 0.9, 0.98):
        recalls = []
        for query, own in zip(queries, scores[:, None], strict=False):
            keep = passing_rows(kind, share, own[0], metric)
            found = search_planned(index, column, VectorSearch(query[None], K, metric, {"ef": K}), RowMask.of(keep))
            assert_well_formed(found, own, K, metric, keep)
            assert found.is_full
            recalls.append(recall_by_score(found, own, reference_best(own, K, metric, keep), metric))
        assert np.mean(recalls) + 2 * np.std(recalls) / np.sqrt(len(recalls)) >= 0.95, share


@pytest.mark.extended
@pytest.mark.parametrize("metric", METRICS)
def test_copies_are_found_without_being_walked(metric: Metric, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(graph, "EF_US", 1e-3)  # so that the planner always walks
    monkeypatch.setattr(graph, "EF_BYTE_US", 0.0)
    distinct, queries = drawn(rows=300)
    vectors = distinct[np.random.default_rng(2).zipf(1.3, ROWS) % len(distinct)]
    index, column = loaded(file_of(vectors, metric)), Vectors(vectors)
    request, scores = VectorSearch(queries, K, metric), reference_scores(vectors, queries, metric)
    for keep in (np.ones(ROWS, np.bool_), np.arange(ROWS) % 3 == 0, vectors[:, 0] > 0):
        found = search_planned(index, column, request, RowMask.of(keep))
        assert_well_formed(found, scores, K, metric, keep)
        assert (found.rows == search_exact(column, queries, K, metric, RowMask.of(keep)).rows).mean() > 0.97
    graph._idle_scratch.clear()
    index.search(vectors[:QUERIES], K, None, {"ef": 1000})
    assert graph._idle_scratch[0][1] / QUERIES < 2 * len(distinct)
    # An earlier release searches the file by faiss, and this one scans until its kernel is ready.
    monkeypatch.setattr(KERNEL, "entries", {})
    assert recall_of(index.search(queries, K, None, {"ef": ROWS}).rows, vectors, queries, metric) > 0.99
    assert (
        recall_of(
            search_planned(index, column, VectorSearch(queries[:1], K, metric)).rows, vectors, queries[:1], metric
        )
        == 1
    )


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("scale", [1e-4, 0.03, 0.3, 1e3])
def test_queries_on_another_scale_lose_nothing_to_the_codes(scale: float) -> None:
    vectors, queries = (normalize(one) for one in drawn())
    index, queries = loaded(file_of(vectors, Metric.L2)), queries * np.float32(scale)
    assert index.kernel_graph is not None and index.kernel_graph.has_codes
    found = index.search(queries, K, None, {"ef": 40}).rows
    assert recall_of(found, vectors, queries, Metric.L2) >= faiss_recall(vectors, queries, Metric.L2, 40) - 0.02


@pytest.mark.parametrize("scale", [1.0, 1e-25, 1e25])
def test_cosine_by_a_column_reads_only_the_norms_of_its_candidates(scale: float) -> None:
    vectors, queries = drawn(rows=300)
    for stored in (
        vectors * np.float32(scale),
        ((vectors * np.float32(scale)).view(np.uint32) >> 16).astype(np.uint16),
    ):
        column = Vectors(stored)
        found = small_graph(as_float32(stored), Metric.COSINE).scored_by(column).scan(K, None).run(queries)[0]
        assert "squares" not in vars(column)
        np.testing.assert_allclose(found.scores, search_exact(column, queries, K, Metric.COSINE).scores, rtol=1e-5)


def test_every_indexed_segment_gets_the_kernel() -> None:
    assert KERNEL_ROWS_MIN <= registry.INDEX_ROWS_MIN
    assert loaded(file_of(drawn(rows=registry.INDEX_ROWS_MIN)[0], Metric.COSINE)).kernel_graph


def small_graph(vectors: Floats, metric: Metric, code: str = "BYTE") -> KernelGraph:
    """Build a graph on these codes, however few the rows are and however badly the codes fit."""
    values = normalize(vectors) if metric is Metric.COSINE else vectors
    index = library().IndexHNSWSQ(values.shape[1], quantizer(code), 4, faiss_metric(metric))
    index.train(values)
    build_graph(index, values, metric, 1)
    described = KernelGraph.of(index, index.storage, metric, index)
    assert described is not None
    return described


@pytest.mark.extended
@settings(max_examples=150)
@given(
    metric=st.sampled_from(METRICS),
    rows=st.sampled_from([1, 9, 300]),
    dimension=st.sampled_from([1, 3, 16, 130]),
    offset=st.sampled_from([0.0, 5.0, -300.0]),
    outlier=st.sampled_from([0.0, 1000.0]),
    far=st.sampled_from([0.0, 1e-25, 1.0, 1000.0, 1e15]),
    share=st.sampled_from([0.1, 0.7, 1.0]),
    k=st.sampled_from([1, 5, 29]),
    seed=st.integers(0, 1000),
)
def test_scan_of_codes_is_exact(
    metric: Metric,
    rows: int,
    dimension: int,
    offset: float,
    outlier: float,
    far: float,
    share: float,
    k: int,
    seed: int,
) -> None:
    """It returns what rescoring all passing rows does, bit for bit, and that is brute force's result."""
    vectors, queries = (made + np.float32(offset) for made in drawn(seed, rows, dimension))
    vectors[::5] = vectors[0]
    vectors[-1, 0] += outlier
    queries = np.concatenate((vectors[:1], queries[:2] * np.float32(far)))
    column, mask = Vectors(vectors), RowMask.of(np.random.default_rng(seed).random(rows) < share)
    described = small_graph(vectors, metric).scored_by(column)
    norm_max = column.largest_square**0.5 if metric is Metric.IP else 1.0
    found, everything = (described.scan(count, mask, norm_max).run(queries)[0] for count in (k, rows + k))
    exact = search_exact(column, queries, k, metric, mask)
    scale = np.abs(everything.scores[everything.rows >= 0]).max(initial=0)
    np.testing.assert_allclose(found.scores, exact.scores, rtol=1e-4, atol=1e-5 * scale)
    # Rows whose scores differ by less than float32's rounding may be in either order.
    np.testing.assert_allclose(found.scores, everything.scores[:, :k], rtol=1e-6)
    if far == 1.0 and not offset and dimension > 1:
        assert found.rows.tolist() == everything.rows[:, :k].tolist()


def test_few_rows_are_rescored() -> None:
    described = loaded(usual(Metric.COSINE)).kernel_graph
    assert described is not None
    graph._idle_scratch.clear()
    described.scan(K, None, 1.0).run(drawn()[1])
    assert ROWS + K <= graph._idle_scratch[0][1] / QUERIES < ROWS + 8 * K


@pytest.mark.parametrize("threads", [1, 4])
def test_graph_is_well_formed_and_faiss_can_walk_it(threads: int) -> None:
    vectors, queries = drawn()
    data = file_of(vectors, Metric.L2, threads)
    assert (data == usual(Metric.L2)) or threads > 1
    refined, _alive = map_with_refine_vectors(data)
    links = library().downcast_index(refined.base_index).hnsw
    levels, offsets = (library().vector_to_array(one).astype(np.int64) for one in (links.levels, links.offsets))
    slots = library().rev_swig_ptr(links.neighbors.data(), int(offsets[-1]))
    degree = BUILT["M"]
    for level in range(links.max_level + 1):
        rows = np.flatnonzero(levels > level)
        first, count = ((level + 1) * degree, degree) if level else (0, 2 * degree)
        own = slots[offsets[rows, None] + first + np.arange(count)]
        ordered = np.sort(own, axis=1)
        assert (levels[own[own >= 0]] > level).all()
        assert not (own == rows[:, None]).any()
        assert not ((ordered[:, 1:] == ordered[:, :-1]) & (ordered[:, 1:] >= 0)).any()
        assert len(rows) == 1 or (own[:, 0] >= 0).all()
    request = library().IndexRefineSearchParameters(k_factor=2, base_index_params=hnsw.hnsw_search_parameters(64))
    assert recall_of(refined.search(queries, K, params=request)[1], vectors, queries, Metric.L2) > 0.95


@pytest.mark.parametrize("metric", [Metric.L2, Metric.COSINE])
def test_exact_search_reads_only_the_index(metric: Metric, monkeypatch: pytest.MonkeyPatch) -> None:
    """Recall sampling would otherwise keep a second copy of the vectors in memory."""
    (vectors, queries), index = drawn(), loaded(usual(metric))
    requests = [VectorSearch(query[None], K, metric, {EXACT: True, BACKGROUND: True, "ef": K}) for query in queries]

    def recall(plan: VectorSearchPlan) -> float:
        return recall_of(np.concatenate([plan.run(one).rows for one in requests]), vectors, queries, metric)

    assert recall(plan_search(index, Vectors(np.zeros_like(vectors)), requests[0], None)) == 1
    plan = plan_search(index, Vectors(vectors), requests[0], None)
    monkeypatch.setattr(KERNEL, "entries", {})
    assert recall(plan) == 1


@pytest.mark.extended
def test_faiss_serves_until_the_kernel_is_ready_and_plans_then_switch(monkeypatch: pytest.MonkeyPatch) -> None:
    (vectors, queries), entries, calls = drawn(), KERNEL.entries, list[str]()
    by_kernel = usual(Metric.L2)
    monkeypatch.setattr(KERNEL, "entries", {})
    monkeypatch.setattr(KERNEL, "request", lambda: False)
    data = file_of(vectors, Metric.L2)
    assert data != by_kernel
    assert read_trailer(data).params == {**BUILT, hnsw.TRAVERSAL_CODES: hnsw.BYTES}
    request = VectorSearch(queries[:5], K, Metric.L2, {"ef": 40})
    plan = plan_vector_search(loaded(data), Vectors(vectors), request)
    before = plan.run(request)

    def counted(*arguments: object) -> int:
        calls.append("search")
        return entries["search"](*arguments)

    monkeypatch.setattr(KERNEL, "entries", {"search": counted})
    after = plan.run(request)
    assert calls
    for found in (before, after):
        assert recall_of(found.rows, vectors, queries[:5], Metric.L2) >= 0.9


def test_a_pool_beyond_the_scratch_memory_and_the_row_count_finds_all_reachable_rows() -> None:
    vectors, queries = drawn(rows=300)
    found: BestRows = small_graph(vectors, Metric.L2).walk(400, None, Widths.fixed(20_000)).run(queries[:2])[0]
    assert_well_formed(found, None, 400, Metric.L2)
    assert (found.rows >= 0).sum(axis=1).min() > 290


@pytest.mark.extended
@pytest.mark.parametrize("metric", METRICS)
def test_a_column_replaces_the_copy_of_the_vectors(metric: Metric) -> None:
    vectors, queries = drawn()
    resolved = ResolvedIndex("HNSW", metric, dict(BUILT), True, has_column=True)
    index = loaded(memoryview(b"".join(registry.build(resolved, vectors, 1))))
    assert index.size_bytes < len(usual(metric)) - 0.99 * vectors.nbytes
    for query in queries[:20]:
        request = VectorSearch(query[None], K, metric)
        hits = search_planned(index, Vectors(vectors.copy()), request)
        expected = search_planned(loaded(usual(metric)), Vectors(vectors), request)
        assert np.array_equal(hits.rows, expected.rows) and np.allclose(hits.scores, expected.scores)
