"""The search decode cache gives the same results as decoding from scratch."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
from google.protobuf.message import DecodeError
from hypothesis import example, given, settings
from hypothesis import strategies as st

from elanus.base.errors import ElanusError
from elanus.model.columns import Column
from elanus.wire.convert import decode_data, search_cache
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
    part(placeholder_group=b""),
    part(ids={"int_id": {"data": [7]}}),
    part(output_fields=["x", "y"]),
    part(search_params=[{"key": "topk", "value": "10"}]),
    part(nq=1, consistency_level=2, use_default_consistency=True),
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
    return {name: _plain(value) for name, value in msgspec.structs.asdict(request).items() if name != "pattern"}


def _plain(value: Any) -> Any:
    if isinstance(value, Column):
        value = value.values
    return (value.dtype, value.shape, value.tolist()) if isinstance(value, np.ndarray) else value


@settings(max_examples=200, deadline=None)
@given(st.lists(st.sampled_from(PARTS), max_size=7), st.booleans())
@example([queries(101, floats(1, 2)), queries(101, ANY_VECTOR)], False)
def test_cached_decode_matches_uncached(parts: list[bytes], is_ordered: bool) -> None:
    data = b"".join(sorted(parts, key=PARTS.index) if is_ordered else parts)
    expected = outcome(decode_data.search, data)
    assert outcome(search_cache.search, data) == expected
    assert outcome(search_cache.search, data) == expected


def test_searches_differing_only_in_vector_share_a_pattern() -> None:
    around = part(collection_name="c", dsl="a > 1"), part(output_fields=["x"])
    first, second, third = (
        search_cache.search(around[0] + queries(101, floats(*numbers)) + around[1], "")
        for numbers in ((1, 2), (3, 4), (5, 6))
    )
    assert first.output_fields is second.output_fields
    assert first.pattern == 0 != second.pattern == third.pattern
    assert (first.queries.tolist(), second.queries.tolist()) == ([[1, 2]], [[3, 4]])
