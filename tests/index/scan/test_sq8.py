"""Exact search with an SQ8 prefilter returns the same rows and bit-identical scores as a plain scan."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from elanus.index import planner, registry
from elanus.index.contract import BestRows, Floats, ResolvedIndex, RowMask
from elanus.index.native.graph import KERNEL
from elanus.index.scan.brute_force import search_exact, search_prepared
from elanus.index.vectors import Vectors
from elanus.model.types import Metric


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
        return search_prepared(vectors, queries, *more)

    monkeypatch.setattr("elanus.index.plans.search_prepared", record)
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
