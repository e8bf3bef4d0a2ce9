"""Cached searches and queries, and short writes, decode like any other."""

from __future__ import annotations

from itertools import permutations
from typing import Any

import msgspec
import numpy as np
import pytest
from google.protobuf.message import DecodeError
from hypothesis import example, given, settings
from hypothesis import strategies as st

from elanus.base.errors import ElanusError
from elanus.model.columns import Column
from elanus.model.types import DataType
from elanus.wire.convert import decode_data, request_cache
from elanus.wire.convert.decode_fields import decode_fields, decode_parsed
from elanus.wire.proto.messages import messages


def queries(kind: int, *values: bytes) -> bytes:
    """Return the part of a request that holds the queries."""
    group = messages().PlaceholderGroup()
    group.placeholders.add(tag="$0", type=kind, values=values)
    return part(placeholder_group=group.SerializeToString())


def part(**fields: Any) -> bytes:
    """Return a request with only these fields."""
    data: bytes = messages().SearchRequest(**fields).SerializeToString()
    return data


def floats(*numbers: float) -> bytes:
    return np.array(numbers, "<f4").tobytes()


ANY_VECTOR = b"\1" * 8
"""The placeholder for the vector while the rest is decoded."""
PARTS = (
    part(db_name="d"),
    part(collection_name="c"),
    part(dsl="a > 1"),
    part(dsl=f"a in {list(range(60))}"),
    part(dsl=f"a in {list(range(2000))}"),
    queries(101, floats(1, 2)),
    queries(101, floats(3, 4)),
    queries(101, floats(1, 2), floats(5, 6)),
    queries(101, floats(1), floats(2)),
    queries(102, floats(1, 2)),
    queries(101, b"odd"),
    queries(101, ANY_VECTOR),
    queries(101, *[floats(*range(700))] * 8),
    queries(101),
    queries(21, b"word"),
    *(queries(kind, floats(1, 2)) for kind in (100, 103, 105, 300, 301, 302, 303, 305)),
    part(placeholder_group=b""),
    part(ids={"int_id": {"data": [7]}}),
    part(output_fields=["x", "y"]),
    part(search_params=[{"key": "topk", "value": "10"}]),
    part(nq=1, consistency_level=2, use_default_consistency=True),
    part(guarantee_timestamp=1),
    part(guarantee_timestamp=1 << 60),
    part(expr_template_values={"a": {"int64_val": 3}}),
    bytes.fromhex("fa 3f 01 00"),  # an unknown field
    b"\x32\x7f",  # truncated
)


def outcome(decode: Any, data: bytes) -> Any:
    """Return the decoded values, or the class of the error."""
    try:
        request = decode(data, "of the connection")
    except (ElanusError, DecodeError) as error:
        return type(error)
    return {name: _plain(value) for name, value in msgspec.structs.asdict(request).items()}


def _plain(value: Any) -> Any:
    if isinstance(value, Column):
        value = value.values
    if not isinstance(value, np.ndarray):
        return value
    return value.dtype, value.shape, list(map(_plain, value)) if value.dtype == object else value.tolist()


@settings(max_examples=200, deadline=None)
@given(st.lists(st.sampled_from(PARTS), max_size=7), st.booleans())
@example([queries(101, floats(1, 2)), queries(101, ANY_VECTOR)], False)
@example([queries(101, floats(1, 2))] * 2, False)
def test_cached_decode_matches_uncached(parts: list[bytes], is_ordered: bool) -> None:
    data = b"".join(sorted(parts, key=PARTS.index) if is_ordered else parts)
    expected = outcome(decode_data.search, data)
    for _ in range(3):
        assert outcome(request_cache.search, data) == expected
    for old, new in (floats(1, 2), floats(7, 8)), (b"a > 1", b"a > 2"):
        for other in data.replace(old, new), data.replace(old, new, 1):
            assert outcome(request_cache.search, other) == outcome(decode_data.search, other)


