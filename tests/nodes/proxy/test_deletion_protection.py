"""With `deletion_protection`, no DDL removes a collection's rows or values."""

from collections.abc import Awaitable, Callable

import pytest

from elanus.model.errors import BadParameterError
from elanus.model.requests import AlterPropertiesRequest, CollectionRequest
from elanus.model.schema_changes import ChangeSchemaRequest, DropField
from elanus.testing.client import Client, row
from elanus.testing.harness.standalone import World, play


def alter(client: Client, properties: dict[str, str]) -> Awaitable[None]:
    return client.proxy.alter_collection(AlterPropertiesRequest(collection=client.name, properties=properties))


REMOVALS: dict[str, Callable[[Client], Awaitable[object]]] = {
    "collection": lambda client: client.drop(),
    "truncation": lambda client: client.proxy.truncate_collection(CollectionRequest(collection=client.name)),
    "partition": lambda client: client.drop_partition("other"),
    "field": lambda client: client.proxy.change_schema(
        ChangeSchemaRequest(collection=client.name, change=DropField("name"))
    ),
    "dynamic field": lambda client: alter(client, {"dynamicfield.enabled": "false"}),
}


@pytest.mark.parametrize("removal", REMOVALS)
def test_a_removal_is_refused_until_the_protection_is_off(removal: str) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(load=False, dynamic=True, properties={"deletion_protection": "True"})
        await client.create_partition("other")
        await client.insert([row(1, colour="red")], partition="other")
        await world.restart()
        with pytest.raises(BadParameterError, match="deletion_protection"):
            await REMOVALS[removal](client)
        await client.load()
        assert await client.rows() == [row(1) | {"$meta": b'{"colour":"red"}'}]
        await client.release()
        await alter(client, {"deletion_protection": "false"})
        await REMOVALS[removal](client)

    play(scenario)
