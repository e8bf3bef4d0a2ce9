"""Erasure in virtual time: every way for a row to die, by the deadline and on request, with crashes and writers."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.thresholds import Thresholds
from elanus.model.columns import Column
from elanus.model.erasure import ErasureStage, ErasureState
from elanus.model.errors import BadParameterError, CollectionNotFoundError, ReadTimeoutError
from elanus.model.history import format_time
from elanus.model.requests import AlterPropertiesRequest, CollectionRequest, Consistency, RenameCollectionRequest
from elanus.model.schema import FieldSchema
from elanus.model.schema_changes import ChangeSchemaRequest, DropField
from elanus.model.snapshots import CreateSnapshotRequest, RestoreSnapshotRequest, SnapshotRequest
from elanus.model.types import DataType
from elanus.nodes.coordinator.jobs.reader_leases import LEASE_SLACK_MS
from elanus.nodes.proxy.reads.pinned import LEASE_MS_MIN
from elanus.nodes.streaming.retention import DELETE_PERIODS_MAX, Periods, add_delete_periods
from elanus.objects import paths
from elanus.objects.cache import CachedObjectStore, CacheLimits
from elanus.segment.deletes import Deletes
from elanus.segment.formats.files import encode_vectors
from elanus.segment.gathered_rows import Run, gather
from elanus.testing.client import NAME, TEXT_ID, VECTOR, Client, Row, rows
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import Options, World, play
from elanus.testing.invariants import check_all
from elanus.wal.object_store.log import ObjectLog
from tests.backup.backup_worlds import finished
from tests.erasure.markers import MARKED_NUMBERS, MARKER, holds_marker

RETENTION_S, DEADLINE_S = 10, 60
LEASE_LAPSE_S = (LEASE_MS_MIN + LEASE_SLACK_MS) / 1000 + 1
SHORT: dict[str, Any] = {"retention_ms": 1000 * RETENTION_S, "erasure_deadline_s": DEADLINE_S}
FIELDS = (
    TEXT_ID,
    VECTOR,
    NAME,
    FieldSchema(0, "text", DataType.TEXT, nullable=True),
    FieldSchema(0, "meta", DataType.JSON, nullable=True),
)
LIVE = [{"id": f"k{key:02}", "vector": [key, 1.0], "text": "plain", "meta": {"a": "x" * 300}} for key in range(40)]
LIVE_IDS = [row["id"] for row in LIVE]
MARKED: Row = {"id": MARKER, "vector": MARKED_NUMBERS, "name": MARKER, "text": MARKER, "meta": {"a": MARKER}}
Death = Callable[[Client], Awaitable[None]]


def files_below(disk: Any, path: str) -> Iterator[tuple[str, bytes]]:
    for name in disk.list(path):
        if "." in name[1:]:
            yield f"{path}/{name}", disk.read(f"{path}/{name}")
        else:
            yield from files_below(disk, f"{path}/{name}")


async def marked_files(world: Any) -> list[str]:
    if isinstance(world, World):
        files = list(files_below(world.process.runtime.files, "/store"))
    else:
        files = [(key, await world.objects.get(key)) for key in await world.objects.list("")]
        files += (file for member in world.members.values() for file in files_below(member.runtime.files, "/cache"))
    return [path for path, content in files if holds_marker(content)]


async def wait_erased(client: Client) -> ErasureState:
    request = CollectionRequest(collection=client.name)
    while (state := await client.proxy.erasure_state(request)).stage is not ErasureStage.DONE:
        await client.world.sleep(0.05)
    assert not state.orphaned_files
    return state


async def erase(client: Client) -> ErasureState:
    await client.proxy.erase(CollectionRequest(collection=client.name))
    return await wait_erased(client)


async def set_property(client: Client, name: str, value: object) -> None:
    await client.proxy.alter_collection(AlterPropertiesRequest(collection=client.name, properties={name: str(value)}))


async def segment_ids(client: Client) -> set[int]:
    return {info.segment_id for info in await client.proxy.list_segments(CollectionRequest(collection=client.name))}


async def delete_sealed(client: Client) -> None:
    await client.insert([*LIVE, MARKED])
    await client.flush()
    await client.delete_ids([MARKER])


async def delete_growing(client: Client) -> None:
    await client.insert([*LIVE, MARKED])
    await client.delete_ids([MARKER])


async def upsert(client: Client) -> None:
    await client.insert([*LIVE[1:], MARKED | {"id": LIVE_IDS[0]}])
    await client.flush()
    await client.upsert(LIVE[:1])


async def expire(client: Client) -> None:
    await set_property(client, "collection.ttl.seconds", 200)
    await client.insert([MARKED])
    await client.world.sleep(199)
    await client.insert(LIVE)
    await client.flush()
    await client.compact()
    await client.world.sleep(5)


async def drop_partition(client: Client) -> None:
    await client.create_partition("old")
    await client.insert([MARKED], partition="old")
    await client.insert(LIVE)
    await client.flush()
    await client.release("old")
    await client.drop_partition("old")


async def drop_fields(client: Client) -> None:
    await client.insert([*LIVE[1:], LIVE[0] | {"name": MARKER, "text": MARKER}])
    await client.flush()
    for name in ("name", "text"):
        await client.proxy.change_schema(ChangeSchemaRequest(collection=client.name, change=DropField(name)))


async def with_dead_row(world: Any, death: Death = delete_sealed, **options: Any) -> Client:
    client = Client(world, fields=FIELDS)
    await client.create(**options)
    await death(client)
    assert await marked_files(world)
    return client


async def check_erased(client: Client) -> None:
    assert await marked_files(client.world) == []
    assert await client.ids() == LIVE_IDS


@pytest.mark.extended
@pytest.mark.parametrize("on_request", [False, True])
@pytest.mark.parametrize("death", [delete_sealed, delete_growing, upsert, expire, drop_partition, drop_fields])
def test_dead_rows_leave_all_files_even_without_compaction(death: Death, on_request: bool) -> None:
    async def scenario(world: World) -> None:
        client = await with_dead_row(world, death)
        await (erase(client) if on_request else world.sleep(RETENTION_S + DEADLINE_S))
        await check_erased(client)
        segments = await segment_ids(client)
        await world.crash(power_seed=1)
        await erase(client)
        await check_erased(client)
        assert await segment_ids(client) == segments

    play(scenario, Options(compacts=False, codec=True, **({} if on_request else SHORT)))


@pytest.mark.slow
@pytest.mark.parametrize("on_request", [False, True])
def test_rows_with_their_own_expiry_time_are_erased(on_request: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=(*FIELDS, FieldSchema(0, "until", DataType.TIMESTAMPTZ, nullable=True)))
        await client.create(properties={"ttl_field": "until"})
        now_us = 1000 * world.process.runtime.clock.now_ms()
        await client.insert([row | {"until": now_us + 10**12} for row in LIVE] + [MARKED | {"until": now_us + 10**6}])
        await world.sleep(1)
        assert await marked_files(world)
        await (erase(client) if on_request else world.sleep(RETENTION_S + DEADLINE_S))
        await check_erased(client)

    play(scenario, Options(**({} if on_request else SHORT)))


def with_cache_and_object_wal(context: ProcessContext) -> Roles:
    cache = CachedObjectStore(context.runtime, context.objects, "/cache", CacheLimits(memory_object_bytes_max=-1))
    cache.prepare()
    return Roles(replace(context, objects=cache, log=ObjectLog(context.runtime, context.objects, merges_slots=False)))


@pytest.mark.extended
@pytest.mark.parametrize("victim", ["", "coordinator", "streaming 1", "query 1"])
def test_a_cluster_erases_its_wal_objects_and_caches(victim: str) -> None:
    """Without a victim by the deadline; otherwise on request, while that process is killed."""

    async def scenario(world: ClusterWorld) -> None:
        client = await with_dead_row(world, shard_count=2, replicas=1 if victim else 2)
        await world.sleep(1)
        assert any(path.startswith("/cache") for path in await marked_files(world))
        if victim:
            await client.proxy.erase(CollectionRequest(collection=client.name))
            await world.kill(world.active if victim == "coordinator" else victim)
        await (wait_erased(client) if victim else world.sleep(RETENTION_S + DEADLINE_S))
        await check_erased(client)

    play_cluster(scenario, ClusterOptions(coordinators=2, **({} if victim else SHORT)), make=with_cache_and_object_wal)


@pytest.mark.extended
def test_merged_wal_objects_are_erased_beside_further_writes() -> None:
    def with_merged_wal(context: ProcessContext) -> Roles:
        runtime = replace(context.runtime, thresholds=Thresholds(merged_batches=8))
        return Roles(replace(context, log=ObjectLog(runtime, context.objects, merges_slots=True)))

    async def scenario(world: ClusterWorld) -> None:
        client = await with_dead_row(world)
        for _ in range(30):
            await client.insert([MARKED])
        await client.delete_ids([MARKER])
        assert any(map(paths.parse_log_merged, await marked_objects(world)))
        erasing = asyncio.ensure_future(erase(client))
        while not erasing.done():
            await client.upsert(LIVE[:1])
            await world.sleep(0.01)
        await erasing
        assert not await marked_objects(world)

    async def marked_objects(world: ClusterWorld) -> list[str]:
        return [key for key in await world.objects.list("") if holds_marker(await world.objects.get(key))]

    play_cluster(scenario, ClusterOptions(), make=with_merged_wal)


@pytest.mark.extended
@pytest.mark.parametrize("on_request", [False, True])
def test_a_busy_neighbour_in_the_wal_delays_nothing_and_loses_nothing(on_request: bool) -> None:
    async def scenario(world: World) -> None:
        neighbour, keys = Client(world, "neighbour"), list[int]()
        await neighbour.create()
        await neighbour.insert(rows([-1]))
        client = await with_dead_row(world)
        erasing = asyncio.ensure_future(erase(client) if on_request else world.sleep(RETENTION_S + DEADLINE_S))
        while not erasing.done():
            keys.append(len(keys))
            await neighbour.insert(rows(keys[-1:]))
            await world.sleep(0.005 if on_request else 0.7)
        await erasing
        await check_erased(client)
        await world.crash(power_seed=2)
        assert await neighbour.ids() == [-1, *keys]

    play(scenario, Options(pchannel_count=1, **({} if on_request else SHORT)))


@pytest.mark.slow
def test_restarts_do_not_postpone_the_deadline() -> None:
    async def scenario(world: World) -> None:
        client = await with_dead_row(world)
        await client.flush()
        for seed in range((RETENTION_S + DEADLINE_S) // 5):
            await world.crash(power_seed=seed)
            await world.sleep(5)
        await check_erased(client)

    play(scenario, Options(**SHORT))


@pytest.mark.parametrize("restarts", [False, True])
def test_an_idle_wal_is_rolled_once_after_a_drop(restarts: bool) -> None:
    async def scenario(world: World) -> None:
        await (await with_dead_row(world)).drop()
        if restarts:
            await world.crash()
        await world.sleep(15)
        assert await marked_files(world) == []
        record_count = sum(map(len, world.log_history.records.values()))
        await world.restart()
        await world.sleep(30)
        assert sum(map(len, world.log_history.records.values())) == record_count

    play(scenario, Options(growing_idle_s=5.0))


@pytest.mark.extended
@pytest.mark.sampled(6)
@pytest.mark.parametrize("seed", range(60))
def test_power_cuts_during_erasures_lose_no_live_row(seed: int) -> None:
    async def scenario(world: World) -> None:
        client, rng, expected = Client(world), random.Random(seed), dict[int, int]()
        await client.create(shard_count=2)
        for value in range(6):
            keys = rng.sample(range(40), 10)
            await client.upsert(rows(keys, value))
            await client.delete_ids(keys[:2])
            expected = {
                key: known for key, known in (expected | dict.fromkeys(keys, value)).items() if key not in keys[:2]
            }
            await client.proxy.erase(CollectionRequest(collection=client.name))
            for _ in range(rng.randrange(200)):
                await asyncio.sleep(0)
            await world.crash(power_seed=rng.randrange(1000))
            assert await client.values() == expected
        await wait_erased(client)
        segments = await client.proxy.list_segments(CollectionRequest(collection=client.name))
        assert sum(info.row_count for info in segments) == len(expected)

    play(scenario, seed=seed, check=check_all)


@pytest.mark.slow
def test_rewrites_wait_for_the_history_and_are_spread() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties={"history.seconds": "100"})
        for first in range(0, 120, 10):
            await client.insert(rows(range(first, first + 10)))
            await client.flush()
        original = await segment_ids(client)
        await client.delete("id % 10 == 0 and id > 0")
        await world.sleep(100)
        counts = []
        for _ in range(12):
            counts.append(len(original & await segment_ids(client)))
            await world.sleep(DEADLINE_S / 12)
        assert (counts[0], counts[-1]) == (12, 1)
        assert min(np.diff(counts)) >= -4

    play(scenario, Options(compacts=False, **SHORT), check=check_all)


@pytest.mark.slow
def test_snapshots_and_forks_are_named_and_untouched() -> None:
    async def scenario(world: World) -> None:
        client, fork = Client(world, fields=FIELDS), Client(world, "fork", FIELDS)
        await client.create(properties={"history.seconds": "86400"})
        await client.insert([*LIVE, MARKED])
        await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="kept"))
        await world.sleep(5)
        before = f"@{format_time(world.process.runtime.clock.now_ms() - 1000)}"
        await client.delete_ids([MARKER])
        assert (await erase(client)).snapshots == ("kept",)
        with pytest.raises(BadParameterError, match="not available"):
            await world.proxy.restore_snapshot(RestoreSnapshotRequest(collection="c", name=before, new_name="late"))
        await world.proxy.restore_snapshot(RestoreSnapshotRequest(collection="c", name="kept", new_name="fork"))
        await world.sleep(5)
        await world.proxy.drop_snapshot(SnapshotRequest(collection="c", name="kept"))
        state = await erase(client)
        assert (state.snapshots, state.forks, (await erase(fork)).forks) == ((), ("fork",), ("c",))
        assert await fork.ids() == [*LIVE_IDS, MARKER]
        await fork.delete_ids([MARKER])
        await erase(fork)
        await check_erased(fork)

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("on_request", [False, True])
@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_dropped_collection_leaves_only_what_its_snapshot_holds(has_snapshot: bool, on_request: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=FIELDS)
        await client.create()
        await client.insert(LIVE)
        if has_snapshot:
            await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="kept"))
        await client.insert([MARKED])
        await client.flush()
        await client.drop()
        if on_request:
            assert (await erase(client)).snapshots == ("kept",) * has_snapshot
        else:
            await world.sleep(DEADLINE_S)
        assert await marked_files(world) == []
        if has_snapshot:
            await world.crash(power_seed=3)
            await world.proxy.restore_snapshot(RestoreSnapshotRequest(collection="c", name="kept", new_name="back"))
            await world.sleep(5)
            await world.proxy.drop_snapshot(SnapshotRequest(collection="c", name="kept"))
            assert (await erase(client)).forks == ("back",)
            await check_erased(Client(world, "back", FIELDS))

    play(scenario, Options(**({} if on_request else SHORT)))


@pytest.mark.parametrize("compacts", [False, True])
@pytest.mark.parametrize("outcome", ["undone", "deadline", "request"])
def test_rows_that_a_new_ttl_expires_have_their_whole_retention_period(outcome: str, compacts: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=FIELDS)
        await client.create(properties={"history.seconds": "100"})
        await client.insert([MARKED])
        await client.flush()
        await world.sleep(300)
        before = f"@{format_time(world.process.runtime.clock.now_ms() - 1000)}"
        await set_property(client, "collection.ttl.seconds", 1)
        await client.compact()
        await world.sleep(90)
        if outcome == "undone":
            await world.proxy.restore_snapshot(RestoreSnapshotRequest(collection="c", name=before, new_name="back"))
            await world.sleep(5)
            assert await Client(world, "back", FIELDS).ids() == [MARKER]
        else:
            await (erase(client) if outcome == "request" else world.sleep(10 + DEADLINE_S))
            assert await marked_files(world) == []

    play(scenario, Options(compacts=compacts, **SHORT))


def test_requests_without_a_collection_or_an_erasure_are_refused() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        with pytest.raises(CollectionNotFoundError):
            await erase(client)
        await client.create(load=False)
        with pytest.raises(BadParameterError, match="no erasure"):
            await wait_erased(client)
        assert (await erase(client)).segments_total == 0

    play(scenario)


@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize("history_s", [0, 40])
@pytest.mark.parametrize("is_late", [False, True])
def test_a_timestamp_without_a_lease_reads_until_one_of_its_rows_leaves_the_retention(
    flushes: bool, history_s: int, is_late: bool
) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties={"history.seconds": str(history_s)})
        await client.insert(rows(range(20)))
        await client.flush()
        await client.delete_ids([0])
        pinned = Consistency(guarantee_timestamp=(await client.query("id < 3", iterator=True)).session_timestamp)
        await world.sleep(LEASE_LAPSE_S)
        await client.delete_ids([1])
        if flushes:
            await client.flush()
        await world.sleep((history_s or RETENTION_S) + (2 if is_late else -2))
        with pytest.raises(ReadTimeoutError, match="retention period") if is_late else nullcontext():
            assert await client.ids("id < 3", iterator=True, consistency=pinned) == [1, 2]

    play(scenario, Options(retention_ms=1000 * RETENTION_S, codec=True))


@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize("death", ["delete", "ttl", "ttl_field"])
def test_a_search_iterator_keeps_a_dead_row_until_its_lease_lapses(death: str, flushes: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=(*FIELDS, FieldSchema(0, "until", DataType.TIMESTAMPTZ, nullable=True)))
        properties = {"ttl": {"collection.ttl.seconds": "30"}, "ttl_field": {"ttl_field": "until"}}
        await client.create(properties=properties.get(death, {}))
        await client.insert([MARKED | {"until": 1000 * (world.process.runtime.clock.now_ms() + 30_000)}])
        if flushes:
            await client.flush()
        params = {"iterator": "True", "search_iter_v2": "True", "search_iter_batch_size": "1"}
        first = await client.search_reply([0, 0], 1, params=params)
        params["search_iter_id"] = first.iterator_token
        pinned = Consistency(guarantee_timestamp=first.session_timestamp)
        await world.sleep(30)
        if death == "delete":
            await client.delete_ids([MARKER])
        await world.sleep(20 * RETENTION_S)
        assert len(await client.search([0, 0], 1, params=params, consistency=pinned)) == 1
        await world.sleep(LEASE_LAPSE_S)
        with pytest.raises(ReadTimeoutError, match="retention period"):
            await client.search([0, 0], 1, params=params, consistency=pinned)

    play(scenario, Options(retention_ms=1000 * RETENTION_S, compacts=False))


@pytest.mark.parametrize("seed", range(3))
def test_delete_periods_are_bounded_and_cover_every_delete_closely(seed: int) -> None:
    retention = 100_000
    timestamps = np.cumsum(1 + (100 * np.random.default_rng(seed).pareto(1.2, 2000)).astype(np.uint64))
    periods: Periods = ()
    for end in range(100, len(timestamps) + 1, 100):
        keys = np.zeros(1, np.int64)
        records = [Deletes(Column(keys), timestamps[at : at + 1], keys) for at in range(end - 100, end)]
        horizon = int(timestamps[end - 1]) - retention
        periods = add_delete_periods(periods, records, horizon)
        groups = [timestamps[(timestamps >= first) & (timestamps <= last)].astype(np.int64) for first, last in periods]
        assert len(periods) <= DELETE_PERIODS_MAX and sum(map(len, groups)) == end
        assert all((np.diff(group)[group[1:] > horizon] <= retention / 62).all() for group in groups)


@pytest.mark.parametrize(
    "values",
    [
        np.array([[1, 2], MARKED_NUMBERS], np.float32),
        pa.array([b"sparse", MARKER.encode()], pa.large_binary()),
        pa.array([[1, 2], MARKED_NUMBERS], pa.large_list(pa.float32())),
    ],
)
def test_a_vector_file_is_not_padded_with_a_purged_row(values: Any) -> None:
    for row_count in (1, 2):
        column = gather([Column(values)], np.arange(row_count), [Run(0, row_count)])
        assert holds_marker(b"".join(encode_vectors(column))) == (row_count == 2)


@pytest.mark.parametrize("relation", ["source", "namesake", "renamed namesake"])
def test_an_erasure_covers_dropped_relatives_and_lists_their_snapshots(relation: str) -> None:
    async def scenario(world: World) -> None:
        first_name = "first" if relation == "source" else "c"
        first = Client(world, first_name, FIELDS)
        await first.create()
        await first.insert(LIVE)
        await world.proxy.create_snapshot(CreateSnapshotRequest(collection=first.name, name="early"))
        await first.insert([MARKED])
        client = Client(world, "c", FIELDS)
        if relation == "source":
            request = RestoreSnapshotRequest(collection="first", name="early", new_name="c")
            await finished(world, await world.proxy.restore_snapshot(request), "c")
        if relation == "renamed namesake":
            await world.proxy.rename_collection(RenameCollectionRequest(collection="c", new_name="retired"))
            first.name = "retired"
        await first.drop()
        if relation != "source":
            await client.create()
        assert await marked_files(world)
        assert (await erase(client)).snapshots == ("early",)
        assert await marked_files(world) == []
        request = RestoreSnapshotRequest(collection=first_name, name="early", new_name="again")
        restored = await finished(world, await world.proxy.restore_snapshot(request), "again")
        assert await restored.count() == len(LIVE)

    play(scenario)
