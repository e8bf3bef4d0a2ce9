"""HNSW search with an unbounded queue, used for large `ef`, matches search with a bounded one."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from elanus.index.contract import RowMask
from elanus.index.graphs.hnsw_search_params import WIDE_EF, hnsw_search_parameters
from elanus.index.scan.faiss_kernels import library, selector

ROWS, DIMENSION = 2 * WIDE_EF, 16


def graph_over(kind: str, values: np.ndarray) -> Any:
    faiss = library()
    if kind == "bits":
        graph = faiss.IndexBinaryHNSW(8 * DIMENSION, 8)
    elif kind == "codes":
        graph = faiss.IndexHNSWSQ(DIMENSION, faiss.ScalarQuantizer.QT_8bit, 8)
        graph.train(values)
    else:
        graph = faiss.IndexHNSWFlat(DIMENSION, 8, getattr(faiss, kind))
    graph.add(values)
    return graph


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["METRIC_L2", "METRIC_INNER_PRODUCT", "codes", "bits"])
def test_unbounded_queue_matches_bounded_queue(kind: str) -> None:
    random = np.random.default_rng(7)
    values = random.normal(size=(ROWS, DIMENSION)).astype(np.float32)
    values = random.integers(0, 256, (ROWS, DIMENSION), np.uint8) if kind == "bits" else values
    graph, queries = graph_over(kind, values), values[::100]
    mask = RowMask.of(random.random(ROWS) < 0.1)
    for ef in (WIDE_EF, ROWS):
        for chosen in (None, selector(mask)):
            usual = library().SearchParametersHNSW(efSearch=ef, sel=chosen)
            assert usual.bounded_queue
            scores, rows = graph.search(queries, 50, params=hnsw_search_parameters(ef, chosen))
            expected, _ = graph.search(queries, 50, params=usual)
            assert scores.tolist() == expected.tolist()
            assert chosen is None or np.isin(rows, np.flatnonzero(mask.keep)).all()


def test_graph_with_fewer_rows_than_k() -> None:
    values = np.random.default_rng(8).normal(size=(30, DIMENSION)).astype(np.float32)
    graph, requested = graph_over("METRIC_L2", values), WIDE_EF
    for chosen in (None, selector(RowMask.of(np.arange(30) % 3 == 0))):
        usual = library().SearchParametersHNSW(efSearch=requested, sel=chosen)
        found, reference = (
            graph.search(values[:3], requested, params=one)
            for one in (hnsw_search_parameters(requested, chosen), usual)
        )
        assert found[1].tolist() == reference[1].tolist()
        assert found[0].tolist() == reference[0].tolist()


def test_only_large_ef_uses_unbounded_queue() -> None:
    assert hnsw_search_parameters(WIDE_EF - 1).bounded_queue
    assert not hnsw_search_parameters(WIDE_EF).bounded_queue
