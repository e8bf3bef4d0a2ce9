"""A logged request shows its structure and none of its values."""

from __future__ import annotations

import random

import numpy as np
import pytest

from elanus.model.requests import HybridSearchRequest, SearchRequest
from elanus.model.types import DataType
from elanus.wire.telemetry.shape import TEXT_CHARACTERS_MAX, filter_shape, request_shape


@pytest.mark.parametrize(
    ("text", "shape"),
    [
        ('tenant == "acme" and year2 >= 2020', "tenant == ? and year2 >= ?"),
        ("id in [1, -2, 3e-4, 0x1F, .5]", "id in [?, …]"),
        ("""meta["ssn"][0] != 'it\\'s' or flag == True""", "meta[?][?] != ? or flag == ?"),
        ('path like r"C:\\" and name == "bob"', "path like ? and name == ?"),
        ("age > {least} and $meta['a'] is null", "age > {least} and $meta[?] is null"),
        ('name == "cut off', "name == ?"),
    ],
)
def test_literals_are_masked(text: str, shape: str) -> None:
    assert filter_shape(text) == shape


def test_no_string_survives_whatever_it_contains() -> None:
    rng = random.Random(0)
    for _ in range(500):
        clauses = []
        for _ in range(3):
            quote, other = rng.sample("\"'", 2)
            raw = rng.choice(["", "r", "R"])
            chunks = ["Z", " ", "7", other, *(["\\"] if raw else ["\\\\", "\\" + quote])]
            clauses.append(f"a == {raw}{quote}{''.join(rng.choices(chunks, k=5))}{quote}")
        assert filter_shape(" or ".join(clauses)) == "a == ? or a == ? or a == ?"


def test_long_filters_are_cut() -> None:
    assert filter_shape(f"id in {list(range(100_000))}") in ("id in [?, … …", "id in [?, …, …", "id in [?, …,  …")
    assert len(filter_shape(" or ".join(["a > 1"] * 1000))) == TEXT_CHARACTERS_MAX + 2


def test_search_keeps_only_known_options() -> None:
    params = {"anns_field": "v", "topk": "5", "params": '{"ef": 64, "secret": 1, "nprobe": "x"}', "other": "secret"}
    search = SearchRequest(
        queries=np.ones((2, 4), "<f4"), query_type=DataType.FLOAT_VECTOR, params=params, templates={"t": "secret"}
    )
    inner = {"queries": 2, "field": "v", "limit": 5, "params": {"ef": 64}}
    assert request_shape(search) == {"consistency": "Bounded", **inner}
    hybrid = HybridSearchRequest(requests=(search,), rank_params={"limit": "3"}, partitions=("secret",))
    assert request_shape(hybrid) == {"consistency": "Bounded", "limit": 3, "partitions": 1, "requests": [inner]}
