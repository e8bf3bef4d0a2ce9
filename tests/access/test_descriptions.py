"""Users cannot fill the shared record of users, roles and grants with their own descriptions."""

from __future__ import annotations

import base64
import random

import pytest

from elanus.access.changes import USER_DESCRIPTION_BYTES_MAX, ChangePassword, CreateUser, DescribeUser
from elanus.access.policy import FIRST_POLICY, Policy, User
from elanus.access.restore import RestorePolicy
from elanus.base.limits import META_VALUE_BYTES_MAX
from elanus.model.errors import BadParameterError
from elanus.testing.harness.standalone import World, play
from tests.nodes.node_calls import refused

HASH = "$2b$04$" + "." * 53
LONGEST = "é" * (USER_DESCRIPTION_BYTES_MAX // 2)


def create(name: str, description: str) -> CreateUser:
    return CreateUser(user=User(name=name, password_hash=HASH, description=description))


def describe(name: str, description: str) -> list[DescribeUser | ChangePassword]:
    """Return both changes by which a user sets their description."""
    return [
        DescribeUser(user=name, description=description, modified_ms=1),
        ChangePassword(user=name, old_hash=HASH, password_hash=HASH, modified_ms=1, description=description),
    ]


def test_a_description_has_at_most_a_kibibyte() -> None:
    policy = create("ada", "").apply(FIRST_POLICY)
    for change in (create("bo", LONGEST), *describe("ada", LONGEST)):
        assert LONGEST in [user.description for user in change.apply(policy).users]
    for change in (create("bo", LONGEST + "x"), *describe("ada", LONGEST + "x")):
        with pytest.raises(BadParameterError, match="1024 bytes"):
            change.apply(policy)


def test_no_description_grows_in_a_half_full_record() -> None:
    restored = base64.b64encode(random.Random(0).randbytes(META_VALUE_BYTES_MAX // 2)).decode()

    async def scenario(world: World) -> None:
        change_policy = world.process.coordinator.change_policy
        await change_policy(RestorePolicy(backup=Policy(users=(create("ada", restored).user,))))
        await change_policy(create("bo", "short"))
        for change in (*describe("ada", restored), *describe("bo", "other")):
            await change_policy(change)
        for change in describe("bo", "longer"):
            await refused(change_policy(change), BadParameterError, "half full")
        for change in (*describe("ada", "less"), *describe("bo", "longer")):
            await change_policy(change)

    play(scenario)
