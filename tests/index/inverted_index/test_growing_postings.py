"""Every version of a growing column's postings gives the scores and statistics of a scan of its rows."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import cache
from itertools import cycle
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from elanus.base.errors import InvariantError
from elanus.base.jit import is_compiled
from elanus.index.columns.sparse import PADDING, SparseVectors, pack_sparse_queries
from elanus.index.compiled.growing_postings import LIST_COUNT, append_postings, count_postings, score_postings
from elanus.index.compiled.postings import best_rows
from elanus.index.compiled.text_postings import best_documents
from elanus.index.contract import RowMask, VectorIndex
from elanus.index.inverted_index import growing_head, growing_postings, sparse_interim
from elanus.index.inverted_index.bm25 import K1, MEAN_LENGTH, B
from elanus.index.inverted_index.growing_head import build_growing_head
from elanus.index.inverted_index.growing_postings import GrowingPostings
from elanus.index.inverted_index.term_statistics import term_statistics
from elanus.index.planner import VectorSearch, search_planned
from elanus.model.types import Metric
from elanus.segment.interim_index import InterimHeads
from tests.index.inverted_index.test_bm25 import entries

FIELD_ID, ROWS = 101, 1500
DIMENSIONS = np.array([0, LIST_COUNT, PADDING - 1, 5 * LIST_COUNT, *range(1, 200)], np.uint32)
"""The most frequent first. Three of those share a list."""
METRICS = [Metric.IP, Metric.BM25]
COMPILED = [pytest.mark.extended, pytest.mark.skipif(not is_compiled(), reason="this platform has no numba")]


@pytest.fixture(autouse=True, params=["reference", pytest.param("compiled", marks=COMPILED)])
def kernels(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Choose the kernels. Appends alternate with the fallback, from which a server changes at any time."""
    appends = cycle([getattr(append_postings, request.param), append_postings.reference])
    monkeypatch.setattr(append_postings, "soon", lambda *arguments: next(appends)(*arguments))
    monkeypatch.setattr(growing_postings, "APPENDED_AT_ONCE", 300)
    for kernel in (count_postings, score_postings):
        monkeypatch.setattr(kernel, "soon", getattr(kernel, request.param))
    for kernel in (best_rows, best_documents):
        monkeypatch.setattr(kernel, "soon", kernel.reference)


