"""HPACK decoding matches the `hpack` library in any table state, and rejects damaged blocks."""

from __future__ import annotations

import random

import pytest
from hpack import Decoder, Encoder
from hypothesis import given
from hypothesis import strategies as some

from elanus.http.headers import HeaderError, HeaderReader, HeadersTooLargeError, encode_headers

NAMES = some.sampled_from([":method", ":path", "content-type", "te", "x-own", "client-request-unixmsec", "accept"])
VALUES = some.sampled_from(["POST", "application/grpc", "", "ü", "0123456789" * 12]) | some.text(max_size=40)
BLOCKS = some.lists(some.lists(some.tuples(NAMES, VALUES), max_size=8), min_size=1, max_size=12)


@pytest.mark.extended
@given(blocks=BLOCKS, sizes=some.lists(some.sampled_from([0, 64, 4096]), max_size=3), coded=some.booleans())
def test_decoding_matches_hpack(blocks: list[list[tuple[str, str]]], sizes: list[int], coded: bool) -> None:
    encoder, reference, reader = Encoder(), Decoder(), HeaderReader(1 << 20)
    for number, block in enumerate(blocks):
        if number < len(sizes):
            encoder.header_table_size = sizes[number]
        for _ in range(2):  # the second pass hits the dynamic table
            data = encoder.encode([(name.encode(), value.encode()) for name, value in block], huffman=coded)
            assert list(reader.read(data)) == [tuple(header) for header in reference.decode(data, raw=True)]


HEADERS = some.lists(some.tuples(NAMES, VALUES), max_size=4)
TIMES = some.integers(1_766_500_000_000, 1_766_599_999_999).map(str) | VALUES


@given(before=HEADERS, after=HEADERS, times=some.lists(TIMES, min_size=2, max_size=6), coded=some.booleans())
def test_blocks_differing_only_in_timestamp_match_hpack(
    before: list[tuple[str, str]], after: list[tuple[str, str]], times: list[str], coded: bool
) -> None:
    encoder, reference, reader = Encoder(), Decoder(), HeaderReader(1 << 16)
    for time in ["1766500000000", "1766500000000", *times]:
        data = encoder.encode([*before, ("client-request-unixmsec", time, True), *after], huffman=coded)
        assert list(reader.read(data)) == [tuple(header) for header in reference.decode(data, raw=True)]


@given(headers=some.lists(some.tuples(some.binary(min_size=1, max_size=300), some.binary(max_size=300)), max_size=5))
def test_encoded_headers_are_decoded_by_hpack(headers: list[tuple[bytes, bytes]]) -> None:
    assert [tuple(header) for header in Decoder().decode(encode_headers(tuple(headers)), raw=True)] == headers


def test_damaged_blocks_raise_only_header_error() -> None:
    source = random.Random(7)
    whole = Encoder().encode([(":method", "POST"), ("x-own", "some value"), ("te", "trailers")])
    refused = 0
    for _ in range(3000):
        block = bytearray(whole)
        for _ in range(source.randint(1, 4)):
            block[source.randrange(len(block))] = source.randrange(256)
        try:
            HeaderReader(4096).read(bytes(block[: source.randint(0, len(block))]))
        except HeaderError:
            refused += 1
    assert refused > 300


def test_header_expansion_is_bounded() -> None:
    reader = HeaderReader(16_384)
    large = Encoder().encode([("x", "y" * 3000)])
    reader.read(large)
    with pytest.raises(HeadersTooLargeError):
        reader.read(b"\xbe" * 100)  # 100 references to the entry just added
    with pytest.raises(HeaderError, match="larger than was offered"):
        HeaderReader(4096).read(b"\x3f\xe1\xff\x7f")
