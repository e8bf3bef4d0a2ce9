"""ORDER BY with a limit selects before it sorts, and returns the rows of a full sort."""

from __future__ import annotations

import json
import random
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from elanus.expr.column_source import Scope, ShredCache
from elanus.expr.execution import json_shredding
from elanus.model.columns import BINARY, STRING, Column, Rows
from elanus.model.reads import OrderKey
from elanus.search.merging.order_by import ordered_rows, preselect_rows

ROW_COUNT = 600
FLAG, INTEGER, FLOAT, TEXT, DOCUMENT = range(101, 106)
TEXTS = ["", "a", "a\0", "a\n", "ab", "Z", "é", "語", "😀", "\uffff"]
JSON_FAMILIES: list[list[Any]] = [
    [False, True],
    [-1, 0, 2, 3],
    [-0.0, 0, 0.0, 2, 2.0, 2.5],
    [2**53, 2**53 + 1, float(2**53), 2**63 - 1, 2**64],
    TEXTS,
    [None, [1], {"a": 1}],
]


class Table:
    """Columns of few distinct values, each with its own share of nulls."""

    def __init__(self, rng: random.Random) -> None:
        def draw(values: list[Any]) -> list[Any]:
            return rng.choices(values, [rng.random() ** 4 for _ in values], k=ROW_COUNT)

        scalars = [value for family in rng.sample(JSON_FAMILIES, rng.choice([1, 1, 2, 6])) for value in family]
        values = {
            FLAG: np.array(draw([False, True])),
            INTEGER: np.array(draw([-(2**63), *range(30), 2**63 - 1])),
            FLOAT: np.array(draw([-np.inf, -0.0, 0.0, 0.1, 0.2, np.inf, np.nan]), np.float32),
            TEXT: pa.array(draw(TEXTS), STRING),
            DOCUMENT: pa.array([json.dumps({"k": value}).encode() for value in draw(scalars)], BINARY),
        }
        self.row_count, self.shreds = ROW_COUNT, ShredCache()
        self.columns = {
            field_id: Column(one, np.array(draw([False, True])) if rng.random() < 0.5 else None)
            for field_id, one in values.items()
        }

    def column(self, field_id: int) -> Column:
        return self.columns[field_id]

    def sort(self, rows: Rows, order: list[OrderKey]) -> list[int]:
        columns = [self.column(key.field_id).take(rows) for key in order]
        return list(rows[ordered_rows(columns, order, np.arange(len(rows)), -1)])


@pytest.mark.parametrize("seed", range(4))
def test_the_selection_has_the_first_rows_of_a_full_sort(seed: int) -> None:
    rng, selected_counts = random.Random(seed), []
    for table in (Table(rng) for _ in range(10)):
        for _ in range(12):
            field_ids = rng.sample([*table.columns, DOCUMENT, DOCUMENT], rng.randint(1, 3))
            order = [
                OrderKey(one, rng.random() < 0.5, rng.random() < 0.5, ("k",) * (one == DOCUMENT)) for one in field_ids
            ]
            some = rng.choice([None, np.array(rng.sample(range(ROW_COUNT), rng.choice([50, 400])))])
            rows, limit = np.arange(ROW_COUNT) if some is None else some, rng.choice([1, 2, 5, 40])
            selected = rows[preselect_rows(Scope(table, some), order, limit)]
            assert table.sort(selected, order)[:limit] == table.sort(rows, order)[:limit], order
            selected_counts.append(len(selected) / len(rows))
    assert np.median(selected_counts) < 0.15


def test_a_further_key_is_read_only_for_ties_and_a_path_is_parsed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    table, parsed_counts, parse = Table(random.Random(0)), [], json_shredding.shred_column
    table.columns[INTEGER] = Column(np.arange(ROW_COUNT) // 20)

    def count(column: Column, path: json_shredding.Path) -> json_shredding.Shred:
        parsed_counts.append(len(column))
        return parse(column, path)

    monkeypatch.setattr(json_shredding, "shred_column", count)
    by_path = OrderKey(DOCUMENT, path=("k",))
    for order in ([OrderKey(INTEGER), by_path], [by_path], [by_path]):
        preselect_rows(Scope(table, None), order, 1)
    assert parsed_counts == [20, ROW_COUNT]


@pytest.mark.parametrize("descending", [False, True])
def test_values_without_ties_lose_no_row_at_the_cutoff(descending: bool) -> None:
    table = Table(random.Random(0))
    table.columns[INTEGER] = Column(-np.arange(ROW_COUNT) if descending else np.arange(ROW_COUNT))
    for limit in range(1, 8):
        selected = preselect_rows(Scope(table, None), [OrderKey(INTEGER, descending)], limit)
        assert selected[:limit].tolist() == list(range(limit))
