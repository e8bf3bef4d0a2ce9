"""`Authorizer`, checked against a reference that scans the grants by Milvus's rules."""

from __future__ import annotations

import random

from elanus.access.authorize import Authorizer
from elanus.access.policy import ANY, FIRST_POLICY, Grant, Policy, PrivilegeGroup, Role, User
from elanus.access.privileges import GROUPS, IMPLIED, PRIVILEGES

USERS = ("root", "ada", "bo", "cy")
ROLES = ("admin", "public", "reader", "writer")
DATABASES = ("default", "shop", ANY)
NAMES = ("books", "films", "ada", ANY)
CUSTOM = ("mine", "yours")


def members(policy: Policy, name: str, object_type: str = "") -> list[str]:
    """Expand a privilege or group into individual privileges, including implied ones."""
    if name == "All" or (name == ANY and object_type == "Global"):
        return list(PRIVILEGES)
    if name == ANY:
        return [one for one, about in PRIVILEGES.items() if about.object_type == object_type]
    if name in PRIVILEGES:
        return [name, *IMPLIED.get(name, ())]
    inside = GROUPS.get(name, ())
    for group in policy.groups:
        if group.name == name:
            inside = group.privileges
    return [one for part in inside for one in members(policy, part)]


def grants_of(policy: Policy, user: str, *, own: bool = False) -> list[Grant]:
    roles = [role for one in policy.users if one.name == user for role in one.roles if role != "public"]
    return [grant for grant in policy.grants if grant.role in roles or (grant.role == "public" and not own)]


def is_almighty(policy: Policy, user: str) -> bool:
    return user == "root" or any(one.name == user and "admin" in one.roles for one in policy.users)


def allows(policy: Policy, user: str, privilege: str, database: str, name: str) -> bool:
    if is_almighty(policy, user):
        return True
    if user not in [one.name for one in policy.users]:
        return False
    for grant in grants_of(policy, user):
        if grant.database not in (database, ANY) or grant.object_name not in (name, ANY):
            continue
        if privilege in members(policy, grant.privilege, grant.object_type):
            return True
    return False


def random_grant(rng: random.Random) -> Grant:
    name = rng.choice([*PRIVILEGES, *PRIVILEGES, *GROUPS, *CUSTOM, "All", ANY, "Unheard"])
    object_type = PRIVILEGES[name].object_type if name in PRIVILEGES else rng.choice(("Global", "Collection", "User"))
    role, database, object_name = rng.choice(ROLES), rng.choice(DATABASES), rng.choice(NAMES)
    return Grant(role=role, object_type=object_type, object_name=object_name, privilege=name, database=database)


def random_policy(rng: random.Random) -> Policy:
    return Policy(
        users=tuple(
            User(name=name, password_hash="", roles=tuple(rng.sample(ROLES, rng.randrange(3))))
            for name in USERS
            if rng.random() < 0.8
        ),
        roles=tuple(Role(name=name) for name in ROLES),
        grants=tuple(random_grant(rng) for _ in range(rng.randrange(8))),
        groups=tuple(
            PrivilegeGroup(name=name, privileges=tuple(rng.sample([*PRIVILEGES, *GROUPS], 2)))
            for name in CUSTOM
            if rng.random() < 0.8
        ),
    )


def test_decisions_match_linear_scan_of_grants() -> None:
    rng = random.Random(61)
    responses = {True: 0, False: 0}
    for _ in range(300):
        policy = random_policy(rng)
        privileges = Authorizer(policy)
        for _ in range(40):
            question = (
                rng.choice([*USERS, "nobody"]),
                rng.choice([*PRIVILEGES]),
                rng.choice(DATABASES[:2]),
                rng.choice(NAMES),
            )
            response = privileges.allows(*question)
            assert response == allows(policy, *question), (policy, question)
            responses[response] += 1
    assert min(responses.values()) > 1000


def shows_collections(policy: Policy, grant: Grant) -> bool:
    levels = {PRIVILEGES[one].level for one in members(policy, grant.privilege, grant.object_type)}
    return "collection" in levels and (grant.object_type == "Collection" or grant.privilege not in PRIVILEGES)


def test_listings_show_only_objects_with_grants() -> None:
    rng = random.Random(62)
    for _ in range(300):
        policy = random_policy(rng)
        privileges = Authorizer(policy)
        for user in (*USERS, "nobody"):
            grants = [
                grant
                for grant in grants_of(policy, user, own=True)
                if members(policy, grant.privilege, grant.object_type)
            ]
            for database in DATABASES[:2]:
                there = [grant for grant in grants if grant.database in (database, ANY)]
                assert privileges.sees_database(user, database) == (is_almighty(policy, user) or bool(there))
                for name in NAMES[:2]:
                    shown = any(shows_collections(policy, one) for one in there if one.object_name in (name, ANY))
                    assert privileges.sees_collection(user, database, name) == (is_almighty(policy, user) or shown)


def test_new_user_has_only_public_privileges() -> None:
    privileges = Authorizer(Policy(users=(User(name="ada", password_hash=""),), grants=FIRST_POLICY.grants))
    assert privileges.allows("ada", "DescribeCollection", "shop", "books")
    assert privileges.allows("ada", "IndexDetail", "shop", "books")
    assert not privileges.allows("ada", "Search", "shop", "books")
    assert not privileges.sees_database("ada", "shop")
    assert not privileges.sees_collection("ada", "shop", "books")


def test_every_group_has_known_privileges_only() -> None:
    assert all(group <= set(PRIVILEGES) for group in GROUPS.values())
    assert all({name, *implied} <= set(PRIVILEGES) for name, implied in IMPLIED.items())
