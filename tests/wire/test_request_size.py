"""A request's items are counted before it is parsed, however they are nested or encoded."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elanus.base.limits import GIB, MIB
from elanus.wire.request_size import message_estimator
from tests.bad_input.sweep.cases import FLOAT, placeholders
from tests.bad_input.sweep.encoding import Repeated, Request

COUNT = 10_000


def estimate(fields: dict[Any, Any], bytes_max: int = GIB) -> int:
    return message_estimator("Search")(Request("Search", fields, is_grpc=True).encode(), bytes_max)


@pytest.mark.parametrize(
    "fields",
    [
        {"output_fields": Repeated("", COUNT)},
        {"ids": {"int_id": {"data": Repeated(1, COUNT)}}},
        {"expr_template_values": {"v": {"array_val": {"double_data": {"data": Repeated(1.0, COUNT)}}}}},
        {"expr_template_values": {"v": {"array_val": {"json_data": {"data": [b"[%b]" % (b"[]," * COUNT)]}}}}},
        {"function_chains": [{"ops": Repeated({}, COUNT)}]},
        {"placeholder_group": placeholders(FLOAT, Repeated(b"", COUNT))},
        {500: Repeated(0, COUNT)},
    ],
)
def test_each_item_counts(fields: dict[Any, Any]) -> None:
    assert estimate(fields) >= 64 * COUNT


def test_vectors_and_texts_count_once() -> None:
    assert estimate({"placeholder_group": placeholders(FLOAT, [b"," * MIB]), "dsl": "," * MIB}) < 4096


def test_counting_stops_at_the_limit() -> None:
    assert 1000 < estimate({"output_fields": Repeated("", COUNT)}, 1000) < 2000


@given(st.binary(max_size=64))
def test_any_bytes_have_an_estimate(data: bytes) -> None:
    assert 0 <= message_estimator("HybridSearch")(data, GIB) <= 256 * len(data)
