"""Collapsing element hits into row hits, checked against a per-row reference."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.functions.rankers import AVERAGE, MAX, SUM
from elanus.model.columns import Column
from elanus.model.reads import Hits
from elanus.search.grouping.collapse import Collapse, collapse_elements

Found = list[tuple[int, int, int]]
"""Row, element and score of each hit of a query."""
FOUND = st.lists(st.tuples(st.integers(0, 4), st.integers(0, 9), st.integers(-6, 6)), max_size=15)


def hits_of(queries: list[Found], *, larger: bool) -> Hits:
    sign = -1 if larger else 1
    found = [one for hits in queries for one in sorted(hits, key=lambda one: (sign * one[2], one[0], one[1]))]
    return Hits(
        counts=np.array([len(hits) for hits in queries]),
        keys=Column(np.array([row for row, _, _ in found], np.int64)),
        scores=np.array([score for _, _, score in found], np.float32),
        elements=np.array([element for _, element, _ in found], np.int64),
        read_timestamp=1,
    )


@pytest.mark.extended
@given(st.lists(FOUND, min_size=1, max_size=3), st.sampled_from([MAX, SUM, AVERAGE]), st.integers(0, 3), st.booleans())
@settings(max_examples=300)
def test_element_hits_collapse_to_rows(queries: list[Found], strategy: str, top: int, larger: bool) -> None:
    rows = collapse_elements(hits_of(queries, larger=larger), Collapse(strategy, top), larger_is_better=larger)
    expected: list[list[tuple[int, float]]] = []
    for found in queries:
        by_row: dict[int, list[int]] = {}
        for row, _, score in found:
            by_row.setdefault(row, []).append(score)
        best = {row: sorted(scores, reverse=larger)[: top or None] for row, scores in by_row.items()}
        scored = {
            row: scores[0] if strategy == MAX else sum(scores) / (len(scores) if strategy == AVERAGE else 1)
            for row, scores in best.items()
        }
        expected.append(sorted(scored.items(), key=lambda one: (-one[1] if larger else one[1], one[0])))
    flat = [one for hits in expected for one in hits]
    assert rows.counts.tolist() == [len(hits) for hits in expected]
    assert rows.keys.values.tolist() == [row for row, _ in flat]
    assert rows.scores.tolist() == pytest.approx([score for _, score in flat], rel=1e-6)
    assert rows.elements is None
