"""Exact search with an SQ8 prefilter returns the same rows and bit-identical scores as a plain scan."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from elanus.index import planner, registry
from elanus.index.compiled.byte_scan import scan_codes
from elanus.index.contract import BestRows, Floats, ResolvedIndex, RowMask
from elanus.index.scan.brute_force import search_exact
from elanus.index.scan.faiss_kernels import faiss_metric
from elanus.index.scan.refine import scalar_codes
from elanus.index.scan.sq8 import ByteCoded, Sq8Codes, search_coded
from elanus.index.vectors import Vectors, normalize
from elanus.model.types import Metric

METRICS = st.sampled_from([Metric.L2, Metric.IP, Metric.COSINE])


def made(seed: int, rows: int, dimension: int, offset: float = 0.0) -> Floats:
    """Return clustered vectors, some of them duplicates."""
    rng = np.random.default_rng(seed)
    centres = rng.normal(size=(7, dimension))
    vectors = centres[rng.integers(0, 7, rows)] + 0.3 * rng.normal(size=(rows, dimension)) + offset
    vectors[::5] = vectors[0]
    return vectors.astype(np.float32)


@settings(max_examples=80, deadline=None)
@given(
    metric=METRICS,
    dimension=st.sampled_from([1, 3, 16, 130]),
    offset=st.sampled_from([0.0, 5.0, -300.0]),
    far=st.sampled_from([0.0, 1.0, 1000.0, 1e20]),
    share=st.sampled_from([0.1, 0.7, 1.0]),
    k=st.sampled_from([1, 5, 29]),
    seed=st.integers(0, 1000),
)
def test_sq8_prefilter_matches_plain_scan(
    metric: Metric, dimension: int, offset: float, far: float, share: float, k: int, seed: int
) -> None:
    vectors = made(seed, 400, dimension, offset)
    queries = vectors[:2] + np.float32(far) * made(seed + 1, 2, dimension)
    keep = np.random.default_rng(seed).random(len(vectors)) < share
    storage = scalar_codes(normalize(vectors) if metric is Metric.COSINE else vectors, faiss_metric(metric), "BYTE")
    codes, column, mask = Sq8Codes.of(storage, storage), Vectors(vectors), RowMask.of(keep)
    assume(mask.count > k)
    found = search_coded(codes, column, queries, k, metric, mask)
    requested = search_exact(column, queries, k, metric, mask)
    assert found.rows.tolist() == requested.rows.tolist()
    assert found.scores.tobytes() == requested.scores.tobytes()


def test_few_rows_are_rescored() -> None:
    vectors = normalize(made(3, 4000, 64))
    storage = scalar_codes(vectors, faiss_metric(Metric.COSINE), "BYTE")
    for metric in (Metric.L2, Metric.COSINE):
        likely = Sq8Codes.of(storage, storage).likely(vectors[7], 100, metric, None)
        assert 100 <= len(likely) < 1600  # 800 of these are duplicates


@pytest.mark.slow
@pytest.mark.parametrize("is_distance", [True, False])
def test_kernel_matches_numpy_fallback(is_distance: bool) -> None:
    pytest.importorskip("numba", reason="numba is not installed: kernels run as their NumPy twins")
    rng = np.random.default_rng(2)
    codes = rng.integers(0, 256, (500, 37), np.uint8)
    codes.flags.writeable = False
    query = (200 * rng.random(37)).astype(np.float32)
    found, reference = (way(codes, query, is_distance) for way in (scan_codes.compiled, scan_codes.reference))
    np.testing.assert_allclose(found, reference, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("metric", [Metric.L2, Metric.IP, Metric.COSINE])
def test_hnsw_sq8_storage_is_reused_for_scans(metric: Metric, monkeypatch: pytest.MonkeyPatch) -> None:
    """It serves exact searches, and searches with a k so large that the graph would be slower."""
    pytest.importorskip("numba", reason="numba is not installed: codes are not looked through")
    vectors = made(4, 3000, 96) + made(5, 3000, 96)[::-1]
    built = ResolvedIndex("HNSW", metric, {"M": 8, "efConstruction": 20}, True)
    index = registry.load(memoryview(b"".join(registry.build(built, vectors, 1))))
    assert isinstance(index, ByteCoded)
    assert index.byte_codes is not None
    scan_codes(index.byte_codes.codes[:1], np.zeros(96, np.float32), False)  # compiles it
    column, query, request = Vectors(vectors), vectors[5:6] + np.float32(0.1), list[int]()

    def recorded(codes: Sq8Codes, vectors: Vectors, queries: Floats, k: int, *more: Any) -> BestRows:
        request.append(k)
        return search_coded(codes, vectors, queries, k, *more)

    monkeypatch.setattr(planner, "coded_cost_us", lambda *sizes: 0.0)
    monkeypatch.setattr(planner, "search_coded", recorded)
    for k, params in ((10, {planner.EXACT: True}), (900, {})):
        found = planner.search_planned(index, column, planner.VectorSearch(query, k, metric, params))
        requested = search_exact(column, query, k, metric)
        assert found.rows.tolist() == requested.rows.tolist()
        assert found.scores.tobytes() == requested.scores.tobytes()
    assert request == [10, 900]
