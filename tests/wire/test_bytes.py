"""The hand-written reader and writer of the wire format agree with protobuf."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.wire.proto import reader, writer
from elanus.wire.proto.messages import messages

integers = st.integers(-(2**63), 2**63 - 1)
quick = settings(max_examples=60, deadline=None)


@quick
@given(st.lists(integers, max_size=40), st.booleans())
def test_packed_varints(values: list[int], many: bool) -> None:
    array = np.array(values * (200 if many else 1), np.int64)
    serialized = messages().LongArray(data=array.tolist()).SerializeToString()
    content = writer.packed_varints(array)
    assert writer.chunk(1, content) == serialized or not len(array)
    assert reader.varints(content, 0, len(content)).tolist() == array.tolist()
    rows, lengths = writer.packed_varint_rows(array)
    assert rows.tobytes() == content
    assert int(lengths.sum()) == len(content)
    even, width = writer.even_varint_rows(array)
    assert len(even) == width * len(array)
    assert list(messages().LongArray.FromString(writer.chunk(1, even.tobytes())).data) == array.tolist()


@quick
@given(st.lists(st.integers(0, 255), max_size=40))
def test_packed_small_integers(values: list[int]) -> None:
    array = np.array(values, np.uint8)
    flags = array > 100
    for written, expected in ((array, values), (flags, flags.astype(int).tolist())):
        data = writer.packed_varints(written)
        assert reader.varints(data, 0, len(data)).tolist() == expected


@quick
@given(integers)
def test_one_varint(value: int) -> None:
    raw = writer.integer(3, value)
    message = messages().FieldSchema.FromString(writer.integer(1, value))
    assert message.fieldID == value
    if value:
        (entry,) = reader.entries(raw, 0, len(raw))
        assert (entry.number, entry.value) == (3, value % 2**64)


@quick
@given(st.lists(st.binary(max_size=300), max_size=30), st.integers(1, 300))
def test_delimited_rows(rows: list[bytes], number: int) -> None:
    lengths = np.array([len(row) for row in rows], np.int64)
    content = np.frombuffer(b"".join(rows), np.uint8)
    out, row_lengths = writer.delimited(number, lengths, content)
    assert out.tobytes() == b"".join(writer.chunk(number, row) for row in rows)
    assert row_lengths.tolist() == [len(writer.chunk(number, row)) for row in rows]


@quick
@given(
    st.lists(st.tuples(st.binary(max_size=3), st.binary(max_size=90), st.binary(min_size=2, max_size=2)), max_size=9)
)
def test_row_parts_are_concatenated(rows: list[tuple[bytes, bytes, bytes]]) -> None:
    def part(position: int) -> writer.RowPart:
        own = [row[position] for row in rows]
        return np.frombuffer(b"".join(own), np.uint8), 2 if position == 2 else np.array(list(map(len, own)), np.int64)

    out, lengths = writer.concatenate_row_parts([part(0), b"same", part(1), part(2)], len(rows))
    expected = [first + b"same" + second + third for first, second, third in rows]
    assert out.tobytes() == b"".join(expected)
    assert lengths.tolist() == list(map(len, expected))
    out, lengths = writer.concatenate_row_parts([part(2), b"same", part(2)], len(rows))
    assert out.tobytes() == b"".join(last + b"same" + last for _, _, last in rows)
    assert lengths.tolist() == [8] * len(rows)


@quick
@given(st.lists(st.lists(st.integers(1, 9), max_size=4), max_size=10))
def test_group_lengths(groups: list[list[int]]) -> None:
    offsets = np.cumsum([0, *map(len, groups)])
    lengths = np.array([length for group in groups for length in group], np.int64)
    assert writer.group_lengths(lengths, offsets).tolist() == [sum(group) for group in groups]


@quick
@given(st.binary(max_size=60))
def test_any_bytes_parse_or_raise_unusual_error(raw: bytes) -> None:
    for read in (reader.entries, reader.once, reader.payload, reader.varints):
        try:
            read(raw, 0, len(raw))
        except reader.NonCanonicalError:
            continue


@pytest.mark.parametrize(
    "raw",
    [b"\x80", b"\x0b", b"\x0a\x05ab", b"\xff" * 11, b"\x0d\x00", b"\x0a\x80"],
    ids=["tag cut", "group", "payload cut", "tag too long", "fixed cut", "length cut"],
)
def test_malformed_messages_raise_unusual_error(raw: bytes) -> None:
    with pytest.raises(reader.NonCanonicalError):
        reader.entries(raw, 0, len(raw))


def test_too_many_entries_raise_unusual_error() -> None:
    with pytest.raises(reader.NonCanonicalError):
        reader.entries(b"\x08\x01" * (reader.ENTRIES_MAX + 1), 0, 2 * reader.ENTRIES_MAX + 2)


@pytest.mark.parametrize("offset", range(8))
def test_fixed_arrays_are_aligned(offset: int) -> None:
    data = b"x" * offset + np.arange(4.0).tobytes()
    array = reader.fixed(data, offset, len(data), "<f8")
    assert array.tolist() == [0, 1, 2, 3]
    assert array.flags.aligned


@pytest.mark.parametrize("number", [1, 300])
def test_delimited_wide_rows(number: int) -> None:
    rows = [np.random.default_rng(size).bytes(size) for size in (0, 127, 128, 70_000, 0, 16_384, 1)]
    out, _ = writer.delimited(number, np.array(list(map(len, rows))), np.frombuffer(b"".join(rows), np.uint8))
    assert out.tobytes() == b"".join(writer.chunk(number, row) for row in rows)
