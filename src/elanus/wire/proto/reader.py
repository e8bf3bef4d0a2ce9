"""A minimal reader of the protobuf wire format, for payloads too large to parse into Python objects.

It reads only the canonical encoding that serializers write: each field once, repeated numbers in a single packed run,
and no groups. Any other legal encoding (several runs, unpacked numbers, a split sub-message) raises
`NonCanonicalError`. The caller then has protobuf parse and re-serialize the message, which makes it canonical, and
reads it again. Bytes that are not protobuf at all raise `NonCanonicalError` here and DecodeError there.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from elanus.base.protobuf import VARINT_BYTES_MAX, read_varint
from elanus.base.protobuf import NonCanonicalError as NonCanonicalError

VARINT: Final = 0
FIXED64: Final = 1
DELIMITED: Final = 2
FIXED32: Final = 5
ENTRIES_MAX: Final = 4096
"""Limit on the fields of one message that are walked in Python. More raise `NonCanonicalError`."""
_FIXED_BYTES: Final = {FIXED64: 8, FIXED32: 4}


class Entry(NamedTuple):
    """One encoded field.

    `begin` is the offset of its tag and `stop` the end of its payload. `value` is a varint's value, or else the offset
    of the payload.
    """

    number: int
    wire_type: int
    begin: int
    value: int
    stop: int


def entries(data: bytes, start: int, stop: int) -> list[Entry]:
    """Return the fields of the message in data[start:stop], in order."""
    return first(data, start, stop, None)


def first(data: bytes, start: int, stop: int, number: int | None) -> list[Entry]:
    """Return the fields up to and including the first one with this number, or all if there is none."""
    found: list[Entry] = []
    position = start
    while position < stop:
        begin = position
        tag, position = read_varint(data, position, stop)
        wire_type = tag & 7
        if wire_type == DELIMITED:
            length, value = read_varint(data, position, stop)
            position = value + length
        elif wire_type == VARINT:
            value, position = read_varint(data, position, stop)
        elif wire_type in _FIXED_BYTES:
            value = position
            position += _FIXED_BYTES[wire_type]
        else:
            raise NonCanonicalError(f"wire type {wire_type}")
        if position > stop or len(found) == ENTRIES_MAX:
            raise NonCanonicalError("cut off, or too many fields")
        found.append(Entry(tag >> 3, wire_type, begin, value, position))
        if found[-1].number == number:
            break
    return found


def field_bounds(data: bytes, start: int, stop: int, number: int) -> tuple[int, int]:
    """Return the bounds of the first length-delimited field `number`. Faster than `first`, for numbers below 16."""
    expected_tag = number << 3 | DELIMITED
    position = start
    while position < stop:
        tag = data[position]
        if tag >= 0x80 or tag & 7 not in (VARINT, DELIMITED):
            break
        size, value = read_varint(data, position + 1, stop)
        position = value if tag & 7 == VARINT else value + size
        if tag == expected_tag and position <= stop:
            return value, position
    raise NonCanonicalError(f"no field {number} where it is looked for")


def once(data: bytes, start: int, stop: int) -> dict[int, Entry]:
    """Return the fields by number. Raises NonCanonicalError if one occurs twice."""
    found = entries(data, start, stop)
    by_number = {entry.number: entry for entry in found}
    if len(by_number) != len(found):
        raise NonCanonicalError("a field occurs twice")
    return by_number


def payload(data: bytes, start: int, stop: int) -> tuple[int, int]:
    """Return the payload bounds of an array message (`repeated T data = 1`, packed); empty if it is absent."""
    found = entries(data, start, stop)
    if not found:
        return stop, stop
    if len(found) > 1 or found[0].number != 1 or found[0].wire_type != DELIMITED:
        raise NonCanonicalError("not one packed array")
    return found[0].value, found[0].stop


def fixed(data: bytes, start: int, stop: int, dtype: str) -> npt.NDArray[Any]:
    """Return data[start:stop] as an array: a view if it is aligned, else a copy.

    Some libraries that take the raw pointer cannot handle misaligned data.
    """
    kind = np.dtype(dtype)
    if (stop - start) % kind.itemsize:
        raise NonCanonicalError("a fixed-width array of broken length")
    array = np.frombuffer(data, kind, (stop - start) // kind.itemsize, start) if stop > start else np.empty(0, kind)
    return array if array.flags.aligned else array.copy()


def varints(data: bytes, start: int, stop: int) -> npt.NDArray[np.int64]:
    """Decode packed varints as signed 64-bit integers, vectorized."""
    raw = np.frombuffer(data, np.uint8, stop - start, start) if stop > start else np.empty(0, np.uint8)
    if not raw.size:
        return np.empty(0, np.int64)
    ends = np.flatnonzero(raw < 0x80)
    if not ends.size or ends[-1] != raw.size - 1:
        raise NonCanonicalError("varints are cut off")
    if ends.size == raw.size:
        return raw.astype(np.int64)
    lengths = np.diff(ends, prepend=-1)
    longest = int(lengths.max())
    if longest > VARINT_BYTES_MAX:
        raise NonCanonicalError("a varint is too long")
    starts = ends - lengths + 1
    groups = raw & 0x7F
    values = groups[starts].astype(np.uint64)
    for index in range(1, longest):
        rows = np.flatnonzero(lengths > index)
        values[rows] |= groups[starts[rows] + index].astype(np.uint64) << np.uint64(7 * index)
    return values.view(np.int64)
