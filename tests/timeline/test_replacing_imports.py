"""With `write_mode=upsert`, an import's commit replaces all earlier rows of its keys, at once in each shard."""

from __future__ import annotations

import asyncio
import json
import random
from typing import Any

import pytest
from msgspec.structs import replace

from elanus.model.errors import ImportFailedError
from elanus.model.imports import ImportJobsRequest, ImportRequest, ImportState
from elanus.model.segment import DeletionVector
from elanus.nodes.coordinator.jobs.imports import replacement as import_replacement
from elanus.nodes.data import imported_keys
from elanus.nodes.data.node import DataNode
from elanus.testing.client import FIELDS, ID, TEXT_ID, Client, row, rows
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import World, play
from tests.backup.backup_worlds import check_no_leftovers
from tests.backup.test_history import HOUR, now, restore
from tests.row_security.reference import Server
from tests.timeline.pages import Pages
from tests.timeline.test_import_commit import CODEC, begin_import, settle_files, wait_for


async def replace_rows(world: Any, imported: list[Any]) -> None:
    await wait_for(world, await begin_import(world, imported, write_mode="upsert"), ImportState.COMPLETED)


async def stage(world: Any, imported: list[Any]) -> ImportJobsRequest:
    job = await begin_import(world, imported, write_mode="upsert", auto_commit="false")
    await wait_for(world, job, ImportState.UNCOMMITTED)
    return job


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(imported_keys, "BATCH_KEYS_MAX", 3)
    monkeypatch.setattr(import_replacement, "TASK_ROWS_MAX", 10)


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("seed", range(6))
def test_every_time_has_the_rows_of_a_model(seed: int) -> None:
    async def scenario(world: World) -> None:
        rng, client = random.Random(seed), Client(world)
        await client.create(shard_count=1 + seed % 2, properties=HOUR | {"primary_key.unique": "true"})
        await client.create_partition("other")
        model: dict[int, int] = {}
        past = []
        for value in range(1, 25):
            keys = rng.sample(range(30), 8)
            match rng.choices(("write", "delete", "replace", "flush", "compact", "crash"), (5, 2, 4, 2, 1, 1))[0]:
                case "write":
                    await client.insert(rows(keys, value), partition=rng.choice(("_default", "other")))
                    model |= dict.fromkeys(keys, value)
                case "delete":
                    await client.delete_ids(keys)
                    model = {key: model[key] for key in model.keys() - keys}
                case "replace":
                    await replace_rows(world, rows([100 + value, *keys], value))
                    model |= dict.fromkeys([100 + value, *keys], value)
                case "crash":
                    await world.crash()
                case action:
                    await getattr(client, action)()
            assert await client.values() == model and await client.count() == len(model)
            past.append((await now(world), dict(model)))
        for number, (time, values) in enumerate(rng.sample(past, 4)):
            restored = await restore(world, time, f"restored{number}")
            assert await restored.values() == values and await restored.count() == len(values)

    play(scenario, CODEC, seed=seed)


def test_a_staged_job_dates_wholly_from_its_commit_and_its_dead_rows_go() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows([*range(10), 3]))
        job = await stage(world, rows(range(5, -3, -1), 1))
        await client.delete_ids([1])
        await client.upsert([row(2, 7), row(8, 7)])
        pages = Pages(client)
        before = await pages.read_all()
        await world.proxy.commit_import(job)
        for _ in range(2):
            assert await client.values() == {6: 0, 7: 0, 8: 7, 9: 0} | dict.fromkeys(range(-2, 6), 1)
            assert await client.count() == 12 and await pages.read_all() == before
            await settle_files(world, client)
        await check_no_leftovers(world, 400)
        shards = world.process.leader.placement.shards.values()
        assert sum(entry.row_count for shard in shards for entry in shard.manifest.segments) == 12

    play(scenario, CODEC)


@pytest.mark.parametrize("seed", range(2))
def test_in_a_shard_a_read_sees_the_old_state_or_the_new_one(seed: int) -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = Client(world)
        await client.create(replicas=1 + seed)
        await client.insert(rows(range(40)))

        async def run_jobs() -> None:
            await replace_rows(world, rows(range(20), 1))
            await replace_rows(world, rows(range(19, -1, -1), 2))

        importing = asyncio.ensure_future(run_jobs())
        versions = set()
        while not importing.done():
            assert await client.count() == 40
            (version,) = {each["value"] for each in await client.rows("id < 20")}
            versions.add(version)
            await world.sleep(0.005)
        await importing
        assert {0, 1} <= versions

    play_cluster(scenario, ClusterOptions(), seed=seed)


