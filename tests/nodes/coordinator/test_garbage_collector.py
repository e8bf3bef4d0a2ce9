"""Garbage collection of orphan files, left by writers that failed between writing and committing."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast
from unittest import mock

import pytest

from elanus.app.server.roles import Roles
from elanus.meta.catalog import fetch_all
from elanus.meta.manifests import Manifests
from elanus.meta.records import (
    COLLECTIONS,
    DROPPED,
    SHARDS,
    Collection,
    DroppedCollection,
    Manifest,
    ShardPointer,
    decode,
    encode,
)
from elanus.meta.store import Delete, Put
from elanus.model.channel import ORIGIN, pchannel_of
from elanus.model.segment import SegmentEntry
from elanus.nodes.coordinator import leader
from elanus.nodes.coordinator.jobs import garbage_collector
from elanus.nodes.coordinator.jobs.garbage_collector import FencingState, files_of
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.contracts import CompactTask
from elanus.objects import paths
from elanus.objects.checksums import read_verified
from elanus.objects.store import Content, ObjectStore
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import Options, World, outcome, play
from elanus.testing.invariants import check_all
from tests.nodes.node_calls import Client, rows, run
from tests.support.role_parts import new_data_node

SHARD = "elanus-dml_0_7v0"


def client_of(world: ClusterWorld) -> Client:
    return Client(cast("Any", world), "c")


async def unnamed(world: ClusterWorld | World) -> list[str]:
    """Return the files that neither a shard's current manifest nor the previous one references."""
    runtime, objects = world.process.runtime, world.process.objects if isinstance(world, World) else world.objects
    named: set[str] = set()
    for stored in await fetch_all(world.meta, ShardPointer, SHARDS):
        for ref in (stored.record.file, stored.record.previous):
            if ref is not None:
                manifest = decode(Manifest, await read_verified(runtime, objects, ref), ref.key)
                named |= {ref.key} | files_of(manifest)
    return [key for key in await objects.list(paths.COLLECTIONS_PREFIX) if key not in named]


# --- fencing tokens in file names ---
def file_of(right: paths.FencingToken | None, unique: str = "ab") -> str:
    token = unique if right is None else right.token(unique)
    return paths.scalars(paths.segment_directory(7, SHARD, 1, token))


def test_file_is_garbage_only_after_its_fencing_token_is_stale() -> None:
    owner, leadership = paths.owner_of_term, paths.coordinator_of_term
    stock = FencingState(term=5, leader_term=9, version=3, abandoned={leadership(9).token("cd")})
    gone = [file_of(owner(4)), file_of(owner(1)), file_of(leadership(8)), file_of(leadership(9), "cd")]
    index = paths.index(paths.directory_of(file_of(owner(5))), 3, leadership(8).token("ef"), "HNSW")
    living = [file_of(owner(5)), file_of(leadership(9)), file_of(None)]
    manifests = [paths.manifest(7, SHARD, version, owner(5).token("ab")) for version in (1, 3, 4)]
    assert stock.over([*gone, *living, *manifests, index]) == {*gone, index}
    assert stock.newer([*gone, *living, *manifests, index]) is None
    too_new = [file_of(owner(6)), file_of(leadership(10)), paths.manifest(7, SHARD, 5, "ab")]
    for key in too_new:
        assert stock.newer([*living, key]) == key


# --- writers that die -----------------------------------------------------------------------------------------------
@pytest.mark.extended
@pytest.mark.parametrize("codec", [False, True], ids=["direct", "codec"])
def test_orphans_of_crashed_flush_are_collected(codec: bool) -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = client_of(world)
        await client.create(shard_count=2)
        left = 0
        for turn in range(6):
            await client.insert(rows(range(20 * turn, 20 * turn + 20)))
            flushing = asyncio.ensure_future(outcome(client.flush()))
            for _ in range(7 * turn):
                await asyncio.sleep(0)
            await world.kill(world.owner("elanus-dml_0"))
            flushing.cancel()
            left += len(await unnamed(world))
            await world.join("streaming")
            await world.sleep(4)
        assert left, "no death fell between writing and committing"
        await client.flush()
        # Start a final term on both channels, so that the earlier owners' orphans are collected.
        await world.kill("streaming 1")
        await world.kill("streaming 2")
        await world.join("streaming")
        await world.sleep(10)
        assert await unnamed(world) == []
        assert await client.ids() == list(range(120))

    play_cluster(scenario, ClusterOptions(codec=codec, compacts=False), check=check_all)


