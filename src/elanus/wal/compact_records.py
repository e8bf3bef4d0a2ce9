"""The WAL record of a write of a few rows, without Arrow, whose fixed cost is several times that of such rows.

After `PREFIX`, the record is one MessagePack array (`_Write`). A column is an array of its type, its vector width or 0,
its values and its validity flags, one byte each. Values are raw little-endian numbers, or an array of byte strings.
The values of an ARRAY field are a MessagePack document of their own. A record with such a column has version 5.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa

from elanus.model.columns import (
    BINARY,
    FEW_ROWS,
    NUMPY_DTYPES,
    STRING,
    STRING_LISTS,
    Batch,
    Column,
    FewLists,
    FewStrings,
)
from elanus.model.wal_records import WriteRecord
from elanus.model.write_ids import WriteId

PREFIX: Final = bytes.fromhex(
    "ffffffff900000001000000000000a000e000600050008000a000000000104001000000000000a000c000000040008000a0000005c000000"
    "04000000010000000c00000008000c0004000800080000002c000000040000001f00000083a776657273696f6e03a8766368616e6e656ca0"
    "a974696d657374616d7000000d000000656c616e75732e7265636f72640000000000000000000000ffffffff00000000"
)
"""An empty Arrow record that names version 3, so that an earlier release reports the version instead of damage."""
ARRAYS_PREFIX: Final = PREFIX.replace(b"version\x03", b"version\x05")
COMPACT_BYTES_MAX: Final = 256 * 1024
"""Larger writes are better off in Arrow's format, which is decoded without a copy."""

_DTYPES: Final = {np.dtype(dtype).str: np.dtype(dtype) for dtype in NUMPY_DTYPES.values()}
_DTYPE_NAMES: Final = {dtype: name for name, dtype in _DTYPES.items()}
_STRING_KINDS: Final = {"string": STRING, "binary": BINARY}
_LIST_KINDS: Final = {
    f"list of {name}": pa.large_list(element)
    for name, element in {
        "bool": pa.bool_(),
        "int8": pa.int8(),
        "int16": pa.int16(),
        "int32": pa.int32(),
        "int64": pa.int64(),
        "float32": pa.float32(),
        "float64": pa.float64(),
        "string": STRING,
    }.items()
}
_BINARY_LISTS: Final = pa.large_list(BINARY)
_LIST_NAMES: Final = {kind: name for name, kind in _LIST_KINDS.items()}
type _Column = tuple[str, int, bytes | list[bytes], bytes | None]


class _Write(msgspec.Struct, array_like=True, gc=False):
    vchannel: str
    timestamp: int
    schema_version: int
    columns: dict[int, _Column] | None
    partition_ids: bytes
    delete_keys: _Column | None
    delete_partition_id: int
    write_id: WriteId | None = None
    analyzers: dict[int, str] | None = None


class _Head(msgspec.Struct, array_like=True, gc=False):
    """A `_Write` whose rows and deletes are not decoded."""

    vchannel: str
    timestamp: int
    schema_version: int
    columns: msgspec.Raw
    partition_ids: msgspec.Raw
    delete_keys: msgspec.Raw
    delete_partition_id: int
    write_id: WriteId | None = None


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(_Write).decode
_decode_lists: Final = msgspec.msgpack.Decoder(list[list[Any]]).decode
_decode_head: Final = msgspec.msgpack.Decoder(_Head).decode


def encode_compact(record: WriteRecord) -> bytes | None:
    """Encode a write, or return None if it is large or has a column that the format cannot hold."""
    batch, keys = record.batch, record.delete_keys
    columns: dict[int, _Column] | None = None
    prefix, partition_ids, packed_keys = PREFIX, b"", None
    if batch is not None and record.partition_ids is not None:
        if batch.row_count > FEW_ROWS or batch.nbytes > COMPACT_BYTES_MAX:
            return None
        columns, partition_ids = {}, record.partition_ids.astype("<i8", copy=False).tobytes()
        for field_id, column in batch.columns.items():
            if (packed := _pack(column)) is None:
                if (packed := _pack_lists(column)) is None:
                    return None
                prefix = ARRAYS_PREFIX
            columns[field_id] = packed
    if keys is not None and (len(keys) > FEW_ROWS or (packed_keys := _pack(keys)) is None):
        return None
    return prefix + _encode(
        _Write(
            record.vchannel,
            record.timestamp,
            record.schema_version,
            columns,
            partition_ids,
            packed_keys,
            record.delete_partition_id,
            record.write_id,
            record.analyzers,
        )
    )


def _pack(column: Column) -> _Column | None:
    valid = None if column.valid is None else column.valid.tobytes()
    if isinstance(column, FewStrings):
        return "string" if column.kind == STRING else "binary", 0, column.items, valid
    if isinstance(column, FewLists):
        return None
    values = column.values
    if not isinstance(values, np.ndarray):
        listed = column.take(np.arange(len(values))) if values.type in (STRING, BINARY) else None
        return _pack(listed) if isinstance(listed, FewStrings) else None
    if not values.size or (name := _DTYPE_NAMES.get(values.dtype)) is None:
        return None
    return name, values.shape[1] if values.ndim == 2 else 0, values.tobytes(), valid


def _pack_lists(column: Column) -> _Column | None:
    kind = column.kind if isinstance(column, FewLists) else getattr(column.values, "type", None)
    if (name := _LIST_NAMES.get(kind)) is None:
        return None
    if isinstance(column, FewLists):
        items = column.items
    else:
        items = (column.values.view(_BINARY_LISTS) if kind == STRING_LISTS else column.values).tolist()
    return (
        None if None in items else (name, 0, _encode(items), None if column.valid is None else column.valid.tobytes())
    )


def is_compact(data: bytes | memoryview) -> bool:
    """Return whether a record has this module's format."""
    return bytes(memoryview(data)[: len(PREFIX)]) in (PREFIX, ARRAYS_PREFIX)


def decode_compact(data: bytes | memoryview) -> WriteRecord:
    """Decode a record. Raises what `records.decode_record` reports as damage if it is malformed."""
    write = _decode(memoryview(data)[len(PREFIX) :])
    batch = partition_ids = None
    if write.columns is not None:
        partition_ids = np.frombuffer(write.partition_ids, "<i8")
        batch = Batch(len(partition_ids), {field_id: _unpack(*column) for field_id, column in write.columns.items()})
    keys = None if write.delete_keys is None else _unpack(*write.delete_keys)
    return WriteRecord(
        write.vchannel,
        write.timestamp,
        write.schema_version,
        batch,
        partition_ids,
        keys,
        write.delete_partition_id,
        write.write_id,
        analyzers=write.analyzers,
    )


def peek_compact(data: memoryview) -> WriteRecord:
    """Like `decode_compact`, without the rows and deletes."""
    head = _decode_head(data[len(PREFIX) :])
    return WriteRecord(head.vchannel, head.timestamp, head.schema_version, write_id=head.write_id)


def _unpack(kind: str, width: int, values: bytes | list[bytes], flags: bytes | None) -> Column:
    valid = None if flags is None else np.frombuffer(flags, np.bool_)
    column: Column
    if isinstance(values, list):
        column = FewStrings(values, _STRING_KINDS[kind], valid)
    elif kind in _LIST_KINDS:
        column = Column(pa.array(_decode_lists(values), _LIST_KINDS[kind]), valid)
    else:
        flat = np.frombuffer(values, _DTYPES[kind])
        column = Column(flat.reshape(-1, width) if width else flat, valid)
    if valid is not None and len(valid) != len(column):
        raise ValueError(f"{len(valid)} validity flags for {len(column)} values")
    return column
