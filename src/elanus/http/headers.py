"""HPACK (RFC 7541): decodes header blocks with the connection's dynamic table, and encodes them without it.

A block's meaning depends only on its bytes and on the table, which changes only when a block adds to it. So decoded
blocks are cached until the next change, and a client that sends the same headers with each call costs one lookup. If
only one header differs, such as the timeout, only that header is decoded.

The static table and the Huffman code come from the `hpack` package. Encoded blocks use only literals, so they can be
built once and sent on any connection.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Final, NamedTuple

from hpack import HPACKDecodingError
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

from elanus.http.limits import HEADER_TABLE_BYTES

type Headers = tuple[tuple[bytes, bytes], ...]

_STATIC: Final[tuple[tuple[bytes, bytes], ...]] = tuple(HeaderTable.STATIC_TABLE)
_ENTRY_BYTES: Final = 32
"""The per-entry overhead defined by RFC 7541."""
_INTEGER_SHIFT_MAX: Final = 28
_CACHED_BLOCKS_MAX: Final = 64
_CACHED_BLOCK_BYTES_MAX: Final = 1024
_PREFIX_BYTES: Final = 4
"""Enough for the indexed pseudo-headers, which tell apart the methods that a client calls in turn."""
_ONE_BYTES_MAX: Final = HEADER_TABLE_BYTES + 2 * _CACHED_BLOCK_BYTES_MAX
"""An upper bound on one decoded header of a cached block: its name may be in the table, and Huffman codes expand."""
_CACHED_TEXTS_MAX: Final = 4096
_CACHED_TEXT_BYTES_MAX: Final = 64
_texts: dict[bytes, bytes] = {}
"""A cache of decoded Huffman strings, mostly names and common values, shared by all connections."""


class HeaderError(Exception):
    """A header block is malformed, which leaves the connection's dynamic table unusable."""


class HeadersTooLargeError(HeaderError):
    """A header block decodes to more than the size limit."""


class _Last(NamedTuple):
    """A decoded block: its bytes as one integer, its headers, and their offsets followed by the block's length."""

    block: int
    headers: Headers
    begins: list[int]