def draw_terms(rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    return np.unique(DIMENSIONS[(rng.zipf(1.3, rng.integers(0, 15)) - 1) % len(DIMENSIONS)], return_counts=True)


@cache
def draw_column(metric: Metric) -> pa.Array:
    """Draw rows with nulls and many ties. For IP, some weights are zero or negative."""
    rng, shift = np.random.default_rng(0), 2 * (metric is Metric.IP)
    rows = [draw_terms(rng) for _ in range(ROWS)]
    return pa.array([entries(terms, counts - shift) or None for terms, counts in rows], pa.large_binary())


def first_rows(metric: Metric, row_count: int) -> SparseVectors:
    return SparseVectors(draw_column(metric)[:row_count])


def check_against_scan(index: VectorIndex, seed: int) -> None:
    rng, column = np.random.default_rng(seed), first_rows(index.metric, index.row_count)
    terms, _ = draw_terms(rng)
    queries = pack_sparse_queries([entries(some, rng.random(len(some)) + 0.1) for some in (terms, terms[1:])])
    mask = RowMask.of(rng.random(len(column)) < rng.random()) if seed % 3 else None
    params: dict[str, Any] = {} if seed % 4 else {"radius": 0.5, "range_filter": 2.0}
    if index.metric is Metric.BM25:
        params |= {K1: rng.uniform(0, 3), B: rng.choice([0, 0.75, 1]), MEAN_LENGTH: rng.uniform(2, 20)}
        counted, scanned = (term_statistics(source, column, terms, mask) for source in (index, None))
        assert (counted.row_count, counted.token_count) == (scanned.row_count, scanned.token_count)
        assert counted.holder_counts.tolist() == scanned.holder_counts.tolist()
    request = VectorSearch(queries, int(rng.choice([1, 10, 2000])), index.metric, params)
    hits, expected = (search_planned(source, column, request, mask) for source in (index, None))
    np.testing.assert_array_equal(hits.rows, expected.rows)
    # With b = 0, a score can be a sum of query weights halfway between two float32, which kernels round either way.
    np.testing.assert_allclose(hits.scores, expected.scores, rtol=1.2e-7 if params.get(B) == 0 else 0)


@pytest.mark.slow
@pytest.mark.parametrize("metric", METRICS)
def test_reads_match_a_scan_before_during_and_after_builds(metric: Metric, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sparse_interim, "SCAN_US_MIN", 0.0)
    for name, size in {"BASE_SIZE_MIN": 500, "CAPACITY_MIN": 2500, "INLINE_SIZE_MAX": 250}.items():
        monkeypatch.setattr(growing_head, name, size)
    rng, heads, indexes = np.random.default_rng(1), InterimHeads(), []
    for row_count in np.sort(rng.choice(np.arange(10, ROWS - 5), 60, replace=False)).tolist():
        vectors = first_rows(metric, row_count)
        if (not indexes or rng.random() < 0.3) and heads.begin(FIELD_ID, vectors, metric):
            before = heads.head(FIELD_ID)
            built = build_growing_head(vectors, metric, {}, before)
            indexes.append(heads.index(FIELD_ID, first_rows(metric, row_count + 5)))
            assert heads.head(FIELD_ID) is before, "only the build may append"
            heads.end(FIELD_ID, built)
        indexes += [heads.index(FIELD_ID, vectors), heads.index(FIELD_ID, first_rows(metric, row_count - 7))]
    part_counts = set()
    for seed, index in enumerate(filter(None, indexes)):
        check_against_scan(index, seed)
        part_counts.add(0 if isinstance(index, GrowingPostings) else len(index.split(None)))
    assert part_counts == {0, 1, 2, 3}


@pytest.mark.slow
@pytest.mark.parametrize("metric", METRICS)
def test_threads_search_beside_appends(metric: Metric) -> None:
    postings, checks = GrowingPostings.allocate(metric, 15 * ROWS), []
    with ThreadPoolExecutor(3) as pool:
        for start in range(0, ROWS, 25):
            postings = postings.extended(SparseVectors(draw_column(metric)[start : start + 25]))
            checks += [pool.submit(check_against_scan, postings, start + offset) for offset in range(3)]
            checks[-3].result()  # The others overlap with the next append.
    for check in checks:
        check.result()


def test_capacity_holds_with_a_block_for_each_entry_and_is_never_exceeded() -> None:
    dimensions = np.arange(LIST_COUNT, dtype=np.uint32)
    row = SparseVectors(pa.array([entries(dimensions, np.ones(LIST_COUNT))], pa.large_binary()))
    postings = GrowingPostings.allocate(Metric.IP, LIST_COUNT).extended(row)
    assert (postings.count_without(dimensions, None) == 1).all()
    with pytest.raises(InvariantError, match="full"):
        postings.extended(row)


@pytest.mark.slow
def test_most_of_a_column_that_grew_to_a_million_entries_is_in_the_base() -> None:
    """A search skips no appended posting, so with all of them appended it would take twice as long."""
    column = pa.array([entries(np.arange(100, dtype=np.uint32), np.ones(100))] * 10_000, pa.large_binary())
    head = None
    for row_count in (10, len(column)):
        head = build_growing_head(SparseVectors(column[:row_count]), Metric.IP, {}, head)
    assert head is not None
    assert head.appended.row_count < len(column) / 2


@pytest.mark.parametrize("metric", METRICS)
def test_a_read_of_fewer_rows_gets_postings_of_exactly_those(metric: Metric) -> None:
    limited = build_growing_head(first_rows(metric, 100), metric, {}, None).limited_to(60)
    assert limited is not None and limited.row_count == 60
    check_against_scan(limited.appended, 1)
