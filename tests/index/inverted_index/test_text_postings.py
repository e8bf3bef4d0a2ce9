"""Compressed postings give the results of a scan, and read only the bytes that they have named."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

from elanus.base.jit import is_compiled
from elanus.expr.binding.bound_tree import MatchText
from elanus.functions.bm25 import few_counts, term_counts
from elanus.index.columns.sparse import SparseVectors, hash_term, pack_sparse_queries, query_terms
from elanus.index.compiled.text_postings import WINDOW, best_documents, count_documents, mark_phrase, unpack_lists
from elanus.index.contract import RowMask
from elanus.index.inverted_index import text_format
from elanus.index.inverted_index.bm25 import K1, MEAN_LENGTH, B
from elanus.index.inverted_index.sparse_interim import build_postings
from elanus.index.inverted_index.term_statistics import term_statistics
from elanus.index.inverted_index.text_builds import build_compressed_postings
from elanus.index.inverted_index.text_postings import MANY_TERMS, TextPostings
from elanus.index.planner import VectorSearch, search_planned
from elanus.model.columns import Column
from elanus.model.types import Metric
from elanus.text.fields import field_analyzer
from elanus.text.matching import fuzzy_match, passing, phrase, term_match
from elanus.text.positions import Occurrences
from tests.index.absent_bytes import AbsentBytes
from tests.text.test_matching import MATCHED, OPERAND

ANALYZER = field_analyzer(MATCHED)
COLLIDING = ["plumless", "buckeroo", *("z" * 100 + ending for ending in "abcde")]
"""The first two have the same CRC-32, and so have the first 100 bytes of the others."""
VOCABULARY = np.array(["a", "b", "x", "é", *COLLIDING, *(f"w{number}" for number in range(2000))], object)
SHARES = np.cumsum(1 / np.arange(1, len(VOCABULARY) + 1))
COMPILED = [pytest.mark.extended, pytest.mark.skipif(not is_compiled(), reason="this platform has no numba")]


def draw_text(rng: np.random.Generator, word_count: int) -> str:
    return " ".join(VOCABULARY[SHARES.searchsorted(rng.random(word_count) * SHARES[-1])])


@pytest.fixture(params=[1, 2, 200, *(pytest.param(count, marks=COMPILED) for count in (3, 300, 3 * WINDOW + 5))])
def texts(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Column:
    """Texts with nulls, and with frequencies beyond a byte. The extended cases run the compiled kernels."""
    is_extended = request.node.get_closest_marker("extended") is not None
    for kernel in (best_documents, count_documents, mark_phrase, unpack_lists):
        for name in ("soon", "now"):
            monkeypatch.setattr(kernel, name, kernel.compiled if is_extended else kernel.reference)
    monkeypatch.setattr(text_format, "PACKED_AT_ONCE", 500)
    rng, row_count = np.random.default_rng(request.param), request.param
    values = [draw_text(rng, count) for count in rng.integers(0, 25, row_count)]
    values[row_count // 2] += " a" * (70_000 if is_extended else 256) + " b"
    return Column(pa.array(values, pa.large_string()), np.arange(row_count) % 11 != 0)


def without_nulls(texts: Column) -> list[str]:
    assert texts.valid is not None
    return [text if is_valid else "" for text, is_valid in zip(texts.values.to_pylist(), texts.valid, strict=True)]


@pytest.mark.parametrize("has_positions", [False, True])
def test_bm25_scores_and_statistics_are_those_of_a_scan(texts: Column, has_positions: bool) -> None:
    vectors, rng = SparseVectors(term_counts(ANALYZER.tokens(without_nulls(texts)))), np.random.default_rng(1)
    parts = (
        build_compressed_postings("", MATCHED, texts) if has_positions else text_format.encode_term_vectors("", vectors)
    )
    weighted = build_postings(vectors, Metric.BM25, {})
    for case in range(24):
        if case % 4 == 0:
            file = AbsentBytes(parts)
            index = TextPostings(file.data, file)
        queries = [few_counts(ANALYZER.terms(draw_text(rng, count))) for count in rng.integers(0, 12, 1 + case % 2)]
        packed = pack_sparse_queries(queries)
        share = rng.choice([0.0, 0.02, 0.02, 0.7, 1.0, 1.0])
        mask = None if share == 1 else RowMask.of(rng.random(len(texts)) < share)
        params = {K1: (1.2, 0.0, 3.0)[case % 3], B: rng.choice([0, 0.75, 1]), MEAN_LENGTH: rng.uniform(2, 50)}
        if case % 5 == 0:
            params |= {"radius": 1.1, "range_filter": 3.3}
        if case % 7 == 0:
            params |= {"drop_ratio_search": 0.9}
        request = VectorSearch(packed, int(rng.choice([1, 10, 500])), Metric.BM25, params)
        hits = search_planned(index, vectors, request, mask)
        expected = search_planned(weighted if case % 7 == 0 else None, vectors, request, mask)
        assert hits.rows.tolist() == expected.rows.tolist()
        np.testing.assert_allclose(hits.scores, expected.scores, rtol=1.2e-7)
        for query in packed:
            counted, scanned = (
                term_statistics(source, vectors, query_terms(query)[0], mask) for source in (index, None)
            )
            assert (counted.row_count, counted.token_count) == (scanned.row_count, scanned.token_count)
            assert counted.holder_counts.tolist() == scanned.holder_counts.tolist()


def test_a_lookup_of_many_terms_equals_those_of_few(texts: Column) -> None:
    parts, rng = build_compressed_postings("", MATCHED, texts), np.random.default_rng(4)
    known = np.array([hash_term(term) for term in rng.choice(VOCABULARY, MANY_TERMS)], np.uint32)
    dimensions = np.unique(np.concatenate([known, known + 1, np.array([0, 2**32 - 2], np.uint32)]))
    file = AbsentBytes(parts)
    index = TextPostings(file.data, file)
    # The first reads only some of the dictionary, and the last follows the verification of all of it.
    for chosen in (dimensions[:MANY_TERMS], dimensions, dimensions):
        together = np.array(index.holders(chosen))
        assert together.tolist() == np.hstack([index.holders(few) for few in np.array_split(chosen, 8)]).tolist()


@pytest.mark.sampled(1)
def test_matches_are_those_of_a_scan(texts: Column) -> None:
    parts, rng = build_compressed_postings("", MATCHED, texts), np.random.default_rng(2)
    occurrences = Occurrences.of(ANALYZER.tokens(without_nulls(texts)))
    queries = [*COLLIDING[:3], "z" * 101, "a a b", "a x b", *(draw_text(rng, count % 5) for count in range(20))]
    for case, query in enumerate(queries):
        tests = [term_match(ANALYZER, query), term_match(ANALYZER, query, 2), phrase(ANALYZER, query, case % 4)]
        for test in [*tests, fuzzy_match(ANALYZER, query, 1)] if case % 6 == 0 else tests:
            file = AbsentBytes(parts)
            lookup = TextPostings(file.data, file).lookup(MatchText(OPERAND, ANALYZER, test))
            expected = passing(test, occurrences)
            assert lookup is not None and lookup.row_estimate >= expected.sum()
            assert np.array_equal(lookup.mask(), expected), test
            assert np.array_equal(np.asarray(lookup.known()), np.asarray(texts.valid))


def test_a_search_reads_its_pages_and_then_its_lists(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(best_documents, "soon", best_documents.reference)
    rng = np.random.default_rng(3)
    texts = Column(pa.array([draw_text(rng, 100) for _ in range(2000)], pa.large_string()))
    file = AbsentBytes(build_compressed_postings("", MATCHED, texts))
    assert len(file.data) < 3 * 100 * len(texts) + 64 * len(VOCABULARY), "3 bytes for a token, and 64 for a term"
    index = TextPostings(file.data, file)
    assert file.fetched_bytes == 0
    for _ in range(2):
        index.search(pack_sparse_queries([few_counts(["a", "w900"])]), 10, None, {K1: 1.2, B: 0.75, MEAN_LENGTH: 90.0})
        assert file.trip_count == 2 and file.fetched_bytes < 30_000
