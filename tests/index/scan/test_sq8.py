"""Exact search with an SQ8 prefilter returns the same rows and bit-identical scores as a plain scan."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from elanus.legacy.sq8_scan import Sq8Codes, search_coded
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from elanus.index import planner, registry
from elanus.index.contract import BestRows, Floats, ResolvedIndex, RowMask
from elanus.index.native.graph import KERNEL
from elanus.index.scan.brute_force import search_exact
from elanus.index.scan.faiss_kernels import faiss_metric
from elanus.index.scan.refine import scalar_codes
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


@settings(max_examples=20, deadline=None)
@given(
    metric=METRICS,
    dimension=st.sampled_from([1, 3, 16, 130]),
    offset=st.sampled_from([0.0, 5.0, -300.0]),
    far=st.sampled_from([0.0, 1.0, 1000.0, 1e20]),
    share=st.sampled_from([0.1, 0.7, 1.0]),
    k=st.sampled_from([1, 5, 29]),
    seed=st.integers(0, 1000),
)
def test_legacy_prefilter_matches_plain_scan(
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


@pytest.mark.extended
@pytest.mark.parametrize("metric", [Metric.L2, Metric.IP, Metric.COSINE])
def test_exact_search_scans_the_codes_of_a_graph(metric: Metric, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a query whose last hits tie needs the vectors of all rows."""
    pytest.importorskip("numba", reason="numba is not installed: there is no graph kernel")
    assert KERNEL.wait()
    vectors = np.random.default_rng(4).normal(size=(3000, 96)).astype(np.float32)
    vectors[100:130] = vectors[100] * (1 + np.float32(1e-7) * vectors[:30])
    built = ResolvedIndex("HNSW", metric, {"M": 32, "efConstruction": 20}, True)  # 30 rows do not crowd a code.
    index = registry.load(memoryview(b"".join(registry.build(built, vectors, 1))))
    column, scanned = Vectors(vectors), list[int]()

    def record(vectors: Vectors, queries: Floats, *more: Any) -> BestRows:
        scanned.append(len(queries))
        return search_exact(vectors, queries, *more)

    monkeypatch.setattr("elanus.index.plans.search_exact", record)
    queries = vectors[[5, 100, 7]] + np.float32(0.1)
    for mask in (None, RowMask.of(np.arange(len(vectors)) % 9 > 0)):
        request = planner.VectorSearch(queries, 10, metric, {planner.EXACT: True})
        found, expected = (
            planner.search_planned(index, column, request, mask),
            search_exact(column, queries, 10, metric, mask),
        )
        assert found.rows.tolist() == expected.rows.tolist()
        assert found.scores.tobytes() == expected.scores.tobytes()
    assert scanned == [1, 1]
