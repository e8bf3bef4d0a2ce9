"""Analyzers: batch results match per-text results in any script, and errors use Milvus's messages."""

from __future__ import annotations

import unicodedata
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import tantivy
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.text import splitting
from elanus.text.analyzer import make_analyzer
from elanus.text.characters import alphanumeric
from elanus.text.errors import AnalyzerError, TextError
from elanus.text.tokens import Tokens

Found = list[tuple[str, int, int, int]]

SCRIPTS = st.text(st.sampled_from("aB1 ,_éß中文ﾃなกนั้รمرحباשלוםहिन्दी😀\u0301\u200f\0\n\u2029İΣς"), max_size=30)
CUSTOM: dict[str, dict[str, Any]] = {
    "standard": {},
    "english": {"type": "english", "stop_words": ["run", "_german_"]},
    "chinese": {"type": "chinese"},
    "icu": {"tokenizer": "icu", "filter": ["removepunct", "asciifolding"]},
    "thai": {"tokenizer": "thai"},
    "arabic": {"type": "arabic", "stop_words": ["_thai_"]},
    "japanese": {"tokenizer": {"type": "lindera", "dict_kind": "ipadic"}},
    "groups": {"tokenizer": {"type": "char_group", "delimiters": ["a", "digit", "symbol", "whitespace"]}},
    "several": {"tokenizer": "whitespace", "filter": [{"type": "decompounder", "word_list": ["a", "中", "文"]}]},
}


def found(tokens: Tokens, text: int = 0) -> Found:
    """Return the term, position and byte range of each token of a text."""
    terms = tokens.terms.to_pylist()
    positions = range(int(tokens.offsets[text]), int(tokens.offsets[text + 1]))
    return [
        (terms[tokens.term_numbers[i]], int(tokens.positions[i]), int(tokens.starts[i]), int(tokens.ends[i]))
        for i in positions
    ]


def terms(parameters: Any, text: str) -> list[str]:
    return [term for term, *_ in found(make_analyzer(parameters).tokens([text]))]


def plain(text: str) -> Found:
    """A per-character reference of the standard analyzer."""
    tokens: Found = []
    word, start, position = "", 0, 0
    for one in [*text, " "]:
        if alphanumeric()[ord(one)]:
            start = start if word else position
            word += one
        elif word:
            lowered = "".join("σ" if letter == "Σ" else letter.lower() for letter in word)
            tokens.append((lowered, len(tokens), start, position))
            word = ""
        position += len(one.encode())
    return tokens


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(st.lists(SCRIPTS, max_size=8), st.integers(1, 40))
def test_standard_analyzer_matches_reference(texts: list[str], block_bytes: int) -> None:
    """Holds for any block size."""
    retained = splitting.BLOCK_BYTES
    splitting.BLOCK_BYTES = block_bytes
    try:
        tokens = make_analyzer().tokens(texts)
    finally:
        splitting.BLOCK_BYTES = retained
    assert tokens.text_count == len(texts)
    assert [found(tokens, text) for text in range(len(texts))] == [plain(text) for text in texts]
    assert tokens.text_numbers.tolist() == [i for i, text in enumerate(texts) for _ in plain(text)]


@pytest.mark.extended
@pytest.mark.parametrize("name", CUSTOM)
def test_batch_matches_per_text_analysis(name: str) -> None:
    analyzer = make_analyzer(CUSTOM[name])

    @settings(max_examples=40, deadline=None)
    @given(st.lists(SCRIPTS, max_size=6))
    def check(texts: list[str]) -> None:
        combined = analyzer.tokens(texts)
        assert len(set(combined.terms.to_pylist())) == len(combined.terms)
        for number, text in enumerate(texts):
            alone = found(analyzer.tokens([text]))
            assert found(combined, number) == alone
            positions = [position for _, position, *_ in alone]
            assert positions == sorted(positions)
            assert all(0 <= start < end <= len(text.encode()) for *_, start, end in alone)

    check()


@pytest.mark.extended
def test_letter_classification_matches_tantivy() -> None:
    """Covers every code point, including lowercasing."""
    simple = tantivy.TextAnalyzerBuilder(tantivy.Tokenizer.simple()).filter(tantivy.Filter.lowercase()).build()
    codes = [code for code in range(0x110000) if not 0xD800 <= code < 0xE000]
    for first in range(0, len(codes), 1 << 16):
        text = " ".join(map(chr, codes[first : first + (1 << 16)]))
        assert terms(None, text) == simple.analyze(text)


