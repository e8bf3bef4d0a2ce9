"""With `history.seconds`, a collection can be restored as of any time in that period, even after its drop."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable
from typing import Any, cast

import pytest
from msgspec.structs import replace

from elanus.base.errors import DiskFullError, ElanusError
from elanus.model.errors import BadParameterError
from elanus.model.history import HistoryRange, format_time, parse_time
from elanus.model.requests import (
    AlterPropertiesRequest,
    CollectionRequest,
    DatabaseRequest,
    ListCollectionsRequest,
    QueryRequest,
)
from elanus.model.schema_changes import ChangeSchemaRequest, DropField
from elanus.model.snapshots import (
    CreateSnapshotRequest,
    PinSnapshotRequest,
    RestoreSnapshotRequest,
)
from elanus.nodes.coordinator.api import snapshots
from elanus.nodes.coordinator.backup import file_pins, history
from elanus.nodes.streaming.flush import Flusher
from elanus.objects import paths
from elanus.testing.client import Client, row, rows
from elanus.testing.harness.standalone import Options, World, outcome, play
from tests.access.test_ownership import Scene
from tests.backup.backup_worlds import check_no_leftovers, finished

HOUR = {"history.seconds": "3600"}
C = CollectionRequest(collection="c")
PURGING = Options(retention_ms=0, codec=True)
"""Only the history keeps deleted rows."""


async def now(world: World) -> str:
    """Return a time between the last write and the next."""
    await world.sleep(0.002)
    time = format_time(world.process.runtime.clock.now_ms())
    await world.sleep(0.002)
    return time


async def restore(world: World, time: str, name: str = "restored") -> Client:
    request = RestoreSnapshotRequest(collection="c", name=f"@{time}", new_name=name)
    return await finished(world, await world.proxy.restore_snapshot(request), name)


async def ranges(world: World, request: CollectionRequest = C) -> tuple[HistoryRange, ...]:
    return (await world.proxy.list_history(request)).ranges


async def count_as_of(world: World, time: str, iterator: str = "true") -> int:
    params = {"iterator": iterator, "as_of": time, "limit": "100"}
    reply = await world.proxy.query(QueryRequest(collection="c", output_fields=("id",), params=params))
    return len(reply.fields[0].column)


def alter(world: World, properties: dict[str, str]) -> Awaitable[None]:
    return world.proxy.alter_collection(AlterPropertiesRequest(collection="c", properties=properties))


async def change_at_random(world: World, rng: random.Random, model: dict[int, int], value: int) -> None:
    client, keys = Client(world), rng.sample(range(12), 4)
    actions = ("upsert", "delete", "flush", "compact", "crash", "truncate", "recreate")
    match rng.choices(actions, (8, 4, 3, 3, 2, 1, 1))[0]:
        case "upsert":
            await client.upsert(rows(keys, value))
            model.update(dict.fromkeys(keys, value))
        case "delete":
            await client.delete_ids(keys)
            for key in keys:
                model.pop(key, None)
        case "flush":
            await client.flush()
        case "compact":
            await client.compact()
        case "crash":
            await world.crash(power_seed=value)
        case "truncate":
            await world.proxy.truncate_collection(C)
            model.clear()
        case "recreate":
            await client.drop()
            await client.create(shard_count=2)
            model.clear()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.extended if seed else pytest.mark.slow) for seed in range(4)]
)
def test_a_restore_at_each_recorded_time_equals_the_model(seed: int) -> None:
    async def scenario(world: World) -> None:
        rng, model, states = random.Random(seed), dict[int, int](), {}
        await world.proxy.alter_database(DatabaseRequest(database="default", properties=HOUR))
        await Client(world).create(shard_count=2)
        for step in range(1, 25):
            await change_at_random(world, rng, model, step)
            states[await now(world)] = dict(model)
        await world.settle()
        for number, (time, expected) in enumerate(states.items()):
            restored = await restore(world, time, f"restored{number}")
            assert (await restored.values(), await restored.count()) == (expected, len(expected)), number

    play(scenario, PURGING, seed=seed)


@pytest.mark.extended
def test_a_dropped_collection_returns_whenever_its_drop_is_killed() -> None:
    async def scenario(world: World) -> None:
        survivals = set()
        for turn in range(8):
            client = Client(world)
            await client.create(shard_count=2, index_type="HNSW", properties=HOUR)
            await client.insert(rows(range(10), turn))
            before = await now(world)
            dropping = asyncio.ensure_future(outcome(client.drop()))
            await world.sleep(0.004 * turn)
            for _ in range(10 + 25 * turn):
                await world.sleep(0)
            await world.crash(power_seed=turn)
            dropping.cancel()
            survivals.add(bool(await world.proxy.list_collections(ListCollectionsRequest(names=("c",)))))
            await outcome(client.drop())
            restored = await restore(world, before, f"restored{turn}")
            assert await restored.values() == dict.fromkeys(range(10), turn)
            view = await world.process.coordinator.describe(CollectionRequest(collection=restored.name))  # type: ignore[attr-defined]
            assert [index.params["index_type"] for index in view.indexes] == ["HNSW"]
        assert survivals == {True, False}

    play(scenario, PURGING)


@pytest.mark.slow
@pytest.mark.parametrize("removal", ["partition", "field"])
@pytest.mark.parametrize("has_history", [True, False])
def test_a_state_with_a_dropped_part_comes_from_the_snapshot_or_is_refused(removal: str, has_history: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(load=False, properties=HOUR if has_history else {})
        await client.create_partition("other")
        await client.insert([row(1)], partition="other")
        before = await now(world)
        if removal == "partition":
            await client.drop_partition("other")
        else:
            await world.proxy.change_schema(ChangeSchemaRequest(collection="c", change=DropField("name")))
        after = await now(world)
        await client.load()
        with pytest.raises(BadParameterError, match="restore it" if has_history else "available range"):
            await count_as_of(world, before)
        assert await (await restore(world, after, "after")).count() == (removal == "field")
        if has_history:
            restored = await restore(world, before)
            await restored.load()
            assert await restored.rows(partitions=("other",)) == [row(1)]
        else:
            assert await world.proxy.list_snapshots(C) == ()
            with pytest.raises(BadParameterError, match="available range"):
                await restore(world, before)

    play(scenario)


@pytest.mark.slow
def test_times_outside_the_period_are_refused_and_the_disk_is_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_pins, "JOB_RETENTION_MS", 1000)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties={"history.seconds": "20"})
        await client.insert(rows(range(10)))
        first = await now(world)
        await client.delete_ids(range(9))
        await client.flush()
        await world.sleep(15)
        assert await count_as_of(world, first) == 10
        await world.sleep(10)
        (live,) = await ranges(world)
        assert live.latest_ms - live.earliest_ms == 20_000
        for time in (first, format_time(live.latest_ms + 1000)):
            with pytest.raises(BadParameterError, match=f"range is {format_time(live.earliest_ms)} to"):
                await restore(world, time)
        await world.sleep(330)  # The read's lease ends.
        (segment,) = await world.process.coordinator.segments((await client.proxy.describe_collection(C)).collection_id)  # type: ignore[attr-defined]
        assert segment.row_count == 1
        restored = await restore(world, await now(world))
        await alter(world, {"history.seconds": "5"})
        await client.drop()
        (dropped,) = await ranges(world, CollectionRequest(collection="c"))
        assert dropped.is_dropped
        assert dropped.snapshot == f"before-drop-{format_time(dropped.latest_ms)}"
        await world.restart()
        await world.sleep(6)
        assert (await ranges(world), await world.proxy.list_snapshots(C)) == ((), ())
        files = await world.process.objects.list(paths.COLLECTIONS_PREFIX)
        assert len({paths.collection_of(key) for key in files}) == 1
        assert await restored.count() == 1
        await check_no_leftovers(world, 1)

    play(scenario)


@pytest.mark.slow
def test_automatic_snapshots_have_their_own_limit_which_spares_pinned_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "AUTOMATIC_SNAPSHOTS_MAX", 2)
    monkeypatch.setattr(snapshots, "SNAPSHOTS_MAX", 1)

    async def scenario(world: World) -> None:
        await Client(world).create(properties=HOUR)
        names = []
        for turn in range(4):
            await world.sleep(1)
            await world.proxy.truncate_collection(C)
            names.append((await world.proxy.list_snapshots(C))[-1].name)
            if not turn:
                await world.proxy.pin_snapshot(PinSnapshotRequest(collection="c", name=names[0]))
        await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="mine"))
        assert [one.name for one in await world.proxy.list_snapshots(C)] == [names[0], names[3], "mine"]

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_full", [True, False])
def test_a_failing_flush_blocks_a_drop_unless_the_disk_is_full(is_full: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: Any) -> None:
        raise DiskFullError("no room")

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties=HOUR)
        await client.insert(rows(range(3)))
        await world.sleep(0.01)
        await client.insert(rows([3]))
        await client.flush()
        await world.sleep(0.01)
        await client.insert(rows(range(4, 8)))
        with monkeypatch.context() as patch:
            patch.setattr(Flusher, "_write_segments", fail)
            if is_full:
                backpressure = cast("Any", world.process.streaming.backpressure)
                patch.setattr(backpressure, "_limits", replace(backpressure._limits, free_bytes_min=1 << 70))
            else:
                with pytest.raises(ElanusError, match=r"nothing was changed.*history\.seconds to 0"):
                    await client.drop()
                assert await client.count() == 8
                await alter(world, {"history.seconds": "0"})
            await client.drop()
        found = await ranges(world)
        assert len(found) == is_full
        if is_full:
            assert await (await restore(world, format_time(found[0].latest_ms))).ids() == [0, 1, 2]

    play(scenario)


@pytest.mark.slow
def test_a_new_collection_of_the_same_name_gives_no_access_to_the_old_one() -> None:
    async def scenario(world: World) -> None:
        scene, secret = await Scene(world).set_up(), Client(world, "x")
        await secret.create(properties=HOUR)
        await secret.insert(rows([1]))
        before = await now(world)
        await secret.drop()
        await secret.create(properties=HOUR)
        own = CollectionRequest(collection="x", authorized_id=await scene.id_of("x"))  # as the gate passes it on
        await world.sleep(1)
        assert [one.is_dropped for one in await ranges(world, CollectionRequest(collection="x"))] == [True, False]
        assert [one.is_dropped for one in await ranges(world, own)] == [False]
        assert await world.proxy.list_snapshots(own) == ()
        with pytest.raises(BadParameterError, match="not available"):
            await world.proxy.restore_snapshot(own.about_same(RestoreSnapshotRequest, name=f"@{before}", new_name="y"))

    play(scenario)


def test_invalid_input_is_refused() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        for value in ("-1", "1.5", "a day", str(10**10)):
            with pytest.raises(BadParameterError, match=r"history\.seconds"):
                await alter(world, {"history.seconds": value})
        for time in ("", "yesterday", "2026-01-31T10:00:00", "0001-01-01T00:00:00+14:00", "9999-12-31T23:59:59.9999Z"):
            with pytest.raises(BadParameterError):
                await restore(world, time)
        with pytest.raises(BadParameterError, match="cannot start with @"):
            await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="@noon"))
        with pytest.raises(BadParameterError, match="iterator"):
            await count_as_of(world, await now(world), iterator="false")

    play(scenario)


def test_times_are_rounded_to_milliseconds_in_utc() -> None:
    assert format_time(parse_time("2026-01-31T12:00:00.0006+02:00")) == "2026-01-31T10:00:00.001Z"
