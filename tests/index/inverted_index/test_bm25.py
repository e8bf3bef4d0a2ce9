"""BM25 scores and statistics from postings match a column scan, for any current mean length and row mask."""

from __future__ import annotations

from functools import cache
from unittest import mock

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from elanus.index import registry
from elanus.index.columns.sparse import SparseVectors, pack_sparse_queries
from elanus.index.compiled.postings import best_rows
from elanus.index.compiled.text_postings import best_documents
from elanus.index.contract import RowMask, VectorIndex
from elanus.index.errors import IndexParameterError
from elanus.index.inverted_index.bm25 import K1, MEAN_LENGTH, B, term_weights
from elanus.index.inverted_index.sparse_interim import SparseInterim, invert_column
from elanus.index.inverted_index.term_statistics import term_statistics
from elanus.index.planner import VectorSearch, search_planned
from elanus.model.errors import RequestError
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric

FIELD = FieldSchema(100, "terms", DataType.SPARSE_FLOAT_VECTOR, is_function_output=True)
DEFINITION = {"index_type": "SPARSE_INVERTED_INDEX", "metric_type": "BM25"}
TERMS = 300
ROWS = 400


def entries(terms: np.ndarray, weights: np.ndarray) -> bytes:
    return np.column_stack((terms.astype("<u4"), weights.astype("<f4").view("<u4"))).tobytes()


@cache
def texts(seed: int) -> tuple[SparseVectors, VectorIndex]:
    """Return texts of up to 60 words from a skewed vocabulary of 300, and their index."""
    random = np.random.default_rng(seed)
    share = 1 / np.arange(1, TERMS + 1)
    words = [random.choice(TERMS, count, p=share / share.sum()) for count in random.integers(0, 60, ROWS)]
    rows = [entries(*np.unique(one, return_counts=True)) for one in words]
    column = pa.array(rows, pa.large_binary())
    resolved = registry.resolve(registry.validate_definition(DEFINITION, FIELD), FIELD)
    return SparseVectors(column), registry.load(memoryview(b"".join(registry.build(resolved, column, 1))))


@pytest.mark.extended
@settings(max_examples=40, deadline=None)
@given(st.integers(0, 1 << 20), st.floats(0.2, 5), st.sampled_from([0.0, 1.2, 3.0]), st.sampled_from([0.0, 0.75, 1.0]))
def test_postings_scores_match_column_scan(seed: int, growth: float, k1: float, b: float) -> None:
    column, index = texts(seed % 3)
    random = np.random.default_rng(seed)
    terms = np.sort(random.choice(TERMS, random.integers(1, 12), replace=False))
    packed = pack_sparse_queries([entries(terms, random.random(len(terms)) + 0.1)])
    params: dict[str, object] = {K1: k1, B: b, MEAN_LENGTH: 28 * growth}
    calls: list[tuple[object, ...]] = []

    def recorded(*arguments: object) -> object:
        calls.append(arguments)
        return best_rows.reference(*arguments)  # type: ignore[arg-type]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(best_rows, "soon", recorded)
        for mask in (None, RowMask.of(random.random(ROWS) < 0.9), RowMask.of(random.random(ROWS) < 0.02)):
            request = VectorSearch(packed, 7, Metric.BM25, params)
            found, plain = (search_planned(one, column, request, mask) for one in (index, None))
            assert found.rows.tobytes() == plain.rows.tobytes()
            assert found.scores.tobytes() == plain.scores.tobytes()
    if best_rows.is_ready or seed % 8 == 0:
        pytest.importorskip("numba", reason="numba is not installed: kernels run as their NumPy twins")
        for arguments in calls:
            scores, rows = best_rows.compiled(*arguments)  # type: ignore[arg-type]
            order = np.lexsort((rows, -scores))
            reference_scores, reference_rows = best_rows.reference(*arguments)  # type: ignore[arg-type]
            assert rows[order].tolist() == reference_rows.tolist()
            np.testing.assert_allclose(scores[order], reference_scores, rtol=1.2e-7)


