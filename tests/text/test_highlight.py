"""Highlighting of terms, and the fragments around them."""

from __future__ import annotations

import json
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.model.errors import BadParameterError
from elanus.text.analyzer import make_analyzer
from elanus.text.highlight import HighlightOptions, highlight_fragments, parse_highlight_options


def fragments(text: str, requested: set[str], parameters: Any = None, **options: object) -> list[str]:
    how = parse_highlight_options(
        {name: value if isinstance(value, str) else json.dumps(value) for name, value in options.items()}
    )
    (found,) = highlight_fragments(pa.array([text]), make_analyzer(parameters).tokens([text]), [requested], how)
    return found


@pytest.mark.parametrize(
    ("text", "options", "expected"),
    [
        ("no such word", {}, []),
        ("Ein Wort, ein Satz", {}, ["<em>Ein</em> Wort, <em>ein</em> Satz"]),
        ("x ein y", {"fragment_size": 1}, ["<em>ein</em>"]),
        ("x ein y", {"fragment_size": 5, "fragment_offset": 2}, ["x <em>ein</em>"]),
        ("ein 1 ein 2 ein", {"fragment_size": 3}, ["<em>ein</em>", "<em>ein</em>", "<em>ein</em>"]),
        ("ein 1 ein 2 ein", {"fragment_size": 7, "num_of_fragments": 1}, ["<em>ein</em> 1 <em>ein</em>"]),
        ("ein ein ein", {"pre_tags": ["{", "["], "post_tags": ["}"]}, ["{ein} [ein} {ein}"]),
        ("ein", {"num_of_fragments": 0}, []),
    ],
)
def test_fragments_around_words(text: str, options: dict[str, object], expected: list[str]) -> None:
    assert fragments(text, {"ein"}, **options) == expected


def test_highlights_cover_the_original_text() -> None:
    """Offsets are in characters and ignore stemming; adjacent matches merge into one highlight."""
    german = {"tokenizer": "standard", "filter": ["lowercase", {"type": "stemmer", "language": "german"}]}
    assert fragments("😀 Die Häuser 😀", {"haus"}, german, fragment_size=8) == ["<em>Häuser</em> 😀"]
    assert fragments("学习中文分词器", {"分词", "分词器", "中文"}, {"tokenizer": "jieba"}) == ["<em>中文分词器</em>"]


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(
    st.lists(st.sampled_from(["ein", "é", "Wort", "😀", "ein,"]), max_size=12).map(" ".join),
    st.integers(0, 5), st.integers(1, 12), st.integers(0, 20),
)  # fmt: skip
def test_fragments_are_parts_of_the_text(text: str, offset: int, size: int, count: int) -> None:
    """Fragments are in order, highlight only query terms, and miss none if enough fragments are allowed."""
    how = HighlightOptions((), False, ("<",), (">",), offset, size, count)
    (found,) = highlight_fragments(pa.array([text]), make_analyzer().tokens([text]), [{"ein"}], how)
    plain = [one.replace("<", "").replace(">", "") for one in found]
    assert all(one in text for one in plain)
    assert len(found) <= count
    marks = "".join(found).count("<ein>")
    assert marks == "".join(found).count("<")
    assert marks <= text.count("ein")
    assert marks == text.count("ein") or len(found) == count


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ({"pre_tags": "[]"}, "pre_tags cannot be empty list"),
        ({"post_tags": "<b>"}, "unmarshal post_tags as string array failed"),
        ({"pre_tags": "[1]"}, "unmarshal pre_tags as string array failed"),
        ({"fragment_size": "0"}, "invalid fragment_size: 0"),
        ({"fragment_offset": "-1"}, "invalid fragment_offset: -1"),
        ({"num_of_fragments": "x"}, "invalid num_of_fragments: x"),
        ({"highlight_search_text": "maybe"}, "unmarshal highlight_search_text as bool failed"),
        ({"highlight_query": "{}"}, "unmarshal highlight queries as json array failed"),
        ({"highlight_query": "[1]"}, "item in array is not json object"),
        ({"highlight_query": '[{"text": "a", "type": "TextMatch"}]'}, "must set `field` in query"),
        ({"highlight_query": '[{"text": "a", "type": "No", "field": "f"}]'}, "invalid highlight query type: No"),
    ],
)
def test_invalid_parameters_are_reported(params: dict[str, str], message: str) -> None:
    with pytest.raises(BadParameterError) as caught:
        parse_highlight_options(params)
    assert message in caught.value.message
