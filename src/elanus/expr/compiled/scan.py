"""Locates the value at a path in many JSON documents without decoding them.

The kernel makes one pass over the bytes per path key. It skips strings to their closing quote, and other values by
counting brackets outside strings. If an object has duplicate keys the last one wins, so every object on the path is
read to its end. The documents are known to be valid JSON.

Anything that needs real decoding (an escape in a key or in the value, an array or object value, an integer of more than
18 digits) is marked UNSURE and left to the decoder. The fallback marks every document UNSURE.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from elanus.base.array_types import Ints64, Uints8
from elanus.base.jit import kernel, part

MISSING, BOOL, INTEGER, FLOAT, STRING = 0, 1, 2, 3, 4
UNSURE: Final = 255
DIGITS_MAX: Final = 18

_QUOTE, _BACKSLASH, _COMMA, _COLON, _MINUS, _ZERO, _NINE = 34, 92, 44, 58, 45, 48, 57
_OPEN_LIST, _CLOSE_LIST, _OPEN_OBJECT, _CLOSE_OBJECT = 91, 93, 123, 125
_TRUE, _FALSE, _NULL = 116, 102, 110
_NOWHERE, _LOST = -1, -2


class Documents(NamedTuple):
    """JSON documents: document i is data[offsets[i]:offsets[i + 1]]. An empty one has no value at any path."""

    data: Uints8
    offsets: Ints64


class Steps(NamedTuple):
    """An encoded path. Each row of `steps` is (start, stop, -1) for a key in `keys`, or (0, 0, index) for an array."""

    keys: Uints8
    steps: Ints64


class ScanOutput(NamedTuple):
    """The kernel's per-document output.

    `kinds` is the value's kind, and `integers` the value of a BOOL or INTEGER. For a FLOAT or STRING, its text without
    quotes is data[starts[i]:ends[i]].
    """

    kinds: Uints8
    starts: Ints64
    ends: Ints64
    integers: Ints64


@part
def _skip_blanks(data: Uints8, at: int, end: int) -> int:
    """Return the offset of the first non-whitespace byte from `at`."""
    while at < end and data[at] <= 32:
        at += 1
    return at


@part
def _string_end(data: Uints8, at: int, end: int) -> int:
    """Return the offset just past the string whose opening quote is at `at`."""
    at += 1
    while at < end:
        byte = data[at]
        if byte == _QUOTE:
            return at + 1
        at += 2 if byte == _BACKSLASH else 1
    return end


@part
def _value_end(data: Uints8, at: int, end: int) -> int:
    """Return the offset just past the value that starts at `at`."""
    depth = 0
    while at < end:
        byte = data[at]
        if byte == _QUOTE:
            at = _string_end(data, at, end)
            if depth == 0:
                return at
            continue
        if byte in (_OPEN_OBJECT, _OPEN_LIST):
            depth += 1
        elif byte in (_CLOSE_OBJECT, _CLOSE_LIST):
            if depth <= 1:
                return at + depth
            depth -= 1
        elif depth == 0 and (byte == _COMMA or byte <= 32):
            return at
        at += 1
    return end


@part
def _member(data: Uints8, at: int, end: int, keys: Uints8, first: int, last: int) -> int:
    """Return the offset of the value of the last member named keys[first:last] in the object at `at`."""
    found = _NOWHERE
    at = _skip_blanks(data, at + 1, end)
    while at < end and data[at] == _QUOTE:
        close = at + 1
        while close < end and data[close] != _QUOTE:
            if data[close] == _BACKSLASH:
                return _LOST
            close += 1
        same = close - at - 1 == last - first
        position = 0
        while same and position < last - first:
            same = data[at + 1 + position] == keys[first + position]
            position += 1
        at = _skip_blanks(data, close + 1, end)
        if at >= end or data[at] != _COLON:
            return _LOST
        at = _skip_blanks(data, at + 1, end)
        if same:
            found = at
        at = _skip_blanks(data, _value_end(data, at, end), end)
        if at < end and data[at] == _COMMA:
            at = _skip_blanks(data, at + 1, end)
    return found


@part
def _item(data: Uints8, at: int, end: int, index: int) -> int:
    """Return the offset of element `index` in the array at `at`."""
    at = _skip_blanks(data, at + 1, end)
    while at < end and data[at] != _CLOSE_LIST:
        if index == 0:
            return at
        index -= 1
        at = _skip_blanks(data, _value_end(data, at, end), end)
        if at >= end or data[at] != _COMMA:
            return _NOWHERE
        at = _skip_blanks(data, at + 1, end)
    return _NOWHERE


@part
def _number(data: Uints8, at: int, end: int) -> int:
    """Classify a number as INTEGER, FLOAT or UNSURE."""
    digits = 0
    for position in range(at, end):
        byte = data[position]
        if _ZERO <= byte <= _NINE:
            digits += 1
        elif byte != _MINUS or position > at:
            return FLOAT
    return INTEGER if 0 < digits <= DIGITS_MAX else UNSURE


@part
def _integer(data: Uints8, at: int, end: int) -> int:
    """Parse an integer of at most `DIGITS_MAX` digits."""
    negative = data[at] == _MINUS
    value = 0
    for position in range(at + 1 if negative else at, end):
        value = value * 10 + (int(data[position]) - _ZERO)
    return -value if negative else value


def locate_unsure(documents: Documents, path: Steps, found: ScanOutput) -> None:
    """Fallback of `locate`: leave every document to the decoder."""
    found.kinds[:] = UNSURE


@kernel(locate_unsure)
def locate(documents: Documents, path: Steps, found: ScanOutput) -> None:
    """Fill `found` with the value at `path` in each document."""
    data, offsets = documents
    keys, steps = path
    kinds, starts, ends, integers = found
    for row in range(len(offsets) - 1):
        start, end = offsets[row], offsets[row + 1]
        at = _skip_blanks(data, start, end)
        starts[row] = ends[row] = start
        integers[row] = 0
        kind = MISSING if at >= end else UNSURE
        if at >= end:
            at = _NOWHERE
        for step in range(len(steps)):
            if at < 0 or at >= end:
                break
            if steps[step, 2] >= 0:
                at = _item(data, at, end, steps[step, 2]) if data[at] == _OPEN_LIST else _NOWHERE
            elif data[at] == _OPEN_OBJECT:
                at = _member(data, at, end, keys, steps[step, 0], steps[step, 1])
            else:
                at = _NOWHERE
        if at == _NOWHERE:
            kind = MISSING
        elif 0 <= at < end:
            close = _value_end(data, at, end)
            first = data[at]
            if first == _QUOTE:
                kind = STRING
                for position in range(at + 1, close - 1):
                    if data[position] == _BACKSLASH:
                        kind = UNSURE
                        break
                starts[row], ends[row] = at + 1, close - 1
            elif first in (_TRUE, _FALSE):
                kind = BOOL
                integers[row] = 1 if first == _TRUE else 0
            elif first == _NULL:
                kind = MISSING
            elif first == _MINUS or _ZERO <= first <= _NINE:
                kind = _number(data, at, close)
                if kind == INTEGER:
                    integers[row] = _integer(data, at, close)
                elif kind == FLOAT:
                    starts[row], ends[row] = at, close
        kinds[row] = kind
