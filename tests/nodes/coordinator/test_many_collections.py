"""The work of one event does not grow with the number of collections, and grows at most in step with partitions.

Work is counted in executed lines of the package, which unlike time is the same in every run.
"""

import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import elanus
from elanus.meta import manifests
from elanus.model.requests import AliasRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.nodes.coordinator.leader import PLACEMENTS_MAX
from elanus.nodes.coordinator.metadata.catalog_checkpoints import CatalogCheckpoints
from elanus.testing.client import ID, VECTOR, Client, rows
from elanus.testing.harness.standalone import Options, World, play

COUNTED = tuple(str(Path(elanus.__file__).parent / part) for part in ("nodes", "meta"))
FEW, MANY = 4, 32


async def lines_of(step: Callable[[], Awaitable[None]], world: World) -> int:
    """Return the lines of the roles and the metadata layer that a step executes, background work included."""
    count = 0

    def trace(frame: FrameType, event: str, argument: Any) -> Any:
        nonlocal count
        count += event == "line"
        return trace if frame.f_code.co_filename.startswith(COUNTED) else None

    await world.sleep(5)
    before = sys.gettrace()
    sys.settrace(trace)
    try:
        await step()
        await world.sleep(5)
    finally:
        sys.settrace(before)
    return count


async def add_collections(world: World, numbers: range, *, flushed: bool) -> None:
    for number in numbers:
        client = Client(world, f"c{number}")
        await client.create()
        await client.insert(rows(range(3)))
        if flushed:
            await client.flush()


@pytest.mark.extended
def test_work_per_collection_does_not_grow_with_their_number(monkeypatch: pytest.MonkeyPatch) -> None:
    work: dict[str, list[float]] = {"life of one": [], "start, for each": []}
    monkeypatch.setattr(CatalogCheckpoints, "mark", lambda self: None)  # Checkpoints are limited by rate instead.

    async def scenario(world: World) -> None:
        async def incarnation() -> None:
            client, alias = Client(world, "passing"), AliasRequest(collection="passing", alias="other")
            await client.create()
            await world.proxy.create_alias(alias)
            await client.insert(rows(range(3)))
            await client.flush()
            assert await client.count() == 3
            await world.proxy.drop_alias(alias)
            await client.drop()

        for first, count in ((0, FEW), (FEW, MANY)):
            await add_collections(world, range(first, count), flushed=True)
            work["life of one"].append(await lines_of(incarnation, world))
            work["start, for each"].append(await lines_of(world.restart, world) / count)

    play(scenario, Options(query_nodes=2))
    for name, (few, many) in work.items():
        assert many <= 1.03 * few, name


@pytest.mark.slow
def test_coordinator_caches_the_manifests_of_all_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    read, count, keys = manifests.read_verified, 3 * PLACEMENTS_MAX, []

    async def counted_read(runtime: Any, objects: Any, file: Any) -> Any:
        keys.append(file.key)
        return await read(runtime, objects, file)

    async def scenario(world: World) -> None:
        await add_collections(world, range(count), flushed=False)
        await world.stop()
        monkeypatch.setattr(manifests, "RECENT_HEADS_MAX", 1)
        monkeypatch.setattr(manifests, "read_verified", counted_read)
        await world.start()
        await world.sleep(5)

    play(scenario)
    # The streaming node reads each once. Placement and the job scheduler may both miss the cache at the same time.
    assert len(set(keys)) == count and len(keys) <= 3 * count


@pytest.mark.slow
def test_collection_requested_during_startup_is_served_first(monkeypatch: pytest.MonkeyPatch) -> None:
    reconcile, count, load_s = Placement.reconcile, 4 * PLACEMENTS_MAX, 3.0

    async def scenario(world: World) -> None:
        clock = world.process.runtime.clock

        async def slow_reconcile(*arguments: Any) -> bool:
            await clock.sleep(load_s)
            return await reconcile(*arguments)

        await add_collections(world, range(count), flushed=False)
        await world.stop()
        monkeypatch.setattr(Placement, "reconcile", slow_reconcile)
        await world.start()
        assert await Client(world, f"c{count - 1}").count() == 3
        shards = world.process.leader.placement.shards.values()
        assert sum(shard.served_version >= 0 for shard in shards) <= 2 * PLACEMENTS_MAX

    play(scenario)


@pytest.mark.extended
def test_flushing_one_row_costs_at_most_in_step_with_the_partitions() -> None:
    work = []

    async def scenario(world: World) -> None:
        for count in (10, 100):
            tenant = FieldSchema(0, "tenant", DataType.INT64, is_partition_key=True)
            client = Client(world, f"of{count}", (ID, VECTOR, tenant))

            async def write(keys: range = range(-1, 0), client: Client = client) -> None:
                await client.insert([{"id": key, "vector": [0.0, 0.0], "tenant": key} for key in keys])
                await client.flush()

            await client.create(partition_count=count)
            await write(range(5 * count))
            work.append(await lines_of(write, world))

    play(scenario)
    assert work[1] <= 4.5 * work[0]
