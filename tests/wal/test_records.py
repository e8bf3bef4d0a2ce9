"""WAL record compatibility: stored records of every kind stay readable, and older releases tolerate newer kinds."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from elanus.base.errors import CorruptedError
from elanus.model.columns import BINARY, NUMPY_DTYPES, STRING, Batch, Column, FewLists, FewStrings, to_arrow
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.model.wal_records import (
    RECORD_VERSION,
    ChangeKind,
    ChangeRecord,
    DdlOperation,
    DdlRecord,
    Record,
    ShardChange,
    WriteRecord,
)
from elanus.model.write_ids import WriteId
from elanus.wal import records
from elanus.wal.compact_records import encode_compact
from elanus.wal.records import decode_record, encode_record, peek_record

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
    "definition": DdlRecord(
        "elanus-dml_0_vcchan",
        7,
        DdlOperation(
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


@pytest.mark.parametrize("kind", EXAMPLES)
def test_peek_returns_the_record_without_its_rows(kind: str) -> None:
    expected = WriteRecord(SHARD, 5, 1) if kind == "write" else EXAMPLES[kind]
    for data in ((STORED / "1" / f"{kind}.arrow").read_bytes(), encode_record(EXAMPLES[kind])):
        assert peek_record(memoryview(data)) == expected


def test_a_delete_with_a_partition_for_each_key_has_its_own_version() -> None:
    keys, partition_ids = Column(np.array([3, 3, 4])), np.array([8, 9, 8])
    record = WriteRecord(SHARD, 5, 1, delete_keys=keys, read_timestamp=4, delete_partition_ids=partition_ids)
    data = encode_record(record)
    assert repr(decode_record(data)) == repr(record)
    assert peek_record(memoryview(data)) == WriteRecord(SHARD, 5, 1)
    assert b"\xa7version\x0b" in data.to_pybytes()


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


def random_column(rng: np.random.Generator, count: int) -> Column:
    """Return a column of any type that a compact record holds."""
    valid = rng.random(count) < 0.7 if rng.random() < 0.4 else None
    if rng.random() < 0.2:
        element = [STRING, pa.bool_(), pa.int8(), pa.int64(), pa.float32()][rng.integers(5)]
        values = ["é", ""] if element == STRING else pa.array([1, 0]).cast(element).tolist()
        lists = pa.array([[*values, None][:size] for size in rng.integers(0, 4, count)], pa.large_list(element))
        if lists.values.null_count or rng.random() < 0.5:
            return Column(lists, valid)
        return FewLists((lists.view(pa.large_list(BINARY)) if element == STRING else lists).tolist(), lists.type, valid)
    if rng.random() < 0.3:
        items = [("é" * int(size)).encode() for size in rng.integers(0, 6, count)]
        few = FewStrings(items, STRING if rng.random() < 0.5 else BINARY, valid)
        return few if rng.random() < 0.5 else Column(few.values, valid)
    dtype = str(rng.choice(sorted(set(NUMPY_DTYPES.values()))))
    shape = (count, int(rng.integers(1, 5))) if dtype != "?" and rng.random() < 0.4 else (count,)
    return Column(rng.integers(0, 3, shape).astype(dtype), valid)


def comparable(record: Record) -> object:
    assert isinstance(record, WriteRecord)
    columns = {"keys": record.delete_keys, **({} if record.batch is None else record.batch.columns)}
    arrays = {name: to_arrow(column) for name, column in columns.items() if column is not None}
    partitions = None if record.partition_ids is None else record.partition_ids.tolist()
    return arrays, partitions, replace(record, batch=None, partition_ids=None, delete_keys=None)


@pytest.mark.parametrize("seed", range(20))
def test_compact_record_reads_like_one_written_by_arrow(seed: int) -> None:
    rng = np.random.default_rng(seed)
    count = int(rng.integers(1, 20))
    batch = Batch(count, {100 + position: random_column(rng, count) for position in range(rng.integers(1, 9))})
    keys = (None, Column(np.arange(3)), FewStrings([b"a", b""], STRING))[seed % 3]
    rows = (batch, np.arange(count)) if seed % 5 else (None, None)
    write_id = WriteId("proxy", 1 << 50, 9) if seed % 2 else None
    record = WriteRecord(SHARD, 1 << 60, 2, *rows, keys, 7, write_id)
    compact = encode_compact(record)
    assert compact is not None
    assert comparable(decode_record(compact)) == comparable(decode_record(encode_record(record))) == comparable(record)
    for data in (compact, encode_record(record)):
        assert peek_record(memoryview(data)) == WriteRecord(SHARD, 1 << 60, 2, write_id=write_id)


@pytest.mark.parametrize("kind", [pa.null(), pa.struct([]), pa.string()])
def test_a_column_of_a_foreign_type_is_damage(kind: pa.DataType) -> None:
    head = records._Head(RECORD_VERSION, SHARD, 5, row_count=1)
    data = records._stream(head, {"100": Column(pa.nulls(1, kind)), records._PARTITION: Column(np.zeros(1, np.int64))})
    with pytest.raises(CorruptedError, match="no column has the Arrow type"):
        decode_record(data)


def test_a_stored_compact_record_is_read_and_names_its_version_to_earlier_releases() -> None:
    data = (STORED / "3" / "write.bin").read_bytes()
    assert repr(decode_record(data)) == repr(EXAMPLES["write"])
    with pytest.raises(CorruptedError, match="log record of version 3"):
        records._decode(data)
