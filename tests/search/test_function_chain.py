"""Function chains, checked against the same steps in plain Python."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.model.chains import KEY, SCORE, Chain, Combine, DecayFactor, Limit, Map, RoundTo, Sort
from elanus.model.columns import Column
from elanus.model.reads import Hits
from elanus.search.ranking.function_chain import apply_chain

FIELDS = {"price": 101, "name": 102}
Row = dict[str, Any]
ROWS = st.lists(
    st.fixed_dictionaries({"price": st.none() | st.integers(-3, 3), "name": st.sampled_from("abc")}), max_size=8
)
NUMBERS = st.sampled_from([SCORE, "price", "made", KEY])
EXPRESSIONS = st.one_of(
    st.builds(
        Combine,
        st.lists(NUMBERS, min_size=2, max_size=3).map(tuple),
        st.sampled_from(["sum", "multiply", "max", "min", "avg"]),
    ),
    st.builds(lambda one, two: Combine((one, two), "weighted", (0.5, 2.0)), NUMBERS, NUMBERS),
    st.builds(RoundTo, NUMBERS, st.integers(0, 1)),
    st.builds(
        lambda name, shape: DecayFactor(input=name, shape=shape, origin=1.0, scale=2.0, offset=0.5),
        NUMBERS, st.sampled_from(["gauss", "exp", "linear"]),
    ),
)  # fmt: skip
STEPS = st.lists(
    st.builds(Map, st.sampled_from([SCORE, "made"]), EXPRESSIONS)
    | st.builds(Sort, st.sampled_from([SCORE, "price", "name", "made"]), st.booleans(), st.sampled_from(["", KEY]))
    | st.builds(Limit, st.integers(1, 6), st.integers(0, 2)),
    max_size=5,
)
FIRST = Map("made", Combine((SCORE, KEY), "sum"))


def computed(row: Row, expression: Any) -> float | None:
    names = expression.inputs if isinstance(expression, Combine) else (expression.input,)
    values = [row[name] for name in names]
    if None in values:
        return None
    match expression:
        case Combine(_, "weighted", weights):
            return sum(value * weight for value, weight in zip(values, weights, strict=True))
        case Combine(_, mode):
            functions = {"sum": sum, "multiply": math.prod, "max": max, "min": min}
            return sum(values) / len(values) if mode == "avg" else functions[mode](values)
        case RoundTo(_, decimals):
            return math.floor(values[0] * 10**decimals + 0.5) / 10**decimals
    away = max(0.0, abs(values[0] - expression.origin) - expression.offset)
    if expression.shape == "linear":
        return max(expression.decay, 1 - away * (1 - expression.decay) / expression.scale)
    power = (away / expression.scale) ** 2 if expression.shape == "gauss" else away / expression.scale
    return float(expression.decay**power)


def plainly(rows: list[Row], steps: list[Any]) -> list[Row]:
    for step in steps:
        match step:
            case Map(output, expression):
                rows = [row | {output: computed(row, expression)} for row in rows]
            case Limit(limit, offset):
                rows = rows[offset : offset + limit]
            case Sort(column, descending, then):
                if then:
                    rows = sorted(rows, key=lambda row, then=then: row[then])  # type: ignore[misc]
                some = [row for row in rows if row[column] is not None]
                # The sort is stable in both directions.
                some = sorted(some[::-1] if descending else some, key=lambda row, column=column: row[column])  # type: ignore[misc]
                rows = (some[::-1] if descending else some) + [row for row in rows if row[column] is None]
    return rows


@pytest.mark.extended
@settings(max_examples=200, deadline=None)
@given(st.lists(ROWS, min_size=1, max_size=3), STEPS, st.booleans())
def test_chains(queries: list[list[Row]], steps: list[Any], turned: bool) -> None:
    chain = Chain((FIRST, *steps), FIELDS)
    expected: list[Row] = []
    counts, keys = [], 0
    for query in queries:
        rows = [
            row | {KEY: keys + position, SCORE: float(position // 2) * (-1) ** turned}
            for position, row in enumerate(query)
        ]
        keys += len(rows)
        expected += (found := plainly(rows, list(chain.steps)))
        counts.append(len(found))
    rows = [row for query in queries for row in query]
    prices = [row["price"] for row in rows]
    are_known = np.array([one is not None for one in prices], np.bool_)
    hits = Hits(
        counts=np.array(list(map(len, queries)), np.int64),
        keys=Column(np.arange(keys)),
        scores=np.array([position // 2 for query in queries for position in range(len(query))], np.float32),
        fields={
            101: Column(np.array([one or 0 for one in prices], np.int32), are_known),
            102: Column(pa.array([row["name"] for row in rows], pa.large_string())),
        },
    )  # fmt: skip
    found_hits = apply_chain(hits, chain, turned=turned)
    assert found_hits.counts.tolist() == counts
    assert found_hits.keys.values.tolist() == [row[KEY] for row in expected]
    scores = [row[SCORE] or 0 for row in expected] if chain.writes_score else [(row[KEY]) for row in expected]
    if chain.writes_score:
        assert found_hits.scores.tolist() == pytest.approx(scores, rel=1e-5)
    else:
        assert found_hits.scores.tolist() == hits.scores[scores].tolist()
