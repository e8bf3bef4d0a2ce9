"""Automatic keys are exact in JavaScript, and none repeats a key that a restore, an insert or an import has brought."""

from __future__ import annotations

import json
from typing import Any

import pytest
from msgspec.structs import replace

from elanus.model.automatic_keys import KEYS_END, KEYS_PER_MS, YEAR_MS, key_at_time
from elanus.model.imports import ImportJobsRequest, ImportRequest, ImportState
from elanus.nodes.coordinator.key_counter import RESERVED_AHEAD, START_SPREAD_MS
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.client import FIELDS, ID, TEXT_ID, Client, python_values, row
from elanus.testing.harness.cluster import play_cluster
from elanus.testing.harness.standalone import World, play
from tests.backup.backup_worlds import restore_into_world, take
from tests.support import old_formats
from tests.timeline.test_import_commit import begin_import, wait_for

ALLOWED = {"allow_insert_auto_id": "true"}
KEYLESS = {name: value for name, value in row(0).items() if name != "id"}


async def create(world: World, name: str = "c", primary: Any = ID, **options: Any) -> Client:
    client = Client(world, name, (replace(primary, auto_id=True), *FIELDS[1:]))
    await client.create(properties=ALLOWED, **options)
    return client


async def draw(client: Client, count: int = 1) -> list[int]:
    return list(map(int, python_values((await client.insert([KEYLESS] * count)).keys)))


def test_new_collections_share_one_counter_and_older_ones_keep_their_range() -> None:
    async def scenario(world: World) -> None:
        with old_formats.long_automatic_keys():
            older = await create(world, "older")
        clients = [await create(world, shard_count=2), await create(world, "second")]
        keys = [key for client in clients for key in await draw(client, 5)]
        assert 0 <= world.process.runtime.clock.now_ms() - keys[0] / 1024 < START_SPREAD_MS + 60_000
        await world.restart()
        keys += python_values((await clients[0].upsert([row(keys[0])])).keys)
        await world.process.objects.put("import/keyless.json", json.dumps([KEYLESS | {"value": 7}]).encode())
        job_id = await world.proxy.begin_import(ImportRequest(collection="c", groups=(("import/keyless.json",),)))
        await wait_for(world, ImportJobsRequest(job_id=job_id), ImportState.COMPLETED)
        keys += await clients[0].ids("value == 7")
        assert len(set(keys)) == 12 and max(keys) < KEYS_END
        assert min(await draw(older)) > KEYS_END

    play(scenario, check=None)


@pytest.mark.parametrize("primary", [ID, TEXT_ID], ids=["int64", "varchar"])
@pytest.mark.parametrize("way", ["insert", "upsert", "bulk import"])
def test_counter_moves_past_supplied_keys_unless_they_are_a_year_ahead(way: str, primary: Any) -> None:
    async def scenario(world: World) -> None:
        client = await create(world, primary=primary)
        far_key = key_at_time(world.process.runtime.clock.now_ms() + YEAR_MS + 3_600_000)
        for distance in (3, 10**12):  # The first lies in the block that the proxy holds.
            near_key = (await draw(client))[0] + distance
            rows = [KEYLESS | {"id": key if primary is ID else str(key)} for key in (near_key, far_key, 2**62)]
            if way == "bulk import":
                await wait_for(world, await begin_import(world, rows), ImportState.COMPLETED)
            else:
                await getattr(client, way)(rows, keeps_keys=True)
            assert near_key < (await draw(client))[0] < far_key

    play(scenario, check=None)


def test_restore_moves_the_counter_of_another_store() -> None:
    location, keys = MemoryObjectStore(), []

    async def back_up(world: World) -> None:
        keys.extend(await draw(await create(world), 20_000))
        await take(world, location)

    async def restore(world: World) -> None:
        other = await create(world, "other")
        assert (await draw(other))[0] < max(keys), "the two counters must overlap"
        await restore_into_world(world, location)
        assert max(keys) < min(await draw(Client(world, "c", other.fields))) < KEYS_END

    play(back_up, check=None)
    play(restore, check=None)


def test_stores_that_start_together_draw_keys_that_are_far_apart() -> None:
    first_keys: list[int] = []

    async def scenario(world: World) -> None:
        first_keys.extend(await draw(await create(world)))

    for seed in range(2):
        play(scenario, seed=seed)
    assert abs(first_keys[0] - first_keys[1]) > 10**7


@pytest.mark.parametrize(("days_ahead", "spread"), [(29, START_SPREAD_MS * KEYS_PER_MS), (31, RESERVED_AHEAD)])
def test_stores_that_move_past_one_key_stay_apart(days_ahead: int, spread: int) -> None:
    distances: list[int] = []

    async def scenario(world: World) -> None:
        client = await create(world)
        key = key_at_time(world.process.runtime.clock.now_ms() + days_ahead * 24 * 3_600_000)
        await client.insert([KEYLESS | {"id": key}], keeps_keys=True)
        distances.append((await draw(client))[0] - key - RESERVED_AHEAD)

    for seed in range(4):
        play(scenario, seed=seed, check=None)
    assert len(set(distances)) == 4 and min(distances) >= 0
    assert spread / 20 < max(distances) < spread


def test_block_from_before_a_failover_yields_no_supplied_key() -> None:
    async def scenario(world: Any) -> None:
        client = await create(world)
        key = (await draw(client))[0] + 3
        await client.insert([KEYLESS | {"id": key}], keeps_keys=True)
        world.process.leader.step_down()
        await world.sleep(30)
        assert min(await draw(client, 5)) > key

    play_cluster(scenario, check=None)
