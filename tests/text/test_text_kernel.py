"""The text kernel gives what its NumPy fallback gives, and both what a loop over the characters does."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import groupby
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.base.native.program import load
from elanus.base.native.targets import TARGETS, usable_targets
from elanus.functions.bm25 import term_counts
from elanus.index.inverted_index.text_format import decode_occurrences, encode_occurrences
from elanus.text import splitting
from elanus.text.analyzer import Analyzer, make_analyzer
from elanus.text.characters import alphanumeric
from elanus.text.hashing import hash_terms
from elanus.text.native import KERNEL, REQUEST_BYTES_MIN
from elanus.text.positions import Occurrences
from elanus.text.splitting import Utf8, split, strings

ANALYZERS: Final = [
    make_analyzer(parameters)
    for parameters in (
        {},
        {"type": "english"},
        {"type": "unicode"},
        {"tokenizer": "whitespace"},
        {"tokenizer": {"type": "char_group", "delimiters": ["a", "語", "😀"]}},
    )
]
WORDS: Final = (
    "a",
    "A",
    "the",
    "running",
    "É",
    "İ",
    "日本語",
    "😀",
    "e\u0301",
    "\0",
    "\U00020000",
    "x" * 120,
    "é" * 70,
)
COLLIDING: Final = ("plumless", "buckeroo")
"""Their CRC-32 is the same."""
_PARTS: Final = st.sampled_from((*WORDS, *COLLIDING, *" \n,\u3000" * 4)) | st.text(max_size=6)
BATCHES: Final = st.lists(st.lists(_PARTS, max_size=25).map("".join) | st.just("a " * 300), max_size=30)


@pytest.fixture(autouse=True, scope="module")
def _kernel() -> None:
    pytest.importorskip("numba", reason="numba is not installed: nothing is compiled")
    assert KERNEL.wait()


@contextmanager
def running(entries: Any) -> Iterator[None]:
    """Use these entry points, or NumPy if there are none."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(KERNEL, "entries", entries)
        patch.setattr(KERNEL, "is_possible", False)
        yield


def list_occurrences(occurrences: Occurrences) -> list[tuple[str, int, int]]:
    terms = occurrences.terms.take(np.arange(len(occurrences.terms)).repeat(np.diff(occurrences.starts)))
    return list(zip(terms.to_pylist(), occurrences.texts.tolist(), occurrences.positions.tolist(), strict=True))


def analyze(analyzer: Analyzer, texts: list[str]) -> list[object]:
    """Return the tokens, the term vectors and the file of postings, and check that the file decodes."""
    tokens = analyzer.tokens(pa.array(["sliced off", *texts], pa.large_string())[1:])
    occurrences = Occurrences.of(tokens)
    file = b"".join(encode_occurrences("WORDS", occurrences, None, "version"))
    decoded = decode_occurrences(memoryview(file), "version")
    assert decoded is not None
    assert list_occurrences(decoded) == list_occurrences(occurrences)
    arrays = tokens.term_numbers, tokens.positions, tokens.position_lengths, tokens.starts, tokens.ends, tokens.offsets
    return [tokens.terms, term_counts(tokens), file, *((array.dtype, array.tolist()) for array in arrays)]


@pytest.mark.slow
@settings(max_examples=60)
@given(BATCHES, st.sampled_from(ANALYZERS))
def test_kernel_and_numpy_give_the_same_tokens_counts_and_postings(texts: list[str], analyzer: Analyzer) -> None:
    by_kernel = analyze(analyzer, texts)
    with running({}):
        assert analyze(analyzer, texts) == by_kernel


@pytest.mark.slow
@settings(max_examples=40)
@given(BATCHES.filter(bool), st.lists(st.integers(0, 99), max_size=20), st.booleans())
def test_selected_texts_have_the_occurrences_of_a_loop(texts: list[str], picks: list[int], has_kernel: bool) -> None:
    rows = np.array(picks, np.int64) % len(texts)
    expected = []
    for number, row in enumerate(rows):
        runs = groupby(texts[row], lambda character: alphanumeric()[ord(character)])
        words = ["".join(characters) for is_word, characters in runs if is_word]
        expected += [(word, number, position) for position, word in enumerate(words)]
    with running(KERNEL.entries if has_kernel else {}):
        tokens = split(pa.array(texts, pa.large_string()), alphanumeric())
        assert list_occurrences(Occurrences.of(tokens).take(rows)) == sorted(expected)
        assert hash_terms(tokens.terms).tolist() == [zlib.crc32(term.encode()[:100]) for term in tokens.terms.tolist()]


def test_many_distinct_terms_and_far_positions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(splitting, "TERMS_EXPECTED", 4)
    texts = [" ".join(map(str, range(2000))), "a " * 66_000 + "b"]
    for batch in (texts[:1], texts):
        by_kernel = analyze(ANALYZERS[0], batch)
        with running({}):
            assert analyze(ANALYZERS[0], batch) == by_kernel


@pytest.mark.parametrize("data", [b"ab\xe6\x97", b"\x80a", b"a\xc3a", b"\xf7\xbf\xbf\xbf", b"a\xf0"])
def test_kernel_leaves_malformed_text_to_numpy(data: bytes) -> None:
    texts = strings(np.frombuffer(data + b"\xa5", np.uint8), np.array([len(data), 1]))
    assert splitting._split_by_kernel(Utf8.of(texts[:1]), alphanumeric()) is None


def test_only_a_large_input_requests_the_kernel_and_it_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    requests: list[None] = []
    monkeypatch.setattr(KERNEL, "entries", {})
    monkeypatch.setattr(KERNEL, "request", lambda: bool(requests.append(None)))  # type: ignore[func-returns-value]
    assert len(ANALYZERS[0].tokens(["a short text"] * 20)) == 60
    assert not requests
    assert len(ANALYZERS[0].tokens(["a " * REQUEST_BYTES_MIN])) == REQUEST_BYTES_MIN
    assert requests


@pytest.mark.extended
def test_all_targets_compile_and_those_of_this_cpu_give_the_same_results() -> None:
    assert KERNEL.compile(list(TARGETS.values())) is not None
    texts = [" ".join(WORDS[start:] + COLLIDING) for start in range(len(WORDS))] * 20
    expected = analyze(ANALYZERS[0], texts)
    for target in usable_targets():
        image = KERNEL.compile([target])
        assert image is not None
        with running(load(image)):
            assert analyze(ANALYZERS[0], texts) == expected, target.name
