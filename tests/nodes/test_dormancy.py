"""Open shards are a cache: a dormant collection holds nothing in memory, and no call or job takes it for empty."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from itertools import product
from typing import Any, Final, cast
from unittest import mock

import msgspec
import pytest

from elanus.base.errors import QuarantinedError
from elanus.base.process.memory_budget import MemoryBudget
from elanus.meta.backup_manifest import decode_backup_manifest
from elanus.meta.records import IDLE, Intent, encode
from elanus.meta.store import Delete, Put
from elanus.model.collection_pages import NO_COLLECTIONS, CollectionPage, Order, keep_page
from elanus.model.erasure import ErasureStage
from elanus.model.errors import CollectionNotLoadedError
from elanus.model.requests import (
    AlterPropertiesRequest,
    CollectionRequest,
    DatabaseRequest,
    PartitionsRequest,
    RenameCollectionRequest,
)
from elanus.model.types import LoadStatus
from elanus.nodes.coordinator.backup import capture
from elanus.nodes.coordinator.balance import dormancy
from elanus.nodes.coordinator.jobs.garbage_collector import Collector
from elanus.nodes.coordinator.jobs.scheduler import BackgroundScheduler
from elanus.nodes.coordinator.jobs.scrubber import DORMANT_EVERY, Scrubber, ScrubLimits
from elanus.nodes.coordinator.metadata.idle_collections import RECHECK_PAUSE_MS
from elanus.nodes.protocols.contracts import ShardTarget
from elanus.nodes.streaming.recovery import ChannelRecovery
from elanus.nodes.streaming.shard import Shard
from elanus.nodes.streaming.wal_truncation import _flushed_positions
from elanus.objects import paths
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import Options, World, play
from elanus.testing.invariants import check_all
from tests.nodes.node_calls import Client, refused, rows, run

TWO_OPEN: Final = Options(pchannel_count=2, open_shards_max=2, eager_shards_max=0)
CLOSED_S: Final = 12.0
DAY_MS: Final = 86_400_000


async def create_flushed(world: World | ClusterWorld, count: int, replicas: int = 0) -> list[Client]:
    """Return loaded collections, of which number n has the rows n and n + 1."""
    clients = [Client(cast("Any", world), f"c{number}") for number in range(count)]
    for number, client in enumerate(clients):
        await client.create(shard_count=1, load=False)
        await client.load(replicas=replicas)
        await client.insert(rows([number, number + 1]))
        await client.flush()
    await world.sleep(CLOSED_S)
    return clients


def open_names(world: World) -> set[str]:
    return {shard.schema.name for shard in world.process.streaming.shards()}


def held_segment_count(world: World) -> int:
    return sum(len(node.held) for node in world.process.query.values())


def test_least_recently_used_collections_become_dormant_and_stay_loaded() -> None:
    async def scenario(world: World) -> None:
        clients = await create_flushed(world, 5)
        assert (open_names(world), held_segment_count(world)) == ({"c3", "c4"}, 2)
        for number in (3, 0):
            assert await clients[number].ids() == [number, number + 1]
        await world.sleep(300)
        assert (open_names(world), held_segment_count(world)) == ({"c3", "c0"}, 2)

        for client in clients:
            assert (await world.proxy.load_state(PartitionsRequest(collection=client.name))).state is LoadStatus.LOADED
            assert await world.proxy.collection_row_count(CollectionRequest(collection=client.name)) == 2
            await client.load()
            await client.flush()
        report = await world.proxy.status_report()
        assert [(summary.state, summary.rows) for summary in report.collections] == [("loaded", 2)] * 5
        assert report.health == "ok"
        assert open_names(world) == {"c3", "c0"}

    run(scenario, TWO_OPEN)


@pytest.mark.parametrize("eager_shards_max", [0, 32])
def test_start_opens_only_the_shards_with_unflushed_records(eager_shards_max: int) -> None:
    async def scenario(world: World) -> None:
        clients = await create_flushed(world, 6)
        await clients[0].insert(rows([9]))
        for client in clients[1:]:  # Their records stay in the WAL, which the first shard pins.
            await client.insert(rows([8]))
            await client.flush()
        await world.sleep(CLOSED_S)
        with mock.patch.object(ChannelRecovery, "_read_shard", autospec=True, side_effect=original) as read_shard:
            await world.crash()
            await world.sleep(CLOSED_S)
        assert [call.args[1].name for call in read_shard.call_args_list] == ["c0"]
        assert (open_names(world), held_segment_count(world)) == ({"c0"}, 0)
        assert await clients[0].ids() == [0, 1, 9]
        for number, client in enumerate(clients[1:], 1):
            await client.delete_ids([number])
            assert await client.ids() == [number + 1, 8]

    original = ChannelRecovery._read_shard
    run(scenario, msgspec.structs.replace(TWO_OPEN, eager_shards_max=eager_shards_max))


@pytest.mark.parametrize("names_collection", [True, False])
def test_shard_stays_open_while_a_ddl_intent_may_change_it(names_collection: bool) -> None:
    async def scenario(world: World) -> None:
        client, _ = await create_flushed(world, 2)
        await client.release()
        (shard,) = (shard for shard in world.process.streaming.shards() if shard.schema.name == "c0")
        collection_id = shard.manifest.collection_id if names_collection else 0
        intent = Intent(intent_id=1 << 40, kind="", collection_id=collection_id)
        await world.meta.transact((), [Put(intent.key, encode(intent))])
        cache = world.process.streaming._cache
        cache._shards_max = 1
        cache.enforce_limit()
        await world.sleep(CLOSED_S)
        assert "c0" in open_names(world)
        await world.meta.transact((), [Delete(intent.key)])
        await world.sleep(CLOSED_S)
        assert "c0" not in open_names(world)

    run(scenario, TWO_OPEN)


def test_released_dormant_collection_is_not_woken() -> None:
    async def scenario(world: World) -> None:
        client, *_ = await create_flushed(world, 4)
        await client.release()
        await refused(client.ids(), CollectionNotLoadedError)
        await client.load()
        assert await client.ids() == [0, 1]

    run(scenario, TWO_OPEN)


def test_slow_wake_does_not_install_an_outdated_manifest(monkeypatch: pytest.MonkeyPatch) -> None:
    read_shard, delays_s = ChannelRecovery._read_shard, [120.0]

    async def read_slowly(recovery: ChannelRecovery, *arguments: Any) -> Shard:
        shard = await read_shard(recovery, *arguments)
        await asyncio.sleep(delays_s.pop() if delays_s else 0)
        return shard

    async def scenario(world: World) -> None:
        client, *_ = await create_flushed(world, 4)
        monkeypatch.setattr(ChannelRecovery, "_read_shard", read_slowly)
        slow_write = asyncio.ensure_future(client.insert(rows([7])))
        await world.sleep(1)
        await client.insert(rows([8]))
        await client.flush()
        await world.sleep(CLOSED_S)
        assert "c0" not in open_names(world)
        await slow_write
        await client.flush()
        assert await client.ids() == [0, 1, 7, 8]

    run(scenario, TWO_OPEN)


def test_read_recovers_from_a_delayed_order_to_close() -> None:
    async def scenario(world: World) -> None:
        (client,) = await create_flushed(world, 1)
        (shard,) = world.process.streaming.shards()
        target = ShardTarget(manifest=shard.manifest, loaded=False, coordinator_term=world.process.leader.term)
        await world.process.streaming.set_target(target)
        assert await client.ids() == [0, 1]

    run(scenario, TWO_OPEN)


# --- jobs -------------------------------------------------------------------------------------------------------------
async def sealed_row_count(world: World, client: Client) -> int:
    return await world.proxy.collection_row_count(CollectionRequest(collection=client.name))


async def backup_has_every_collection(world: World, _: Client) -> None:
    point = await world.process.coordinator.take_moment()
    backup = decode_backup_manifest(await world.process.objects.get(point.file.key), point.file.key)
    row_counts = [[entry.row_count for entry in stored.manifests[0].segments] for stored in backup.collections]
    assert row_counts == [[2]] * 4
    await world.process.coordinator.end_moment(point.moment_id)


async def erasure_rewrites_the_segment(world: World, client: Client) -> None:
    request = CollectionRequest(collection=client.name)
    await client.delete_ids([0])
    await world.proxy.erase(request)
    await world.sleep(60)
    assert (await world.proxy.erasure_state(request)).stage is ErasureStage.DONE
    assert await sealed_row_count(world, client) == 1


async def replaced_files_are_deleted(world: World, client: Client) -> None:
    (segment,) = await world.proxy.list_segments(CollectionRequest(collection=client.name))
    keys = await world.process.objects.list(paths.collection_prefix(segment.collection_id))
    await client.insert(rows([5]))
    await client.flush()
    await world.sleep(120)
    assert set(keys).isdisjoint(await world.process.objects.list(paths.collection_prefix(segment.collection_id)))


async def expired_rows_are_purged(world: World, client: Client) -> None:
    properties = {"collection.ttl.seconds": "60"}
    await world.proxy.alter_collection(AlterPropertiesRequest(collection=client.name, properties=properties))
    await world.sleep(CLOSED_S)
    await world.restart()
    await world.sleep(CLOSED_S)
    assert client.name not in seen_names(world)
    await world.sleep(500)
    assert await sealed_row_count(world, client) == 0
    await client.drop()  # The invariants do not know this kind of TTL.


async def quotas_and_truncations_count_every_shard(world: World, _: Client) -> None:
    assert [sum(size.partitions.values()) > 0 for size in await world.proxy.stored_sizes()] == [True] * 4
    channels = (owned.channel for owned in world.process.streaming._channels.values())
    assert sum(len(_flushed_positions(channel)) for channel in channels) == 4


def _play_on_dormant(job: Callable[[World, Client], Awaitable[None]]) -> None:
    async def scenario(world: World) -> None:
        client, *_ = await create_flushed(world, 4)
        await world.restart()
        await world.sleep(CLOSED_S)
        dormant_ids = set(world.process.leader.placement.dormant)
        assert not open_names(world)
        await job(world, client)
        assert len(world.process.leader.placement.open_shard_counts.keys() & dormant_ids) == 0
        assert "c1" not in open_names(world)

    run(scenario, TWO_OPEN)


@pytest.mark.parametrize(
    "job",
    [
        backup_has_every_collection,
        erasure_rewrites_the_segment,
        replaced_files_are_deleted,
        expired_rows_are_purged,
        quotas_and_truncations_count_every_shard,
    ],
)
def test_job_does_its_work_in_a_dormant_collection(job: Callable[[World, Client], Awaitable[None]]) -> None:
    _play_on_dormant(job)


@pytest.mark.parametrize("job", [backup_has_every_collection, erasure_rewrites_the_segment, replaced_files_are_deleted])
def test_job_that_skips_dormant_collections_is_caught(
    job: Callable[[World, Client], Awaitable[None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    collections_of, check_shard, collect = capture.collections_of, BackgroundScheduler._check_shard, Collector.collect
    dormant_ids: set[int] = set()

    def list_open(leader: Any) -> list[Any]:
        return [record for record in collections_of(leader) if record.collection_id not in leader.placement.dormant]

    async def check_open(scheduler: Any, collection: Any, *arguments: Any) -> bool:
        is_dormant = collection.collection_id in dormant_ids
        return not is_dormant and await check_shard(scheduler, collection, *arguments)

    async def collect_open(collector: Collector, collection: Any, shards: Any) -> bool:
        return collection.collection_id in dormant_ids or await collect(collector, collection, shards)

    mutants: dict[object, tuple[Any, str, Any]] = {
        backup_has_every_collection: (capture, "collections_of", list_open),
        erasure_rewrites_the_segment: (BackgroundScheduler, "_check_shard", check_open),
        replaced_files_are_deleted: (Collector, "collect", collect_open),
    }

    async def run_mutant(world: World, client: Client) -> None:
        nonlocal dormant_ids
        dormant_ids = world.process.leader.placement.dormant
        with monkeypatch.context() as patch, pytest.raises(AssertionError):
            patch.setattr(*mutants[job])
            await job(world, client)

    _play_on_dormant(run_mutant)


def test_scrubber_finds_damage_in_a_dormant_collection() -> None:
    async def scenario(world: World) -> None:
        client, *_ = await create_flushed(world, 4)
        (segment,) = await world.proxy.list_segments(CollectionRequest(collection=client.name))
        leader = world.process.leader
        (entry,) = leader.placement.shards[segment.vchannel].manifest.segments
        await world.process.objects.delete(entry.scalars.key)
        scrubber = Scrubber(
            leader.context, leader.catalog, leader.placement, leader.peers, leader.quarantine, leader.mark
        )
        scrubber.start(ScrubLimits(interval_s=10))
        await world.sleep(10 * DORMANT_EVERY + 5)
        assert list(leader.quarantine.reasons()) == [segment.collection_id]
        await refused(client.ids(), QuarantinedError)

    play(scenario, TWO_OPEN)


def test_memory_pressure_closes_collections_below_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dormancy, "WARM_SHARDS_MAX", 2)

    async def scenario(world: World) -> None:
        clients = await create_flushed(world, 4)
        assert held_segment_count(world) == 4
        monkeypatch.setattr(MemoryBudget, "recent_share", lambda _: 0.75)
        await clients[0].create_partition("p")
        await world.sleep(CLOSED_S)
        assert held_segment_count(world) == 2

    run(scenario)


# --- idle records -----------------------------------------------------------------------------------------------------
def seen_names(world: World) -> set[str]:
    """Return the collections whose manifests the coordinator has read."""
    leader = world.process.leader
    collection_ids = {state.manifest.collection_id for state in leader.placement.shards.values()}
    return {leader.catalog.collections[collection_id].record.name for collection_id in collection_ids}


def test_start_reads_no_manifest_of_an_idle_collection_and_reports_the_same() -> None:
    async def scenario(world: World) -> None:
        clients = await create_flushed(world, 5)
        before = (await world.proxy.status_report()).collections, await world.proxy.stored_sizes()
        await world.restart()
        await world.sleep(CLOSED_S)
        assert ((await world.proxy.status_report()).collections, await world.proxy.stored_sizes()) == before
        assert not seen_names(world)
        assert len((await world.proxy.segment_list(CollectionRequest(collection="c2"))).segments) == 1

        await clients[0].insert(rows([7]))
        assert (await world.proxy.status_report()).collections[0].rows == 3
        await clients[1].drop()
        await world.sleep(CLOSED_S)
        assert len(await world.meta.range(IDLE)) == 4

    run(scenario, TWO_OPEN)


def test_a_deleted_row_makes_a_collection_due_only_for_its_erasure() -> None:
    async def scenario(world: World) -> None:
        clients = await create_flushed(world, 4)
        await clients[0].insert(rows(range(10, 30)))
        await clients[0].flush()
        await clients[0].delete_ids([10])
        await clients[0].flush()
        await world.sleep(400)
        for client in clients[2:]:
            await client.ids()
        await world.sleep(CLOSED_S)
        (record,) = (record for record in world.process.leader.idle.records.values() if record.summary.name == "c0")
        assert record.due_ms > world.process.runtime.clock.now_ms() + 86_400_000

    run(scenario, TWO_OPEN)


async def _start_later(world: World, days: float) -> None:
    await world.stop()
    cast("Any", world.backend).clock.skew_ms += int(days * DAY_MS)
    await world.start()


@pytest.mark.slow
def test_start_on_a_later_day_skips_collections_until_their_rows_expire() -> None:
    async def scenario(world: World) -> None:
        clients = await create_flushed(world, 4)
        ttl = {"collection.ttl.seconds": str(3 * DAY_MS // 1000)}
        await world.proxy.alter_collection(AlterPropertiesRequest(collection="c0", properties=ttl))
        await clients[1].insert(rows(range(10, 30)))
        await clients[1].flush()
        await clients[1].delete_ids([10])
        await clients[1].flush()
        await world.sleep(400)
        await _start_later(world, 2)
        await world.sleep(CLOSED_S)
        assert not seen_names(world)
        await _start_later(world, 2)
        await world.sleep(CLOSED_S)
        assert seen_names(world) == {"c0"}
        assert not (await world.proxy.segment_list(CollectionRequest(collection="c0"))).segments
        await clients[0].drop()  # The invariants do not know this kind of TTL.

    run(scenario, TWO_OPEN)


def test_overdue_routine_checks_are_spread_after_a_start() -> None:
    async def scenario(world: World) -> None:
        await create_flushed(world, 6)
        await _start_later(world, 15)
        await world.sleep(CLOSED_S)
        assert 1 <= len(seen_names(world)) <= 2
        await world.sleep(6 * RECHECK_PAUSE_MS / 1000)
        assert len(seen_names(world)) == 6
        await _start_later(world, 1)
        await world.sleep(6 * RECHECK_PAUSE_MS / 1000)
        assert not seen_names(world)

    run(scenario, TWO_OPEN)


async def _check_pages(world: World | ClusterWorld) -> None:
    """Check that each page and its sums are what the whole report gives."""
    whole = await world.proxy.status_report()
    for order_by, descending, offset, limit in product(Order, (False, True), (0, 2), (0, 1, 3)):
        page = CollectionPage(order_by=order_by, descending=descending, offset=offset, limit=limit)
        report = await world.proxy.status_report(page)
        paged, expected = keep_page(report, page), keep_page(whole, page)
        assert (paged.collections, paged.unlisted) == (expected.collections, expected.unlisted)
        assert report.totals == whole.totals == paged.summed().totals


async def _report_beside_changes(world: World | ClusterWorld) -> None:
    clients = await create_flushed(world, 7)
    await clients[0].release()
    await clients[1].drop()
    await world.sleep(CLOSED_S)
    report = await world.proxy.status_report(NO_COLLECTIONS)
    assert [summary.name for summary in report.collections] == ["c5", "c6"]
    assert [(group.sums.state, group.count) for group in report.unlisted] == [("loaded", 3), ("released", 1)]
    assert (report.totals.collections, report.totals.rows) == (6, 12)
    assert sum(channel.shards for channel in report.channels) == 6
    await _check_pages(world)

    await clients[0].load()
    await clients[2].insert(rows([7, 8]))
    await world.proxy.rename_collection(RenameCollectionRequest(collection="c3", new_name="renamed"))
    await clients[4].release()
    summaries = (await world.proxy.status_report()).collections
    assert [(summary.name, summary.state, summary.rows) for summary in summaries] == [
        ("c0", "loaded", 2),
        ("c2", "loaded", 4),
        ("c4", "released", 2),
        ("c5", "loaded", 2),
        ("c6", "loaded", 2),
        ("renamed", "loaded", 2),
    ]
    await _check_pages(world)


def test_status_sums_the_idle_collections_and_pages_through_them() -> None:
    run(_report_beside_changes, TWO_OPEN)


def test_status_of_a_cluster_sums_the_idle_collections() -> None:
    options = ClusterOptions(streaming=1, open_shards_max=2)
    play_cluster(_report_beside_changes, options)


def test_dormant_collection_keeps_its_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        await create_flushed(world, 4)
        misspelt = {"rls.enabeld": "true"}
        await world.proxy.alter_collection(AlterPropertiesRequest(collection="c0", properties=misspelt))
        await world.sleep(CLOSED_S)
        (warning,) = (await world.proxy.status_report(NO_COLLECTIONS)).warnings
        assert (warning.kind, warning.collection) == ("property_ineffective", "c0")

    # As earlier releases stored it.
    monkeypatch.setattr("elanus.nodes.coordinator.api.collections.check_spelling", lambda keys: None)
    run(scenario, TWO_OPEN)


def test_start_skips_the_collections_that_were_open() -> None:
    async def scenario(world: World) -> None:
        clients = await create_flushed(world, 6)
        assert open_names(world) == {"c3", "c4", "c5"}
        await clients[4].insert(rows([7]))
        await world.crash()
        await world.sleep(1)
        assert seen_names(world) <= {"c4"}
        assert (await world.proxy.status_report(NO_COLLECTIONS)).totals.rows == 13
        assert await clients[4].ids() == [4, 5, 7]

    run(scenario, msgspec.structs.replace(TWO_OPEN, open_shards_max=3))


def test_store_that_becomes_large_records_its_unchanged_collections() -> None:
    async def scenario(world: World) -> None:
        await create_flushed(world, 2)
        assert not await world.meta.range(IDLE)
        await Client(world, "third").create(shard_count=1, load=False)
        await world.sleep(CLOSED_S)
        assert len(await world.meta.range(IDLE)) == 3

    run(scenario, TWO_OPEN)


def test_start_skips_released_collections_which_then_take_writes_and_load() -> None:
    async def scenario(world: World) -> None:
        clients = await create_flushed(world, 4)
        for client in clients:
            await client.release()
        await world.sleep(CLOSED_S)
        await world.restart()
        await world.sleep(CLOSED_S)
        assert seen_names(world) == set()
        await refused(clients[0].ids(), CollectionNotLoadedError)
        await clients[1].insert(rows([7]))
        await clients[1].load()
        assert await clients[1].ids() == [1, 2, 7]
        assert (await world.proxy.status_report(NO_COLLECTIONS)).totals.rows == 9

    run(scenario, TWO_OPEN)


@pytest.mark.parametrize("change", ["manifest", "collection", "database", "setting"])
def test_start_checks_a_collection_whose_record_is_outdated(change: str) -> None:
    async def scenario(world: World) -> None:
        clients = await create_flushed(world, 4)
        items = await world.meta.range(IDLE)
        if change == "manifest":
            await clients[0].insert(rows([7]))
            await clients[0].flush()
        elif change == "collection":
            await clients[0].index("value", {"index_type": "INVERTED"})
        elif change == "database":
            await world.proxy.alter_database(DatabaseRequest(database="default", properties={"timezone": "Asia/Tokyo"}))
        else:
            world.options = msgspec.structs.replace(world.options, retention_ms=1000)
        for client in clients[2:]:  # A start opens those that were last written.
            await client.insert(rows([8]))
            await client.flush()
        await world.meta.transact((), [Put(item.key, item.value) for item in items])
        await world.crash()
        assert len(world.process.leader.idle.records) == (0 if change in ("database", "setting") else 1)
        await world.sleep(1)
        assert "c0" in seen_names(world)

    run(scenario, TWO_OPEN)


# --- at random --------------------------------------------------------------------------------------------------------
async def _play_at_random(world: World | ClusterWorld, clients: list[Client], seed: int) -> None:
    """Have each collection's own client read, write, alter and pause at random, and compare with a model."""

    async def play_one(number: int, client: Client) -> None:
        rng, model = random.Random(f"{seed} {number}"), {number: 0, number + 1: 0}
        for step in range(1, 16):
            key = rng.randrange(8)
            match rng.choice(("upsert", "upsert", "delete", "flush", "partition", "read", "read")):
                case "upsert":
                    await client.upsert(rows([key], step))
                    model[key] = step
                case "delete":
                    await client.delete_ids([key])
                    model.pop(key, None)
                case "flush":
                    await client.flush()
                case "partition":
                    await client.create_partition(f"p{step}")
                case _:
                    assert await client.values() == model
            await world.sleep(rng.choice((0, 0.25, 0.5, 1, 7)))
        assert await client.values() == model

    await asyncio.gather(*(play_one(number, client) for number, client in enumerate(clients)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(1, 4))])
def test_no_call_fails_while_shards_close_and_wake(seed: int) -> None:
    async def scenario(world: World) -> None:
        await _play_at_random(world, await create_flushed(world, 5), seed)

    run(scenario, Options(open_shards_max=1 + seed % 2, growing_idle_s=2, codec=bool(seed % 2)), seed=seed)


@pytest.mark.extended
@pytest.mark.parametrize("replicas", [1, 2])
def test_cluster_wakes_collections_across_failovers(replicas: int) -> None:
    async def scenario(world: ClusterWorld) -> None:
        clients = await create_flushed(world, 5, replicas)
        for victim in (lambda: world.active, lambda: world.owner("elanus-dml_0")):
            await world.kill(victim())
            await world.sleep(CLOSED_S)
            for number, client in enumerate(clients):
                assert await client.ids() == [number, number + 1]
        await _play_at_random(world, clients, replicas)

    options = ClusterOptions(open_shards_max=1, growing_idle_s=2, coordinators=2, streaming=3, query=2)
    play_cluster(scenario, options, check=check_all)