@pytest.mark.slow
@pytest.mark.parametrize("listed_max", [1, 0], ids=["listed at once", "shard by shard"])
def test_standalone_collects_orphans_after_a_crash(listed_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader, "LISTED_COLLECTIONS_MAX", listed_max)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        for key in range(3):
            await client.insert(rows([key]))
            flushing = asyncio.ensure_future(outcome(client.flush()))
            while not await unnamed(world):
                assert not flushing.done(), "the flush committed before its files were seen"
                await asyncio.sleep(0)
            await world.crash()
            flushing.cancel()
            await world.sleep(5)
            assert await unnamed(world) == []
        assert await client.ids() == [0, 1, 2]

    run(scenario, Options(compacts=False, eager_shards_max=0))


class Hesitant(DataNode):
    """A data node that writes its output and delays the reply."""

    wrote = 0

    async def compact(self, task: CompactTask) -> tuple[SegmentEntry, ...]:
        entries = await super().compact(task)
        Hesitant.wrote += 1
        if Hesitant.wrote == 1:
            await self._runtime.clock.sleep(30)
        return entries


class HesitantRoles(Roles):
    def data(self) -> DataNode:
        return Hesitant(self.context.runtime, self.context.objects, 1, self.services, self.import_sources, 0)


async def flushed_twice(world: ClusterWorld, begun: Callable[[], bool]) -> Client:
    """Create a collection with two segments and wait until its first compaction starts."""
    client = client_of(world)
    await client.create()
    for turn in range(2):
        await client.insert(rows(range(10 * turn, 10 * turn + 10)))
        await client.flush()
    while not begun():
        await world.sleep(0.1)
    return client


async def compacting(world: ClusterWorld) -> Client:
    """Create a collection whose first compaction is written but not yet committed."""
    Hesitant.wrote = 0
    client = await flushed_twice(world, lambda: Hesitant.wrote > 0)
    assert await unnamed(world)
    return client


def kill_the_data_node(world: ClusterWorld) -> str:
    return "data 1"


def kill_the_coordinator(world: ClusterWorld) -> str:
    return world.active


@pytest.mark.slow
@pytest.mark.parametrize("victim", [kill_the_data_node, kill_the_coordinator])
def test_output_of_uncommitted_task_is_collected(victim: Callable[[ClusterWorld], str]) -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = await compacting(world)
        await world.kill(victim(world))
        await world.sleep(20)
        assert Hesitant.wrote == 2
        await world.sleep(40)
        assert await unnamed(world) == []
        assert await client.count() == 20

    options = ClusterOptions(data=2, coordinators=2, pchannel_count=1)
    play_cluster(scenario, options, make=HesitantRoles, check=check_all)


@pytest.mark.slow
def test_drop_collects_output_of_running_tasks() -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = await compacting(world)
        await client.drop()
        await world.sleep(60)
        assert await world.objects.list(paths.COLLECTIONS_PREFIX) == []

    play_cluster(scenario, ClusterOptions(pchannel_count=1), make=HesitantRoles, check=check_all)


class SleepyStore:
    """An object store whose first put takes 30 seconds."""

    puts = 0

    def __init__(self, objects: ObjectStore) -> None:
        self._objects = objects

    def __getattr__(self, name: str) -> Any:
        return getattr(self._objects, name)

    async def put(self, key: str, data: Content) -> None:
        SleepyStore.puts += 1
        if SleepyStore.puts == 1:
            await asyncio.sleep(30)
        await self._objects.put(key, data)