@settings(max_examples=30, deadline=None)
@given(st.integers(0, 1 << 20), st.integers(0, ROWS), st.sampled_from([Metric.IP, Metric.BM25]))
@example(16276, 89, Metric.BM25)
def test_index_of_first_rows_plus_scan_covers_all_rows(seed: int, known: int, metric: Metric) -> None:
    """An interim index over the first `known` rows matches a column scan.

    Uses the NumPy fallback, because compiled code may round a score halfway between two float32 values differently.
    """
    column, _ = texts(seed % 3)
    random = np.random.default_rng(seed)
    params: dict[str, object] = {K1: 1.2, B: 0.75, MEAN_LENGTH: 30.0} if metric is Metric.BM25 else {}
    if seed % 4 == 0:
        params["radius"] = 1.0
    head = invert_column(SparseVectors(column.values[:known]), metric, params)
    index = SparseInterim(head, column)
    terms = np.unique(random.integers(0, TERMS, 6)).astype(np.uint32)
    packed = pack_sparse_queries([entries(terms, random.random(len(terms)) + 0.1)] * 2)
    for mask in (None, RowMask.of(random.random(ROWS) < 0.5)):
        request = VectorSearch(packed, 7, metric, params)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(best_rows, "soon", best_rows.reference)
            patch.setattr(best_documents, "soon", best_documents.reference)
            found, plain = (search_planned(one, column, request, mask) for one in (index, None))
        assert found.rows.tobytes() == plain.rows.tobytes()
        assert found.scores.tobytes() == plain.scores.tobytes()
        if metric is Metric.BM25:
            counted, looked = (term_statistics(one, column, terms, mask) for one in (index, None))
            assert (counted.row_count, counted.token_count) == (looked.row_count, looked.token_count)
            assert counted.holder_counts.tolist() == looked.holder_counts.tolist()


@settings(max_examples=30, deadline=None)
@given(st.lists(st.integers(0, 1 << 20), min_size=1, max_size=5))
def test_statistics_respect_row_mask(seeds: list[int]) -> None:
    column, index = texts(7)
    for seed in seeds:
        random = np.random.default_rng(seed)
        mask = None if seed % 5 == 0 else RowMask.of(random.random(ROWS) < random.random())
        terms = np.unique(random.integers(0, TERMS + 50, 9)).astype(np.uint32)
        by_index, by_scan = (term_statistics(one, column, terms, mask) for one in (index, None))
        assert (by_index.row_count, by_index.token_count) == (by_scan.row_count, by_scan.token_count)
        assert by_index.holder_counts.tolist() == by_scan.holder_counts.tolist()
    retained = ROWS if mask is None else mask.count
    assert by_scan.row_count == retained


def test_counts_last_exactly_while_the_visible_rows_are_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    column, _ = texts(7)
    index, terms = invert_column(column, Metric.BM25, {}), np.arange(9, dtype=np.uint32)
    monkeypatch.setattr(index, "count_without", count := mock.Mock(wraps=index.count_without))
    for parity, term_count in ((0, 4), (0, 4), (0, 9), (1, 9)):
        mask = RowMask.of(np.arange(ROWS) % 2 == parity)
        by_index, by_scan = (term_statistics(source, column, terms[:term_count], mask) for source in (index, None))
        assert by_index.token_count == by_scan.token_count
        assert by_index.holder_counts.tolist() == by_scan.holder_counts.tolist()
    assert [len(call.args[0]) for call in count.call_args_list] == [4, 5, 9]
    term_statistics(index, column, np.arange(5000, dtype=np.uint32), mask)
    assert index.visible is not None and not index.visible.frequencies


def test_rare_terms_have_higher_weight() -> None:
    worth = term_weights(np.ones(4, np.float32), np.array([0, 1, 50, 100]), 100)
    assert (np.diff(worth) < 0).all()
    assert worth[-1] > 0
    assert term_weights(np.array([2], np.float32), np.array([1]), 100) == 2 * worth[1]


def test_bm25_index_definitions() -> None:
    plain = FieldSchema(101, "vec", DataType.SPARSE_FLOAT_VECTOR)
    with pytest.raises(IndexParameterError, match="only BM25 Function output field support BM25 metric type"):
        registry.validate_definition(DEFINITION, plain)
    for kind in ("SPARSE_INVERTED_INDEX", "AUTOINDEX"):
        with pytest.raises(RequestError, match="index metric type of BM25 function output field must be BM25, got IP"):
            registry.validate_definition({"index_type": kind, "metric_type": "IP"}, FIELD)
    with pytest.raises(IndexParameterError, match=r"param 'bm25_k1' \(3.5\) should be in range \[0.000000, 3.000000\]"):
        registry.validate_definition({**DEFINITION, "bm25_k1": "3.5"}, FIELD)
    assert registry.validate_definition({}, FIELD)["metric_type"] == "BM25"
    assert registry.resolve({"metric_type": "BM25"}, FIELD).params == {
        "inverted_index_algo": "DAAT_MAXSCORE",
        K1: 1.2,
        B: 0.75,
    }
