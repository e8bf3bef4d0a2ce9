"""A restore from a backup has the names and the definition of the time that was asked for."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from elanus.app.admin.backup_location import Backup, BackupError, BackupLocation
from elanus.app.admin.restore import RestoreSelection, restore
from elanus.meta.backup_manifest import encode_backup_manifest
from elanus.model.history import parse_time
from elanus.model.requests import AliasRequest, CollectionRequest, RenameCollectionRequest
from elanus.nodes.coordinator.backup import definitions
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.client import Client, rows
from elanus.testing.harness.standalone import World, play
from tests.backup.backup_worlds import server_of, silent, take
from tests.backup.test_history import HOUR, alter, now


async def create(world: World, name: str, count: int) -> Client:
    client = Client(world, name)
    await client.create(properties=HOUR)
    await client.insert(rows(range(count)))
    return client


async def find(store: MemoryObjectStore, time: str, *names: str, lines: list[str] | None = None) -> Backup:
    print_line = silent if lines is None else lines.append
    return await BackupLocation(store).as_of(parse_time(time, 0), [("default", name) for name in names], "", print_line)


async def restore_as_of(world: World, store: MemoryObjectStore, time: str, name: str, new_name: str) -> Client:
    selection = RestoreSelection({("default", name): ("default", new_name)}, False)
    await restore(world.process.runtime, store, server_of(world), await find(store, time, name), selection, silent)
    return Client(world, new_name)


async def rename(world: World, name: str, new_name: str) -> None:
    await world.proxy.rename_collection(RenameCollectionRequest(collection=name, new_name=new_name))


def test_the_moment_before_a_wrong_ttl_has_its_rows_and_indexes() -> None:
    async def scenario(world: World) -> None:
        client, store = await create(world, "c", 5), MemoryObjectStore()
        await world.sleep(30)
        before = await now(world)
        await alter(world, {"collection.ttl.seconds": "1"})
        await client.index("value", {"index_type": "INVERTED"})
        after = await now(world)
        await take(world, store)
        assert await (await restore_as_of(world, store, before, "c", "before")).count() == 5
        assert await (await restore_as_of(world, store, after, "c", "after")).count() == 0
        view = await world.process.coordinator.describe(CollectionRequest(collection="before"))
        assert [index.field_name for index in view.indexes] == ["vector"]

    play(scenario)


def test_a_name_and_an_alias_mean_the_collection_that_had_them_then() -> None:
    async def scenario(world: World) -> None:
        store = MemoryObjectStore()
        await create(world, "live", 3)
        await create(world, "next", 7)
        await world.proxy.create_alias(AliasRequest(collection="live", alias="current"))
        before = await now(world)
        await rename(world, "live", "old")
        await rename(world, "next", "live")
        await world.proxy.alter_alias(AliasRequest(collection="live", alias="current"))
        after = await now(world)
        await take(world, store)
        assert await (await restore_as_of(world, store, before, "live", "before")).count() == 3
        assert await (await restore_as_of(world, store, after, "live", "after")).count() == 7
        for time, names in ((before, {"live": ("current",), "next": ()}), (after, {"old": (), "live": ("current",)})):
            entries = (await find(store, time)).moment.collections
            assert {entry.collection.name: entry.aliases for entry in entries} == names
        for time, name in ((before, "old"), (after, "next")):
            with pytest.raises(BackupError):
                await find(store, time, name)

    play(scenario)


def test_a_time_whose_definition_is_forgotten_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(definitions, "PAST_BYTES_MAX", 1000)

    async def scenario(world: World) -> None:
        store = MemoryObjectStore()
        await create(world, "c", 5)
        times = []
        for number in range(20):
            times.append(await now(world))
            await alter(world, {"revision": str(number)})
        await take(world, store)
        assert (await find(store, times[-1], "c")).moment.collections[0].collection.properties["revision"] == "18"
        for names in (["c"], []):
            with pytest.raises(BackupError, match="no backup holds"):
                await find(store, times[0], *names)

    play(scenario)


def test_a_released_backup_keeps_its_own_names_and_warns() -> None:
    async def scenario(world: World) -> None:
        store, lines = MemoryObjectStore(), list[str]()
        await create(world, "c", 5)
        before = await now(world)
        await rename(world, "c", "renamed")
        backup = await take(world, store)
        (key,) = [key for key in await store.list("") if backup.name in key]
        (entry,) = backup.moment.collections
        entry = replace(entry, collection=replace(entry.collection, past_names=(), names_from=0))
        await store.delete(key)
        await store.put(key, encode_backup_manifest(replace(backup.moment, collections=(entry,), records_past=False)))
        (entry,) = (await find(store, before, "renamed", lines=lines)).moment.collections
        assert entry.collection.name == "renamed" and "warning: an earlier release" in lines[0]

    play(scenario)


def test_a_backup_counts_live_rows() -> None:
    async def scenario(world: World) -> None:
        client, store = await create(world, "c", 50), MemoryObjectStore()
        await client.flush()
        await client.upsert(rows(range(10), 1))
        await client.delete_ids(range(5, 25))
        await take(world, store)
        assert [summary.row_count for summary in await BackupLocation(store).summaries()] == [30]

    play(scenario)
