"""Binary and sparse search: scores and order, checked against row-by-row references."""

from __future__ import annotations

import math
import tracemalloc

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.index.columns.binary import BinaryVectors
from elanus.index.columns.sparse import SparseVectors, pack_sparse_queries
from elanus.index.contract import RowMask
from elanus.index.planner import VectorSearch, search_planned
from elanus.index.vectors import as_float32
from elanus.model.types import Metric

SETTINGS = settings(max_examples=60, deadline=None)


def bits(row: bytes) -> set[int]:
    return {8 * position + bit for position, byte in enumerate(row) for bit in range(8) if byte >> bit & 1}


def binary_score(metric: Metric, row: bytes, query: bytes) -> float | None:
    a, b = bits(row), bits(query)
    match metric:
        case Metric.HAMMING:
            return len(a ^ b)
        case Metric.JACCARD:
            return len(a ^ b) / len(a | b) if a | b else 0.0
        case Metric.SUBSTRUCTURE:
            return 0.0 if b <= a else None
        case _:
            return 0.0 if a <= b else None


def best(scores: dict[int, float], k: int, larger: bool) -> list[tuple[int, float]]:
    return sorted(scores.items(), key=lambda one: (-one[1] if larger else one[1], one[0]))[:k]


def answers(found: tuple[np.ndarray, np.ndarray], position: int) -> list[tuple[int, float]]:
    scores, rows = found
    return [(int(r), float(s)) for r, s in zip(rows[position], scores[position], strict=True) if r >= 0]


@SETTINGS
@given(
    st.integers(1, 9).flatmap(
        lambda width: st.tuples(
            st.lists(st.binary(min_size=width, max_size=width), min_size=1, max_size=30),
            st.lists(st.binary(min_size=width, max_size=width), min_size=1, max_size=3),
        )
    ),
    st.sampled_from([Metric.HAMMING, Metric.JACCARD, Metric.SUBSTRUCTURE, Metric.SUPERSTRUCTURE]),
    st.integers(1, 12),
    st.randoms(),
)
def test_binary_search_matches_reference(
    data: tuple[list[bytes], list[bytes]], metric: Metric, k: int, chance: object
) -> None:
    rows, queries = data
    keep = np.array([chance.random() < 0.7 for _ in rows])  # type: ignore[attr-defined]
    table = np.frombuffer(b"".join(rows), np.uint8).reshape(len(rows), -1)
    request = np.frombuffer(b"".join(queries), np.uint8).reshape(len(queries), -1)
    found = search_planned(None, BinaryVectors(table), VectorSearch(request, k, metric), RowMask.of(keep))
    for position, query in enumerate(queries):
        scores = {row: binary_score(metric, one, query) for row, one in enumerate(rows) if keep[row]}
        requested = best({row: float(np.float32(s)) for row, s in scores.items() if s is not None}, k, False)
        assert answers(found, position) == requested


entries = st.dictionaries(
    st.integers(0, 12) | st.sampled_from([65536, 65541, 2**32 - 2]), st.floats(-4, 4, width=16), max_size=6
)


def encoded(row: dict[int, float]) -> bytes:
    dimensions = sorted(row)
    pairs = np.empty((len(row), 2), "<u4")
    pairs[:, 0] = dimensions
    pairs[:, 1] = np.array([row[one] for one in dimensions], "<f4").view("<u4")
    return pairs.tobytes()


@pytest.mark.slow
@SETTINGS
@given(st.lists(entries, min_size=1, max_size=30), st.lists(entries, min_size=1, max_size=3), st.integers(1, 12))
def test_sparse_search_matches_reference(rows: list[dict[int, float]], queries: list[dict[int, float]], k: int) -> None:
    column = pa.array([b"skipped", *map(encoded, rows)], pa.large_binary())[1:]
    request = pack_sparse_queries(list(map(encoded, queries)))
    keep = np.arange(len(rows)) % 4 != 3
    found = search_planned(None, SparseVectors(column), VectorSearch(request, k, Metric.IP), RowMask.of(keep))
    for position, query in enumerate(queries):
        scores = {
            at: float(np.float32(math.fsum(row[one] * query[one] for one in row.keys() & query.keys())))
            for at, row in enumerate(rows)
            if keep[at] and row.keys() & query.keys()
        }
        assert answers(found, position) == best(scores, k, True)


def test_unindexed_sparse_search_retains_no_copy() -> None:
    """The segment's memory estimate counts the column once, so a search must not retain a copy."""
    rows = [encoded(dict.fromkeys(range(row % 7, 2000, 7), 1.0)) for row in range(500)]
    column = pa.array(rows, pa.large_binary())
    vectors, request = SparseVectors(column), pack_sparse_queries(rows[:1])
    tracemalloc.start()
    try:
        search_planned(None, vectors, VectorSearch(request, 5, Metric.IP))
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held < column.nbytes / 10


def test_range_search_on_binary_vectors() -> None:
    table = np.arange(16, dtype=np.uint8).reshape(16, 1)
    request = VectorSearch(np.zeros((1, 1), np.uint8), 16, Metric.HAMMING, {"radius": 3.0, "range_filter": 2.0})
    scores, rows = search_planned(None, BinaryVectors(table), request)
    assert rows[0][rows[0] >= 0].tolist() == [3, 5, 6, 9, 10, 12]
    assert set(scores[0][rows[0] >= 0].tolist()) == {2.0}


@pytest.mark.parametrize("count", [0, 5])
def test_widened_vectors_are_exact(count: int) -> None:
    floats = np.linspace(-8, 8, count * 4, dtype=np.float32).reshape(count, 4)
    halves = floats.astype(np.float16)
    assert (as_float32(halves) == halves.astype(np.float32)).all()
    upper = (floats.view(np.uint32) >> 16).astype(np.uint16)
    wide = as_float32(upper)
    assert ((wide.view(np.uint32) >> 16) == upper).all()
    assert wide.dtype == np.float32
