"""`elanus backup --every` over hours of virtual time, and what a standby gets back."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from elanus.app.admin import continuous_backup
from elanus.app.admin.backup import back_up
from elanus.app.admin.backup_coverage import Retention, restorable_ranges
from elanus.app.admin.backup_location import BackupLocation, backup_in, find_damaged
from elanus.app.admin.continuous_backup import BackupSchedule, ContinuousBackup
from elanus.base.errors import StorageError
from elanus.meta.backup_manifest import BACKUPS_PREFIX
from elanus.meta.records import BACKUP_POINTS
from elanus.model.file_resources import FileResource
from elanus.model.requests import DatabaseRequest
from elanus.model.resource_groups import CreateResourceGroupRequest, ResourceGroupConfig
from elanus.nodes.coordinator.backup import capture
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.store import Content, ObjectStore, list_sizes
from elanus.testing.client import Client, rows
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import Options, World, play
from tests.backup.backup_worlds import restore_into_world, server_of, server_of_cluster, silent

INTERVAL_S = 30


class Unreliable(MemoryObjectStore):
    is_down = False

    async def put(self, key: str, data: Content) -> None:
        if self.is_down:
            raise StorageError("no answer")
        await super().put(key, data)


@contextmanager
def backing_up(world: World, store: ObjectStore, period_ms: int) -> Iterator[None]:
    async def open_store() -> ObjectStore:
        return store

    schedule = BackupSchedule(interval_s=INTERVAL_S, retention=Retention(period_ms=period_ms))
    loop = ContinuousBackup(
        world.process.runtime, server_of(world), open_store, schedule, on_backup=lambda _: None, print_line=silent
    )
    task = asyncio.ensure_future(loop.run())
    yield
    assert task.cancel(), task.exception()


@pytest.mark.slow
def test_idle_rounds_extend_the_newest_backup_and_mend_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(continuous_backup, "IDLE_ROUNDS_MAX", 5)

    async def scenario(world: World) -> None:
        client, store, runtime = Client(world), MemoryObjectStore(), world.process.runtime
        await client.create()
        await client.insert(rows(range(20)))
        with backing_up(world, store, 60_000):
            await world.sleep(100)
            early = await backup_in(store, "")
            await store.delete(min(early.moment.files))
            await world.sleep(600)
        (backup,) = await BackupLocation(store).summaries()
        assert backup.name == early.name and backup.covers(runtime.clock.now_ms() - 1000 * INTERVAL_S)
        assert len(await store.list(BACKUPS_PREFIX)) <= 1 + continuous_backup.IDLE_ROUNDS_MAX
        assert await find_damaged(runtime, store, early.moment.files.values()) == []

    play(scenario, Options())


@pytest.mark.slow
def test_idle_rounds_capture_nothing_and_miss_no_change(monkeypatch: pytest.MonkeyPatch) -> None:
    captures, take_store = [], capture.take_store
    monkeypatch.setattr(capture, "take_store", lambda leader: captures.append(1) or take_store(leader))

    async def scenario(world: World) -> None:
        client, store, clock = Client(world), MemoryObjectStore(), world.process.runtime.clock
        await client.create()
        await client.insert(rows(range(20)))
        with backing_up(world, store, 3_600_000):
            for change in (
                lambda: client.insert(rows([20])),
                lambda: client.delete("id == 3"),
                lambda: Client(world, "other").create(),
            ):
                await world.sleep(2 * INTERVAL_S)
                captures.clear()
                await world.sleep(4 * INTERVAL_S)
                idle = (await BackupLocation(store).summaries())[-1]
                assert not captures and idle.covers(clock.now_ms() - 1000 * INTERVAL_S - 1000)
                assert (await world.proxy.status_report()).backup.age_s <= INTERVAL_S + 1
                await change()
                await world.sleep(INTERVAL_S + 1)
                assert (await backup_in(store, "")).name != idle.name

    play(scenario, Options())


@pytest.mark.extended
@pytest.mark.soak
def test_an_hour_without_the_location_costs_the_primary_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elanus.testing.harness.standalone.LASTS_S_MAX", 3 * 3600)

    async def scenario(world: World) -> None:
        client, store = Client(world), Unreliable()

        async def write_for_an_hour() -> tuple[int, int]:
            """Return the most bytes and segments that the primary had."""
            sizes, segment_counts = [], []
            for step in range(3600 // INTERVAL_S):
                await client.upsert(rows(range(step % 7 * 10, step % 7 * 10 + 10), step))
                await world.sleep(INTERVAL_S)
                sizes.append(sum((await list_sizes(world.process.objects, "")).values()))
                segment_counts.append(await client.segment_count())
            return max(sizes), max(segment_counts)

        async def is_overdue() -> bool:
            report = await world.process.coordinator.status_report()
            return "backup_overdue" in [warning.kind for warning in report.warnings]

        await client.create()
        with backing_up(world, store, 86_400_000):
            usual_bytes, segment_count = await write_for_an_hour()
            assert segment_count < 20 and not await is_overdue()
            store.is_down = True
            assert (await write_for_an_hour())[0] < 1.25 * usual_bytes
            assert await is_overdue() and len(await world.meta.range(BACKUP_POINTS)) <= 1
            store.is_down = False
            await world.sleep(2 * INTERVAL_S)
            assert not await is_overdue()
        assert len(restorable_ranges(await BackupLocation(store).summaries())) == 2
        await restore_into_world(world, store, {"c": "d"})
        assert await Client(world, "d").values() == await client.values()

    play(scenario, Options())


@pytest.mark.slow
@pytest.mark.parametrize(("query_nodes", "replica_count", "has_group"), [(4, 2, True), (2, 1, True), (1, 1, False)])
def test_a_whole_restore_has_the_settings_that_fit(query_nodes: int, replica_count: int, has_group: bool) -> None:
    store, resource = MemoryObjectStore(), FileResource("words", "dictionaries/words.txt")

    async def primary(world: ClusterWorld) -> None:
        config = ResourceGroupConfig(node_count_min=2, node_count_max=2)
        await world.proxy.create_resource_group(CreateResourceGroupRequest(name="spare", config=config))
        await world.proxy.create_database(DatabaseRequest(database="empty"))
        await world.objects.put(resource.path, b"word")
        await world.proxy.add_file_resource(resource)
        await Client(world).create(replicas=2)
        await Client(world).insert(rows(range(5)))
        await back_up(world.process.runtime, server_of_cluster(world), store, silent)

    async def standby(world: ClusterWorld) -> None:
        await restore_into_world(world, store)
        catalog = world.process.leader.catalog
        assert [load.record.replica_count for load in catalog.loads.values()] == [replica_count]
        assert ("spare" in catalog.group_configs) == has_group and "empty" in catalog.databases
        assert await world.proxy.list_file_resources() == (resource,)
        assert await Client(world).count() == 5

    play_cluster(primary, ClusterOptions(query=4, streaming=2))
    play_cluster(standby, ClusterOptions(query=query_nodes, streaming=replica_count))
