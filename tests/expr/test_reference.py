"""The columnar evaluator against the reference, on generated rows and generated filters."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from elanus.expr import evaluate, parse_filter
from tests.expr.reference import CASES, LEAVES, ROWS, SCHEMA, Case, MemorySource, Row

_SETTINGS = settings(max_examples=34, deadline=None, suppress_health_check=list(HealthCheck))
"""Each example checks three filters, because generating the rows is the expensive part."""


def _check(cases: tuple[Case, ...], rows: list[Row], picks: list[int]) -> None:
    source = MemorySource(rows)
    for case in cases:
        _check_one(case, rows, picks, source)


def _check_one(case: Case, rows: list[Row], picks: list[int], source: MemorySource) -> None:
    parsed = parse_filter(case.text, SCHEMA)
    requested = [case.truth(row) is True for row in rows]
    assert evaluate(parsed, source).tolist() == requested
    chosen = np.array([pick % len(rows) for pick in picks], np.int64)
    expected = [requested[row] for row in chosen.tolist()]
    assert evaluate(parsed, source, chosen).tolist() == expected
    # A second run uses the cached shreds; a fresh source sees the subset first.
    assert evaluate(parsed, source, chosen).tolist() == expected
    assert evaluate(parsed, MemorySource(rows), chosen).tolist() == expected


@pytest.mark.extended
@_SETTINGS
@given(st.tuples(LEAVES, LEAVES, LEAVES), ROWS, st.lists(st.integers(0, 11), max_size=6))
def test_leaves_match_reference(cases: tuple[Case, ...], rows: list[Row], picks: list[int]) -> None:
    """Every kind of leaf, on whole sources and on row subsets, cached and not."""
    _check(cases, rows, picks)


@pytest.mark.slow
@_SETTINGS
@given(st.tuples(CASES, CASES, CASES), ROWS, st.lists(st.integers(0, 11), max_size=6))
def test_trees_match_reference(cases: tuple[Case, ...], rows: list[Row], picks: list[int]) -> None:
    """Nested and/or/not over all leaves: Kleene logic survives negation normal form and narrowing."""
    _check(cases, rows, picks)
