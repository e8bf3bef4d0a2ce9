"""The numbers of users, roles, databases, collections and partitions are settings that their refusals name."""

import base64
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, cast

import msgspec
import pytest

from elanus.access.changes import CreateRole, CreateUser, DropUser
from elanus.access.policy import Grant, Policy, Role, User
from elanus.access.restore import RestorePolicy
from elanus.app.config.quotas import QuotaSettings
from elanus.app.server.roles import MakeRoles, Roles
from elanus.base.errors import ElanusError
from elanus.model.requests import CollectionRequest, DatabaseRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.nodes.protocols.contracts import Coordinator
from elanus.testing.client import ID, VECTOR, Client
from elanus.testing.harness.standalone import World, play
from tests.nodes.node_calls import refused

BY_TENANT = (ID, VECTOR, FieldSchema(0, "tenant", DataType.INT64, is_partition_key=True))
MANY = 10_000


def with_quotas(**counts: Any) -> MakeRoles:
    quotas = QuotaSettings(**counts)
    return lambda context: Roles(replace(context, settings=msgspec.structs.replace(context.settings, quotas=quotas)))


def coordinator_of(world: World) -> Coordinator:
    return cast("Coordinator", world.process.coordinator)


async def add_user(world: World, name: str) -> None:
    await coordinator_of(world).change_policy(CreateUser(user=User(name=name, password_hash="x")))


async def add_role(world: World, name: str) -> None:
    await coordinator_of(world).change_policy(CreateRole(role=Role(name=name)))


async def add_database(world: World, name: str) -> None:
    await world.proxy.create_database(DatabaseRequest(database=name))


async def add_collection(world: World, name: str) -> None:
    await Client(world, name).create(load=False)


async def add_partition(world: World, name: str) -> None:
    await Client(world).create_partition(name)


@pytest.mark.parametrize(
    ("kind", "add", "existing", "text"),
    [
        ("user", add_user, 1, "number of users has reached the limit"),
        ("role", add_role, 2, "number of roles has reached the limit"),
        ("database", add_database, 1, "exceeded the limit number of database[limit=3]"),
        ("collection", add_collection, 1, "exceeded the limit number of collections[limit=3]"),
        ("partition", add_partition, 1, "partition number (3) exceeds max configuration (3)"),
    ],
)
def test_the_refusal_names_the_setting(
    kind: str, add: Callable[[World, str], Awaitable[None]], existing: int, text: str
) -> None:
    async def scenario(world: World) -> None:
        await Client(world).create(load=False)
        for number in range(existing, 3):
            await add(world, f"n{number}")
        await refused(add(world, "more"), ElanusError, text)
        await refused(add(world, "more"), ElanusError, f"quotas.{kind}_count_max")

    play(scenario, parts=with_quotas(**{f"{kind}_count_max": 3}))


def test_the_defaults_are_those_of_milvus() -> None:
    async def scenario(world: World) -> None:
        creation = Client(world, fields=BY_TENANT).create(partition_count=1025)
        await refused(creation, ElanusError, "partition number (1025) exceeds max configuration (1024)")

    play(scenario)
    assert msgspec.structs.astuple(QuotaSettings().counts()) == (100, 10, 64, 65536, 1024)


@pytest.mark.slow
def test_ten_thousand_users_roles_and_partitions_fit_and_outlast_a_lower_limit() -> None:
    rng, names = random.Random(0), [f"tenant_{number}" for number in range(MANY)]
    users = tuple(
        User(
            name=name,
            password_hash="$2b$10$" + base64.b64encode(rng.randbytes(40)).decode()[:53],
            roles=(name,),
            created_ms=(created_ms := 1_800_000_000_000 + rng.randrange(10**10)),
            modified_ms=created_ms,
        )
        for name in names
    )
    grants = tuple(Grant(role=name, object_type="Collection", object_name=name, privilege="Search") for name in names)
    backup = Policy(users=users, roles=tuple(Role(name=name) for name in names), grants=grants)

    async def scenario(world: World) -> None:
        await coordinator_of(world).change_policy(RestorePolicy(backup=backup))
        client = Client(world, fields=BY_TENANT)
        await client.create(partition_count=MANY)
        await client.insert([{"id": key, "vector": [0.0, 0.0], "tenant": key} for key in range(3)])
        await client.flush()
        world.parts = Roles
        await world.restart()
        assert await client.ids("tenant == 2") == [2]
        assert len((await world.proxy.describe_collection(CollectionRequest(collection="c"))).partitions) == MANY
        await refused(add_user(world, "more"), ElanusError, "quotas.user_count_max")
        await coordinator_of(world).change_policy(DropUser(user=names[0]))
        assert len((await coordinator_of(world).policy()).users) == MANY

    play(scenario, parts=with_quotas(user_count_max=2 * MANY, role_count_max=2 * MANY, partition_count_max=MANY))
