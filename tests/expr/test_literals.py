"""A filter means the same, and fails alike, whether or not its literals become template values."""

from __future__ import annotations

import random
from datetime import UTC
from typing import Any

import msgspec
import pytest

from elanus.expr import FilterError, filters, parse_filter
from elanus.expr.binding.bound_tree import And, Between
from elanus.expr.parsing.literals import split_literals
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType

SCHEMA = CollectionSchema(
    name="c",
    fields=(
        FieldSchema(100, "id", DataType.INT64, is_primary=True),
        FieldSchema(101, "small", DataType.INT8),
        FieldSchema(102, "ratio", DataType.FLOAT),
        FieldSchema(103, "name", DataType.VARCHAR),
        FieldSchema(104, "meta", DataType.JSON),
    ),
)
OPERANDS = ("id", "small", "ratio", "name", 'meta["a"]', 'meta["b == 1"]', "id + 1", "3", "1 < id", "missing")
LITERALS = (
    *("0", "7", "-7", "300", "010", "1.5", "-0.0", "1e3", "0x1F", "2 + 3", str(1 << 63), "true", "{n}"),
    *("''", '"a"', "'é'", '"x > 1 and y"', "'say \"a\" == 1)'", r'"a\n"', 'r"a"'),
)


def draw_filter(rng: random.Random, depth: int = 2) -> str:
    """Return a filter that is valid more often than not."""
    if depth and rng.random() < 0.5:
        joined = rng.choice((" and ", " OR ", "&&", " || ")).join(draw_filter(rng, depth - 1) for _ in range(2))
        return rng.choice(("{}", "({})", "not ({})")).format(joined)
    operand = rng.choice(OPERANDS)
    fitting = LITERALS[13:] if operand == "name" else LITERALS[:4]
    literals = rng.choices(fitting if rng.random() < 0.8 else LITERALS, k=rng.randint(1, 3))
    if operand.startswith("meta") and rng.random() < 0.3:
        return f"json_contains_{rng.choice(('any', 'all'))}({operand}, [{', '.join(literals)}])"
    if rng.random() < 0.3:
        return f"{operand} {rng.choice(('in', 'not in', 'IN'))} [{rng.choice((',', ', ')).join(literals)}]"
    return rng.choice(("", " ")).join((operand, rng.choice(("==", "!=", "<", "<=", ">", ">=", "<<")), literals[0]))


def describe(value: Any) -> Any:
    """Return a bound tree as nested lists, with the types of its constants."""
    if isinstance(value, msgspec.Struct):
        return [type(value), *map(describe, msgspec.structs.astuple(value))]
    if isinstance(value, tuple | list):
        return list(map(describe, value))
    if type(value).__name__.endswith("Set"):
        names = getattr(value, "__slots__", None) or vars(value)
        return [type(value), *(describe(getattr(value, name)) for name in names if not name.startswith("_"))]
    return describe(value.tolist()) if getattr(value, "ndim", 0) or hasattr(value, "to_pylist") else repr(value)


def bind_text(text: str) -> Any:
    try:
        return describe(filters._bind_text(text, SCHEMA, {"n": 4}, UTC))
    except FilterError as error:
        return error.message


def test_literals_as_templates_bind_alike(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(1)
    texts = [draw_filter(rng) for _ in range(1500)]
    shared = list(map(bind_text, texts))
    valid = [text for text, bound in zip(texts, shared, strict=True) if not isinstance(bound, str)]
    assert sum(bool(split_literals(text)[1]) for text in valid) > 300
    monkeypatch.setattr(filters, "split_literals", lambda text: (text, {}))
    for text, bound in zip(texts, shared, strict=True):
        assert bound == bind_text(text), text


def test_filters_that_differ_in_literals_are_parsed_once() -> None:
    parse_filter('small == 1 and name in ["a"]', SCHEMA)
    misses = filters.parsed_tree.cache_info().misses
    for number in range(2, 20):
        parse_filter(f"small == {number} and name in ['b', \"{number}\"]", SCHEMA)
    assert filters.parsed_tree.cache_info().misses == misses


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("id >= 1 and id < 5", Between),
        ("id > 5 and id < 5", And),
        ("id > 1 and small < 5", And),
        ('meta["a"] > 1 and meta["a"] <= 2.5', Between),
        ('meta["a"] > 1 and meta["a"] < "b"', And),
    ],
)
def test_two_bounds_of_one_field_are_a_range(text: str, kind: type) -> None:
    assert type(parse_filter(text, SCHEMA).root) is kind


def test_text_matches_share_a_parse_tree() -> None:
    shape, values = split_literals("""TEXT_MATCH(a, 'x, y)') or phrase_match(b,"z", 2) or c like "_match(d, 'e')" """)
    assert shape == """TEXT_MATCH(a, {_literal0}) or phrase_match(b, {_literal1}, 2) or c like "_match(d, 'e')" """
    assert list(values.values()) == ["x, y)", "z"]
