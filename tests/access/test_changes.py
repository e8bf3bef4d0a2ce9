"""RBAC policy changes: the rules of each, and that any sequence of them leaves a consistent policy."""

from __future__ import annotations

import random
from typing import Any

import pytest

from elanus.access.authorize import Authorizer
from elanus.access.changes import (
    ChangePassword,
    CreateRole,
    CreateUser,
    DescribeUser,
    DropRole,
    DropUser,
    GiveRole,
    TakeRole,
)
from elanus.access.grants import (
    ChangeGrant,
    ChangeGroup,
    ChangeWideGrant,
    CreateGroup,
    DropGroup,
    GrantFilter,
    select_grants,
    with_renamed,
    without_collection,
)
from elanus.access.policy import FIRST_POLICY, Grant, Policy, Role, User
from elanus.access.privileges import GROUPS, PRIVILEGES
from elanus.access.restore import RestorePolicy, revokes_access
from elanus.base.errors import Action, ElanusError

NAMES = ("ada", "bo", "root")
ROLES = ("reader", "writer", "admin", "public")
CUSTOM = ("mine", "yours", "ReadOnly")
PRIVILEGE_NAMES = [*PRIVILEGES, *GROUPS, *CUSTOM, "All", "*", "Unheard"]


def after(policy: Policy, *changes: Any) -> Policy:
    for change in changes:
        policy = change.apply(policy)
    return policy


def user(name: str, *roles: str) -> CreateUser:
    return CreateUser(user=User(name=name, password_hash="$2b$x", roles=roles))


def role(name: str) -> CreateRole:
    return CreateRole(role=Role(name=name))


def grant(privilege: str, object_type: str = "Collection", name: str = "books", database: str = "default") -> Grant:
    return Grant(role="reader", object_type=object_type, object_name=name, privilege=privilege, database=database)


READER = after(FIRST_POLICY, user("ada"), role("reader"), GiveRole(user="ada", role="reader"))


def random_change(rng: random.Random) -> Any:
    name, a_role, group = rng.choice(NAMES), rng.choice(ROLES), rng.choice(CUSTOM)
    privilege, revokes = rng.choice(PRIVILEGE_NAMES), rng.random() < 0.3
    database, collection = rng.choice(("default", "shop", "*")), rng.choice(("books", "*"))
    about = rng.choice(("Global", "Collection", "User", "Thing"))
    known = Grant(role=a_role, object_type=about, object_name=collection, privilege=privilege, database=database)
    return rng.choice(
        (
            user(name),
            ChangePassword(user=name, old_hash="$2b$x", password_hash="$2b$y", modified_ms=1),
            DescribeUser(user=name, description="x", modified_ms=1),
            DropUser(user=name),
            role(a_role),
            DropRole(role=a_role, forced=revokes),
            GiveRole(user=name, role=a_role),
            TakeRole(user=name, role=a_role),
            ChangeGrant(grant=known, revokes=revokes),
            ChangeWideGrant(
                role=a_role, privilege=privilege, database=database, collection=collection, revokes=revokes
            ),
            CreateGroup(name=group),
            DropGroup(name=group),
            ChangeGroup(name=group, privileges=(privilege,), removes=revokes),
        )
    )


def check_whole(policy: Policy) -> None:
    """Assert that everything a policy references exists exactly once."""
    users, roles = [one.name for one in policy.users], [one.name for one in policy.roles]
    groups = [one.name for one in policy.groups]
    assert len(set(users)) == len(users) and "root" in users
    assert len(set(roles)) == len(roles) and {"admin", "public"} <= set(roles)
    assert len(set(groups)) == len(groups) and not set(groups) & {*GROUPS, *PRIVILEGES}
    assert all(set(one.roles) <= set(roles) and len(set(one.roles)) == len(one.roles) for one in policy.users)
    assert all(one.role in roles for one in policy.grants)
    assert all(one.privilege in (*PRIVILEGES, *GROUPS, *groups, "All", "*") for one in policy.grants)
    assert len(set(policy.grants)) == len(policy.grants)
    assert all(len({PRIVILEGES[one].level for one in group.privileges}) <= 1 for group in policy.groups)


def somebody_lost(old: Policy, new: Policy) -> bool:
    """A reference for `revokes_access` that compares the policy before and after."""
    users = {user.name: user for user in new.users}
    groups = {group.name: set(group.privileges) for group in new.groups}
    return (
        any(
            user.name not in users
            or users[user.name].password_hash != user.password_hash
            or not set(user.roles) <= set(users[user.name].roles)
            for user in old.users
        )
        or not set(old.grants) <= set(new.grants)
        or any(not set(group.privileges) <= groups.get(group.name, set()) for group in old.groups)
    )


