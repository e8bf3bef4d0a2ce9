"""Migration of in-memory stores between all WAL backends."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest

from elanus.app.admin import store_migration
from elanus.app.admin.store_migration import Stores, TransferError, transfer
from elanus.app.server.cluster_id import MovedError, settle_log
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import fetch, fetch_channel
from elanus.meta.records import (
    CLUSTER,
    CatalogRecord,
    Cluster,
    Manifest,
    Pchannel,
    ReplayFrom,
    ShardPointer,
    TimestampBound,
    encode,
    shard_key,
)
from elanus.meta.store import Put
from elanus.model.channel import ORIGIN, Position, pchannel_name, vchannel_name
from elanus.model.requests import CollectionRequest
from elanus.model.snapshots import CreateSnapshotRequest
from elanus.model.wal_records import WriteRecord
from elanus.objects import paths
from elanus.objects.checksums import write_file
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.store import ObjectStore
from elanus.testing.fakes.faulty_broker import FaultRates, HostileBroker, StoredTopics
from elanus.testing.fakes.memory_meta import open_memory
from elanus.testing.fakes.virtual_time import run
from elanus.testing.harness.standalone import World, play
from elanus.wal.local.log import FileLog
from elanus.wal.log import Log, SharedLog
from elanus.wal.mq.log import BrokerLog
from elanus.wal.object_store.log import ObjectLog
from elanus.wal.records import encode_record
from tests.nodes.node_calls import Client, rows

PCHANNEL = pchannel_name(0)
SHARD = vchannel_name(PCHANNEL, 7, 0)
TERM, RECORDS = 3, 6


def broker_log(runtime: Runtime, _: ObjectStore) -> Log:
    return BrokerLog(runtime, HostileBroker(runtime, StoredTopics(), FaultRates(copies=0.3, delay_s=0.003)))


def file_log(runtime: Runtime, _: ObjectStore) -> Log:
    return FileLog(runtime, f"/{runtime.random.token()}/wal")


KINDS: dict[str, tuple[str, Callable[[Runtime, ObjectStore], Log]]] = {
    "": ("", file_log),
    "objects": ("store://", partial(ObjectLog, merges_slots=False)),
    "broker": ("kafka://broker/prefix", broker_log),
}


def empty(runtime: Runtime, kind: str) -> Stores:
    """Return empty stores with this kind of WAL."""
    objects = MemoryObjectStore()
    url, make = KINDS[kind]
    return Stores(f"a store on {kind or 'files'}", open_memory(runtime), objects, make(runtime, objects), url)


async def filled(runtime: Runtime, kind: str, flushed: int = RECORDS) -> Stores:
    """Return a stopped store whose manifest covers `flushed` WAL records."""
    store = empty(runtime, kind)

    async def confirmed() -> None: ...

    writer = await store.log.open(PCHANNEL, TERM, ORIGIN, confirmed)
    for number in range(RECORDS):
        await writer.append([encode_record(WriteRecord(SHARD, 1000 + number, 0))])
    through = Position(TERM, flushed - 1, 0)
    manifest = Manifest(vchannel=SHARD, collection_id=7, version=0, token="ab", term=TERM, flushed_through=through)
    file = await write_file(runtime, store.objects, paths.manifest(7, SHARD, 0, "ab"), encode(manifest))
    records: list[CatalogRecord] = [Cluster(cluster_id="old"), TimestampBound(value=2000)]
    records += [Pchannel(name=PCHANNEL, term=TERM), ReplayFrom(name=PCHANNEL)]
    records.append(
        ShardPointer(vchannel=SHARD, collection_id=7, version=0, token="ab", file=file, flushed_through=through)
    )
    await store.meta.transact((), tuple(Put(record.key, encode(record)) for record in records))
    return store


@pytest.mark.parametrize("target_kind", KINDS)
@pytest.mark.parametrize("source_kind", KINDS)
def test_migrated_store_continues_on_target_wal(source_kind: str, target_kind: str) -> None:
    async def main(runtime: Runtime) -> None:
        source, target = await filled(runtime, source_kind), empty(runtime, target_kind)
        await transfer(runtime, source, target, str)
        channel = await fetch_channel(target.meta, PCHANNEL)
        assert channel is not None and channel.owner.record.term > TERM

        async def confirmed() -> None: ...

        replay_from = channel.replay_from.record.position
        for term in range(channel.owner.record.term + 1, channel.owner.record.term + 4):
            await target.log.open(PCHANNEL, term, replay_from, confirmed)
        assert [one async for one in target.log.read(PCHANNEL, replay_from)] == []
        assert await fetch(target.meta, ShardPointer, shard_key(SHARD)) is not None
        with pytest.raises(TransferError, match="complete already"):
            await transfer(runtime, source, target, str)
        if target.log_url:
            await settle_log(target.meta, target.log_url)
            with pytest.raises(MovedError, match=target.log_url):
                await settle_log(target.meta, "pulsar://broker/public/default/prefix")

    run(main)


@pytest.mark.parametrize("kind", KINDS)
def test_migration_with_unflushed_records_is_rejected(kind: str) -> None:
    async def main(runtime: Runtime) -> None:
        target = empty(runtime, "objects")
        with pytest.raises(TransferError, match="2 records of elanus-dml_0 are not flushed"):
            await transfer(runtime, await filled(runtime, kind, RECORDS - 2), target, str)
        assert await fetch(target.meta, Cluster, CLUSTER) is None

    run(main)


def test_topics_of_another_cluster_are_not_touched() -> None:
    async def main(runtime: Runtime) -> None:
        theirs = await filled(runtime, "broker")
        target = replace(empty(runtime, "broker"), log=theirs.log)
        assert isinstance(target.log, SharedLog)
        with pytest.raises(TransferError, match="kafka://broker/prefix holds a log already"):
            await transfer(runtime, await filled(runtime, ""), target, str)
        assert await target.log.extent(PCHANNEL) == (TERM, ORIGIN), "nobody took their log over"

    run(main)


def test_cluster_rejects_a_different_wal_url() -> None:
    async def main(runtime: Runtime) -> None:
        meta = open_memory(runtime)
        await settle_log(meta, "kafka://one:9092/prod")
        await settle_log(meta, "kafka://two:9092,three:9092/prod")
        for other in ("store://", "kafka://one:9092/test", "pulsar://one:9092/public/default/prod"):
            with pytest.raises(MovedError, match="start with `--wal kafka://one:9092/prod`"):
                await settle_log(meta, other)

    run(main)


def test_files_that_only_a_snapshot_names_are_moved() -> None:
    async def scenario(world: World) -> None:
        client, process = Client(world), world.process
        await client.create()
        await client.insert(rows(range(10)))
        await client.flush()
        segment_keys = {key for key in await process.objects.list(paths.COLLECTIONS_PREFIX) if "/segments/" in key}
        await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="before"))
        await world.proxy.truncate_collection(CollectionRequest(collection="c"))
        await world.sleep(100)
        (snapshot,) = await process.leader.pins.snapshots()
        source = replace(empty(process.runtime, ""), meta=world.meta, objects=process.objects)
        moved_keys = {file.key for file in await store_migration._named_files(process.runtime, source)}
        assert segment_keys and {snapshot.record.file.key, *segment_keys} <= moved_keys

    play(scenario)
