"""The calls that applications repeat before each read write nothing, wait for nothing and keep the cached plans."""

from __future__ import annotations

from elanus.model.requests import CollectionRequest
from elanus.testing.harness.standalone import World, play
from tests.nodes.node_calls import Client, rows

COLLECTION = CollectionRequest(collection="c")


def test_connect_describe_and_load_change_nothing() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(5)))
        process = world.process
        client_ids = {await process.proxy.allocate_client_id()}
        entry = await process.proxy._cache.fetch(COLLECTION)
        revision = (await process.meta.snapshot("")).revision
        async with process.coordinator._ddl.exclusive():  # as during another client's slow DDL
            for _ in range(3):
                await world.sleep(0.01)
                client_ids.add(await process.proxy.allocate_client_id())
                await process.proxy.describe_collection(COLLECTION)
                await process.runtime.tasks.timeout(1, client.load())
        assert len(client_ids) == 4
        assert process.proxy._cache.peek(COLLECTION) is entry
        assert (await process.meta.snapshot("")).revision == revision

    play(scenario)


def test_load_that_differs_takes_effect() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        for key, partition in enumerate("abc"):
            await client.create_partition(partition)
            await client.insert(rows([key]), partition=partition)
        await client.release()
        for partitions, expected in (("a", [0]), ("a", [0]), ("b", [0, 1]), ("a", [0, 1]), ("", [0, 1, 2])):
            await client.load(*partitions)
            assert await client.ids() == expected
        await client.release("b")
        await client.load()
        assert await client.ids() == [0, 1, 2]

    play(scenario)