def test_policy_stays_consistent_under_random_changes() -> None:
    rng = random.Random(7)
    done = refused = 0
    for _ in range(60):
        policy = FIRST_POLICY
        for _ in range(60):
            try:
                change = random_change(rng)
                old, policy = policy, change.apply(policy)
                assert revokes_access(change) or not somebody_lost(old, policy)
                done += 1
            except ElanusError as error:
                assert error.action is Action.FIX_REQUEST
                refused += 1
            check_whole(policy)
        again = RestorePolicy(backup=policy).apply(FIRST_POLICY)
        assert {one.name for one in again.users} == {one.name for one in policy.users}
        assert set(again.grants) == {*policy.grants, *FIRST_POLICY.grants}
        assert again.groups == policy.groups
    assert done > 500 and refused > 500


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (user("root"), "user already exists: root"),
        (DropUser(user="root"), "root user cannot be deleted: privilege not permitted"),
        (role("reader"), 'role [name:"reader"] already exists'),
        (DropRole(role="admin"), "the role[admin] is a default role, which can't be dropped: privilege not permitted"),
        (DropRole(role="nobody"), "not found the role, maybe the role isn't existed or internal system error"),
        (GiveRole(user="bo", role="reader"), "not found the user, maybe the user isn't existed"),
        (ChangeGrant(grant=grant("Nix")), "not found the privilege name[Nix]"),
        (ChangeGrant(grant=grant("DropCollection")), "not found the privilege name[DropCollection]"),
        (ChangeGrant(grant=grant("Search", "Thing")), "not found the object type[name: Thing], supported the object"),
        (ChangeWideGrant(role="reader", privilege="Nix"), "not found the privilege name[Nix]"),
        (
            ChangeWideGrant(role="reader", privilege="ClusterAdmin", collection="books"),
            "dbName and collectionName should be * for the cluster level privilege: ClusterAdmin: invalid parameter",
        ),
        (
            ChangeWideGrant(role="reader", privilege="DropCollection", collection="books"),
            "collectionName should be * for the database level privilege: DropCollection: invalid parameter",
        ),
        (
            ChangeWideGrant(role="reader", privilege="Search", database="*", collection="books"),
            "collectionName should be * where dbName is * for the collection level privilege: Search",
        ),
        (CreateGroup(name="Search"), "privilege group name [Search] is defined by built in privileges or"),
        (DropGroup(name="ReadOnly"), "the privilege group name [ReadOnly] is defined by built in privilege groups in"),
        (ChangeGroup(name="mine", privileges=("Query",)), "there is no privilege group name [mine] to operate"),
    ],
)
def test_refusals(change: Any, text: str) -> None:
    with pytest.raises(ElanusError) as raised:
        change.apply(READER)
    assert raised.value.message.startswith(text)


def test_password_change_requires_old_password() -> None:
    change = ChangePassword(user="ada", old_hash="$2b$x", password_hash="$2b$y", modified_ms=5)
    assert "$2b$" not in repr(change)
    changed = change.apply(READER)
    assert [one.password_hash for one in changed.users if one.name == "ada"] == ["$2b$y"]
    with pytest.raises(ElanusError, match="old password not correct for ada: not authenticated"):
        ChangePassword(user="ada", old_hash="$2b$x", password_hash="$2b$z", modified_ms=6).apply(changed)


def test_role_with_grants_is_dropped_only_by_force() -> None:
    policy = ChangeGrant(grant=grant("Search")).apply(READER)
    with pytest.raises(ElanusError, match="Use REVOKE API"):
        DropRole(role="reader").apply(policy)
    gone = DropRole(role="reader", forced=True).apply(policy)
    assert gone.grants == FIRST_POLICY.grants
    assert [one.roles for one in gone.users if one.name == "ada"] == [()]


def test_both_grant_apis_manage_the_same_grants() -> None:
    wide = ChangeWideGrant(role="reader", privilege="Search", collection="books").apply(READER)
    assert wide.grants == ChangeGrant(grant=grant("Search")).apply(wide).grants
    assert ChangeGrant(grant=grant("Search"), revokes=True).apply(wide).grants == READER.grants


def test_privilege_group_expands_to_its_members() -> None:
    policy = after(
        READER,
        CreateGroup(name="mine"),
        ChangeGroup(name="mine", privileges=("Search", "CollectionReadOnly")),
        ChangeGroup(name="mine", privileges=("Query",), removes=True),
        ChangeWideGrant(role="reader", privilege="mine", collection="books"),
    )
    privileges = Authorizer(policy)
    assert privileges.allows("ada", "Search", "default", "books")
    assert not privileges.allows("ada", "Query", "default", "books")
    assert not privileges.allows("ada", "Search", "default", "films")
    with pytest.raises(ElanusError, match=r"privilege group \[mine\] is used by role \[reader\]"):
        DropGroup(name="mine").apply(policy)
    with pytest.raises(ElanusError, match="same level"):
        ChangeGroup(name="mine", privileges=("CreateDatabase",)).apply(policy)


def test_grants_follow_their_collection() -> None:
    retained = (grant("Search", name="*"), grant("Search", database="shop"), grant("SelectUser", "User"))
    policy = after(READER, *(ChangeGrant(grant=one) for one in (grant("Search"), *retained)))
    assert set(without_collection(policy, "default", "books").grants) == {*FIRST_POLICY.grants, *retained}
    moved = with_renamed(policy, ("default", "books"), ("shop", "novels"))
    assert set(moved.grants) == {*FIRST_POLICY.grants, *retained, grant("Search", name="novels", database="shop")}
    assert without_collection(policy, "default", "films") is policy


def test_grants_are_found_by_database_and_object() -> None:
    requested = (grant("Search"), grant("Insert", name="films"), grant("Query", name="*", database="*"))
    policy = after(READER, *(ChangeGrant(grant=one) for one in (*requested, grant("Search", database="shop"))))
    assert select_grants(policy, GrantFilter(role="reader")) == requested
    assert select_grants(policy, GrantFilter(role="reader", object_name="films")) == requested[1:2]
    assert len(select_grants(policy, GrantFilter(role="reader", database="*"))) == 4
    with pytest.raises(ElanusError, match="not found the role"):
        select_grants(policy, GrantFilter(role="nobody"))


def test_policy_restore_is_atomic() -> None:
    policy = after(READER, ChangeGrant(grant=grant("Search")), CreateGroup(name="mine"))
    again = RestorePolicy(backup=policy).apply(FIRST_POLICY)
    assert (again.users, again.roles, again.groups) == (policy.users, policy.roles, policy.groups)
    assert set(again.grants) == set(policy.grants)
    with pytest.raises(ElanusError, match="already exists"):
        RestorePolicy(backup=policy).apply(policy)
