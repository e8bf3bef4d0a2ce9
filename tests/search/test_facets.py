"""Facets, checked against buckets built from dicts."""

from __future__ import annotations

from functools import cmp_to_key
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.model.columns import Column
from elanus.model.errors import BadParameterError
from elanus.model.reads import Aggregate, Hits, OrderKey
from elanus.search.grouping.reduce import group_by_code
from elanus.search.merging.facets import COUNT_ID, SCORE_ID, BoundLevel, Buckets, buckets_of, metric_id
from elanus.search.merging.reduce import queries_of, take_hits
from tests.support.seeded_random import choices

BRAND, TRUTH, PRICE, RATING = 101, 102, 103, 104
Row = dict[int, Any]
ROWS = st.lists(
    choices(
        {
            BRAND: [None, "", "a", "b", "é"],
            TRUTH: [False, True],
            PRICE: [None, *range(-3, 4)],
            RATING: [None, 0.5, 1.0, 2.25],
        }
    ),
    max_size=25,
)
METRICS = st.lists(
    st.just(Aggregate("count"))
    | st.builds(Aggregate, st.sampled_from(["count", "sum", "avg", "min", "max"]), st.sampled_from([PRICE, RATING]))
    | st.builds(Aggregate, st.sampled_from(["min", "max"]), st.just(BRAND)),
    max_size=3,
).map(tuple)


@st.composite
def levels(draw: st.DrawFn) -> list[BoundLevel]:
    keys = draw(st.permutations([BRAND, TRUTH, PRICE]))
    made = []
    while keys and (not made or draw(st.booleans())):
        own = [keys.pop() for _ in range(draw(st.integers(1, len(keys))))]
        metrics = draw(METRICS)
        columns = [COUNT_ID, *own, *(metric_id(position) for position in range(len(metrics)))]
        order = st.lists(st.builds(OrderKey, st.sampled_from(columns), st.booleans(), st.booleans()), max_size=2)
        sort = st.lists(
            st.builds(OrderKey, st.sampled_from([PRICE, RATING, SCORE_ID]), st.booleans(), st.booleans()), max_size=2
        )
        size, top = draw(st.integers(1, 4)), draw(st.integers(0, 3))
        made.append(BoundLevel(tuple(own), size, metrics, tuple(draw(order)), top, tuple(draw(sort))))
    return made


def column(cells: list[Any], field_id: int) -> Column:
    valid = np.array([cell is not None for cell in cells], np.bool_)
    if field_id == BRAND:
        return Column(pa.array([cell or "" for cell in cells], pa.large_string()), valid)
    kind = {TRUTH: np.bool_, PRICE: np.int32, RATING: np.float32}[field_id]
    return Column(np.array([cell or 0 for cell in cells], kind), valid)


def cells(found: Column) -> list[Any]:
    values = found.values.tolist() if isinstance(found.values, np.ndarray) else found.values.to_pylist()
    valid = [True] * len(values) if found.valid is None else found.valid.tolist()
    return [value if has_value else None for value, has_value in zip(values, valid, strict=True)]


# --- the reference
# -------------------------------------------------------------------------------------------------------
def plain_metric(one: Aggregate, rows: list[Row]) -> Any:
    values = [row[one.field_id] for row in rows if row[one.field_id] is not None] if one.field_id else rows
    if one.function == "count":
        return len(values)
    if not values:
        return None
    functions = {"sum": sum, "min": min, "max": max, "avg": lambda values: sum(values) / len(values)}
    return functions[one.function](values)


def compared(order: tuple[OrderKey, ...], value_of: Any) -> Any:
    def compare(left: Any, right: Any) -> int:
        for key in order:
            first, second = value_of(left, key.field_id), value_of(right, key.field_id)
            if first == second:
                continue
            if first is None or second is None:
                return -1 if (first is None) == key.nulls_first else 1
            return -1 if (first < second) != key.descending else 1
        return 0

    return cmp_to_key(compare)


