"""Roaring bitmaps and Bloom filters, checked against plain sets.

A local writer produces all container types. If the installed pymilvus can serialize sets, its output is tested too.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.expr.errors import FilterError
from elanus.expr.filters import parse_filter
from elanus.expr.operators.bloom_roaring import BloomFilter, RoaringBitmap, hashes_of
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType

SCHEMA = CollectionSchema(
    "c",
    (
        FieldSchema(100, "id", DataType.INT64, is_primary=True),
        FieldSchema(101, "name", DataType.VARCHAR),
        FieldSchema(102, "number", DataType.DOUBLE),
    ),
)
INTEGERS = st.integers(-5, 5) | st.integers(-(2**63), 2**63 - 1)
SETS = st.lists(INTEGERS | st.integers(0, 2**17).flatmap(lambda at: st.sampled_from([at, at + 1])), max_size=40)


# --- a writer of bitmaps --------------------------------------------------------------------------------------------
def runs_of(members: Sequence[int]) -> list[tuple[int, int]]:
    runs: list[tuple[int, int]] = []
    for member in members:
        if runs and member == runs[-1][0] + runs[-1][1] + 1:
            runs[-1] = (runs[-1][0], runs[-1][1] + 1)
        else:
            runs.append((member, 0))
    return runs


def packed_container(members: Sequence[int], *, in_runs: bool) -> bytes:
    if in_runs:
        runs = runs_of(members)
        return struct.pack("<H", len(runs)) + b"".join(struct.pack("<HH", *run) for run in runs)
    if len(members) <= 4096:
        return struct.pack(f"<{len(members)}H", *members)
    bits = np.zeros(1 << 16, np.uint8)
    bits[list(members)] = 1
    return np.packbits(bits, bitorder="little").tobytes()


def packed_half(keys: dict[int, list[int]], *, in_runs: bool) -> bytes:
    """Serialize a 32-bit bitmap from members grouped by their upper 16 bits."""
    count = len(keys)
    head = struct.pack("<II", 12346, count)
    if in_runs:
        head = struct.pack("<HH", 12347, count - 1) + b"\xff" * ((count + 7) // 8)
    heads = b"".join(struct.pack("<HH", key, len(members) - 1) for key, members in keys.items())
    offsets = b"\0" * (4 * count) if not in_runs or count >= 4 else b""
    return head + heads + offsets + b"".join(packed_container(own, in_runs=in_runs) for own in keys.values())


def packed(members: Sequence[int], *, in_runs: bool) -> bytes:
    halves: dict[int, dict[int, list[int]]] = {}
    for member in sorted({one % 2**64 for one in members}):
        halves.setdefault(member >> 32, {}).setdefault(member >> 16 & 0xFFFF, []).append(member & 0xFFFF)
    body = struct.pack("<Q", len(halves))
    body += b"".join(struct.pack("<I", high) + packed_half(own, in_runs=in_runs) for high, own in halves.items())
    return struct.pack("<4sHHQQQ", b"MRB1", 1, 1, len(members), len(body), 0) + body


# --- tests ----------------------------------------------------------------------------------------------------------
@settings(max_examples=100, deadline=None)
@given(SETS, st.lists(INTEGERS, max_size=20), st.booleans())
def test_bitmaps_contain_exactly_their_members(members: list[int], others: list[int], in_runs: bool) -> None:
    found = RoaringBitmap.of(packed(members, in_runs=in_runs))
    request = [*members, *others, *(one + 1 for one in members if one < 2**63 - 1)]
    assert found.contains(np.array(request, np.int64)).tolist() == [one in members for one in request]


def test_large_containers() -> None:
    members = [*range(0, 30_000, 3), *range(70_000, 90_000)]
    found = RoaringBitmap.of(packed(members, in_runs=False))
    assert np.flatnonzero(found.contains(np.arange(200_000))).tolist() == members


def test_hashes() -> None:
    texts = ["", "a", "abc", "Nobody inspects the spammish repetition"]
    expected = [0xEF46DB3751D8E999, 0xD24EC4F1A98C6E5B, 0x44BC2CF5AD770999, 0xFBCEA83C8A378BF1]
    assert hashes_of(pa.array(texts, pa.large_string())).tolist() == expected
    assert hashes_of(pa.array(texts, pa.large_string())[1:3]).tolist() == expected[1:3]


def test_sets_serialized_by_pymilvus() -> None:
    bloom, roaring = (
        pytest.importorskip(f"pymilvus.client.{name}_filter", reason="the installed pymilvus packs no sets")
        for name in ("bloom", "roaring")
    )
    members = [-(2**63), -7, 3, *range(100, 9000), 2**40]
    request = np.array([*members, 4, 99, 2**41], np.int64)
    assert RoaringBitmap.of(roaring.build_roaring_bitmap(members)).contains(request).sum() == len(members)
    assert BloomFilter.of(bloom.build_bloom_filter(members), holds_texts=False).contains(request[:-3]).all()
    texts = [f"text {number}" * (number % 9) for number in range(500)]
    found = BloomFilter.of(bloom.build_bloom_filter(texts, 0.0001), holds_texts=True)
    assert found.contains(pa.array(texts, pa.large_string())).all()
    strangers = pa.array([f"word {number}" for number in range(500)], pa.large_string())
    assert found.contains(strangers).sum() < 10


@pytest.mark.parametrize(
    ("text", "data", "reason"),
    [
        ("membership_match(number, {b}, type=roaring)", packed([1], in_runs=False), "is not supported on Double"),
        ("membership_match(name, {b}, type=roaring)", packed([1], in_runs=False), "is not supported on VarChar"),
        ("membership_match(id, {b}, type=list)", packed([1], in_runs=False), "needs type=bloom or type=roaring"),
        ("membership_match(id, {b})", packed([1], in_runs=False), "it takes 2 and type=bloom|roaring"),
        ("membership_match(id, {b}, type=roaring)", [1], "needs a template of bytes"),
        ("membership_match(id, {b}, type=roaring)", b"MRB1", "too short"),
        ("membership_match(id, {b}, type=bloom)", packed([1], in_runs=False), "not in the MBF1"),
        ("membership_match(id, {b}, type=roaring)", packed([1], in_runs=False)[:-1], "not as long as its header says"),
        ("id == {b}", b"1", "can only be scalars"),
    ],
)  # fmt: skip
def test_refusals(text: str, data: object, reason: str) -> None:
    with pytest.raises(FilterError) as caught:
        parse_filter(text, SCHEMA, {"b": data})
    assert reason in caught.value.message


@settings(max_examples=100, deadline=None)
@given(SETS.filter(bool), st.data())
def test_broken_bitmaps_are_refused_or_read(members: list[int], data: st.DataObject) -> None:
    whole = bytearray(packed(members, in_runs=data.draw(st.booleans())))
    position = data.draw(st.integers(32, len(whole) - 1))
    whole[position] ^= data.draw(st.integers(1, 255))
    try:
        found = RoaringBitmap.of(bytes(whole))
    except FilterError:
        return
    assert (found.firsts <= found.lasts).all()
