"""Ordering hits by fields and JSON paths, checked against Python's sort."""

from __future__ import annotations

import json
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.model.columns import Column
from elanus.model.reads import Hits, OrderKey
from elanus.search.merging.order_by import ordered_hits

NUMBER, DOCUMENT = 101, 102
VALUES = [None, False, True, -1, 2, 2.5, 2**53, 2**53 + 1, "", "a", "é", "中", [1], {"x": 1}]
KEYS = [OrderKey(NUMBER), OrderKey(DOCUMENT, path=("k",)), OrderKey(DOCUMENT, path=("l", 0))]
Row = dict[str, Any]
ROW: st.SearchStrategy[Row] = st.fixed_dictionaries(
    {
        "number": st.none() | st.integers(-2, 2),
        "group": st.none() | st.integers(0, 2),
        "json": st.fixed_dictionaries({}, optional={"k": st.sampled_from(VALUES), "l": st.lists(st.integers(0, 1))}),
    }
)
ORDERS = st.lists(
    st.builds(
        lambda key, descending, nulls_first: OrderKey(key.field_id, descending, nulls_first, key.path),
        st.sampled_from(KEYS), st.booleans(), st.booleans(),
    ),
    min_size=1, max_size=3,
)  # fmt: skip


def nullable(cells: list[int | None]) -> Column:
    return Column(np.array([one or 0 for one in cells], np.int16), np.array([one is not None for one in cells]))


def hits_of(queries: list[list[Row]], *, in_groups: bool) -> Hits:
    """Return hits numbered by their position."""
    rows = [row for query in queries for row in query]
    numbers, groups = [row["number"] for row in rows], [row["group"] for row in rows]
    return Hits(
        counts=np.array(list(map(len, queries)), np.int64),
        keys=Column(np.arange(len(rows))),
        scores=np.arange(len(rows), dtype=np.float32),
        fields={
            NUMBER: nullable(numbers),
            DOCUMENT: Column(pa.array([json.dumps(row["json"]).encode() for row in rows], pa.large_binary())),
        },
        groups=nullable(groups) if in_groups else None,
    )


def place_of(row: Row, key: OrderKey) -> tuple[Any, ...] | None:
    """Return the row's sort key, or None for null."""
    value = row["number"] if key.field_id == NUMBER else row["json"].get(key.path[0])
    if key.path[1:]:
        value = value[0] if value else None
    if value is None or isinstance(value, list | dict):
        return None
    return (isinstance(value, int | float) + 2 * isinstance(value, str) - isinstance(value, bool), value)


def plainly_ordered(blocks: list[list[int]], rows: list[Row], order: list[OrderKey]) -> list[int]:
    """Order blocks of hits by their first hit, with one stable sort per key, last key first."""
    for key in reversed(order):
        nulls = [block for block in blocks if place_of(rows[block[0]], key) is None]
        others = [block for block in blocks if place_of(rows[block[0]], key) is not None]
        # A descending sort must also be stable.
        others = others[::-1] if key.descending else others
        others.sort(key=lambda block, key=key: place_of(rows[block[0]], key))  # type: ignore[misc]
        others = others[::-1] if key.descending else others
        blocks = nulls + others if key.nulls_first else others + nulls
    return [hit for block in blocks for hit in block]


@pytest.mark.extended
@settings(max_examples=200, deadline=None)
@given(st.lists(st.lists(ROW, max_size=12), min_size=1, max_size=3), ORDERS, st.booleans())
def test_hits_are_ordered_query_by_query(queries: list[list[Row]], order: list[OrderKey], in_groups: bool) -> None:
    if in_groups:
        queries = [sorted(query, key=lambda row: (row["group"] is None, row["group"] or 0)) for query in queries]
    expected: list[int] = []
    rows = [row for query in queries for row in query]
    first = 0
    for query in queries:
        blocks: list[list[int]] = []
        for hit, row in enumerate(query, first):
            if in_groups and blocks and rows[blocks[-1][0]]["group"] == row["group"]:
                blocks[-1].append(hit)
            else:
                blocks.append([hit])
        expected += plainly_ordered(blocks, rows, order)
        first += len(query)
    hits = hits_of(queries, in_groups=in_groups)
    found = ordered_hits(hits, order)
    assert found.keys.values.tolist() == expected
    assert found.scores.tolist() == expected
    assert found.counts.tolist() == hits.counts.tolist()


def test_empty_hits_can_be_ordered() -> None:
    nothing = msgspec.structs.replace(hits_of([[], []], in_groups=False), fields={})
    assert ordered_hits(nothing, [OrderKey(NUMBER)]).counts.tolist() == [0, 0]