class HeaderReader:
    """The HPACK decoder of one connection. Blocks must be passed in order."""

    __slots__ = ("_blocks", "_bytes_max", "_last", "_table", "_table_bytes", "_table_bytes_max")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._table: list[tuple[bytes, bytes]] = []
        self._table_bytes = 0
        self._table_bytes_max = HEADER_TABLE_BYTES
        self._blocks: dict[bytes, Headers] = {}
        self._last: dict[bytes, _Last] = {}
        """The last small block of each prefix that was fully decoded, until the table changes."""

    def read(self, block: bytes) -> Headers:
        """Decode a block into its headers, in order. Raises HeaderError if it is malformed."""
        known = self._blocks.get(block)
        if known is not None:
            return known
        try:
            like_last = self._but_for_one(block)
            if like_last is not None:
                return like_last
            headers, changed = self._decoded(block)
        except (IndexError, HPACKDecodingError) as error:
            raise HeaderError("a header block is truncated or refers to a missing table entry") from error
        if not changed and len(block) <= _CACHED_BLOCK_BYTES_MAX and len(self._blocks) < _CACHED_BLOCKS_MAX:
            self._blocks[block] = headers
        return headers

    def _but_for_one(self, block: bytes) -> Headers | None:
        """Decode a block that differs from the last in only one non-indexed header of the same length.

        Returns None for any other block.
        """
        last = self._last.get(block[:_PREFIX_BYTES])
        if last is None or len(block) != last.begins[-1]:
            return None
        differs = int.from_bytes(block, "big") ^ last.block
        if not differs:
            return last.headers
        first = len(block) - (differs.bit_length() + 7) // 8
        stop = len(block) - ((differs & -differs).bit_length() - 1) // 8
        position = bisect_right(last.begins, first) - 1
        begin, end = last.begins[position : position + 2]
        if stop > end or block[begin] >= 0x20:
            return None
        index, at = _integer(block, begin, 0x0F)
        name, at = (self._entry(index)[0], at) if index else _text(block, at)
        value, at = _text(block, at)
        return (*last.headers[:position], (name, value), *last.headers[position + 1 :]) if at == end else None

    def _decoded(self, block: bytes) -> tuple[Headers, bool]:
        """Decode a whole block; return its headers and whether it changed the table."""
        found: list[tuple[bytes, bytes]] = []
        begins: list[int] = []
        at, size, changed = 0, 0, False
        while at < len(block):
            first, begin = block[at], at
            if first & 0x80:
                index, at = _integer(block, at, 0x7F)
                header = self._entry(index)
            elif first & 0xE0 == 0x20:
                if found:
                    raise HeaderError("the size of the header table changes within a block")
                limit, at = _integer(block, at, 0x1F)
                self._resize(limit)
                changed = True
                continue
            else:
                index, at = _integer(block, at, 0x3F if first & 0x40 else 0x0F)
                name, at = (self._entry(index)[0], at) if index else _text(block, at)
                value, at = _text(block, at)
                header = (name, value)
                if first & 0x40:
                    self._add(header)
                    changed = True
            size += len(header[0]) + len(header[1]) + _ENTRY_BYTES
            if size > self._bytes_max:
                raise HeadersTooLargeError(f"headers of more than {self._bytes_max} bytes")
            found.append(header)
            begins.append(begin)
        headers = tuple(found)
        if not changed and found and len(block) <= _CACHED_BLOCK_BYTES_MAX and size <= self._bytes_max - _ONE_BYTES_MAX:
            if len(self._last) == _CACHED_BLOCKS_MAX:
                self._last.clear()
            self._last[block[:_PREFIX_BYTES]] = _Last(int.from_bytes(block, "big"), headers, [*begins, len(block)])
        return headers, changed

    def _entry(self, index: int) -> tuple[bytes, bytes]:
        if not index:
            raise HeaderError("a header has the index 0")
        return _STATIC[index - 1] if index <= len(_STATIC) else self._table[index - len(_STATIC) - 1]

    def _add(self, header: tuple[bytes, bytes]) -> None:
        self._blocks.clear()
        self._last.clear()
        self._table.insert(0, header)
        self._table_bytes += len(header[0]) + len(header[1]) + _ENTRY_BYTES
        self._evict()

    def _resize(self, limit: int) -> None:
        if limit > HEADER_TABLE_BYTES:
            raise HeaderError("the header table is to be larger than was offered")
        self._blocks.clear()
        self._last.clear()
        self._table_bytes_max = limit
        self._evict()

    def _evict(self) -> None:
        while self._table_bytes > self._table_bytes_max:
            name, value = self._table.pop()
            self._table_bytes -= len(name) + len(value) + _ENTRY_BYTES


def _integer(block: bytes, at: int, mask: int) -> tuple[int, int]:
    """Decode a prefixed integer at `at`; return it and the next offset."""
    number = block[at] & mask
    at += 1
    if number < mask:
        return number, at
    shift = 0
    while True:
        byte = block[at]
        at += 1
        number += (byte & 0x7F) << shift
        if not byte & 0x80:
            return number, at
        shift += 7
        if shift > _INTEGER_SHIFT_MAX:
            raise HeaderError("a number in a header block is too long")


def _text(block: bytes, at: int) -> tuple[bytes, int]:
    is_coded = block[at] & 0x80
    length, at = _integer(block, at, 0x7F)
    end = at + length
    if end > len(block):
        raise HeaderError("a string extends past the end of its header block")
    text = block[at:end]
    return (_decode_huffman(text) if is_coded else text), end


def _decode_huffman(text: bytes) -> bytes:
    known = _texts.get(text)
    if known is None:
        known = decode_huffman(text)
        if len(text) <= _CACHED_TEXT_BYTES_MAX and len(_texts) < _CACHED_TEXTS_MAX:
            _texts[text] = known
    return known


def encode_headers(headers: Headers) -> bytes:
    """Encode headers as non-indexed literals without Huffman coding. `:status` must come first."""
    return b"".join(b"\0" + _length_prefixed(name) + _length_prefixed(value) for name, value in headers)


def _length_prefixed(text: bytes) -> bytes:
    length = len(text)
    if length < 0x7F:
        return bytes((length,)) + text
    length -= 0x7F
    sizes = bytearray((0x7F,))
    while length >= 0x80:
        sizes.append(length & 0x7F | 0x80)
        length >>= 7
    sizes.append(length)
    return bytes(sizes) + text
