"""Encoding of WAL records. Each is one Arrow IPC stream, so large inserts are decoded without copying columns.

The rows of a write are the stream's only batch, with columns named by field id plus `partition`. Everything else is a
versioned MessagePack map in the schema metadata.

A write of a few rows has a format of its own (`compact_records`).

A release that does not know DDL records reads them as empty writes to a missing shard and skips them.
"""

from __future__ import annotations

import re
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa

from elanus.base.errors import CorruptedError, InvariantError
from elanus.model.channel import control_channel
from elanus.model.columns import IPC_OPTIONS, Batch, Column, decode_batch, encode_batch, from_arrow, to_arrow
from elanus.model.wal_records import (
    KEY_SCOPES_VERSION,
    READ_TIMESTAMP_VERSION,
    RECORD_VERSION,
    ChangeRecord,
    DdlOperation,
    DdlRecord,
    Record,
    ShardChange,
    WriteRecord,
)
from elanus.model.write_ids import WriteId
from elanus.wal.compact_records import decode_compact, is_compact, peek_compact

_VERSIONS: Final = (RECORD_VERSION, READ_TIMESTAMP_VERSION, KEY_SCOPES_VERSION)
_HEAD_KEY: Final = b"elanus.record"
_HEAD_START: Final = re.compile(rb"[\x80-\x8f]\xa7version")
"""A MessagePack map and its first key. No user data precedes it in a record."""
_PARTITION: Final = "partition"
_KEYS: Final = 0
_SCOPES: Final = 1
"""The columns of `_Head.delete_keys`. The second has `WriteRecord.delete_partition_ids`."""


class _Head(msgspec.Struct, frozen=True, omit_defaults=True):
    """A sixteenth field would change the map's header, by which `_HEAD_START` finds it."""

    version: int
    vchannel: str
    timestamp: int
    schema_version: int = 0
    row_count: int = -1
    delete_count: int = -1
    delete_keys: bytes = b""
    delete_partition_id: int = 0
    change: ShardChange | None = None
    definition: DdlOperation | None = None
    write_id: WriteId | None = None
    read_timestamp: int = 0
    awaited_version: int = 0
    precedes_swap: bool = False
    analyzers: dict[int, str] | None = None


_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(_Head)


def encode_record(record: Record) -> pa.Buffer:
    if isinstance(record, ChangeRecord):
        return _stream(_Head(RECORD_VERSION, record.vchannel, record.timestamp, change=record.change), {})
    if isinstance(record, DdlRecord):
        return _stream(_Head(RECORD_VERSION, record.vchannel, record.timestamp, definition=record.operation), {})
    columns: dict[str, Column] = {}
    if record.batch is not None:
        columns = dict(zip(map(str, record.batch.columns), record.batch.columns.values(), strict=True))
        columns[_PARTITION] = Column(record.partition_ids)
    deletes = b""
    if (keys := record.delete_keys) is not None:
        scopes = {} if record.delete_partition_ids is None else {_SCOPES: Column(record.delete_partition_ids)}
        deletes = encode_batch(Batch(len(keys), {_KEYS: keys} | scopes)).to_pybytes()
    head = _Head(
        record.format_version,
        record.vchannel,
        record.timestamp,
        schema_version=record.schema_version,
        row_count=-1 if record.batch is None else record.batch.row_count,
        delete_count=-1 if record.delete_keys is None else len(record.delete_keys),
        delete_keys=deletes,
        delete_partition_id=record.delete_partition_id,
        write_id=record.write_id,
        read_timestamp=record.read_timestamp,
        awaited_version=record.awaited_version,
        precedes_swap=record.precedes_swap,
        analyzers=record.analyzers,
    )
    return _stream(head, columns)


def _stream(head: _Head, columns: dict[str, Column]) -> pa.Buffer:
    batch = pa.RecordBatch.from_arrays(list(map(to_arrow, columns.values())), names=list(columns))
    batch = batch.replace_schema_metadata({_HEAD_KEY: _ENCODER.encode(head)})
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, batch.schema, options=IPC_OPTIONS) as writer:
        if columns:
            writer.write_batch(batch)
    return sink.getvalue()


def decode_record(data: bytes | memoryview) -> Record:
    """Decode a record, with columns that view `data`. Raises CorruptedError if it is malformed."""
    try:
        return decode_compact(data) if is_compact(data) else _decode(data)
    except MemoryError:  # Says nothing about the record.
        raise
    except (
        pa.ArrowException,
        msgspec.DecodeError,
        InvariantError,
        OSError,
        OverflowError,
        LookupError,
        TypeError,
        ValueError,
    ) as error:
        raise CorruptedError(f"log record does not decode: {error}") from error


def _decode(data: bytes | memoryview) -> Record:
    with pa.ipc.open_stream(pa.BufferReader(pa.py_buffer(data))) as reader:
        head = _DECODER.decode(reader.schema.metadata[_HEAD_KEY])
        batches = list(reader)
    for batch in batches:
        batch.validate()  # Checks buffer sizes only, in constant time for each column.
    deletes = {} if head.delete_count < 0 else decode_batch(head.delete_keys, head.delete_count).columns
    return _ddl_record(head) or WriteRecord(
        head.vchannel,
        head.timestamp,
        head.schema_version,
        *_rows(batches[0] if batches else None, head.row_count),
        deletes.get(_KEYS),
        head.delete_partition_id,
        head.write_id,
        head.read_timestamp,
        head.awaited_version,
        head.precedes_swap,
        head.analyzers,
        np.asarray(deletes[_SCOPES].values) if _SCOPES in deletes else None,
    )


def peek_record(data: memoryview) -> Record:
    """Like `decode_record`, but several times as fast, and a write comes without its rows and deletes."""
    found = _HEAD_START.search(data)
    if found is None:
        raise CorruptedError("log record does not decode: it has no head")
    start = found.start()
    size_bytes = int.from_bytes(data[start - 4 : start], "little")  # A FlatBuffers string follows its length.
    try:
        if is_compact(data):
            return peek_compact(data)
        head = _DECODER.decode(data[start : start + size_bytes])
    except (msgspec.DecodeError, InvariantError, ValueError) as error:
        raise CorruptedError(f"log record does not decode: {error}") from error
    return _ddl_record(head) or WriteRecord(head.vchannel, head.timestamp, head.schema_version, write_id=head.write_id)


def _ddl_record(head: _Head) -> ChangeRecord | DdlRecord | None:
    """Return the record unless it is a write. Raises CorruptedError if its version is unknown."""
    if head.version not in _VERSIONS:
        raise CorruptedError(f"log record of version {head.version}, this program reads up to {_VERSIONS[-1]}")
    if head.change is not None:
        return ChangeRecord(head.vchannel, head.timestamp, head.change)
    if head.definition is not None:
        return DdlRecord(head.vchannel, head.timestamp, head.definition)
    return None


def _rows(record: pa.RecordBatch | None, row_count: int) -> tuple[Batch | None, Any]:
    if record is None:
        return None, None
    names = [name for name in record.schema.names if name != _PARTITION]
    batch = Batch(row_count, {int(name): from_arrow(record.column(name)) for name in names})
    partition_ids = np.asarray(from_arrow(record.column(_PARTITION)).values)
    return batch, partition_ids


def noop_record(pchannel: str, timestamp: int) -> DdlRecord:
    """Return a record that changes nothing, and only gives a replay a position to start at."""
    vchannel = control_channel(pchannel)
    return DdlRecord(vchannel, timestamp, DdlOperation(vchannel=vchannel, number=0, after=0))
