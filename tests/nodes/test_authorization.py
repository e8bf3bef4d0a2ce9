"""Authorization in front of a real proxy: full privileges on one database give no access to another."""

from __future__ import annotations

from typing import Any, Final, cast

from elanus.access.policy import FIRST_POLICY, Grant, Policy, Role, User
from elanus.model.errors import NotPermittedError
from elanus.model.requests import CollectionRequest, DatabaseRequest, RenameCollectionRequest
from elanus.testing.harness.standalone import World
from elanus.wire.auth.authorize import AccessGate
from elanus.wire.proto.messages import messages
from elanus.wire.rpc_table import CALLS
from tests.nodes.node_calls import Client, run

OWNERS: Final = {"ada": "default", "bo": "vault"}
"""Each user, and the database on which the user has all privileges."""
POLICY: Final = Policy(
    version=99,
    users=tuple(User(name=user, password_hash="x", roles=(user,)) for user in OWNERS),
    roles=tuple(Role(name=user) for user in OWNERS),
    grants=(
        *FIRST_POLICY.grants,
        *(
            Grant(role=user, object_type="Global", object_name="*", privilege="All", database=database)
            for user, database in OWNERS.items()
        ),
    ),
)


async def refusal(world: World, user: str, name: str, database: str = "", **fields: Any) -> str:
    """Return why the request is denied, or '' if it is allowed. `database` is the connection's database."""
    gate, call = AccessGate(world.proxy, cast("Any", None)), CALLS[name]
    request = call.decode(messages().methods[name].request(**fields).SerializeToString(), database)
    try:
        await gate.check(user, call, request)
    except NotPermittedError as error:
        return error.message
    return ""


def test_privileges_do_not_cross_databases() -> None:
    async def scenario(world: World) -> None:
        client, proxy = Client(world), world.proxy
        await proxy.create_database(DatabaseRequest(database="vault"))
        await client.create()
        name = client.name
        await proxy.rename_collection(
            RenameCollectionRequest(collection=name, new_name="secrets", new_database="vault")
        )
        await client.create()
        await proxy.access.fetch(1)
        await proxy.take_policy(POLICY)
        secret = await proxy.describe_collection(CollectionRequest(database="vault", collection="secrets"))
        own = await proxy.describe_collection(CollectionRequest(collection=name))

        async def by_number(user: str, number: int) -> str:
            return await refusal(world, user, "ManualCompaction", collectionID=number)

        assert await by_number("ada", own.collection_id) == ""
        assert await by_number("bo", secret.collection_id) == ""
        hidden = await by_number("ada", secret.collection_id)
        assert hidden and hidden == await by_number("ada", 12345)

        change = [{"key": "database.force.deny.writing", "value": "true"}]
        assert await refusal(world, "bo", "AlterDatabase", "vault", db_name="vault", properties=change) == ""
        assert await refusal(world, "bo", "AlterDatabase", "vault", properties=change)
        assert await refusal(world, "bo", "FlushAll", "vault")
        assert await refusal(world, "bo", "CreateRole", "vault")
        assert await refusal(world, "ada", "CreateDatabase", db_name="another") == ""
        for role, is_own in (("bo", True), ("public", True), ("ada", False), ("", False)):
            assert (await refusal(world, "bo", "SelectGrant", entity={"role": {"name": role}}) == "") == is_own

        assert await refusal(world, "ada", "RenameCollection", oldName=name, newName="other") == ""
        assert await refusal(world, "ada", "RenameCollection", oldName=name, newName="other", newDBName="vault")

    run(scenario)
