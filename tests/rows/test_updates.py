"""Partial field updates and write conditions, checked against plain Python."""

from __future__ import annotations

import json
import random
from copy import deepcopy
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from elanus.model.columns import Column, arrow_type
from elanus.model.errors import BadParameterError
from elanus.model.requests import Comparison, FieldOperation, FieldUpdate, MissingRow, WriteCondition
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.rows.field_ops import Change, apply_field_change
from elanus.rows.json_paths import json_steps
from elanus.rows.write_conditions import rows_to_write

AT = FieldOperation.REPLACE_AT
DOC = FieldSchema(100, "doc", DataType.JSON)
KEYS = ("a", "b", "1", "", "a[1].b", 'q"', "é", "\\")


def keys_of(count: int) -> Column:
    return Column(np.arange(count))


# --- elements -------------------------------------------------------------------------------------------------------
ELEMENTS: dict[DataType, Any] = {
    DataType.INT8: lambda chance: chance.randrange(-9, 9),
    DataType.BOOL: lambda chance: chance.random() < 0.5,
    DataType.VARCHAR: lambda chance: chance.choice(["", "ä", "long text"]),
}


@pytest.mark.parametrize("element", ELEMENTS)
@pytest.mark.parametrize("seed", range(10))
def test_an_element_is_replaced_as_in_a_list(element: DataType, seed: int) -> None:
    rng, draw = random.Random(seed), ELEMENTS[element]
    index = rng.randrange(3)
    rows = [[draw(rng) for _ in range(index + 1 + rng.randrange(3))] for _ in range(rng.randrange(1, 9))]
    operands = [[draw(rng)] for _ in rows]
    field = FieldSchema(100, "f", DataType.ARRAY, element_type=element, type_params={"max_capacity": "9"})
    kind = arrow_type(DataType.ARRAY, element)
    padded = Column(pa.array([[draw(rng)], *rows], kind)).slice(1, len(rows) + 1)
    found = apply_field_change(
        field, Change(AT, (index,)), keys_of(len(rows)), padded, Column(pa.array(operands, kind))
    )
    for row, operand in zip(rows, operands, strict=True):
        row[index] = operand[0]
    assert found.values.to_pylist() == rows and found.values.type == kind


@pytest.mark.parametrize("seed", range(10))
def test_a_vector_of_a_list_is_replaced(seed: int) -> None:
    rng = random.Random(seed)
    index = rng.randrange(3)
    lengths = [index + 1 + rng.randrange(3) for _ in range(rng.randrange(1, 9))]
    rows = [np.array([[rng.randrange(9), row] for _ in range(count)], "<f4") for row, count in enumerate(lengths)]
    operands = [np.array([[row, rng.random()]], "<f4") for row in range(len(rows))]
    field = FieldSchema(
        100, "s[v]", DataType.ARRAY_OF_VECTOR, element_type=DataType.FLOAT_VECTOR, type_params={"dim": "2"}
    )

    def column(many: list[np.ndarray]) -> Column:
        return Column(pa.array([b"12345678", *(one.tobytes() for one in many)], pa.large_binary())).slice(
            1, len(many) + 1
        )

    found = apply_field_change(field, Change(AT, (index,)), keys_of(len(rows)), column(rows), column(operands))
    for row, operand in zip(rows, operands, strict=True):
        row[index] = operand[0]
    assert found.values.to_pylist() == [row.tobytes() for row in rows]


def test_out_of_range_index_is_rejected() -> None:
    field = FieldSchema(100, "f", DataType.ARRAY, element_type=DataType.INT64, type_params={"max_capacity": "9"})
    kind, keys = arrow_type(DataType.ARRAY, DataType.INT64), Column(np.array([5, 6]))
    current, operand = pa.array([[1, 2], [1]], kind), Column(pa.array([[9], [9]], kind))
    with pytest.raises(BadParameterError, match=r'"f" of row 6 has 1 elements, and none at \[1\]'):
        apply_field_change(field, Change(AT, (1,)), keys, Column(current), operand)
    with pytest.raises(BadParameterError, match='"f" of row 5 is null'):
        apply_field_change(field, Change(AT, (0,)), keys, Column(current, np.array([False, True])), operand)


# --- documents ------------------------------------------------------------------------------------------------------
def value(rng: random.Random, depth: int) -> Any:
    kind = rng.randrange(4 if depth else 2)
    if kind == 3:
        return {key: value(rng, depth - 1) for key in rng.sample(KEYS, rng.randrange(4))}
    if kind == 2:
        return [value(rng, depth - 1) for _ in range(rng.randrange(4))]
    return rng.choice([None, True, 7, -0.5, "text", '{"a":1}'])