@pytest.mark.parametrize(
    ("parameters", "text", "expected"),
    [
        (None, "Vector-Database 2.6 für ALLE!", ["vector", "database", "2", "6", "für", "alle"]),
        ({"type": "standard", "stop_words": ["of"]}, "Out of Office", ["out", "office"]),
        ({"type": "english"}, "The running dogs were in it", ["run", "dog", "were"]),
        ({"type": "chinese"}, "Milvus支持中文，测试。", ["Milvus", "支持", "中文", "测试"]),
        ({"tokenizer": "whitespace"}, "a-b  C,\u00a0d", ["a-b", "C,\u00a0d"]),
        ({"tokenizer": "standard", "filter": ["asciifolding"]}, "Café Ærø", ["Cafe", "AEro"]),
        ({"tokenizer": "standard", "filter": ["alphanumonly"]}, "a1 é 中", ["a1"]),
        ({"tokenizer": "jieba", "filter": ["cncharonly"]}, "中文a b1", ["中文"]),
        ({"tokenizer": "whitespace", "filter": ["removepunct"]}, "a b, c¿ d", ["a", "d"]),
        ({"tokenizer": "standard", "filter": ["decimaldigit"]}, "٣ x४", ["3", "x4"]),
        ({"type": "arabic"}, "في المكتبة ٣ Books عن البحث", ["مكتبه", "3", "books", "بحث"]),
        ({"type": "thai"}, "การค้นหาข้อความใน Milvus ๑๒๓", ["ค้นหา", "ข้อความ", "milvus", "123"]),
        ({"tokenizer": "standard", "filter": ["arabic_normalization"]}, "مدرسة أحمد", ["مدرسه", "احمد"]),
        ({"tokenizer": "standard", "filter": [{"type": "length", "max": 3}]}, "abc abcd éé é", ["abc", "é"]),
        ({"tokenizer": "standard", "filter": [{"type": "stop", "stop_words": []}]}, "a b", ["a", "b"]),
        ({"tokenizer": "standard", "filter": [{"type": "stop", "stop_words": ["_english_", "x"]}]}, "the x y", ["y"]),
        ({"tokenizer": "standard", "filter": [{"type": "stemmer", "language": "German"}]}, "häuser", ["haus"]),
        ({"tokenizer": "standard", "filter": [{"type": "regex", "expr": "^(?!te)"}]}, "test best", ["best"]),
        ({"tokenizer": "standard", "filter": [{"type": "synonym", "synonyms": ["b, c"]}]}, "a b", ["a", "b", "c"]),
        (
            {
                "tokenizer": "whitespace",
                "filter": [{"type": "synonym", "expand": False, "synonyms": [r"a\, => x\ y", "p,q"]}],
            },
            "a, p q z",
            ["x y", "p", "p", "z"],
        ),
        ({"tokenizer": {"type": "jieba", "dict": ["结巴分词器"], "mode": "exact"}}, "结巴分词器", ["结巴分词器"]),
        ({"tokenizer": {"type": "jieba", "unknown": 1}}, "中文测试", ["中文", "测试"]),
        ({"tokenizer": "jieba", "filter": ["pinyin"]}, "中文a", ["中文", "zhong", "wen", "a"]),
        (
            {
                "tokenizer": "jieba",
                "filter": [
                    {
                        "type": "pinyin",
                        "keep_original": False,
                        "keep_full_pinyin": False,
                        "keep_joined_full_pinyin": True,
                        "keep_separate_first_letter": True,
                    }
                ],
            },
            "中文a",
            ["zhongwen", "zw"],
        ),
        ({"tokenizer": "icu"}, "中文 a", ["中文", " ", "a"]),
    ],
)
def test_expected_terms(parameters: Any, text: str, expected: list[str]) -> None:
    assert terms(parameters, text) == expected


def test_removed_tokens_leave_gaps() -> None:
    tokens = make_analyzer({"type": "english"}).tokens(["the cat and the dog"])
    assert [(term, position) for term, position, *_ in found(tokens)] == [("cat", 1), ("dog", 4)]


def test_compound_parts_share_a_position() -> None:
    words = {"type": "decompounder", "word_list": ["dampf", "schiff"]}
    tokens = make_analyzer({"tokenizer": "standard", "filter": [words]}).tokens(["ein dampfschiff fährt"])
    assert [term for term, *_ in found(tokens)] == ["ein", "dampf", "schiff", "fährt"]
    assert tokens.positions.tolist() == [0, 1, 1, 2]


@pytest.mark.slow
def test_each_language_has_its_analyzer() -> None:
    """Text in any other language uses the default analyzer."""
    analyzers = {"default": {}, "eng": {"type": "english"}, "chinese": {"tokenizer": "jieba"}}
    described = {"type": "language_identifier", "analyzers": analyzers, "mapping": {"cmn": "chinese"}}
    texts = ["测试中文文本", "Das sind nur kurze Sätze auf Deutsch", "This test is running in English"]
    tokens = make_analyzer({"tokenizer": described}).tokens(texts)
    assert [term for term, *_ in found(tokens, 0)] == ["测试", "中文", "文本"]
    assert [term for term, *_ in found(tokens, 1)] == ["das", "sind", "nur", "kurze", "sätze", "auf", "deutsch"]
    assert [term for term, *_ in found(tokens, 2)] == ["test", "run", "english"]


