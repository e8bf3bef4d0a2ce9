"""An import happens at its commit, and reads its files as they were when it started."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest
from msgspec.structs import replace

from elanus.app.config.settings import Settings, StorageSettings
from elanus.app.server.store_metrics import store_metrics
from elanus.model.imports import ImportJobsRequest, ImportRequest, ImportState
from elanus.nodes.coordinator.backup import capture
from elanus.nodes.data.node import DataNode
from elanus.objects.posix import open_posix
from elanus.testing.client import REPEATED_KEYS, Client, row, rows
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import Options, World, play
from tests.backup.test_history import HOUR, count_as_of, now, restore
from tests.row_security.reference import Server
from tests.timeline.pages import Pages

CODEC = Options(codec=True)


async def begin_import(world: Any, imported: list[Any], **options: str) -> ImportJobsRequest:
    name = f"import/{imported[0]['id']}.json"
    await world.process.objects.put(name, json.dumps(imported).encode())
    request = ImportRequest(collection="c", groups=((name,),), options=options)
    return ImportJobsRequest(job_id=await world.proxy.begin_import(request))


async def wait_for(world: Any, job: ImportJobsRequest, state: ImportState) -> str:
    """Wait until the job is in this state, and return its reason."""
    while (reply := (await world.proxy.import_jobs(job))[0]).state is not state:
        assert not reply.state.is_over, reply
        await world.sleep(0.05)
    return reply.reason


async def stage(world: Any, imported: list[Any]) -> ImportJobsRequest:
    job = await begin_import(world, imported, auto_commit="false")
    await wait_for(world, job, ImportState.UNCOMMITTED)
    return job


async def settle_files(world: World, client: Client) -> None:
    await client.flush()
    await client.compact(major=True)
    await world.crash()


@pytest.mark.parametrize("shard_count", [1, 3])
def test_no_read_or_restore_of_an_earlier_time_sees_imported_rows(shard_count: int) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=shard_count, properties=HOUR)
        await client.insert(rows(range(10)))
        job = await stage(world, rows(range(100, 130), 1))
        await client.insert(rows([10]))
        before, pages = await now(world), Pages(client)
        await pages.next(1)
        await world.proxy.commit_import(job)
        after = await now(world)
        for number in range(2):
            assert await pages.read_all() == dict.fromkeys(range(11), 0)
            assert [await count_as_of(world, time) for time in (before, after)] == [11, 41]
            assert await (await restore(world, before, f"before{number}")).count() == 11
            assert await (await restore(world, after, f"after{number}")).count() == 41
            await settle_files(world, client)

    play(scenario, CODEC)


@pytest.mark.parametrize("is_flushed", [False, True])
def test_writes_by_key_apply_to_staged_rows_and_writes_by_filter_spare_them(is_flushed: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(20), 1))
        job = await stage(world, rows(range(30), 2))
        await Server(world).post("/elanus/update", filter="value == 1 and id < 5", set={"name": "old"})
        await client.delete("value == 1")
        await client.delete_ids([7, 25])
        await client.upsert([row(8, 3), row(26, 3)])
        if is_flushed:
            await settle_files(world, client)
        await world.proxy.commit_import(job)
        expected = {key: 3 if key in (8, 26) else 2 for key in range(30) if key not in (7, 25)}
        for _ in range(2):
            assert await client.values() == expected and await client.count() == len(expected)
            await settle_files(world, client)

    play(scenario, CODEC)


class ReadOnly(Options, frozen=True, kw_only=True):
    """Options under which the roles start no jobs."""

    def settings(self) -> Settings:
        return replace(super().settings(), storage=StorageSettings(free_bytes_min=0, read_only=True))


@pytest.mark.parametrize("write_mode", ["append", "upsert"])
def test_a_read_only_store_waits_for_no_commit(write_mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2, properties=REPEATED_KEYS)
        await client.insert(rows(range(10)))
        is_announced = asyncio.Event()

        async def stall(*_: Any, **__: Any) -> None:
            is_announced.set()
            await world.sleep(3600)

        monkeypatch.setattr(world.process.leader.owner_calls, "flush_deletes", stall)
        await begin_import(world, rows(range(5, 30), 1), write_mode=write_mode)
        await is_announced.wait()
        world.options = ReadOnly()
        await world.crash()
        assert await Pages(client).read_all() == dict.fromkeys(range(10), 0)
        leader = world.process.leader
        await capture.take(leader, capture.collections_of(leader))

    play(scenario)


def test_the_ttl_of_staged_rows_starts_at_the_commit() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties={"collection.ttl.seconds": "60"})
        job = await stage(world, rows(range(30)))
        await world.sleep(400)
        await world.proxy.commit_import(job)
        await world.sleep(50)
        await settle_files(world, client)
        assert await client.count() == 30
        await world.sleep(15)
        assert await client.count() == 0

    play(scenario, CODEC)


@pytest.mark.parametrize("seed", range(2))
def test_iterators_beside_imports_see_each_whole_or_not_at_all(seed: int) -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = Client(world)
        await client.create(shard_count=3, replicas=1 + seed)

        async def run_imports() -> None:
            for number in range(3):
                job = await begin_import(world, rows(range(30 * number, 30 * number + 30)))
                await wait_for(world, job, ImportState.COMPLETED)

        importing = asyncio.ensure_future(run_imports())
        first_reads = []
        while not importing.done():
            pages = Pages(client)
            first_reads.append((pages, await pages.read_all()))
            await world.sleep(0.02)
        await importing
        assert {30, 60} <= {len(values) for _, values in first_reads} <= {0, 30, 60, 90}
        for pages, values in first_reads:
            assert await pages.read_all() == values

    play_cluster(scenario, ClusterOptions(), seed=seed)


def test_a_job_fails_if_its_file_changes_and_the_next_reads_the_new_file(monkeypatch: pytest.MonkeyPatch) -> None:
    import_files = DataNode.import_files

    async def scenario(world: World) -> None:
        client, name = Client(world), "import/0.json"
        await client.create()

        async def overwrite_and_import(node: DataNode, task: Any) -> Any:
            objects = await open_posix(world.process.runtime, "/store/objects", print)  # The user's own access.
            await objects.delete(name)
            await objects.put(name, json.dumps(rows(range(4), 22)).encode())
            return await import_files(node, task)

        with monkeypatch.context() as patch:
            patch.setattr(DataNode, "import_files", overwrite_and_import)
            job = await begin_import(world, rows(range(3), 1))
            assert "import/0.json changed while it was imported" in await wait_for(world, job, ImportState.FAILED)
        job_id = await world.proxy.begin_import(ImportRequest(collection="c", groups=((name,),)))
        await wait_for(world, ImportJobsRequest(job_id=job_id), ImportState.COMPLETED)
        assert await client.values() == dict.fromkeys(range(4), 22)

    play(scenario)


def test_an_open_import_that_postpones_an_erasure_is_named() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(10)))
        job = await stage(world, rows(range(100, 110)))
        await client.delete_ids([1])
        await world.sleep(200)
        report = await world.proxy.status_report()
        overdue = report.collections[0].overdue_erasure
        assert overdue is not None and overdue.cause == "import" and 100 < overdue.overdue_s < 140
        assert "erasure_overdue" in [warning.kind for warning in report.warnings]
        assert 'elanus_erasure_overdue_seconds{cause="import"}' in str(store_metrics(report, 10, shows_names=False))
        await world.proxy.commit_import(job)
        await world.sleep(60)
        assert (await world.proxy.status_report()).collections[0].overdue_erasure is None

    play(scenario, Options(retention_ms=10_000, erasure_deadline_s=60))
