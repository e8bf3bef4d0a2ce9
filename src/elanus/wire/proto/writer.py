"""A minimal writer of the protobuf wire format, for payloads too large to build from Python objects.

Messages are assembled as bytes. `delimited` encodes repeated strings, byte strings and nested rows by interleaving all
headers with all payloads in a few NumPy passes, with no loop over rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache, lru_cache
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.protobuf import varint as varint
from elanus.wire.proto.messages import messages

_VARINT: Final = 0
_DELIMITED: Final = 2
_FEW: Final = 2
"""Up to this many numbers, encoding them one by one is fastest."""
_SHIFTS: Final = np.arange(0, 70, 7).astype(np.uint64)
"""Bit offset of each varint byte within its number."""
_VECTORISED_FROM: Final = 2048
"""Below this count, protobuf encodes packed integers faster, because of NumPy's overhead per call."""
_JOINED_BYTES_MIN: Final = 1 << 16
_JOINED_ROW_BYTES_MIN: Final = 32
"""From these sizes on, Arrow's copy of whole rows is faster than NumPy's masked copy of bytes."""

CACHED_FIELDS_MAX: Final = 4096
"""Size of the caches of encoded headers and integers. A hit costs a tenth of the encoding."""

PADDING_MAX: Final = 2
"""Largest ratio of padded size to content at which rows are assembled in a rectangular table."""

type Lengths = npt.NDArray[np.int64]
type ByteRows = tuple[npt.NDArray[np.uint8], Lengths]
"""The bytes of all rows, and the length of each row."""
type RowPart = bytes | tuple[npt.NDArray[np.uint8], Lengths | int]
"""One part of every row: constant bytes, or per-row bytes with their lengths (one int if all are equal)."""
type Part = bytes | memoryview
"""A piece of a message. A memoryview must have single-byte items, so that `len` is its size."""


@cache
def tag(number: int, kind: int) -> bytes:
    """Encode the tag of a field with this number and wire type."""
    return varint(number << 3 | kind)


@lru_cache(maxsize=CACHED_FIELDS_MAX)
def header(number: int, size_bytes: int) -> bytes:
    """Encode the tag and length of a length-delimited field."""
    return tag(number, _DELIMITED) + varint(size_bytes)


@lru_cache(maxsize=CACHED_FIELDS_MAX)
def integer(number: int, value: int) -> bytes:
    """Encode a varint field, omitting the default 0."""
    return tag(number, _VARINT) + varint(value) if value else b""


def chunk(number: int, content: bytes) -> bytes:
    """Encode a length-delimited field. Empty content is written too, which marks a message as present."""
    return header(number, len(content)) + content


def wrap(number: int, parts: Sequence[Part]) -> list[Part]:
    """Wrap parts in a length-delimited field without joining them, so that nesting does not copy the payload."""
    return [header(number, sum(map(len, parts))), *parts]


def text(number: int, value: str) -> bytes:
    """Encode a string field, omitting the default empty string."""
    return chunk(number, value.encode()) if value else b""


def packed_varints(values: npt.NDArray[Any]) -> bytes:
    """Encode the content of a packed integer or boolean array."""
    if (
        values.dtype.itemsize == 1
        and values.dtype.kind in "bu"
        and (values.dtype.kind == "b" or _all_below_128(values))
    ):
        return values.tobytes()
    if len(values) <= _FEW:
        return b"".join(map(varint, values.tolist()))
    if len(values) < _VECTORISED_FROM:
        numbers = values.astype(np.int64, copy=False).tolist()
        return _content_of_one_field(messages().LongArray(data=numbers).SerializeToString())
    unsigned = values.astype(np.int64).view(np.uint64)
    data, _ = _varint_bytes(unsigned)
    return data.tobytes()


def integer_array(values: npt.NDArray[Any]) -> bytes:
    """Encode a message whose field 1 holds these integers or booleans, packed."""
    if values.dtype.kind == "i" and len(values) < _VECTORISED_FROM:
        serialized: bytes = messages().LongArray(data=values.tolist()).SerializeToString()
        return serialized
    return chunk(1, packed_varints(values)) if len(values) else b""


def packed_varint_rows(values: npt.NDArray[Any]) -> tuple[npt.NDArray[np.uint8], Lengths]:
    """Encode packed integers, and also return the size of each."""
    return _varint_bytes(values.astype(np.int64).view(np.uint64))


