"""RBAC across coordinator restarts: acknowledged changes persist, and grants follow their collection."""

from __future__ import annotations

from typing import Any

import pytest

from elanus.access.changes import CreateRole, DropUser
from elanus.access.grants import ChangeWideGrant, CreateGroup
from elanus.access.passwords import matches
from elanus.access.policy import FIRST_POLICY, Grant, Policy, Role
from elanus.access.restore import RestorePolicy
from elanus.base.errors import ElanusError
from elanus.meta.records import ACCESS
from elanus.model.requests import (
    CollectionRequest,
    DatabaseRequest,
    NewUserRequest,
    PasswordRequest,
    RenameCollectionRequest,
)
from elanus.testing.harness.standalone import World
from tests.nodes.node_calls import Client

READER = (
    NewUserRequest(user="ada", password="secret-1"),
    CreateRole(role=Role(name="reader")),
    CreateGroup(name="mine"),
)


@pytest.mark.extended
def test_policy_starts_without_record_and_survives_crashes(composed: Any) -> None:
    async def scenario(world: World) -> None:
        frontend = world.proxy
        assert await frontend.policy() == FIRST_POLICY
        assert await world.meta.get(ACCESS) is None
        await frontend.create_user(READER[0])
        for change in READER[1:]:
            await frontend.change_policy(change)
        await frontend.update_user(
            PasswordRequest(user="ada", old_password="secret-1", password="secret-2", description="reads")
        )
        known = await frontend.policy()
        assert known.version == FIRST_POLICY.version + 4
        assert matches("secret-2", known.users[-1].password_hash)
        with pytest.raises(ElanusError, match="already exists"):
            await frontend.create_user(READER[0])
        await frontend.change_policy(DropUser(user="nobody"))
        lend = world.process.coordinator.lend_policy
        assert (await lend(1, known.version - 1), await lend(1, known.version)) == (known, None)
        await world.crash(power_seed=1)
        assert await world.proxy.policy() == known

    composed(scenario)


def test_grants_follow_rename_and_are_removed_on_drop(composed: Any) -> None:
    async def scenario(world: World) -> None:
        client, frontend = Client(world), world.proxy
        await client.create()
        name = client.name
        await frontend.change_policy(READER[1])
        for collection in (name, "*", "others"):
            await frontend.change_policy(ChangeWideGrant(role="reader", privilege="Search", collection=collection))

        async def names() -> list[str]:
            return [grant.object_name for grant in (await frontend.policy()).grants if grant.role == "reader"]

        await frontend.rename_collection(RenameCollectionRequest(collection=name, new_name="renamed"))
        assert await names() == ["renamed", "*", "others"]
        await frontend.drop_collection(CollectionRequest(collection="renamed"))
        assert await names() == ["*", "others"]
        await frontend.create_database(DatabaseRequest(database="shop"))
        await frontend.change_policy(ChangeWideGrant(role="reader", privilege="Search", database="shop"))
        assert await names() == ["*", "others", "*"]
        await frontend.drop_database(DatabaseRequest(database="shop"))
        assert await names() == ["*", "others"]

    composed(scenario)


def test_policy_holds_grants_for_many_collections(composed: Any) -> None:
    async def scenario(world: World) -> None:
        grants = tuple(
            Grant(role="reader", object_type="Collection", object_name=f"c{number}", privilege="Search")
            for number in range(10_000)
        )
        backup = Policy(roles=(Role(name="reader"),), grants=grants)
        await world.proxy.change_policy(RestorePolicy(backup=backup))
        assert len((await world.proxy.policy()).grants) == len(grants) + len(FIRST_POLICY.grants)

    composed(scenario)
