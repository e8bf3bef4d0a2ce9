"""A restore has the definition of its time and today's protection, and is refused if its time cannot be trusted."""

import pytest
from msgspec.structs import replace

from elanus.model.errors import BadParameterError
from elanus.model.requests import CollectionRequest, CreateCollectionRequest, DatabaseRequest, IndexRequest
from elanus.model.schema import CollectionSchema
from elanus.model.snapshots import CreateSnapshotRequest, PinSnapshotRequest, RestoreSnapshotRequest
from elanus.testing.client import FIELDS, Client, rows
from elanus.testing.harness.standalone import World, play
from tests.backup.backup_worlds import finished
from tests.backup.test_history import HOUR, C, alter, count_as_of, now, ranges, restore
from tests.row_security.reference import Server


async def create(world: World, properties: dict[str, str] = HOUR) -> Client:
    client = Client(world)
    await client.create(properties=properties)
    await client.insert(rows(range(5)))
    return client


@pytest.mark.parametrize("is_dropped", [False, True])
def test_a_wrong_ttl_and_the_drop_of_an_index_are_undone(is_dropped: bool) -> None:
    async def scenario(world: World) -> None:
        client = await create(world)
        await client.index("value", {"index_type": "INVERTED"})
        await world.sleep(60)
        await alter(world, {"collection.ttl.seconds": "1"})
        await world.proxy.drop_index(IndexRequest(collection="c", field="value"))
        await client.index("name", {"index_type": "INVERTED"})
        await client.flush()
        await world.sleep(10)
        await client.compact()
        await (client.drop() if is_dropped else world.crash())
        assert await (await restore(world, "1m")).count() == 5
        view = await world.process.coordinator.describe(CollectionRequest(collection="restored"))
        assert [index.field_name for index in view.indexes] == ["vector", "value"]
        assert view.description.properties == HOUR | {"timezone": "UTC"}

    play(scenario)


@pytest.mark.parametrize("is_dropped", [False, True])
def test_an_older_snapshot_gets_the_last_row_policies(is_dropped: bool) -> None:
    async def scenario(world: World) -> None:
        client, server = await create(world), Server(world)
        await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="open"))
        await server.protect()
        await server.add_policy("own", "name == $current_principal")
        if is_dropped:
            await client.drop()
        request = RestoreSnapshotRequest(collection="c", name="open", new_name="restored")
        restored = await finished(world, await world.proxy.restore_snapshot(request), "restored")
        assert await restored.ids(principal="n3") == [3]

    play(scenario)


def test_a_pinned_snapshot_keeps_its_whole_period() -> None:
    async def scenario(world: World) -> None:
        client = await create(world, {"history.seconds": "20"})
        before = await now(world)
        await client.delete("id > 0")
        await client.drop()
        await world.proxy.pin_snapshot(PinSnapshotRequest(collection="c", name=(await ranges(world))[0].snapshot))
        await world.sleep(60)
        assert await (await restore(world, before)).count() == 5

    play(scenario)


def test_a_grant_on_a_database_does_not_cover_a_former_one_of_its_name() -> None:
    async def scenario(world: World) -> None:
        proxy, database = world.proxy, DatabaseRequest(database="shop", properties=HOUR)
        collection = replace(C, database="shop")
        confined = replace(collection, is_confined=True)
        await proxy.create_database(database)
        await proxy.create_collection(
            CreateCollectionRequest(database="shop", schema=CollectionSchema(name="c", fields=FIELDS))
        )
        await proxy.drop_collection(collection)
        assert await proxy.list_snapshots(confined)
        await proxy.drop_database(database)
        await proxy.create_database(database)
        assert await proxy.list_snapshots(collection)
        assert not await proxy.list_snapshots(confined) and not await ranges(world, confined)

    play(scenario)


def test_a_time_just_after_a_quick_restart_is_refused() -> None:
    async def scenario(world: World) -> None:
        client = await create(world, {})
        before = await now(world)
        await world.crash()
        await client.insert(rows([5]))
        falsified = await now(world)
        await world.sleep(10)
        await world.crash()
        for use in (count_as_of, restore):
            with pytest.raises(BadParameterError, match="clock"):
                await use(world, falsified)
        assert await count_as_of(world, before) == 5 and await count_as_of(world, await now(world)) == 6

    play(scenario)


def test_a_clock_that_was_ahead_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        client = await create(world)
        clock_class = type(world.process.runtime.clock)
        now_ms = clock_class.now_ms
        with monkeypatch.context() as patch:
            patch.setattr(clock_class, "now_ms", lambda clock: now_ms(clock) + 600_000)
            await client.insert(rows([5]))
        falsified = await now(world)
        assert "clock_behind" in [
            warning.kind for warning in (await world.process.coordinator.status_report()).warnings
        ]
        await world.sleep(610)
        await world.crash()
        with pytest.raises(BadParameterError, match="clock"):
            await count_as_of(world, falsified)
        assert await count_as_of(world, await now(world)) == 6

    play(scenario)
