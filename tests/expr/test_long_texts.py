"""Parsing is linear in its text, its cost is estimated from all of it, and a cancelled filter stops early."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from unittest import mock

import numpy as np
import pyarrow as pa
import pytest

from elanus.base.errors import ElanusError
from elanus.base.runtime.offload import INLINE_US_MAX
from elanus.base.runtime.thread_pools import ThreadPool
from elanus.expr import evaluate, parse_filter
from elanus.expr.binding.bound_tree import cost
from elanus.expr.filters import parsing_us
from elanus.expr.operators import like
from elanus.expr.operators.like import compile_like
from elanus.expr.parsing.lexer import unquote
from elanus.model.columns import Column
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.nodes.proxy.reads.ordering import order_parts

SCHEMA = CollectionSchema(
    name="long",
    fields=(
        FieldSchema(100, "id", DataType.INT64, is_primary=True),
        FieldSchema(101, "n", DataType.INT64),
        FieldSchema(102, "text", DataType.VARCHAR, type_params={"max_length": "9"}),
    ),
)
LONG = 300_000


def bind(text: str) -> object:
    return parse_filter(text, SCHEMA)


@pytest.mark.parametrize(
    ("parse", "head", "unit", "tail"),
    [
        (order_parts, "", " ", 'meta["a"'),
        (order_parts, "a", ",", "["),
        (compile_like, "", "\\", "x%"),
        (bind, "n == 0x", "a", ""),
        (bind, "n in ", "[1", "?"),
    ],
    ids=range(5),
)
def test_a_text_that_a_quadratic_parser_would_take_minutes_for(
    parse: Callable[[str], object], head: str, unit: str, tail: str
) -> None:
    with suppress(ElanusError):
        parse(head + unit * LONG + tail)


def test_the_cost_of_a_pattern_grows_with_its_partial_matches() -> None:
    def cost_of(pattern: str) -> int:
        root = parse_filter(f"text =~ '{pattern}'", SCHEMA).root
        assert root is not None
        return cost(root)

    assert cost_of("plain text") == cost_of("^a.b") < cost_of("a.{20}b") < cost_of("|".join(["a.{20}b"] * 10)) // 5


@pytest.mark.parametrize(
    "templates", [{"v": [[1], [1] * 20_000]}, {"v": [[[1] * 20_000]]}, dict.fromkeys(map(str, range(20_000)), 1)]
)
def test_all_template_values_count_toward_the_cost_of_parsing(templates: dict[str, object]) -> None:
    assert parsing_us("n in {v}", templates) > INLINE_US_MAX


def test_an_unused_template_that_cannot_be_encoded_hides_no_other() -> None:
    for number in (1, 2):
        bound = parse_filter("id == {v} and n > 0", SCHEMA, {"v": number, "unused": 1 << 70})
        assert bound.keys.tolist() == [number]


def test_a_cancelled_filter_stops_at_its_next_predicate() -> None:
    has_begun, is_cancelled = threading.Event(), threading.Event()

    class Source:
        row_count, read_count = 1, 0

        def column(self, field_id: int) -> Column:
            self.read_count += 1
            has_begun.set()
            is_cancelled.wait()
            return Column(np.zeros(1, np.int64))

    async def cancel(text: str) -> int:
        pool, source = ThreadPool("test", 1), Source()
        running = asyncio.ensure_future(pool.run(evaluate, parse_filter(text, SCHEMA), source))
        await asyncio.to_thread(has_begun.wait)
        running.cancel()
        is_cancelled.set()
        await pool.run(int)
        pool.close()
        return source.read_count

    assert asyncio.run(cancel(" and ".join(f"n + {number} >= 0" for number in range(50)))) == 1


@pytest.mark.parametrize("before", range(6))
def test_a_surrogate_pair_is_joined_wherever_a_chunk_ends(before: int) -> None:
    assert unquote('"' + "a" * before + "\\ud83d\\ude00" * 6000 + '"') == "a" * before + "😀" * 6000


def test_a_costly_pattern_is_matched_in_several_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    values, pattern = pa.array(map(str, range(1000)), pa.large_string()), like.compile_regex("1.3|9$")
    expected = pattern.matches(values)
    checks = mock.Mock()
    monkeypatch.setattr(like, "_CALL_POSITIONS_MAX", 5000)
    monkeypatch.setattr(like, "check_cancelled", checks)
    assert pattern.matches(values).tolist() == expected.tolist() and checks.call_count > 5
