"""Seeded JSON documents whose keys hold every type, and filters on them with their results in plain Python."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from elanus.model.columns import BINARY, Batch, Column
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType

META = FieldSchema(101, "meta", DataType.JSON, nullable=True)
SCHEMA = CollectionSchema("c", (FieldSchema(100, "id", DataType.INT64, is_primary=True), META))
FAMILIES: list[list[Any]] = [
    [True, False],
    [0, 1, 2, -1],
    [0.0, -0.0, 1.0, 1.5, float(1 << 53)],
    ["", "1", "true", "é", 'a"b'],
    [1 << 53, (1 << 53) + 1],
]
SCALARS = [value for family in FAMILIES for value in family]
PATHS = [("a",), ("b",), ("a", "b"), ("rare",), ("absent",), ("long",)]


class Case(NamedTuple):
    text: str
    holds: Callable[[Any], bool]

    def expected(self, documents: list[Any]) -> list[bool]:
        return [document is not None and self.holds(document) for document in documents]


def draw_documents(rng: random.Random, count: int) -> list[Any]:
    """Return objects, a few other values, and None for NULL."""

    def draw_value() -> Any:
        array = rng.choices([*SCALARS, None, [1], {}], k=rng.randrange(8))
        return rng.choice([*rng.choices(SCALARS, k=3), array, array, {"b": rng.choice([*SCALARS, array])}, None, {}])

    def draw_object() -> dict[str, Any]:
        shares = {"a": 0.9, "b": 0.6, "rare": 0.002}
        return {key: draw_value() for key, share in shares.items() if rng.random() < share} | {"long": "x" * 300}

    return [draw_object() if rng.random() < 0.9 else rng.choice([None, 1, ["a"]]) for _ in range(count)]


def build_batch(documents: list[Any]) -> Batch:
    texts = [b"" if document is None else json.dumps(document).encode() for document in documents]
    column = Column(pa.array(texts, BINARY), np.array([document is not None for document in documents]))
    return Batch(len(documents), {100: Column(np.arange(len(documents))), 101: column})


def _equals(value: Any, constant: Any) -> bool:
    if {type(value), type(constant)} == {int, float}:
        return float(value) == float(constant)
    return type(value) is type(constant) and bool(value == constant)


def draw_case(rng: random.Random) -> Case:
    path = rng.choices(PATHS, [4, 4, 4, 1, 1, 1])[0]
    name = "meta" + "".join(f'["{key}"]' for key in path)
    constants = rng.choices(rng.choice([*FAMILIES, SCALARS, [*SCALARS, [1]]]), k=rng.randint(1, 4))
    scalars = [constant for constant in constants if constant != [1]] or [1]

    def spell(constant: Any) -> str:
        return json.dumps(constant, ensure_ascii=False)

    def read(document: Any) -> Any:
        for key in path:
            document = document.get(key) if isinstance(document, dict) else None
        return document

    def contained(document: Any) -> list[bool]:
        elements = read(document) if isinstance(read(document), list) else []
        return [any(_equals(element, constant) for element in elements) for constant in constants]

    def is_listed(document: Any) -> bool:
        return any(_equals(read(document), constant) for constant in scalars)

    def chain(template: str, values: list[Any]) -> str:
        return " or ".join(template.format(name, spell(value)) for value in values)

    case = rng.choice([
        Case(chain("{} == {}", scalars), is_listed),
        Case(chain("{} in [{}]", scalars), is_listed),
        Case(f"{name} != {spell(scalars[0])}", lambda row: not _equals(read(row), scalars[0])),
        Case(chain("json_contains({}, {})", constants), lambda row: any(contained(row))),
        Case(f"json_contains_any({name}, {spell(constants)})", lambda row: any(contained(row))),
        Case(f"json_contains_all({name}, {spell(constants)})", lambda row: all(contained(row))),
        Case(f"0 <= {name} < 2", lambda row: type(read(row)) in (int, float) and 0 <= read(row) < 2),
        Case(f'{name} like "%x%"', lambda row: isinstance(read(row), str) and "x" in read(row)),
    ])  # fmt: skip
    return case if rng.random() < 0.7 else Case(f"not ({case.text})", lambda row: not case.holds(row))
