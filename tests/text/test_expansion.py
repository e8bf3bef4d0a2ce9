"""A small analyzer or highlighter cannot make the server build something huge."""

import sys

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.model.errors import BadParameterError
from elanus.text.analyzer import make_analyzer
from elanus.text.errors import AnalyzerError, TextError
from elanus.text.highlight import HighlightOptions, highlight_fragments
from elanus.text.patterns import compiled_pattern, unrolled_size
from elanus.wire.convert.run_analyzer import Analysis, AnalyzeRequest, results


def with_filters(*filters):
    return make_analyzer({"tokenizer": "standard", "filter": list(filters)})


def synonyms(count):
    return {"type": "synonym", "synonyms": [",".join(f"w{number}" for number in range(count))]}


@pytest.mark.parametrize(
    "pattern",
    [
        "((a{999}){999}){999}",
        "(" * 30 + "a" + ")+" * 30,
        "(?x)((a{9 9 9}) {999}) {999}",
        "(?x)(a{999}#)\n){999}",
        "(?x)a{9#\n99999999}",
        "(a{999})(?i){999}",
        "(a{999}[)]){999}",
        "(a{999}[[:alpha:])]){999}",
    ],
)
def test_patterns_that_unroll_to_a_huge_program_are_refused(pattern):
    with pytest.raises(AnalyzerError, match="too large"):
        with_filters({"type": "regex", "expr": pattern})


@pytest.mark.parametrize("pattern", ["(?au)a", "(?V0V1)a", "(" * 3000 + "a" + ")" * 3000], ids=range(3))
def test_patterns_that_the_library_fails_on_are_input_errors(pattern):
    with pytest.raises(AnalyzerError):
        with_filters({"type": "regex", "expr": pattern})


def test_ordinary_patterns_are_accepted():
    uuid = "^(?:[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})$"
    for pattern in (uuid, "(ab)+" * 40, r"^(?!#)\p{L}{2,1000000}$", r"(\d{1,3}\.){3}\d{1,3}"):
        assert unrolled_size(pattern) < 2000
        compiled_pattern(pattern)


PATTERNS = st.recursive(
    st.sampled_from(["a", "[)(]", r"\)", "b|c"]),
    lambda inner: st.builds("({}{}){}".format, inner, inner, st.sampled_from(["", "+", "*", "{7}", "{5,}", "{,9}"])),
    max_leaves=5,
)


@pytest.mark.slow
@settings(max_examples=60)
@given(PATTERNS)
def test_the_estimate_bounds_the_compiled_size(pattern):
    assert sys.getsizeof(compiled_pattern(pattern)) < 2000 + 400 * unrolled_size(pattern)


@pytest.mark.slow
def test_synonyms_expand_within_a_limit():
    assert len(with_filters(synonyms(100)).tokens(["w1 " * 100])) == 10_000
    with pytest.raises(AnalyzerError, match="pairs of words"):
        with_filters(synonyms(20_000))
    with pytest.raises(TextError, match="expand"):
        with_filters(*[synonyms(200)] * 5).tokens(["w1"])
    with pytest.raises(TextError, match="expand"):
        with_filters(synonyms(200)).tokens(["w1 " * 20_000])


def test_highlights_are_sized_before_they_are_written():
    texts = pa.array(["a " * 2000], pa.large_string())
    how = HighlightOptions(pre_tags=("<" * 10_000_000,), fragment_size=4000)
    with pytest.raises(BadParameterError, match="highlights would exceed"):
        highlight_fragments(texts, make_analyzer().tokens(texts), [{"a"}], how)


def test_the_answer_of_run_analyzer_is_sized_before_it_is_encoded():
    analyzer = with_filters({"type": "synonym", "synonyms": ["a => " + "b" * 100_000]})
    request = AnalyzeRequest(texts=(b"a " * 5000,))
    with pytest.raises(TextError, match="tokens would exceed"):
        results(request, Analysis(request.texts, (analyzer,)))


def test_a_length_filter_takes_any_maximum():
    assert with_filters({"type": "length", "max": 2**64}).terms("some words") == ["some", "words"]
