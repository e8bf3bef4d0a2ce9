"""The fast path for one short text gives the same tokens, terms and counts as the columnar path."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
from hypothesis import given
from hypothesis import strategies as st

from elanus.functions.bm25 import few_counts, term_counts
from elanus.text.analyzer import Analyzer, make_analyzer
from elanus.text.tokens import Tokens

ANALYZERS = [make_analyzer(one) for one in ({}, {"type": "english"}, {"tokenizer": "whitespace"})]


def told(tokens: Tokens, text: int) -> list[tuple[str, int, int, int]]:
    """Return the term, position, start and end of each token of a text."""
    terms, (start, end) = tokens.terms.to_pylist(), tokens.offsets[text : text + 2].tolist()
    numbers = tokens.term_numbers[start:end].tolist()
    columns = (tokens.positions, tokens.starts, tokens.ends)
    return list(zip([terms[one] for one in numbers], *(column[start:end].tolist() for column in columns), strict=True))


@given(st.text(st.characters(codec="ascii"), max_size=40) | st.text(max_size=12), st.sampled_from(ANALYZERS))
def test_short_text_fast_path_matches_columnar_path(text: str, analyzer: Analyzer) -> None:
    alone = analyzer.tokens(pa.array([text], pa.large_string()))
    among = analyzer.tokens(pa.array(["one, two", text, "three"], pa.large_string()))
    assert told(alone, 0) == told(among, 1)
    assert analyzer.terms(text) == [term for term, *_ in told(among, 1)]
    assert list(analyzer.locate_terms(text)[1]) == among.take(np.array([1])).positions.tolist()
    assert few_counts(analyzer.terms(text)) == term_counts(among)[1].as_py()