def even_varint_rows(values: npt.NDArray[Any]) -> tuple[npt.NDArray[np.uint8], int]:
    """Encode integers as varints padded to a common length, and also return that length.

    Parsers read a zero-padded varint as the same number, and fixed-length rows are much faster to assemble.
    """
    unsigned = values.astype(np.int64).view(np.uint64)
    longest = _longest(unsigned)
    table = (unsigned >> _SHIFTS[:longest, None]).astype(np.uint8)
    table &= 0x7F
    table[:-1] |= 0x80
    return table.T.reshape(-1), longest


def raw(values: npt.NDArray[Any], dtype: str) -> Part:
    """Return the array's bytes in this dtype (packed floats, doubles or vectors), without copying if possible."""
    contiguous = np.ascontiguousarray(values, dtype)
    return contiguous.data.cast("B") if contiguous.size else b""


def delimited(number: int, lengths: Lengths, content: npt.NDArray[np.uint8]) -> tuple[npt.NDArray[np.uint8], Lengths]:
    """Encode each row as a length-delimited field; row i is the next lengths[i] bytes of `content`.

    Return the encoded bytes and the new row lengths, so that calls can be nested.
    """
    head = np.frombuffer(tag(number, _DELIMITED), np.uint8)
    size_bytes, size_lengths = _varint_bytes(lengths.astype(np.uint64))
    header_lengths = size_lengths + len(head)
    row_lengths = header_lengths + lengths
    if len(content) >= max(_JOINED_BYTES_MIN, _JOINED_ROW_BYTES_MIN * len(lengths)):
        prefix, separator = pa.scalar(head.tobytes(), pa.large_binary()), pa.scalar(b"", pa.large_binary())
        sizes, payloads = _view_as_binary(size_bytes, size_lengths), _view_as_binary(content, lengths)
        joined = pc.binary_join_element_wise(prefix, sizes, payloads, separator)
        return np.frombuffer(joined.buffers()[2], np.uint8, int(row_lengths.sum())), row_lengths
    out = np.empty(int(row_lengths.sum()), np.uint8)
    starts = np.cumsum(row_lengths) - row_lengths
    is_content = np.ones(len(out), np.bool_)
    for offset, byte in enumerate(head):
        out[starts + offset] = byte
        is_content[starts + offset] = False
    positions = starts + len(head)
    if len(size_bytes) > len(lengths):
        within = np.arange(len(size_bytes)) - np.repeat(np.cumsum(size_lengths) - size_lengths, size_lengths)
        positions = np.repeat(positions, size_lengths) + within
    out[positions] = size_bytes
    is_content[positions] = False
    out[is_content] = content
    return out, row_lengths


def _view_as_binary(content: npt.NDArray[np.uint8], lengths: Lengths) -> pa.Array:
    offsets = np.zeros(len(lengths) + 1, np.int64)
    np.cumsum(lengths, out=offsets[1:])
    buffers = [None, pa.py_buffer(offsets), pa.py_buffer(np.ascontiguousarray(content))]
    return pa.Array.from_buffers(pa.large_binary(), len(lengths), buffers)


def prefixed(
    head: npt.NDArray[np.uint8], lengths: Lengths, content: npt.NDArray[np.uint8]
) -> tuple[npt.NDArray[np.uint8], Lengths]:
    """Prepend the same bytes to each row. Rows and lengths are as in `delimited`."""
    row_lengths = lengths + len(head)
    out = np.empty(int(row_lengths.sum()), np.uint8)
    starts = np.cumsum(row_lengths) - row_lengths
    is_content = np.ones(len(out), np.bool_)
    positions = starts[:, None] + np.arange(len(head))
    out[positions] = head
    is_content[positions] = False
    out[is_content] = content
    return out, row_lengths


def row_sizes(parts: Sequence[RowPart]) -> Lengths | int:
    """Return the length of each row that `concatenate_row_parts` would build, or one int if all are equal."""
    return sum(len(part) if isinstance(part, bytes) else part[1] for part in parts)


