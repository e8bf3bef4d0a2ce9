"""Min/max pruning never skips a segment with a matching row, and skips those that it can rule out."""

from __future__ import annotations

import math

import msgspec
import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from elanus.expr import evaluate, parse_filter
from elanus.model.channel import ORIGIN
from elanus.model.segment import FileRef, SegmentEntry, ValueRange
from elanus.search import pruning
from elanus.segment import min_max_stats
from tests.expr.reference import CASES, ROWS, SCHEMA, Case, MemorySource, Row

STORED = msgspec.structs.replace(
    SCHEMA, fields=tuple(field for field in SCHEMA.fields if field.name not in ("vector", "text", "st[v]"))
)

STRINGS = msgspec.structs.replace(SCHEMA, fields=tuple(field for field in SCHEMA.fields if field.name == "s"))


def entry(number: int, known: dict[int, ValueRange]) -> SegmentEntry:
    return SegmentEntry(number, 1, 1, 0, ORIGIN, 1, 2, FileRef("", 0, 0), ranges=known)


def needed(entries: list[SegmentEntry], text: str) -> list[bool]:
    found = pruning.SegmentRanges(entries).needed(parse_filter(text, SCHEMA))
    return [one in found for one in entries]


def may_pass(text: str, segments: list[list[Row]]) -> list[bool]:
    """Return, for each segment, whether it would be opened."""
    entries = [
        entry(number, min_max_stats.value_ranges(MemorySource(rows).batch, STORED))
        for number, rows in enumerate(segments)
    ]
    return needed(entries, text)


@pytest.mark.extended
@settings(max_examples=20, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.tuples(CASES, CASES, CASES), ROWS, st.integers(0, 20))
def test_pruned_segments_contain_no_matching_row(cases: tuple[Case, ...], rows: list[Row], nan_at: int) -> None:
    """Includes rows with NULL and NaN."""
    for row in rows[nan_at : nan_at + 1]:
        row["f"] = row["d"] = math.nan
    segments = [rows[start : start + 2] for start in range(0, len(rows), 2)]
    for case in cases:
        parsed = parse_filter(case.text, SCHEMA)
        opened = may_pass(case.text, segments)
        passing = [bool(evaluate(parsed, MemorySource(rows)).any()) for rows in segments]
        assert all(may or not does for may, does in zip(opened, passing, strict=True)), (opened, passing)


WORDS = ["", "a", "ab", "abc", "b", "é"]
TESTS = [f"s {operator} '{word}'" for operator in ("==", "!=", "<", "<=", ">", ">=") for word in WORDS]
TESTS += [f"s like '{word}%'" for word in WORDS[1:]] + [f"s in ['{word}', 'abcd']" for word in WORDS]
TESTS += ["'a' < s < 'abc'", "'a' <= s <= 'ab'"]


@pytest.mark.parametrize("characters", [1, 2, 3])
@pytest.mark.parametrize("texts_max", [1, 4096])
def test_truncated_string_ranges_prune_no_matching_row(
    characters: int, texts_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Tries every pair of a few words as a segment, under every comparison."""
    for module in (min_max_stats, pruning):
        monkeypatch.setattr(module, "RANGE_CHARACTERS_MAX", characters)
    monkeypatch.setattr(pruning, "_TEXTS_MAX", texts_max)
    segments: list[list[Row]] = [[{"s": one}, {"s": other}] for one in WORDS for other in WORDS]
    everything = MemorySource([row for rows in segments for row in rows])
    entries = [
        entry(number, min_max_stats.value_ranges(MemorySource(rows).batch, STRINGS))
        for number, rows in enumerate(segments)
    ]
    table = pruning.SegmentRanges(entries)
    for text in [*TESTS, *(f"not ({test})" for test in TESTS)]:
        parsed = parse_filter(text, SCHEMA)
        passing = np.flatnonzero(evaluate(parsed, everything).reshape(-1, 2).any(axis=1))
        assert set(passing.tolist()) <= {one.segment_id for one in table.needed(parsed)}, text


def rows(*values: int | None) -> list[Row]:
    """Return the rows of a segment whose fields hold these values."""
    return [
        {"pk": 1, "i32": 1, "i64": value, "s": None if value is None else f"s{value:03}", "b": None, "f": value}
        for value in values
    ]


SEGMENTS = [rows(0, 9), rows(10, None, 19), rows(20, 20), rows(None)]


@pytest.mark.parametrize(
    ("text", "opened"),
    [
        ("i64 < 10", [1, 0, 0, 0]),
        ("i64 <= 10", [1, 1, 0, 0]),
        ("not (i64 < 10)", [0, 1, 1, 0]),
        ("i64 == 15", [0, 1, 0, 0]),
        ("i64 != 20", [1, 1, 0, 0]),
        ("9 < i64 < 20", [0, 1, 0, 0]),
        ("not (9 < i64 < 20)", [1, 0, 1, 0]),
        ("i64 in [5, 20, 400]", [1, 0, 1, 0]),
        ("i64 in []", [0, 0, 0, 0]),
        ("i64 is null", [0, 1, 0, 1]),
        ("i64 is not null", [1, 1, 1, 0]),
        ("i64 < 5 or f > 19.5", [1, 0, 1, 0]),
        ("i64 < 15 and f > 12.5", [0, 1, 0, 0]),
        ("i64 < 5 or dyn == 1", [1, 1, 1, 1]),
        ("i64 < 5 and dyn == 1", [1, 0, 0, 0]),
        ("s == 's015'", [0, 1, 0, 0]),
        ("s in ['s001', 's999']", [1, 0, 0, 0]),
        ("s like 's00%'", [1, 0, 0, 0]),
        ("s like 's%'", [1, 1, 1, 0]),
        ("i64 + 1 == 2", [1, 1, 1, 1]),
    ],
)
def test_segments_ruled_out_by_filter_are_pruned(text: str, opened: list[int]) -> None:
    assert may_pass(text, SEGMENTS) == [bool(one) for one in opened]


def test_segments_without_ranges_are_opened() -> None:
    """Older stores have no min/max statistics."""
    known = entry(1, {102: ValueRange(5, 6, False)})
    assert needed([entry(0, {}), known], "i64 == 4") == [True, False]


def test_pruning_result_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pruning, "CACHED_FILTERS_MAX", 3)
    entries = [entry(number, {102: ValueRange(number, number, False)}) for number in range(5)]
    table = pruning.SegmentRanges(entries)
    filters = [parse_filter("i64 == {number}", SCHEMA, {"number": number}) for number in range(5)]
    for number in (0, 1, 0, 2, 3, 4, 4, 0):
        assert table.needed(filters[number]) == [entries[number]]
        assert len(table._needed) <= 3
