"""A few short texts get the same term frequencies one by one as in a column."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.functions.bm25 import few_counts, term_counts
from elanus.text.analyzer import make_analyzer

LETTERS = st.sampled_from([*"aB1 .-_\n\0", "é", "Σ", "İ", "ß", "e\u0301", "中", "𐐀", "\u3000", "the ", "x" * 120])


@pytest.mark.parametrize("parameters", ["{}", '{"type": "english"}', '{"tokenizer": "whitespace"}'])
@settings(max_examples=40, deadline=None)
@given(st.lists(LETTERS, max_size=30).map("".join))
def test_one_text_is_counted_like_a_column(parameters: str, text: str) -> None:
    analyzer = make_analyzer(parameters)
    assert few_counts(analyzer.terms(text)) == term_counts(analyzer.tokens([text, "a"]))[0].as_py()