def test_jobs_that_commit_together_leave_one_row_of_each_key() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        jobs = [await stage(world, rows([*range(value, 20), *range(value)], value)) for value in range(3)]
        await asyncio.gather(*map(world.proxy.commit_import, jobs))
        assert await client.count() == 20 and len(set((await client.values()).values())) == 1

    play(scenario, CODEC)


@pytest.mark.parametrize("event", ["compaction", "crash", "partial upsert"])
def test_the_commit_outlasts_what_happens_while_it_searches(event: str, monkeypatch: pytest.MonkeyPatch) -> None:
    resolve_deletes = DataNode.resolve_deletes

    async def scenario(world: World) -> None:
        client, is_searching = Client(world), asyncio.Event()

        async def resolve_slowly(node: DataNode, task: Any) -> Any:
            vectors = await resolve_deletes(node, task)
            if task.replacing is not None and not is_searching.is_set():
                is_searching.set()
                await world.sleep(3)
            return vectors

        monkeypatch.setattr(DataNode, "resolve_deletes", resolve_slowly)
        await client.create()
        for start in (0, 10):
            await client.insert(rows(range(start, start + 10)))
            await client.flush()
        job = await begin_import(world, rows(range(5, 15), 1), write_mode="upsert")
        await is_searching.wait()
        if event == "partial upsert":
            await client.upsert([{"id": 7, "name": "changed"}], partial_update=True)
            assert await client.rows("id == 7") == [row(7, 1, name="changed")]
        else:
            await (world.crash() if event == "crash" else client.compact(major=True))
        await wait_for(world, job, ImportState.COMPLETED)
        assert await client.values() == {key: int(5 <= key < 15) for key in range(20)} and await client.count() == 20

    play(scenario)


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("is_one_task", [False, True])
def test_a_key_that_repeats_fails_the_job(is_one_task: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=(TEXT_ID, *FIELDS[1:]))
        await client.create(shard_count=2)
        objects = world.process.objects
        for number, keys in enumerate((range(10), range(10, 20), (25, 4))):
            await objects.put(f"lake/{number}.json", json.dumps([row(key, id=f"k{key}") for key in keys]).encode())
        groups = (("lake/",),) if is_one_task else tuple((f"lake/{number}.json",) for number in range(3))
        request = ImportRequest(collection="c", groups=groups, options={"write_mode": "upsert"})
        job = ImportJobsRequest(job_id=await world.proxy.begin_import(request))
        assert "key 'k4' is in more than one row" in await wait_for(world, job, ImportState.FAILED)
        assert await client.count() == 0

    play(scenario)


def test_the_commit_loses_no_deletion_vector_that_was_added_since_its_search() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=1)
        await client.insert(rows(range(10)))
        await client.flush()
        (shard,) = world.process.leader.placement.shards.values()
        manifest = shard.manifest
        (entry,) = manifest.segments
        vector = DeletionVector(entry.deletes_through, 1, entry.timestamp_max, entry.scalars)
        vectors = {entry.segment_id: (vector,)}
        replacement = import_replacement.plan_replacement(manifest, entry.timestamp_max, vectors, first_id=1)
        assert replacement.apply(manifest).segments[0].deletion_vectors == (vector,)
        newer = replace(manifest, segments=(replace(entry, deletion_vectors=(replace(vector, row_count=2),)),))
        assert replacement.apply(newer) is import_replacement.SEGMENTS_CHANGED

    play(scenario)


def test_a_job_that_cannot_replace_is_refused() -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=(replace(ID, auto_id=True), *FIELDS[1:]))
        await client.create()
        with pytest.raises(ImportFailedError, match="must be append or upsert"):
            await begin_import(world, rows([1]), write_mode="replace")
        with pytest.raises(ImportFailedError, match="allow_insert_auto_id"):
            await begin_import(world, rows([2]), write_mode="upsert")
        await Server(world).protect()
        with pytest.raises(ImportFailedError, match="row policies"):
            await begin_import(world, rows([3]), write_mode="upsert")

    play(scenario)