@pytest.mark.parametrize(
    ("parameters", "message"),
    [
        ("{", "invalid analyzer parameters"),
        ("[1]", "a JSON object is needed, not an array"),
        ({"type": 1}, "analyzer type should be string"),
        ({"type": "klingon"}, "unknown build-in analyzer type: klingon"),
        ({"filter": []}, "tokenizer name or type must be set"),
        ({"tokenizer": "klingon"}, "unsupported tokenizer: klingon"),
        ({"tokenizer": "standard", "stop_words": []}, "unknown analyzer option key: stop_words"),
        ({"tokenizer": "standard", "filter": "lowercase"}, "filter params should be array"),
        ({"tokenizer": "standard", "filter": ["no"]}, "build analyzer failed, filter not found :no"),
        ({"tokenizer": "standard", "filter": [{}]}, "no type field in filter params"),
        ({"tokenizer": "standard", "filter": [{"type": 1}]}, "filter type should be string"),
        ({"tokenizer": "standard", "filter": [{"type": "lowercase"}]}, "unsupport filter type: lowercase"),
        ({"tokenizer": "standard", "filter": [{"type": "length"}]}, "lenth max param was none or not uint"),
        ({"tokenizer": "standard", "filter": [{"type": "stop"}]}, "stop filter stop_words can't be empty"),
        ({"tokenizer": "standard", "filter": [{"type": "stemmer", "language": "xx"}]}, "unsupport language: xx"),
        ({"tokenizer": "standard", "filter": [{"type": "regex", "expr": "("}]}, "is not a valid regular expression"),
        ({"tokenizer": "standard", "filter": [{"type": "decompounder"}]}, "decompounder word list should be array"),
        ({"tokenizer": "standard", "filter": [{"type": "synonym", "synonyms": ["a b, c"]}]}, "has space between words"),
        ({"tokenizer": "standard", "filter": [{"type": "synonym", "synonyms": ["a=>b=>c"]}]}, "more than one"),
        ({"tokenizer": "standard", "filter": [{"type": "synonym", "synonyms": ["a\\b"]}]}, "invalid synonym escaped"),
        ({"tokenizer": {"type": "jieba", "mode": "fast"}}, 'must be "exact" or "search"'),
        ({"tokenizer": {"type": "jieba", "dict": "a"}}, "jieba tokenizer dict should be array"),
        ({"tokenizer": "lindera"}, "lindera tokenizer must be customized"),
        ({"tokenizer": {"type": "lindera"}}, "lindera tokenizer dict_kind must be set"),
        ({"tokenizer": {"type": "lindera", "dict_kind": "ko-dic"}}, "lindera-python-ko-dic"),
        ({"tokenizer": {"type": "language_identifier"}}, "analyzers must be set"),
        ({"tokenizer": {"type": "language_identifier", "analyzers": {}}}, "default sub analyzer"),
    ],
)
def test_invalid_parameters_are_reported(parameters: Any, message: str) -> None:
    with pytest.raises(AnalyzerError) as caught:
        make_analyzer(parameters)
    assert message in caught.value.message


def test_a_missing_library_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(__import__("sys").modules, "icu4py.breakers", None)
    with pytest.raises(AnalyzerError, match=r"pip install 'elanus\[icu\]'"):
        make_analyzer({"tokenizer": {"type": "icu", "another": "object"}})


def test_invalid_utf8_error_names_the_row() -> None:
    with pytest.raises(TextError, match="row: 1 not utf-8 format"):
        make_analyzer().tokens(["a", "b\ud800c"])


def test_regex_filter_times_out() -> None:
    analyzer = make_analyzer({"tokenizer": "standard", "filter": [{"type": "regex", "expr": "^(?=(a|aa)+$)"}]})
    with pytest.raises(AnalyzerError, match="takes too long"):
        analyzer.tokens(["a" * 60 + "b"])


def test_the_longest_text() -> None:
    """65,535 bytes as one word, as many words, and as combining marks only."""
    text = ("é" * 32767) + "x"
    assert terms(None, text) == [text]
    assert len(terms(None, "a " * 32767)) == 32767
    assert terms(None, "\u0301" * 32767) == []


def test_arrow_arrays_may_be_slices_and_have_nulls() -> None:
    texts = pa.array(["x", "a b", None, "c"], pa.string())[1:]
    tokens = make_analyzer().tokens(texts)
    assert np.diff(tokens.offsets).tolist() == [2, 0, 1]
    assert [term for term, *_ in found(tokens, 2)] == ["c"]


def test_version_depends_only_on_parameters() -> None:
    assert make_analyzer('{"type": "standard"}') is make_analyzer({"type": "standard"})
    versions = {
        make_analyzer(one).version for one in (None, {"type": "standard", "stop_words": ["a"]}, {"type": "english"})
    }
    assert len(versions) == 3


def test_combining_marks_stay_with_their_letters() -> None:
    """Python's `isalnum` would split them."""
    assert unicodedata.category("ि") == "Mc"
    assert terms(None, "हिन्दी") == ["हिन", "दी"]
