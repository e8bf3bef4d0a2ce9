"""Reads objects in chunks from JSON files of any size.

A file is an array of objects, an object whose `rows` is such an array, or a sequence of objects as in JSON Lines. Each
chunk is first scanned as a byte array: brackets outside strings give each byte's nesting depth, and an object runs from
where the depth leaves zero to where it returns. Only then is each object decoded. A chunk with one object on each line
needs no scan.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.base.limits import MIB
from elanus.model.nesting import in_strings
from elanus.rows.from_json import WrittenValueError

CHUNK_BYTES: Final = 4 * MIB
OBJECT_BYTES_MAX: Final = 64 * MIB
"""The maximum size of one row."""
_HEAD_BYTES: Final = 4096
_LIST: Final = re.compile(rb'(?:\xef\xbb\xbf)?\s*(\{\s*"rows"\s*:\s*)?\[')
_OPENING: Final = ord("{")
_STEPS: Final = np.zeros(256, np.int8)
_STEPS[[ord(one) for one in "[{"]] = 1
_STEPS[[ord(one) for one in "]}"]] = -1
_BETWEEN: Final = np.zeros(256, np.bool_)
_BETWEEN[[ord(one) for one in " \t\r\n,"]] = True
_OBJECT: Final = msgspec.json.Decoder(dict[str, Any])


class Spans(NamedTuple):
    """The object boundaries in a chunk. `closed` is where the enclosing array ends, or -1 if it continues."""

    starts: npt.NDArray[np.int64]
    ends: npt.NDArray[np.int64]
    closed: int


def json_objects_of(
    data: memoryview,
    *,
    are_lines: bool,
    chunk_bytes: int = CHUNK_BYTES,
    decode: Callable[[memoryview], dict[str, Any]] = _OBJECT.decode,
) -> Iterator[list[dict[str, Any]]]:
    """Yield a file's objects in order, one chunk at a time. Raises WrittenValueError if it is malformed.

    With `are_lines`, an object with a `rows` key is an ordinary row. `decode` must raise ValueError on invalid input.
    """
    head = None if are_lines else _LIST.match(bytes(data[:_HEAD_BYTES]))
    at = head.end() if head else 3 * (bytes(data[:3]) == b"\xef\xbb\xbf")
    size, count = chunk_bytes, 0
    while at < len(data):
        chunk = data[at : at + size]
        if head is None and (decoded := _decode_lines(chunk, decode, is_last=at + size >= len(data))):
            rows, byte_count = decoded
            yield rows
            at, size, count = at + byte_count, chunk_bytes, count + len(rows)
            continue
        spans = object_spans(np.frombuffer(chunk, np.uint8), count)
        if len(spans.starts):
            yield [
                _decode(chunk[start:end], count + position, decode)
                for position, (start, end) in enumerate(zip(spans.starts.tolist(), spans.ends.tolist(), strict=True))
            ]
            count += len(spans.starts)
        if spans.closed >= 0:
            return _check_end(bytes(data[at + spans.closed :][:_HEAD_BYTES]), head, count)
        if len(spans.ends):
            at, size = at + int(spans.ends[-1]), chunk_bytes
        elif at + size >= len(data):
            break
        elif size >= OBJECT_BYTES_MAX:
            raise WrittenValueError(f"row {count} is larger than {OBJECT_BYTES_MAX // MIB} MB")
        else:
            size *= 2
    if head is not None or bytes(data[at : at + _HEAD_BYTES]).strip():
        raise WrittenValueError(f"the file ends inside row {count}, or before its array is closed")


def _decode_lines(
    chunk: memoryview, decode: Callable[[memoryview], dict[str, Any]], *, is_last: bool
) -> tuple[list[dict[str, Any]], int] | None:
    """Return the objects of a chunk's whole lines and their size in bytes, or None unless each line is one object."""
    lines = bytes(chunk).split(b"\n")
    rest = b"" if is_last else lines.pop()
    try:
        rows = [decode(memoryview(line)) for line in lines if line and not line.isspace()]
    except ValueError, RecursionError:
        return None
    return (rows, len(chunk) - len(rest)) if rows else None


def _check_end(rest: bytes, head: re.Match[bytes] | None, count: int) -> None:
    expected = b"" if head is None else b"]}" if head[1] else b"]"
    if head is None or b"".join(rest.split()) != expected:
        raise WrittenValueError(f"unexpected content after row {count - 1}: {rest[:40].decode(errors='replace')!r}")


def _decode(text: memoryview, row: int, decode: Callable[[memoryview], dict[str, Any]]) -> dict[str, Any]:
    try:
        return decode(text)
    except (ValueError, RecursionError) as error:  # msgspec's errors are ValueErrors, too
        raise WrittenValueError(f"row {row} is not a JSON object: {error}") from error


def object_spans(chunk: npt.NDArray[np.uint8], first: int) -> Spans:
    """Find the complete objects in a chunk that starts between two objects. `first` numbers them in errors."""
    steps = _STEPS[chunk]
    steps[in_strings(chunk)] = 0
    depth = np.cumsum(steps, dtype=np.int32)
    below = np.flatnonzero(depth < 0)
    closed = int(below[0]) if len(below) else -1
    end = closed if closed >= 0 else len(chunk)
    starts = np.flatnonzero((steps[:end] == 1) & (depth[:end] == 1))
    ends = np.flatnonzero((steps[:end] == -1) & (depth[:end] == 0)) + 1
    starts = starts[: len(ends)]
    looked_at = end if closed >= 0 else int(ends[-1]) if len(ends) else 0
    between = depth[:looked_at] == 0
    between[ends - 1] = False
    stray = np.flatnonzero(between & ~_BETWEEN[chunk[:looked_at]])
    if len(stray) or (chunk[starts] != _OPENING).any():
        at = int(stray[0]) if len(stray) else int(starts[chunk[starts] != _OPENING][0])
        shown = chunk[at : at + 40].tobytes().decode(errors="replace")
        raise WrittenValueError(
            f"row {first + int(np.searchsorted(ends, at, side='right'))} is not a JSON object: {shown!r}"
        )
    return Spans(starts, ends, closed)
