"""The text that a function joins from its extra inputs, for a few rows and for many."""

from __future__ import annotations

import json
import random
import sys
from typing import Any

import pyarrow as pa
import pytest

from elanus.functions.contract import Services
from elanus.functions.joined_text import JoinedText, join_texts
from elanus.model.columns import BINARY, FEW_ROWS, STRING, STRING_LISTS, from_arrow
from elanus.model.schema import FieldSchema, FunctionSchema
from elanus.model.types import DataType
from elanus.testing.harness.standalone import World, play
from tests.model.joined_text import list_strings

TYPES = (DataType.VARCHAR, DataType.ARRAY, DataType.JSON, DataType.TEXT)
PIECES = ("kite", "Zoë", '"', "\\", ":", " ", "\n", "\\u0022", "🦅", "{", "\0")


def random_string(rng: random.Random) -> str:
    return "".join(rng.choices(PIECES, k=rng.randrange(4)))


def random_document(rng: random.Random, depth: int = 2) -> Any:
    kind = rng.randrange(4 if depth else 2)
    if kind < 2:
        return random_string(rng) if kind else rng.choice((None, 7, True))
    values = [random_document(rng, depth - 1) for _ in range(rng.randrange(4))]
    return values if kind == 2 else {random_string(rng): value for value in values}


def random_columns(rng: random.Random, row_count: int) -> tuple[list[pa.Array], list[str]]:
    """Return a sliced column of each of `TYPES`, and the joined text of each row."""
    rows = []
    for _ in range(row_count + 1):
        tags = [rng.choice((None, random_string(rng), "tag")) for _ in range(rng.randrange(3))]
        row = random_string(rng), tags, random_document(rng), random_string(rng)
        rows.append([None if rng.random() < 0.3 else value for value in row])
    titles, lists, documents, bodies = zip(*rows, strict=True)
    spelling = {"ensure_ascii": rng.random() < 0.5, "separators": rng.choice(((",", ":"), (" ,\n", "\t: ")))}
    encoded = [None if document is None else json.dumps(document, **spelling) for document in documents]
    arrays = map(pa.array, (titles, lists, encoded, bodies), (STRING, STRING_LISTS, BINARY, STRING))
    texts = ["\n".join(filter(None, (" ".join(filter(None, list_strings(value))) for value in row))) for row in rows]
    return [array[1:] for array in arrays], texts[1:]


def test_few_and_many_rows_are_joined_as_defined() -> None:
    async def scenario(world: World) -> None:
        fields = [FieldSchema(number, str(number), data_type) for number, data_type in enumerate(TYPES)]
        joined = JoinedText(fields, Services(world.process.runtime))
        for seed in range(60):
            arrays, expected = random_columns(random.Random(seed), (1, 9, FEW_ROWS + 1)[seed % 3])
            column = await joined.read(dict(enumerate(map(from_arrow, arrays))))
            assert column.values.to_pylist() == join_texts(TYPES, arrays).to_pylist() == expected, seed

    play(scenario)


def test_half_a_surrogate_pair_is_replaced() -> None:
    assert join_texts([DataType.JSON], [pa.array([rb'["a\ud800b"]'], BINARY)]).to_pylist() == ["a?b"]


def test_the_lines_of_python_do_not_depend_on_the_rows() -> None:
    def count_lines(row_count: int) -> int:
        arrays, _ = random_columns(random.Random(0), row_count)
        events = []

        def trace(frame: object, event: str, argument: object) -> Any:
            events.append(event)
            return trace

        previous = sys.gettrace()
        sys.settrace(trace)
        try:
            join_texts(TYPES, arrays)
        finally:
            sys.settrace(previous)
        return len(events)

    count_lines(100)  # The first call imports modules.
    assert count_lines(2000) < count_lines(100) + 100


@pytest.mark.parametrize("listed", ["title,tags", " title , tags,", '["title", "tags"]', "['title', 'tags']"])
def test_spellings_of_the_list(listed: str) -> None:
    function = FunctionSchema(0, "f", 1, input_field_names=("plot",), params={"Extra_Input_Fields": listed})
    assert function.source_names == ("title", "tags", "plot")