def plain_buckets(rows: list[Row], found: list[BoundLevel]) -> list[Any]:
    """Return nested lists of key, count, metrics, top hits and sub-buckets."""
    if not found:
        return []
    level, *below = found
    groups: dict[tuple[Any, ...], list[Row]] = {}
    for row in rows:
        groups.setdefault(tuple(row[field_id] for field_id in level.key_ids), []).append(row)
    buckets = [(key, own, [plain_metric(one, own) for one in level.metrics]) for key, own in groups.items()]

    def value_of(bucket: Any, field_id: int) -> Any:
        key, own, metrics = bucket
        if field_id == COUNT_ID:
            return len(own)
        return key[level.key_ids.index(field_id)] if field_id > 0 else metrics[-1 - field_id]

    buckets.sort(key=compared(level.order, value_of))
    shown = compared(level.sort, lambda row, field_id: row[field_id])
    return [
        [key, len(own), metrics, [row["hit"] for row in sorted(own, key=shown)[: level.top]], plain_buckets(own, below)]  # type: ignore[index]
        for key, own, metrics in buckets[: level.size]
    ]


def nested(found: list[Buckets], parent_count: int) -> list[list[Any]]:
    """Return each parent's buckets in the reference's format."""
    if not found:
        return [[] for _ in range(parent_count)]
    level, *below = found
    keys = list(zip(*map(cells, level.keys), strict=True))
    metrics = list(zip(*map(cells, level.metrics), strict=True)) or [()] * len(keys)
    under = nested(below, len(keys))
    stops = np.cumsum(level.per_bucket).tolist()
    hits = [level.hits[stop - count : stop].tolist() for stop, count in zip(stops, level.per_bucket, strict=True)]
    made = [list(one) for one in zip(keys, level.counts.tolist(), map(list, metrics), hits, under, strict=True)]
    stops = np.cumsum(level.per_parent).tolist()
    assert len(level.per_parent) == parent_count
    return [made[stop - count : stop] for stop, count in zip(stops, level.per_parent, strict=True)]


@pytest.mark.extended
@settings(max_examples=200, deadline=None)
@given(st.lists(ROWS, min_size=1, max_size=3), levels())
def test_buckets(queries: list[list[Row]], asked: list[BoundLevel]) -> None:
    rows = [row for query in queries for row in query]
    for hit, row in enumerate(rows):
        row.update({SCORE_ID: float(hit // 2), "hit": hit})  # type: ignore[dict-item]
    hits = Hits(
        counts=np.array(list(map(len, queries)), np.int64),
        keys=Column(np.arange(len(rows))),
        scores=np.array([row[SCORE_ID] for row in rows], np.float32),
        fields={one: column([row[one] for row in rows], one) for one in (BRAND, TRUTH, PRICE, RATING)},
    )  # fmt: skip
    expected = [plain_buckets(query, asked) for query in queries]
    assert nested(buckets_of(hits, asked), len(queries)) == expected
    if len(asked) > 1:
        return
    # With a single level, a grouped search already yields the buckets as its groups.
    codes = np.unique([str([row[one] for one in asked[0].key_ids]) for row in rows], return_inverse=True)[1]
    positions = queries_of([hits], len(queries))
    combined = group_by_code(positions * (len(rows) + 1) + codes)[0] if rows else codes
    grouped = take_hits(msgspec.structs.replace(hits, groups=Column(codes)), positions, combined)
    found = buckets_of(grouped, asked)
    assert nested([found[0]._replace(hits=combined[found[0].hits])], len(queries)) == expected


def test_an_overflowing_sum_is_an_error() -> None:
    fields = {101: Column(np.zeros(2, np.int64)), 102: Column(np.full(2, 2**62, np.int64))}
    hits = Hits(counts=np.array([2]), keys=Column(np.arange(2)), scores=np.ones(2, np.float32), fields=fields)
    with pytest.raises(BadParameterError, match="overflows Int64"):
        buckets_of(hits, [BoundLevel((101,), 1, (Aggregate("sum", 102),))], None)
