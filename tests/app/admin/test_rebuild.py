"""A lost meta store is rebuilt from the object store without losing rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pymilvus import MilvusClient

from elanus.app.admin.catalog_replay import CatalogDraft
from elanus.app.admin.rebuild import rebuild_meta
from elanus.app.admin.store_migration import TransferError
from elanus.base.errors import CorruptedError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import fetch, fetch_all, fetch_channel
from elanus.meta.local import LocalMetaStore
from elanus.meta.records import (
    CLUSTER,
    COLLECTIONS,
    ID_BOUND,
    INTENTS,
    LAST_DEFINITION,
    TIMESTAMP_BOUND,
    Alias,
    CatalogCheckpoint,
    CatalogRecord,
    Cluster,
    Collection,
    CollectionState,
    IdBound,
    Intent,
    LastDefinition,
    LoadRecord,
    LogRecord,
    Manifest,
    NodeRecord,
    Pchannel,
    ReplayFrom,
    ShardPointer,
    TimestampBound,
    decode,
    encode,
    load_key,
    shard_key,
)
from elanus.meta.state import State
from elanus.meta.store import Put, TransactionResult
from elanus.model.channel import ORIGIN, Position, pchannel_name, vchannel_name
from elanus.model.requests import PartitionInfo
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import FileRef, SegmentEntry
from elanus.model.types import ConsistencyLevel, DataType
from elanus.model.wal_records import ChangeKind, ChangeRecord, DdlOperation, DdlRecord, ShardChange, WriteRecord
from elanus.objects import paths
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.fakes.memory_meta import open_memory
from elanus.testing.fakes.virtual_time import run
from elanus.wal.object_store.log import ObjectLog
from elanus.wal.records import encode_record
from tests.support.filled import create, stored_words, word_rows
from tests.support.servers import cluster, elanus
from tests.support.services import start_etcd
from tests.support.waiting import wait_until

PCHANNEL = pchannel_name(0)
SCHEMA = CollectionSchema("films", (FieldSchema(100, "id", DataType.INT64, is_primary=True),))
NEWER = msgspec.structs.replace(SCHEMA, version=1, description="newer")


def collection(number: int) -> Collection:
    return Collection(
        collection_id=number,
        database_id=1,
        name=f"films{number}",
        schema=SCHEMA,
        vchannels=(vchannel_name(PCHANNEL, number, 0),),
        partitions=(PartitionInfo(1, "_default", 0), PartitionInfo(2, "p", 0)),
        consistency_level=ConsistencyLevel.STRONG,
        created_timestamp=0,
        updated_timestamp=0,
    )


def pointer(number: int, version: int = 0) -> ShardPointer:
    shard = vchannel_name(PCHANNEL, number, 0)
    return ShardPointer(vchannel=shard, collection_id=number, version=version, token="ab", file=FileRef("gone", 1, 2))


# --- DDL operations that only the WAL holds ---
def draft(*more: CatalogRecord) -> CatalogDraft:
    records = [collection(7), pointer(7), LoadRecord(collection_id=7), *more]
    return CatalogDraft({record.key: encode(record) for record in records}, "catalog/1")


def changed(kind: ChangeKind, intent_id: int, number: int = 7, **more: Any) -> ShardChange:
    return ShardChange(vchannel="", collection_id=number, kind=kind, intent_id=intent_id, **more)


def after(changes: Sequence[ShardChange | DdlOperation], *more: CatalogRecord) -> CatalogDraft:
    made = draft(*more)
    for change in changes:
        for _ in range(2):  # it appears in every shard's WAL
            if isinstance(change, DdlOperation):
                made.saw(DdlRecord("", change.number, change))
            else:
                made.saw(ChangeRecord("", change.intent_id, change))
    made.take_changes()
    return made


def defined(number: int, after: int, *records: CatalogRecord, removed: Sequence[str] = ()) -> DdlOperation:
    values = {record.key: encode(record) for record in records}
    return DdlOperation(vchannel="", number=number, after=after, values=values, removed=tuple(removed))


def names_of(made: CatalogDraft) -> dict[str, int]:
    """Return the target of each alias."""
    found = [made.get(Alias, key) for key in made.values if key.startswith("alias/")]
    return {one.name: one.collection_id for one in found if one is not None}


def alias(name: str, number: int = 7) -> Alias:
    return Alias(database_id=1, name=name, collection_id=number)


def partitions_of(made: CatalogDraft) -> dict[int, str]:
    (found,) = made.collections()
    return {one.partition_id: one.name for one in found.partitions}


def test_ddl_is_replayed_in_order_from_checkpoint() -> None:
    made = after(
        [
            defined(9, 8, alias("b"), removed=[alias("a").key]),
            defined(8, 5, alias("a"), collection(9)),
            defined(5, 4, alias("old", 8)),
        ],
        LastDefinition(number=5),
    )
    assert names_of(made) == {"b": 7} and len(made.collections()) == 2 and not made.lost
    last = made.get(LastDefinition, LAST_DEFINITION)
    assert last is not None and last.number == 9 and made.id_max == 9


def test_ddl_record_without_successor_link_is_treated_as_uncommitted() -> None:
    orphan, next_one = defined(6, 5, alias("refused")), defined(7, 5, alias("done"))
    assert names_of(after([orphan, next_one], LastDefinition(number=5))) == {"done": 7}
    assert names_of(after([orphan], LastDefinition(number=5))) == {"refused": 7}, "outcome unknown: either is right"
    missing = after([defined(9, 8, alias("c")), next_one], LastDefinition(number=5))
    assert names_of(missing) == {"done": 7, "c": 7} and "DDL operation 8" in missing.lost[0]


def test_ddl_logged_by_only_some_shards_is_left_to_next_coordinator() -> None:
    intent = Intent(intent_id=8, kind="DropPartition", collection_id=7)
    message = changed(ChangeKind.DROP_PARTITION, 8, partition_ids=(2,), intent=encode(intent))
    made = after([message])
    assert made.get(Intent, intent.key) == intent and partitions_of(made) == {1: "_default", 2: "p"}
    smaller = msgspec.structs.replace(collection(7), partitions=collection(7).partitions[:1])
    for known in ((), (intent,)):
        made = after([message, defined(9, 0, smaller, removed=[intent.key])], *known)
        assert partitions_of(made) == {1: "_default"} and made.dropped_partitions == {7: {2}}
        assert not any(key.startswith(INTENTS) for key in made.values)


def test_shard_records_older_than_checkpoint_are_not_replayed() -> None:
    """An older release logged a partition that was later dropped; the checkpoint covers both."""
    old, new = changed(ChangeKind.CREATE_PARTITION, 4, partition_ids=(3,)), LastDefinition(number=6)
    assert partitions_of(after([old], new)) == {1: "_default", 2: "p"}


def test_ddl_found_only_in_shard_records_is_replayed() -> None:
    made = after(
        [
            changed(ChangeKind.DROP_PARTITION, 9, partition_ids=(2,)),
            changed(ChangeKind.CREATE_PARTITION, 8, partition_ids=(3,)),
        ]
    )
    assert partitions_of(made) == {1: "_default", 3: "recovered_3"}
    assert made.lost == ["collection films7: the name of partition recovered_3"]
    made = after([changed(ChangeKind.REPLACE_PARTITIONS, 8, partition_ids=(5,), dropped_partition_ids=(1,))])
    assert partitions_of(made) == {5: "_default", 2: "p"}
    made = after(
        [changed(ChangeKind.ALTER_SCHEMA, 8, schema=NEWER), changed(ChangeKind.ALTER_SCHEMA, 7, schema=SCHEMA)]
    )
    assert made.collections()[0].schema == NEWER
    made = after([changed(ChangeKind.DROP, 8)])
    assert made.collections()[0].state is CollectionState.DROPPING
    dropped = made.get(ShardPointer, pointer(7).key)
    assert dropped is not None and dropped.dropped and load_key(7) not in made.values


def test_changes_covered_by_checkpoint_are_not_reapplied() -> None:
    known = [
        changed(ChangeKind.CREATE, 3, schema=SCHEMA, partition_ids=(1,)),
        changed(ChangeKind.CREATE_PARTITION, 4, partition_ids=(2,)),
    ]
    assert after(known).values == draft().values
    # Created and dropped before the checkpoint, so it leaves no trace.
    gone = [changed(ChangeKind.CREATE, 3, 5, schema=SCHEMA), changed(ChangeKind.DROP, 4, 5)]
    assert after(gone).values == draft().values and not after(gone).lost
    # Its intent is still open, so the coordinator will complete it, including names.
    opened = after(
        [changed(ChangeKind.CREATE_PARTITION, 8, partition_ids=(3,))], Intent(intent_id=8, kind="CreatePartition")
    )
    assert partitions_of(opened) == {1: "_default", 2: "p"} and not opened.lost


def test_collection_known_only_to_wal_is_reported_lost() -> None:
    made = after([changed(ChangeKind.CREATE, 8, 9, schema=SCHEMA)])
    assert len(made.lost) == 1 and "collection 9 (films)" in made.lost[0]


# --- stores in memory -----------------------------------------------------------------------------------------------
class Fragile(LocalMetaStore):
    """A meta store that fails after a given number of transactions."""

    left = 1 << 30

    async def transact(self, compares: Any, operations: Any) -> TransactionResult:
        if not self.left:
            raise UnavailableError("gone")
        self.left -= 1
        return await super().transact(compares, operations)


async def manifest(store: MemoryObjectStore, number: int, version: int, token: str, **more: Any) -> str:
    shard = vchannel_name(PCHANNEL, number, 0)
    made = Manifest(vchannel=shard, collection_id=number, version=version, token=token, term=3, **more)
    key = paths.manifest(number, shard, version, token)
    await store.put(key, encode(made))
    return key


def entry(file: FileRef) -> SegmentEntry:
    return SegmentEntry(9, 1, 1, 0, ORIGIN, 1, 2, file)


async def store_of_a_lost_cluster(runtime: Runtime) -> MemoryObjectStore:
    """Return a store in which term 3 wrote 40 records and truncated the first 20, after the last catalog checkpoint."""
    store = MemoryObjectStore()
    log = ObjectLog(runtime, store, merges_slots=False)
    writer = await log.open(PCHANNEL, 3, ORIGIN, confirmed)
    shard = vchannel_name(PCHANNEL, 7, 0)
    for number in range(40):
        await writer.append([encode_record(WriteRecord(shard, 1000 + number, 0))])
    await writer.append(
        [encode_record(ChangeRecord(shard, 1040, changed(ChangeKind.DROP_PARTITION, 99, partition_ids=(2,))))]
    )
    await log.truncate(PCHANNEL, Position(3, 19, 0))
    await writer.close()
    await store.put(paths.CLUSTER, b"old")
    records = [Cluster(cluster_id="old"), collection(7), pointer(7), collection(8), pointer(8)]
    records += [Pchannel(name=PCHANNEL, term=2, owner=5), ReplayFrom(name=PCHANNEL), IdBound(value=50)]
    values = tuple((record.key, encode(record)) for record in records)
    await store.put(paths.catalog_snapshot(1, "ab"), encode(CatalogCheckpoint(9, values)))
    await store.put(paths.catalog_snapshot(2, "ab"), b"\x93damaged")
    there, gone = FileRef("collection/7/there", 1, 0), FileRef("collection/7/gone", 1, 0)
    await store.put(there.key, b"x")
    await manifest(store, 7, 4, "o3_aa", flushed_through=Position(3, 19, 0))
    await manifest(store, 7, 5, "o3_bb", flushed_through=Position(3, 30, 0), segments=(entry(there),), timestamp_max=30)
    await manifest(store, 7, 5, "l60_cc", flushed_through=Position(3, 19, 0), segments=(entry(there),))
    await manifest(store, 7, 6, "l60_dd", flushed_through=Position(3, 30, 0), segments=(entry(gone),))
    return store


async def confirmed() -> None: ...


def test_rebuild_resumes_after_any_interruption() -> None:
    async def main(runtime: Runtime) -> None:
        store = await store_of_a_lost_cluster(runtime)
        meta = Fragile(runtime, State(), None)
        output: list[str] = []
        for left in range(20):
            meta.left = left
            try:
                made = await rebuild_meta(
                    runtime,
                    meta,
                    store,
                    ObjectLog(runtime, store, merges_slots=False),
                    output.append,
                    allow_data_loss=True,
                )
                break
            except UnavailableError:
                assert await fetch(meta, Cluster, CLUSTER) is None
        assert (
            0 < left < 20 and made.cluster_id != "old" and (await store.get(paths.CLUSTER)).decode() == made.cluster_id
        )
        assert (made.snapshot, made.shards, made.records) == (paths.catalog_snapshot(1, "ab"), 1, 21)
        head = await fetch(meta, ShardPointer, shard_key(vchannel_name(PCHANNEL, 7, 0)))
        assert head is not None and head.record.version == 7, "o3_bb without the partition, above l60_dd"
        found = decode(Manifest, await store.get(head.record.file.key), "")
        assert (found.token, found.timestamp_max, found.dropped_partitions) == (head.record.token, 30, (2,))
        channel = await fetch_channel(meta, PCHANNEL)
        assert channel is not None and channel.owner.record.term > 3 and not channel.owner.record.owner
        assert channel.replay_from.record.position == Position(3, 19, 0)
        records = {one.record.collection_id: one.record for one in await fetch_all(meta, Collection, COLLECTIONS)}
        assert [one.name for one in records[7].partitions] == ["_default"]
        assert records[8].state is CollectionState.DROPPING, "its files are gone: it was dropped since"
        ids = await fetch(meta, IdBound, ID_BOUND)
        bound = await fetch(meta, TimestampBound, TIMESTAMP_BOUND)
        assert ids is not None and ids.record.value > 99 and bound is not None and bound.record.value > 1040
        # The next owner opens the WAL normally.
        after_that = ObjectLog(runtime, store, merges_slots=False)
        await after_that.open(PCHANNEL, channel.owner.record.term + 1, Position(3, 19, 0), confirmed)
        assert len([one async for one in after_that.read(PCHANNEL, Position(3, 19, 0))]) == 21
        with pytest.raises(TransferError, match="complete"):
            await rebuild_meta(runtime, meta, store, ObjectLog(runtime, store, merges_slots=False), output.append)

    run(main)


def test_rebuild_is_rejected_if_cluster_runs_or_store_is_empty() -> None:
    async def main(runtime: Runtime) -> None:
        meta, store = open_memory(runtime), MemoryObjectStore()
        with pytest.raises(TransferError, match="no snapshot"):
            await rebuild_meta(runtime, meta, store, ObjectLog(runtime, store, merges_slots=False), print)
        store = await store_of_a_lost_cluster(runtime)
        for name in await store.list("collection/"):
            if name.endswith("there") or "bb" in name or "aa" in name:
                await store.delete(name)
        with pytest.raises(CorruptedError, match="no manifest whose files are all there"):
            await rebuild_meta(runtime, meta, store, ObjectLog(runtime, store, merges_slots=False), print)
        record = NodeRecord(role="query", node_id=1)
        await meta.transact((), (Put(record.key, encode(record)),))
        with pytest.raises(TransferError, match="running"):
            await rebuild_meta(runtime, meta, store, ObjectLog(runtime, store, merges_slots=False), print)

    run(main)


def test_rebuild_rejects_wrong_wal_url() -> None:
    """If a young cluster has flushed nothing, accepting an empty WAL would lose all its rows."""

    async def main(runtime: Runtime) -> None:
        store = MemoryObjectStore()
        records = [Cluster(cluster_id="old"), LogRecord(url="kafka://broker/prod"), ReplayFrom(name=PCHANNEL)]
        values = tuple((record.key, encode(record)) for record in records)
        await store.put(paths.catalog_snapshot(1, "ab"), encode(CatalogCheckpoint(9, values)))
        with pytest.raises(TransferError, match="was on kafka://broker/prod, not on store://"):
            await rebuild_meta(
                runtime,
                open_memory(runtime),
                store,
                ObjectLog(runtime, store, merges_slots=False),
                print,
                log_url="store://",
            )

    run(main)


# --- a real cluster -------------------------------------------------------------------------------------------------
DIM = 16
SMALL = ("--set", "segment.flush_bytes_max=65536", "--set", "log.pchannel_count=3", "--set", "cluster.lease_s=2")


@contextmanager
def served(folder: Path, urls: tuple[str, ...]) -> Iterator[MilvusClient]:
    """Run a cluster and yield a client."""
    with cluster(folder, *urls, *SMALL) as address:
        client = MilvusClient(f"http://{address}", timeout=60, dedicated=True)
        yield client
        client.close()


def wait_for_snapshot(objects: Path, key: str) -> None:
    """Wait until the newest catalog checkpoint contains a key."""

    def has_key() -> bool:
        newest = max(objects.glob("catalog/*.snapshot*"), key=lambda path: path.name, default=None)
        if newest is None:
            return False
        checkpoint = decode(CatalogCheckpoint, newest.read_bytes(), newest.name)
        return any(name.startswith(key) for name, _ in checkpoint.values)

    wait_until(has_key, f"a checkpoint with {key}", ignoring=FileNotFoundError)


@pytest.mark.extended
def test_etcd_is_wiped_and_every_row_is_there(tmp_path: Path) -> None:
    objects = tmp_path / "shared"
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    second.mkdir()
    etcd = start_etcd(first)
    store = ("--store", f"file://{objects}")
    with served(tmp_path / "up", ("--meta", f"etcd://127.0.0.1:{etcd.port}/elanus", *store)) as client:
        index = {"index_type": "HNSW", "metric_type": "L2"}
        create(client, "things", DIM, index, vector="vector", text="word", num_shards=3)
        client.create_collection("gone", dimension=4)
        client.insert("gone", [{"id": 1, "vector": [0.0] * 4}])
        client.drop_collection("gone")
        client.create_partition("things", "p")
        client.create_alias("things", "other")
        wait_for_snapshot(objects, "alias/")
        # From here on the checkpoint is stale: pointers move, the WAL is truncated, and rows are deleted and moved.
        expected = {}
        for turn in range(6):
            some = word_rows(500 * turn, 500 * turn + 500, DIM)
            client.insert("things", some, partition_name="p" if turn == 2 else "_default")
            expected |= {row["id"]: row["word"] for row in some}
            client.delete("things", ids=list(range(500 * turn, 500 * turn + 500, 7)))
            if turn < 5:
                client.flush("things")
        expected = {number: word for number, word in expected.items() if number % 500 % 7}
        assert stored_words(client, "other") == expected
        # No checkpoint may include these before all processes are killed.
        client.create_database("late")
        client.create_collection("late", dimension=4)
        client.insert("late", [{"id": 1, "vector": [0.0] * 4}])
        client.create_alias("late", "latest")
    etcd.kill()

    etcd = start_etcd(second)
    try:
        urls = ("--meta", f"etcd://127.0.0.1:{etcd.port}/elanus", *store)
        refused = elanus("run", "query", *urls)
        assert refused.returncode != 0 and "elanus rebuild" in refused.stderr, refused.stderr
        made = elanus("rebuild", *urls)
        assert made.returncode == 0 and "rebuilt: 4 shards" in made.stdout, made.stdout + made.stderr
        assert "lost" not in made.stderr, made.stderr
        assert "complete" in elanus("rebuild", *urls).stderr
        with served(tmp_path / "up", urls) as client:
            assert sorted(client.list_collections()) == ["late", "things"]
            assert sorted(client.list_databases()) == ["default", "late"]
            assert client.query("latest", "id == 1", output_fields=["id"]) == [{"id": 1}]
            assert stored_words(client, "other") == expected
            assert stored_words(client, "other", partition_names=["p"]) == {
                n: w for n, w in expected.items() if 1000 <= n < 1500
            }
            client.insert("things", word_rows(3000, 3100, DIM))
            client.flush("things")
            client.delete("things", ids=[3000])
            assert len(stored_words(client, "other")) == len(expected) + 99
            probe = word_rows(0, 4, DIM)[3]
            (hits,) = client.search("things", [probe["vector"]], limit=1, consistency_level="Strong")
            assert hits[0]["id"] == 3
    finally:
        etcd.kill()
