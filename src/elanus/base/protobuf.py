"""Protobuf varints, and a minimal encoder and decoder for the few messages of third-party services.

Integer fields are varints; strings and messages are length-prefixed. Build a message by concatenating the results of
`integer` and `chunk`. `fields` splits a received message into lists of values by field number. Unknown fields are
ignored, for compatibility with newer servers.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from elanus.base.errors import CorruptedError

_VARINT, _FIXED64, _CHUNK, _FIXED32 = 0, 1, 2, 5
_WORD: Final = (1 << 64) - 1
VARINT_BYTES_MAX: Final = 10
_ONE_BYTE: Final = tuple(bytes([value]) for value in range(0x80))

Fields = dict[int, list[int | bytes]]


class NonCanonicalError(ValueError):
    """The bytes are not canonical protobuf, or not protobuf at all."""


def varint(value: int) -> bytes:
    """Encode a varint. Negative numbers use 64-bit two's complement."""
    if 0 <= value < 0x80:
        return _ONE_BYTE[value]
    if 0 <= value < 0x4000:
        return bytes((value & 0x7F | 0x80, value >> 7))
    value &= _WORD
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def read_varint(data: bytes, position: int, stop: int) -> tuple[int, int]:
    """Return the varint at `position` and the position after it. Raises NonCanonicalError if it is malformed."""
    value = shift = 0
    while position < stop and shift < 7 * VARINT_BYTES_MAX:
        byte = data[position]
        position += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value & _WORD, position
        shift += 7
    raise NonCanonicalError("a varint is cut off or too long")


def integer(number: int, value: int) -> bytes:
    """Encode an integer, boolean or enum field. Zero is written too, as members of a `oneof` require."""
    return varint(number << 3 | _VARINT) + varint(value)


def chunk(number: int, value: bytes) -> bytes:
    """Encode a bytes, string or message field."""
    return varint(number << 3 | _CHUNK) + varint(len(value)) + value


def fields(data: bytes) -> Fields:
    """Decode a message into its values by field number. Raises CorruptedError if `data` is malformed."""
    found: Fields = {}
    offset, end = 0, len(data)
    value: int | bytes
    try:
        while offset < end:
            tag, offset = read_varint(data, offset, end)
            kind = tag & 7
            if kind == _CHUNK:
                length, offset = read_varint(data, offset, end)
                start, offset = offset, offset + length
                if offset > end:
                    raise NonCanonicalError
                value = data[start:offset]
            elif kind == _VARINT:
                value, offset = read_varint(data, offset, end)
            elif kind in (_FIXED64, _FIXED32):
                offset += 8 if kind == _FIXED64 else 4
                continue
            else:
                raise NonCanonicalError
            if tag >> 3 in found:
                found[tag >> 3].append(value)
            else:
                found[tag >> 3] = [value]
    except NonCanonicalError:
        raise CorruptedError("the bytes are not a valid protocol buffer message") from None
    return found


def number(message: Fields, field: int) -> int:
    """Return an int64 field, or 0 if it is absent."""
    value = message.get(field, [0])[-1]
    if not isinstance(value, int):
        raise CorruptedError(f"field {field} of a message is not an integer")
    return value - (1 << 64) if value >> 63 else value


def content(message: Fields, field: int) -> bytes:
    """Return a bytes or message field, or empty bytes if it is absent."""
    value = message.get(field, [b""])[-1]
    if not isinstance(value, bytes):
        raise CorruptedError(f"field {field} of a message is not a string of bytes")
    return value


def contents(message: Fields, field: int) -> Iterator[bytes]:
    """Yield the values of a repeated bytes or message field."""
    for value in message.get(field, ()):
        if not isinstance(value, bytes):
            raise CorruptedError(f"field {field} of a message is not a string of bytes")
        yield value