def concatenate_row_parts(parts: Sequence[RowPart], count: int) -> ByteRows:
    """Build `count` rows, each the concatenation of its parts."""
    row_lengths, widths = row_sizes(parts), [_width(part) for part in parts]
    if isinstance(row_lengths, int):
        return _even_rows(parts, widths, count), np.full(count, row_lengths)
    if count * sum(widths) > PADDING_MAX * int(row_lengths.sum()):
        return _scattered(parts, row_lengths), row_lengths
    table = np.empty((count, sum(widths)), np.uint8)
    is_content = np.ones(table.shape, np.bool_)
    stop = 0
    for part, width in zip(parts, widths, strict=True):
        start, stop = stop, stop + width
        if isinstance(part, bytes):
            table[:, start:stop] = np.frombuffer(part, np.uint8)
        elif len(part[0]) == count * width:
            table[:, start:stop] = part[0].reshape(count, width)
        else:
            is_own = np.arange(width) < np.asarray(part[1])[:, None]
            table[:, start:stop][is_own] = part[0]
            is_content[:, start:stop] = is_own
    return table[is_content], row_lengths


def _even_rows(parts: Sequence[RowPart], widths: Sequence[int], count: int) -> npt.NDArray[np.uint8]:
    """Implement `concatenate_row_parts` for equal-length rows: repeat a template of the constant parts and fill in the
    others."""
    row = b"".join(part if isinstance(part, bytes) else bytes(width) for part, width in zip(parts, widths, strict=True))
    table = np.frombuffer(bytearray(row) * count, np.uint8).reshape(count, len(row))
    stop = 0
    for part, width in zip(parts, widths, strict=True):
        start, stop = stop, stop + width
        if not isinstance(part, bytes):
            table[:, start:stop] = part[0].reshape(count, width)
    return table.reshape(-1)


def _width(part: RowPart) -> int:
    """Return the part's length in its longest row."""
    if isinstance(part, bytes):
        return len(part)
    return part[1] if isinstance(part[1], int) else int(part[1].max(initial=0))


def _scattered(parts: Sequence[RowPart], row_lengths: Lengths) -> npt.NDArray[np.uint8]:
    """Implement `concatenate_row_parts` for rows so uneven that a padded table would be mostly empty."""
    positions = np.cumsum(row_lengths) - row_lengths
    out = np.empty(int(row_lengths.sum()), np.uint8)
    for part in parts:
        content, size = (np.frombuffer(part, np.uint8), len(part)) if isinstance(part, bytes) else part
        if isinstance(size, int):
            out[positions[:, None] + np.arange(size)] = content.reshape(-1, size)
        else:
            before = np.cumsum(size) - size
            out[np.repeat(positions - before, size) + np.arange(len(content))] = content
        positions = positions + size
    return out


def group_lengths(lengths: Lengths, offsets: Lengths) -> Lengths:
    """Return the total length of each list, where list i has the elements offsets[i] to offsets[i + 1]."""
    ends = np.concatenate(([0], np.cumsum(lengths)))
    sums: Lengths = ends[offsets[1:]] - ends[offsets[:-1]]
    return sums


def _all_below_128(values: npt.NDArray[Any]) -> bool:
    return not len(values) or int(values.max()) < 0x80


def _content_of_one_field(serialized: bytes) -> bytes:
    """Return the payload of a message's only field, which is length-delimited and numbered below 16."""
    if not serialized:
        return b""
    position = 2
    while serialized[position - 1] >= 0x80:
        position += 1
    return serialized[position:]


def _longest(values: npt.NDArray[np.uint64]) -> int:
    """Return the encoded size of the largest of these varints."""
    return max(1, -(-int(values.max(initial=0)).bit_length() // 7))


def _varint_bytes(values: npt.NDArray[np.uint64]) -> tuple[npt.NDArray[np.uint8], Lengths]:
    """Return the concatenated varints and the length of each."""
    lengths = np.ones(len(values), np.int64)
    if not len(values):
        return np.empty(0, np.uint8), lengths
    longest = _longest(values)
    if longest == 1:
        return values.astype(np.uint8), lengths
    for index in range(1, longest):
        lengths += values >= np.uint64(1 << (7 * index))
    table = np.empty((len(values), longest), np.uint8)
    for index in range(longest):
        group = (values >> np.uint64(7 * index)).astype(np.uint8) & 0x7F
        table[:, index] = group | ((lengths > index + 1).astype(np.uint8) << 7)
    if int(lengths.min()) == longest:
        return table.reshape(-1), lengths
    return table[np.arange(longest) < lengths[:, None]], lengths
