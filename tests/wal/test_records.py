"""WAL record compatibility: stored records of every kind stay readable, and older releases tolerate newer kinds."""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from elanus.model.columns import Batch, Column
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.model.wal_records import (
    ChangeKind,
    ChangeRecord,
    Definition,
    DefinitionRecord,
    Record,
    ShardChange,
    WriteRecord,
)
from elanus.wal.records import RECORD_VERSION, decode_record, encode_record

STORED = Path(__file__).parent / "records"
SHARD = "elanus-dml_0_7v0"
SCHEMA = CollectionSchema("films", (FieldSchema(100, "id", DataType.INT64, is_primary=True),))
EXAMPLES: dict[str, Record] = {
    "write": WriteRecord(
        SHARD, 5, 1, Batch(2, {100: Column(np.array([3, 4]))}), np.array([8, 8]), Column(np.array([3]))
    ),
    "change": ChangeRecord(
        SHARD, 6, ShardChange(vchannel=SHARD, collection_id=7, kind=ChangeKind.CREATE, intent_id=9, schema=SCHEMA)
    ),
    "definition": DefinitionRecord(
        "elanus-dml_0_vcchan",
        7,
        Definition(
            vchannel="elanus-dml_0_vcchan", number=9, after=4, values={"alias/1/a": b"\x00\xff"}, removed=("intent/8",)
        ),
    ),
}


@pytest.mark.parametrize("version", range(1, RECORD_VERSION + 1))
@pytest.mark.parametrize("kind", EXAMPLES)
def test_a_stored_record_is_read(kind: str, version: int) -> None:
    """An example is written once, by `encode_record`, when its kind or version is new."""
    found = decode_record((STORED / str(version) / f"{kind}.arrow").read_bytes())
    assert repr(found) == repr(EXAMPLES[kind]) == repr(decode_record(encode_record(EXAMPLES[kind])))


class HeadWithoutDefinitions(msgspec.Struct):
    """The record header as a release without DDL records reads it."""

    version: int
    vchannel: str
    row_count: int = -1
    delete_count: int = -1
    change: ShardChange | None = None


def test_older_reader_sees_ddl_record_as_empty_write() -> None:
    with pa.ipc.open_stream((STORED / "1" / "definition.arrow").read_bytes()) as reader:
        head = msgspec.msgpack.decode(reader.schema.metadata[b"elanus.record"], type=HeadWithoutDefinitions)
        assert not list(reader)
    assert (head.version, head.row_count, head.delete_count, head.change) == (1, -1, -1, None)
    assert head.vchannel != SHARD
