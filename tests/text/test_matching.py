"""Text and phrase match, checked against a brute force over every text and choice of words."""

from __future__ import annotations

import random
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from itertools import product
from threading import Barrier
from unittest.mock import patch

import msgspec
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from elanus.base.jit import is_compiled
from elanus.expr import FilterError, evaluate, parse_filter
from elanus.expr.binding.bound_tree import IsNull, MatchText, Operand, OperandKind
from elanus.expr.column_source import ShredCache
from elanus.index.registry import build_scalar, load_scalar
from elanus.index.scalars import text_index as word_indexing
from elanus.index.scalars.contract import ScalarIndex
from elanus.index.scalars.text_index import WORDS, word_indexes
from elanus.model.columns import Column, from_arrow
from elanus.model.errors import BadParameterError
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.text import edit_distance, token_cache
from elanus.text.analyzer import make_analyzer
from elanus.text.compiled.phrases import PhraseOccurrences, PhraseQuery, texts_with_phrase
from elanus.text.fields import check_text_fields, field_analyzer
from elanus.text.matching import TextTest, fuzzy_match, phrase, term_match
from elanus.text.positions import Occurrences
from elanus.text.token_cache import AnalyzedTextCache
from tests.support.seeded_random import short_lists

ANALYZER = make_analyzer({"type": "standard", "stop_words": ["x"]})
MATCHED = FieldSchema(
    101,
    "text",
    DataType.VARCHAR,
    type_params={
        "enable_analyzer": "true",
        "enable_match": "true",
        "analyzer_params": '{"type": "standard", "stop_words": ["x"]}',
    },
)
OPERAND = Operand(OperandKind.FIELD, 101, "text", DataType.VARCHAR)
TEXTS = short_lists("abcdx", 0, 7).map(" ".join)


def words(text: str) -> list[tuple[str, int]]:
    """Return the indexed words and their positions."""
    return [(word, position) for position, word in enumerate(text.split()) if word != "x"]


def has_words(text: str, requested: str, count_min: int) -> bool:
    clauses = [word for word, _ in words(requested)]
    return sum(word in text.split() for word in clauses) >= max(1, count_min)


def has_phrase(text: str, requested: str, slop: int) -> bool:
    moved = [[at - position for found, at in words(text) if found == word] for word, position in words(requested)]
    return bool(moved) and any(max(choice) - min(choice) <= slop for choice in product(*moved))


@pytest.mark.extended
@pytest.mark.skipif(not is_compiled(), reason="this platform has no numba: nothing is compiled")
@settings(max_examples=60, deadline=None)
@given(
    st.lists(TEXTS, min_size=1, max_size=12),
    short_lists("abcd", 2, 4),
    st.integers(0, 4),
)
@example(["a b", *["b b b b b b b"] * 11, "b a"], ["a", "b"], 0)
def test_phrase_kernel_matches_numpy_fallback(texts: list[str], wanted: list[str], slop: int) -> None:
    occurrences = Occurrences.of(ANALYZER.tokens(texts))
    spans = sorted(
        ((span.stop - span.start, span.start, position) for position, span in enumerate(occurrences.spans(wanted)))
    )
    counts, begins, positions = (np.array(column) for column in zip(*spans, strict=True))
    request = PhraseQuery(begins, begins + counts, positions, slop)
    arguments = (PhraseOccurrences(occurrences.texts, occurrences.positions), request, len(texts))
    assert texts_with_phrase.compiled(*arguments).tolist() == texts_with_phrase.reference(*arguments).tolist()


def index_of(texts: pa.Array) -> ScalarIndex:
    """Build a text index, write it and load it again."""
    (definition,) = word_indexes(CollectionSchema("c", (MATCHED,)))
    parts = build_scalar(definition, MATCHED, Column(texts))
    return load_scalar(WORDS, memoryview(b"".join(parts)))


