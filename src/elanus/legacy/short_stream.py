"""Writes the Arrow IPC stream of a few rows without Arrow, whose fixed cost is a fifth of a single insert.

Any Arrow reader reads the stream, which is the schema message, one record batch message, and the end marker. The schema
message comes from Arrow, once for each set of columns. The batch's metadata is a FlatBuffers `Message` with a fixed
layout, as the "IPC Streaming Format" of the Arrow columnar specification defines it.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from functools import lru_cache
from itertools import accumulate
from typing import Any, Final

import numpy as np
import pyarrow as pa

from elanus.model.columns import FEW_ROWS, Column, FewStrings

SCHEMAS_MAX: Final = 256
"""Schema messages cached. Their length depends on that of the metadata value."""
_CONTINUATION: Final = b"\xff" * 4
_END: Final = _CONTINUATION + bytes(4)
_PLACEHOLDER: Final = b"\xa5"
_PADDINGS: Final = tuple(bytes(-size % 8) for size in range(8))
_MESSAGE: Final = struct.pack("<I6HihBxI4x", 16, 12, 24, 4, 6, 8, 16, 12, 4, 3, 32)
"""Bytes 0 to 32: the root offset, the vtable, and the `Message` table (version V5, a `RecordBatch` at byte 56) up to
its `bodyLength`."""
_BATCH: Final = struct.pack("<5H6xiI", 10, 24, 16, 4, 8, 16, 24)
"""Bytes 40 to 64: the vtable, and the `RecordBatch` table (`nodes` at byte 84) up to the offset of its `buffers`."""


def short_stream(columns: Mapping[str, Column], row_count: int, key: bytes = b"", value: bytes = b"") -> bytes | None:
    """Return the stream of these columns, with `key` and `value` as the schema's metadata if there is a key.

    Return None unless there are few rows, and every column is a NumPy array or `FewStrings`.
    """
    if row_count > FEW_ROWS or (columns and not row_count):
        return None
    kinds: list[Any] = []
    nodes: list[int] = []
    buffers: list[bytes] = []
    for column in columns.values():
        null_count = 0 if column.valid is None else row_count - int(np.count_nonzero(column.valid))
        nodes += (row_count, null_count)
        buffers.append(_bitmap(column.valid) if null_count else b"")
        if isinstance(column, FewStrings):
            kinds.append(column.kind.id)
            offsets = struct.pack(f"<{row_count + 1}q", 0, *accumulate(map(len, column.items)))
            buffers += (offsets, b"".join(column.items))
            continue
        values = column.values
        if not isinstance(values, np.ndarray) or not values.size:
            return None
        kinds.append((values.dtype, values.shape[1:]))
        if values.ndim == 2:  # A fixed-size list, whose child has the values.
            nodes += (values.size, 0)
            buffers.append(b"")
        buffers.append(_bitmap(values) if values.dtype.kind == "b" else values.tobytes())
    before, after = _schema_message(tuple(columns), tuple(kinds), key, len(value))
    return b"".join((before, value, after, *(_batch_message(row_count, nodes, buffers) if columns else ()), _END))


def _bitmap(flags: Any) -> bytes:
    return np.packbits(flags, bitorder="little").tobytes()


@lru_cache(maxsize=SCHEMAS_MAX)
def _schema_message(
    names: tuple[str, ...], kinds: tuple[Any, ...], key: bytes, value_bytes: int
) -> tuple[bytes, bytes]:
    """Return the schema message before and after its metadata value."""
    placeholder = _PLACEHOLDER * value_bytes
    schema = pa.schema(zip(names, map(_arrow_type, kinds), strict=True), {key: placeholder} if key else None)
    message: bytes = schema.serialize().to_pybytes()
    # A FlatBuffers string is its length and its bytes.
    start = message.index(struct.pack("<I", value_bytes) + placeholder) + 4 if key else 0
    return message[:start], message[start + value_bytes :]


def _arrow_type(kind: Any) -> pa.DataType:
    if isinstance(kind, int):
        return pa.large_string() if kind == pa.large_string().id else pa.large_binary()
    dtype, widths = kind
    return pa.list_(pa.from_numpy_dtype(dtype), widths[0]) if widths else pa.from_numpy_dtype(dtype)


def _batch_message(row_count: int, nodes: list[int], buffers: list[bytes]) -> list[bytes]:
    """Return the parts of a record batch message. `nodes` has each array's length and null count."""
    body: list[bytes] = []
    positions: list[int] = []
    body_bytes = 0
    for buffer in buffers:
        size = len(buffer)
        positions += (body_bytes, size)
        if size:
            body += (buffer, _PADDINGS[size % 8])
            body_bytes += size + -size % 8
    layout = f"<32sq24sI4xq4xI{len(nodes)}q4xI{len(positions)}q"
    to_buffers = 28 + 8 * len(nodes)
    metadata = struct.pack(
        layout, _MESSAGE, body_bytes, _BATCH, to_buffers, row_count, len(nodes) // 2, *nodes, len(buffers), *positions
    )
    return [_CONTINUATION, struct.pack("<i", len(metadata)), metadata, *body]