class SleepyRoles(Roles):
    def data(self) -> DataNode:
        return new_data_node(self.context.runtime, cast("ObjectStore", SleepyStore(self.context.objects)))


async def dropped_under_a_later_lead(world: ClusterWorld) -> list[str]:
    """Drop a collection while a former leader's task is stalled, and return the files that the task then writes."""
    SleepyStore.puts = 0
    client = await flushed_twice(world, lambda: SleepyStore.puts > 0)
    await world.kill(world.active)
    await client.drop()
    await world.sleep(10)
    assert await world.objects.list(paths.COLLECTIONS_PREFIX) == []
    await world.sleep(30)
    left = await world.objects.list(paths.COLLECTIONS_PREFIX)
    assert left
    return left


@pytest.mark.slow
@pytest.mark.parametrize("codec", [False, True], ids=["direct", "codec"])
def test_late_task_output_for_collection_dropped_by_new_leader_is_collected(codec: bool) -> None:
    async def scenario(world: ClusterWorld) -> None:
        await dropped_under_a_later_lead(world)
        foreign = paths.scalars(paths.segment_directory(3, SHARD, 1, paths.coordinator_of_term(1).token("ab")))
        await world.objects.put(foreign, b"of a collection that nobody knows, and that nobody dropped")
        await world.kill(world.active)
        await world.sleep(80)
        assert await world.objects.list(paths.COLLECTIONS_PREFIX) == [foreign]

    play_cluster(scenario, ClusterOptions(codec=codec, coordinators=3, pchannel_count=1), make=SleepyRoles)


@pytest.mark.slow
def test_dropped_collection_markers_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage_collector, "DROPPED_MAX", 2)

    async def scenario(world: ClusterWorld) -> None:
        client = client_of(world)
        for _ in range(4):
            await client.create()
            await client.drop()
        await world.sleep(10)
        assert len(await world.meta.range(DROPPED)) == 4
        await world.kill(world.active)
        await world.sleep(10)
        assert len(await world.meta.range(DROPPED)) == 2

    play_cluster(scenario, ClusterOptions(coordinators=2, pchannel_count=1))


# --- when nothing may be collected ---
@pytest.mark.slow
@pytest.mark.parametrize("sign", ["term", "lead", "version"])
def test_nothing_is_collected_if_meta_store_is_older_than_files(sign: str) -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = client_of(world)
        await client.create()
        await client.insert(rows(range(5)))
        await client.flush()
        ((vchannel, collection_id),) = [
            (one.record.vchannel, one.record.collection_id) for one in await fetch_all(world.meta, ShardPointer, SHARDS)
        ]
        old = paths.scalars(paths.segment_directory(collection_id, vchannel, 1, paths.owner_of_term(0).token("ab")))
        newer = {
            "term": paths.deletes(collection_id, vchannel, ORIGIN, paths.owner_of_term(99).token("ab")),
            "lead": paths.deletes(collection_id, vchannel, ORIGIN, paths.coordinator_of_term(1 << 62).token("ab")),
            "version": paths.manifest(collection_id, vchannel, 99, "ab"),
        }[sign]
        await world.objects.put(old, b"old")
        await world.objects.put(newer, b"new")
        await world.kill(world.owner(pchannel_of(vchannel)))
        await world.sleep(10)
        assert {old, newer} <= set(await unnamed(world))
        await world.objects.delete(newer)
        await world.kill(world.owner(pchannel_of(vchannel)))
        await world.join("streaming")
        await world.sleep(10)
        assert await unnamed(world) == []

    play_cluster(scenario, ClusterOptions(pchannel_count=1, compacts=False), check=check_all)