@pytest.mark.extended
@settings(max_examples=300, deadline=None)
@given(st.lists(TEXTS, max_size=12), TEXTS, st.integers(0, 5), st.lists(st.integers(0, 12), max_size=6))
def test_text_and_phrase_match_agree_with_reference(
    texts: list[str], wanted: str, number: int, steps: list[int]
) -> None:
    """Checked while the column grows, at any length and from any start row."""
    column = pa.array(texts, pa.large_string())
    tests: list[tuple[TextTest, list[bool]]] = [
        (term_match(ANALYZER, wanted, number), [has_words(text, wanted, number) for text in texts]),
        (phrase(ANALYZER, wanted, number), [has_phrase(text, wanted, number) for text in texts]),
    ]
    rows_max, spans_max = token_cache.CHUNK_ROWS_MAX, word_indexing.SPAN_CACHE_MAX
    token_cache.CHUNK_ROWS_MAX, word_indexing.SPAN_CACHE_MAX = 4, 3
    try:
        index = index_of(column)
        for test, expected in tests:
            lookup = index.lookup(MatchText(OPERAND, field_analyzer(MATCHED), test))
            assert lookup is not None
            assert lookup.mask().tolist() == expected
            assert lookup.row_estimate >= sum(expected)
        grown = AnalyzedTextCache()
        for step in [*steps, len(texts)]:
            count = min(step, len(texts))
            for test, expected in tests:
                found = grown.passing(test, Column(column[:count]), ANALYZER, count // 2)
                assert found.tolist() == expected[count // 2 : count]
    finally:
        token_cache.CHUNK_ROWS_MAX, word_indexing.SPAN_CACHE_MAX = rows_max, spans_max


def test_concurrent_matches_analyze_each_text_once() -> None:
    column = Column(pa.array([f"word{number % 7} and more" for number in range(20_000)], pa.large_string()))
    test, caches, barrier = term_match(ANALYZER, "word3"), ShredCache(), Barrier(8)

    def match(row_count: int) -> int:
        barrier.wait()
        cached = caches.get_or_create(("texts",), AnalyzedTextCache)
        return int(cached.passing(test, column.slice(0, row_count), ANALYZER).sum())

    with patch.object(Occurrences, "of", side_effect=Occurrences.of) as invert, ThreadPoolExecutor(8) as pool:
        assert list(pool.map(match, [7000, 14_000] * 4)) == [1000, 2000] * 4
    assert sum(len(call.args[0].offsets) - 1 for call in invert.call_args_list) == 14_000


def test_ever_smaller_writes_leave_few_chunks() -> None:
    column, cached = Column(pa.array(["a b"] * 2000, pa.large_string())), AnalyzedTextCache()
    for step in range(60, 0, -1):
        cached.passing(term_match(ANALYZER, "a"), column.slice(0, cached.row_count + step), ANALYZER)
        assert len(cached._chunks) <= cached.row_count.bit_length()


@cache
def edits_between(left: str, right: str) -> int:
    """Return the optimal string alignment distance, by its definition."""
    if not left or not right:
        return len(left) + len(right)
    options = [
        edits_between(left[1:], right) + 1,
        edits_between(left, right[1:]) + 1,
        edits_between(left[1:], right[1:]) + (left[0] != right[0]),
    ]
    if len(left) > 1 and left[:2] == right[:2][::-1]:
        options.append(edits_between(left[2:], right[2:]) + 1)
    return min(options)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(12))
def test_fuzzy_match_agrees_with_reference_on_sealed_and_growing_rows(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(edit_distance, "CHUNK_TERMS", 16)
    monkeypatch.setattr(token_cache, "CHUNK_ROWS_MAX", 40)
    rng, alphabet = random.Random(seed), ("ab", "abc", "aéя𐐨")[seed % 3]

    def text_of(word_count: int) -> str:
        return " ".join("".join(rng.choices(alphabet, k=rng.randint(1, 7))) for _ in range(word_count))

    texts = [text_of(rng.choice((0, 1, 1, 2))) for _ in range(80)]
    column = pa.array(texts, pa.large_string())
    index, growing = index_of(column), AnalyzedTextCache()
    for edits_max, query in product(range(3), [text_of(rng.randint(1, 2)) for _ in range(4)]):
        expected = [
            any(edits_between(term, word) <= edits_max for term in text.split() for word in query.split())
            for text in texts
        ]
        test = fuzzy_match(ANALYZER, query, edits_max)
        lookup = index.lookup(MatchText(OPERAND, field_analyzer(MATCHED), test))
        assert lookup is not None
        assert lookup.mask().tolist() == expected, (query, edits_max)
        assert lookup.row_estimate >= sum(expected)
        assert growing.passing(test, Column(column), ANALYZER).tolist() == expected
    edits_between.cache_clear()


def schema_of(**params: str) -> CollectionSchema:
    fields = (
        FieldSchema(100, "id", DataType.INT64, is_primary=True),
        FieldSchema(101, "text", DataType.VARCHAR, nullable=True, type_params=params),
        FieldSchema(102, "plain", DataType.VARCHAR),
        FieldSchema(103, "doc", DataType.JSON),
    )
    return CollectionSchema("c", fields)


SCHEMA = schema_of(enable_analyzer="true", enable_match="True")


@pytest.mark.parametrize(
    ("filter", "message"),
    [
        ("text_match(plain, 'a')", 'field "plain" does not enable match'),
        ("TEXT_MATCH(id, 'a')", "text match operation on non-string is unsupported"),
        ("phrase_match(doc['a'], 'a')", "phrase match operation on non-string is unsupported"),
        ("text_match(text, 1)", "text_match needs a constant text, got: 1"),
        ("text_match(text, 'a', minimum_should_match=0)", "minimum_should_match should be >= 1, got 0"),
        ("text_match(text, 'a', minimum_should_match=1001)", "minimum_should_match should be <= 1000, got 1001"),
        (
            "text_match(text, 'a', minimum_should_match={n})",
            "minimum_should_match should be a const integer expression",
        ),
        ("text_match(text, 'a', threshold=1)", "is not supported, it takes 2"),
        ("phrase_match(text, 'a', -1)", '"slop" should not be a negative interger. "slop" passed: -1'),
        pytest.param(f"phrase_match(text, '{'w ' * 257}')", "has a term more than 256 times", id="repeats"),
        ("phrase_match(text, 'a', a)", '"slop" expression passed: a'),
        ("phrase_match(text, 'a', 4294967296)", '"slop" exceeds the range of "uint32"'),
        ("text_match_fuzzy(text, 'a')", "it takes 2 and max_edit_distance=<integer>"),
        ("text_match_fuzzy(text, 'a', Max_Edit_Distance=3)", "max_edit_distance should be in [0, 2], got 3"),
        ("text_match_fuzzy(text, 'a', max_edit_distance=-1)", "max_edit_distance should be in [0, 2], got -1"),
        ("text_match_fuzzy(text, 'a', max_edit_distance=0.5)", "max_edit_distance should be a const integer"),
        pytest.param(
            f"text_match_fuzzy(text, '{'a' * 200} {'b' * 200} {'c' * 200}', max_edit_distance=1)",
            "more than 512 characters",
            id="long fuzzy terms",
        ),
    ],
)
def test_invalid_filters_are_reported(filter: str, message: str) -> None:
    with pytest.raises(FilterError) as caught:
        parse_filter(filter, SCHEMA, {"n": 1})
    assert message in caught.value.message


class Texts:
    """A single-column source without caches."""

    def __init__(self, texts: list[str | None]) -> None:
        self.row_count = len(texts)
        self._column = from_arrow(pa.array(texts, pa.large_string()))

    def column(self, field_id: int) -> Column:
        return self._column


@pytest.mark.parametrize(
    ("filter", "expected"),
    [
        ("text_match(text, 'CAT')", [True, False, False]),
        ("not text_match(text, 'cat')", [False, True, False]),
        ("TEXT_MATCH(text, {words}, minimum_should_match=2)", [True, False, False]),
        ("phrase_match(text, 'the cat')", [True, False, False]),
        ("PHRASE_MATCH(text, 'dog the', 2)", [False, True, False]),
        ("text_match_fuzzy(text, 'CTA', max_edit_distance=1)", [True, False, False]),
        ("not TEXT_MATCH_FUZZY(text, 'cart', max_edit_distance=1)", [False, True, False]),
        ("text_match_fuzzy(text, 'cta dog', max_edit_distance=0)", [False, True, False]),
        ("text_match_fuzzy(text, '', max_edit_distance=2)", [False, False, False]),
        ("text_match(text, '')", [False, False, False]),
        ("not text_match(text, '')", [True, True, False]),
    ],
)
def test_null_text_matches_neither_filter_nor_its_negation(filter: str, expected: list[bool]) -> None:
    found = evaluate(parse_filter(filter, SCHEMA, {"words": "sat cat dog"}), Texts(["the cat sat", "The dog", None]))
    assert found.tolist() == expected


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ({"enable_match": "true"}, "which has enable_match or is input of BM25 function must also enable_analyzer"),
        ({"enable_analyzer": "true", "analyzer_params": '{"type": "no"}'}, "unknown build-in analyzer type: no"),
        ({"enable_analyzer": "true", "multi_analyzer_params": "{}"}, "must set by_field"),
        (
            {"enable_analyzer": "true", "enable_match": "true", "multi_analyzer_params": "{}"},
            "multi analyzer now only support for bm25, but now field text enable match",
        ),
        (
            {
                "enable_analyzer": "true",
                "multi_analyzer_params": '{"by_field": "id", "analyzers": {"default": {}}, "alias": {}}',
            },
            "only support by string field, but field id is not string",
        ),
    ],
)
def test_invalid_text_fields_are_rejected(params: dict[str, str], message: str) -> None:
    with pytest.raises(BadParameterError) as caught:
        check_text_fields(schema_of(**params))
    assert message in caught.value.message


def test_index_serves_only_its_own_analyzer() -> None:
    """Another analyzer produces other terms, and the index supports no other predicates."""
    index = index_of(pa.array(["a b"], pa.large_string()))
    other = make_analyzer({"type": "english"})
    assert index.lookup(MatchText(OPERAND, other, term_match(other, "a"))) is None
    assert index.lookup(IsNull(OPERAND)) is None
    changed = msgspec.structs.replace(MATCHED, type_params={**MATCHED.type_params, "analyzer_params": "{}"})
    ids = {word_indexes(CollectionSchema("c", (field,)))[0].index_id for field in (MATCHED, changed)}
    assert len(ids) == 2


@pytest.mark.extended
@pytest.mark.parametrize("slop", [0, 1, 2**32 - 1])
def test_a_long_phrase_needs_memory_for_one_term_at_a_time(slop: int) -> None:
    texts = ["w " * 3000] * 8
    occurrences, test = Occurrences.of(ANALYZER.tokens(texts)), phrase(ANALYZER, "w " * 256, slop)
    tracemalloc.start()
    try:
        found = test.passing(occurrences, occurrences.spans(test.terms))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert found.all()
    assert peak_bytes < 256 * len(occurrences.texts)
