"""Filters answered by access paths in memory match the reference, for every type and JSON path."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from elanus.base.thresholds import Thresholds
from elanus.expr import Lookup, evaluate, parse_filter
from elanus.expr.column_source import Scope
from elanus.expr.evaluate import plan_listing
from elanus.model.columns import Column
from elanus.segment import access_paths
from elanus.segment.field_readers import FieldReader, open_reader
from tests.expr.reference import LEAVES, ROWS, SCHEMA, Case, MemorySource, Row
from tests.expr.test_indexed import _ROW
from tests.support.mutation import mutate

SHORT_RUNS = Thresholds(run_rows_min=2)


class SortedRows(MemorySource):
    """Rows whose paths have grown row by row, and are used regardless of cost."""

    def __init__(self, rows: list[Row]) -> None:
        super().__init__(rows)
        self.prepared: dict[object, Any] = {}
        self.derived = self.shreds
        self.used_count = 0

    def field_reader(self, field_id: int) -> FieldReader:
        column = self.column(field_id)
        return open_reader(Column(column.values, column.valid))

    def is_loaded(self, field_id: int) -> bool:
        return True

    def value_bytes(self, field_id: int) -> float:
        return 8.0

    def lookup(self, leaf: Any) -> Lookup | None:
        row_count = self.row_count
        for self.row_count in (0, 1, *range(1, row_count + 1)):
            if (step := access_paths.plan_extension(self, leaf, SHORT_RUNS)) is not None:
                step[1]()
        found = access_paths.look_up(self, self.derived, leaf)
        self.used_count += found is not None
        return None if found is None else replace(found, cost=-1.0)


def check(text: str, rows: list[Row], expected: list[bool]) -> SortedRows:
    source, filter_ = SortedRows(rows), parse_filter(text, SCHEMA)
    assert evaluate(filter_, source).tolist() == expected, text
    listing = filter_.root and plan_listing(filter_.root, Scope(source, None), 100 * len(rows))
    assert not listing or listing.run().tolist() == np.flatnonzero(expected).tolist(), text
    return source


@pytest.mark.extended
@settings(max_examples=150, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(LEAVES, min_size=8, max_size=8), ROWS)
def test_leaves_match_the_reference(cases: list[Case], rows: list[Row]) -> None:
    for case in cases:
        check(case.text, rows, [case.truth(row) is True for row in rows])


ANSWERED = {
    "i64 < 2": [1, 3],
    "1 < i64 <= 3": [0, 2],
    "i64 not in [1, 2]": [0],
    "i64 is null": [4],
    's >= "é"': [1],
    "array_contains(ai, 1)": [0, 2],
    "array_contains_all(ai, [1, 2])": [0],
    'array_contains_any(as_, ["b", "c"])': [1],
}


def check_answered() -> None:
    rows = [
        _ROW,
        _ROW | {"i64": 1, "s": "éa", "ai": [], "as_": ["b", "c"]},
        _ROW | {"i64": 2, "ai": [1, 1]},
        _ROW | {"i64": 1, "s": None, "ai": None},
        _ROW | {"i64": None, "ai": [2]},
    ]
    for text, matches in ANSWERED.items():
        assert check(text, rows, [number in matches for number in range(len(rows))]).used_count, text


def test_paths_answer_each_kind_of_predicate() -> None:
    check_answered()


LISTS = {
    "i8": ([-128, 2, 44, 127], [-129, -128, 1, 127, 128, 300, 258]),
    "i64": ([-(2**63), 2**53, 2**53 + 1, 2**63 - 1], [-(2**63), 0, 1, 2, 2**53 + 1, 2**63 - 1]),
    "d": ([-0.0, 0.1, 2.0, 1e300], [0, 0.1, 0.3, 2, 5, 7.5]),
    "s": (["", "a", "a ", "é"], ["", "a ", "b", "c", "e", "é"]),
}


@pytest.mark.parametrize("field", LISTS)
def test_a_long_list_matches_only_equal_values(field: str) -> None:
    """A constant outside the column's range must not wrap around to a stored value."""
    values, constants = LISTS[field]
    rows = [_ROW | {field: value} for value in values * 2]
    text = f"{field} in {json.dumps(constants, ensure_ascii=False)}"
    assert check(text, rows, [row[field] in constants for row in rows]).used_count


def test_a_long_list_is_rounded_like_a_float_column() -> None:
    rows = [_ROW | {"f": value, "ai": [int(value)]} for value in (0.1, 0.2, 3.0)]
    assert check("f in [0.1, 0.3, 0.7, 3, 1e300]", rows, [True, False, True]).used_count
    assert check("array_contains_any(ai, [1, 2, 3, 3, 4, 4294967296])", rows, [False, False, True]).used_count


def test_a_read_sees_no_row_by_which_a_later_one_extended_the_path() -> None:
    source, leaf = SortedRows([_ROW | {"i64": 1}] * 5), parse_filter("i64 == 1", SCHEMA).root
    source.lookup(leaf)
    source.row_count = 3
    lookup = access_paths.look_up(source, source.derived, leaf)
    assert lookup.rows().tolist() == [0, 1, 2]


@pytest.mark.parametrize(
    "mutant",
    [
        ("_find_spans", 'leaf.operator == "<" else', "False else"),
        ("_list_rows", "if may_repeat:", "if False:"),
        ("_read_values", "if column.valid is not None:", "if False:"),
    ],
    ids=lambda mutant: mutant[0],
)
def test_a_mutant_is_noticed(mutant: tuple[str, str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    mutate(monkeypatch, access_paths, *mutant)
    with pytest.raises(AssertionError):
        check_answered()