@pytest.mark.slow
@pytest.mark.parametrize("sign", ["lead", "catalog"])
def test_dropped_collection_is_not_collected_if_meta_store_is_older(sign: str) -> None:
    async def scenario(world: ClusterWorld) -> None:
        left = set(await dropped_under_a_later_lead(world))
        (mark,) = await fetch_all(world.meta, DroppedCollection, DROPPED)
        collection_id = mark.record.collection_id
        if sign == "lead":
            token = paths.coordinator_of_term(1 << 62).token("ab")
            newer = paths.deletes(collection_id, SHARD, ORIGIN, token)
            await world.objects.put(newer, b"new")
            left.add(newer)
        else:
            other = Client(cast("Any", world), "d")
            await other.create()
            (known,) = await fetch_all(world.meta, Collection, COLLECTIONS)
            again = DroppedCollection(collection_id=known.record.collection_id)
            await world.meta.transact((), (Put(again.key, encode(again)), Delete(mark.record.key)))
            left |= set(await world.objects.list(paths.COLLECTIONS_PREFIX))
        await world.kill(world.active)
        await world.sleep(80)
        assert left <= set(await world.objects.list(paths.COLLECTIONS_PREFIX))

    play_cluster(scenario, ClusterOptions(coordinators=3, pchannel_count=1), make=SleepyRoles)


@pytest.mark.slow
def test_dropped_collections_are_listed_ever_more_rarely(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader, "LISTED_COLLECTIONS_MAX", -1)
    monkeypatch.setattr(garbage_collector, "LISTINGS_MAX", 2)
    monkeypatch.setattr(leader, "CLEANUP_S", 5)

    async def scenario(world: World) -> None:
        for name in "abc":
            await Client(world, name).create(shard_count=1, load=False)
            await Client(world, name).drop()
        await world.sleep(1)
        mark, *_ = await fetch_all(world.meta, DroppedCollection, DROPPED)
        late = paths.deletes(mark.record.collection_id, SHARD, ORIGIN, paths.owner_of_term(0).token("ab"))
        listings, late_days = [], []
        for day in range(13):
            if day == 6:
                await world.process.objects.put(late, b"late")
            await world.stop()
            cast("Any", world.backend).clock.skew_ms += 86_400_000 + 1000_000 * day
            list_directory.reset_mock()
            await world.start()
            await world.sleep(12)
            listings.append(list_directory.call_count)
            late_days += [day] * (late in await unnamed(world))
        assert listings == [3, 3, 3, 0, 3, 0, 0, 0, 3, 1, 1, 0, 1]
        assert late_days == [6, 7]

    original = garbage_collector.Collector._collect_directory
    with mock.patch.object(
        garbage_collector.Collector, "_collect_directory", autospec=True, side_effect=original
    ) as list_directory:
        run(scenario, Options(pchannel_count=1))


@pytest.mark.slow
def test_uncommitted_files_of_live_writer_are_kept() -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = await compacting(world)
        before = await unnamed(world)
        # Both channels change owner during the task, whose fencing token is the coordinator's.
        await world.kill(world.owner("elanus-dml_0"))
        await world.sleep(10)
        assert set(before) <= set(await unnamed(world))
        await world.sleep(40)
        assert await client.count() == 20
        heads = Manifests(world.process.runtime, world.meta, world.objects)
        (shard,) = [one.record.vchannel for one in await fetch_all(world.meta, ShardPointer, SHARDS)]
        head = await heads.read(shard)
        assert head is not None and len(head.manifest.segments) == 1

    play_cluster(scenario, ClusterOptions(pchannel_count=1), make=HesitantRoles, check=check_all)


@pytest.mark.parametrize("is_mutant", [False, True])
def test_manifests_that_the_collector_never_saw_are_deleted(is_mutant: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async def nothing(*_: object) -> bool:
        return False

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=1)
        with pytest.MonkeyPatch.context() as paused:
            paused.setattr(garbage_collector.Collector, "_collect_shard", nothing)
            for key in range(5):
                await client.insert(rows([key]))
                await client.flush()
        await world.sleep(60)
        manifests = [key for key in await world.process.objects.list("collection/") if paths.parse_manifest(key)]
        assert len(manifests) > 2 if is_mutant else len(manifests) == 2

    if is_mutant:
        monkeypatch.setattr(garbage_collector.Collector, "_note_skipped_manifests", nothing)
    play(scenario, Options(compacts=False))