QUERY_FIELDS: tuple[dict[str, Any], ...] = (
    {"collection_name": "c"},
    {"expr": "id in [1]"},
    {"expr": "id in [22]"},
    {"output_fields": ["x"]},
    {"guarantee_timestamp": 2},
    {"guarantee_timestamp": 1 << 60},
    {"consistency_level": 1, "query_params": [{"key": "limit", "value": "3"}]},
    {"expr_template_values": {"a": {"int64_val": 3}}},
)
QUERY_PARTS = (*(messages().QueryRequest(**fields).SerializeToString() for fields in QUERY_FIELDS), *PARTS[-2:])


@settings(max_examples=100, deadline=None)
@given(st.lists(st.sampled_from(QUERY_PARTS), max_size=5))
def test_cached_query_matches_uncached(parts: list[bytes]) -> None:
    data = b"".join(parts)
    assert outcome(request_cache.query, data) == outcome(request_cache.query, data) == outcome(decode_data.query, data)


SCALARS = (
    {"bool_data": {"data": [True, False]}},
    {"int_data": {"data": [-1, 300]}},
    {"long_data": {"data": [-(1 << 63), 7]}},
    {"long_data": {"data": [7]}},
    {"float_data": {"data": [0.1, 2]}},
    {"double_data": {"data": [0.1, 2]}},
    {"string_data": {"data": ["", "é"]}},
    {"string_data": {"data": ["a", "b"]}, "valid_data": [True, False]},
    {"json_data": {"data": [b"{}", b"\xff"]}},
    {},
)
VECTORS = [{"dim": dimension, "float_vector": {"data": [1, 2, 3, 4]}} for dimension in (0, 2, 3)]
FIELDS = st.builds(
    lambda kind, payload, more: {"type": int(kind), "field_name": "f", **payload, **more},
    st.sampled_from([kind for kind in DataType if kind <= DataType.FLOAT16_VECTOR]),
    st.sampled_from([{"scalars": one} for one in SCALARS] + [{"vectors": one} for one in VECTORS]),
    st.sampled_from([{}, {"is_dynamic": True}, {"valid_data": [True, False]}, {"valid_data": [True, False, True]}]),
)


@pytest.mark.slow
@settings(max_examples=600, deadline=None)
@given(FIELDS)
def test_parsed_field_matches_walked(field: dict[str, Any]) -> None:
    def columns(decode: Any, *arguments: Any) -> Any:
        try:
            (found,) = decode(*arguments)
        except ElanusError as error:
            return type(error), error.message
        return msgspec.structs.replace(found, column=None), _plain(found.column), _plain(found.column.valid)

    message = messages().FieldData(**field)
    data = message.SerializeToString()
    assert columns(decode_parsed, message) == columns(decode_fields, data, 0, len(data))


def test_searches_differing_only_in_vector_share_their_other_values() -> None:
    around = part(collection_name="c", dsl="a > 1"), part(output_fields=["x"])
    first, second, third = (
        request_cache.search(around[0] + queries(101, floats(*numbers)) + around[1], "")
        for numbers in ((1, 2), (3, 4), (5, 6))
    )
    assert third.output_fields is second.output_fields
    assert (first.queries.tolist(), second.queries.tolist()) == ([[1, 2]], [[3, 4]])


def test_requests_of_one_shape_keep_their_own_principals() -> None:
    for principal in ("ada", "bo", "", "eve", "ada"):
        search = part(collection_name="principals", rls_principal=principal) + queries(101, floats(1, 2))
        query = messages().QueryRequest(collection_name="principals", expr="id > 0", rls_principal=principal)
        assert request_cache.search(search, "").principal == principal
        assert request_cache.query(query.SerializeToString(), "").principal == principal


def test_searches_of_one_shape_may_differ_in_the_kind_of_their_queries() -> None:
    groups = [
        queries(21, b"word"),
        queries(21, b"two", b"texts"),
        queries(104, floats(0, 1)),
        queries(302, floats(1, 2)),
        queries(101, floats(1, 2)),
        queries(101, floats(1)),
    ]
    for number, ordered in enumerate(permutations(groups, 3)):
        for group in ordered * 2:
            data = part(collection_name=f"kinds {number}") + group
            assert outcome(request_cache.search, data) == outcome(decode_data.search, data)