def put(document: Any, steps: list[Any], new: Any) -> Any:
    """The reference update; returns None if the path does not exist."""
    made = at = deepcopy(document)
    for number, step in enumerate(steps):
        is_last = number + 1 == len(steps)
        if isinstance(step, str):
            if not isinstance(at, dict) or (step not in at and not is_last):
                return None
        elif not isinstance(at, list) or step >= len(at):
            return None
        if is_last:
            at[step] = new
        else:
            at = at[step]
    return made


@pytest.mark.parametrize("seed", range(150))
def test_a_value_is_put_into_a_document(seed: int) -> None:
    rng = random.Random(seed)
    document, new = {"a": value(rng, 3), "b": value(rng, 2)}, value(rng, 1)
    steps: list[Any] = []
    at: Any = document
    while not steps or (isinstance(at, dict | list) and rng.random() < 0.8):
        there = list(at) if isinstance(at, dict) else list(range(len(at)))
        steps.append(rng.choice([*there, *there, rng.choice(KEYS), rng.randrange(4)]))
        at = at[steps[-1]] if steps[-1] in there else None
    path = "".join(f"[{json.dumps(step, ensure_ascii=rng.random() < 0.5)}]" for step in steps)
    assert json_steps(path) == tuple(steps)
    current = Column(pa.array([json.dumps(document).encode()], pa.large_binary()))
    operand = Column(pa.array([msgspec.json.encode(new)], pa.large_binary()))
    expected = put(document, steps, new)
    if expected is None:
        with pytest.raises(BadParameterError, match="of row 0 is"):
            apply_field_change(DOC, Change(AT, tuple(steps)), keys_of(1), current, operand)
    else:
        found = apply_field_change(DOC, Change(AT, tuple(steps)), keys_of(1), current, operand)
        assert json.loads(found.values[0].as_py()) == expected


def test_json_outside_the_path_keeps_its_formatting() -> None:
    current = Column(
        pa.array([b'{"n": 1.10, "big": 123456789012345678901234567890, "l": [1e2, 2]}'], pa.large_binary())
    )
    found = apply_field_change(
        DOC, Change(AT, ("l", 1)), keys_of(1), current, Column(pa.array([b"3.0"], pa.large_binary()))
    )
    assert found.values[0].as_py() == b'{"n":1.10,"big":123456789012345678901234567890,"l":[1e2,3.0]}'


@pytest.mark.parametrize(
    "path", ["", "a", '["a"', "[a]", "[-1]", "[01]", '["a"] [1]', '["a"].b', '["\\x"]', "[1]" * 65]
)
def test_invalid_json_paths_are_rejected(path: str) -> None:
    with pytest.raises(BadParameterError, match="is not a valid JSON path"):
        json_steps(path)


# --- conditions -----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("missing", MissingRow)
@pytest.mark.parametrize("comparison", Comparison)
@pytest.mark.parametrize("seed", range(12))
def test_condition_is_evaluated_per_row(missing: MissingRow, comparison: Comparison, seed: int) -> None:
    rng = random.Random(seed)
    count = rng.randrange(1, 7)
    edge = [-(1 << 63), -1, 0, 1, (1 << 63) - 1]
    sent, stored = ([rng.choice(edge) for _ in range(count)] for _ in range(2))
    valid = [rng.random() < 0.7 for _ in range(count)]
    positions = [rng.choice([-1, *range(count)]) for _ in range(count)]
    known = None if rng.random() < 0.1 else Column(np.array(stored), np.array(valid) if rng.random() < 0.8 else None)
    if known is None:
        positions = [-1] * count

    def is_written(row: int) -> bool:
        position = positions[row]
        if position < 0:
            return missing is MissingRow.INSERT
        if known is not None and known.valid is not None and not valid[position]:
            return True
        return sent[row] > stored[position] or (comparison == 2 and sent[row] == stored[position])

    condition = WriteCondition("version", comparison, missing)
    arguments = (condition, keys_of(count), np.array(positions), Column(np.array(sent)), known)
    if missing is MissingRow.REFUSE and -1 in positions:
        with pytest.raises(BadParameterError, match=f"no row with primary key {positions.index(-1)}"):
            rows_to_write(*arguments)
    else:
        assert rows_to_write(*arguments).tolist() == [is_written(row) for row in range(count)]


def test_updates_name_their_fields() -> None:
    assert FieldUpdate("f", FieldOperation.APPEND) == FieldUpdate("f", FieldOperation.APPEND, "")
