"""Authorization decisions, precomputed once per policy for fast checks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from typing import Final, NamedTuple

from elanus.access.policy import ADMIN, ANY, PUBLIC, ROOT, Grant, Policy, User
from elanus.access.privileges import PRIVILEGES, ObjectType, PrivilegeLevel, expand_privilege


class _Role(NamedTuple):
    """The effect of a role's grants.

    `privileges` maps (database, object name) to privileges; either may be `*`. `collections`, as (database, name), and
    `databases` are those visible in listings, also with `*`.
    """

    privileges: Mapping[tuple[str, str], frozenset[str]]
    collections: frozenset[tuple[str, str]]
    databases: frozenset[str]


_NOTHING: Final = _Role({}, frozenset(), frozenset())


class Authorizer:
    """Authorization checks for one policy. `root` and `admin` members may do everything, unknown users nothing.

    Listings show the objects on which a user has a grant; grants to `public` do not count.
    """

    def __init__(self, policy: Policy) -> None:
        groups = {group.name: group.privileges for group in policy.groups}
        meaning = cache(partial(_expand_grant, custom=groups))
        by_role: dict[str, list[Grant]] = {}
        for grant in policy.grants:
            by_role.setdefault(grant.role, []).append(grant)
        roles = {name: _role(grants, meaning) for name, grants in by_role.items()}
        self._users = {user.name: user for user in policy.users}
        self._own = {
            user.name: tuple(roles[name] for name in user.roles if name in roles and name != PUBLIC)
            for user in policy.users
        }
        self._public = roles.get(PUBLIC, _NOTHING)
        self._superusers = frozenset((ROOT, *(user.name for user in policy.users if ADMIN in user.roles)))

    def user(self, name: str) -> User | None:
        return self._users.get(name)

    def has_role(self, user: str, role: str) -> bool:
        """Return whether the user has the role. Every user has `public`."""
        known = self._users.get(user)
        return known is not None and role in (PUBLIC, *known.roles)

    def allows(self, user: str, privilege: str, database: str, object_name: str) -> bool:
        """Return whether the user has the privilege on the object.

        `object_name` is the collection's name with any alias resolved, the user's name for user privileges, or `*` for
        calls about no single object.
        """
        if user in self._superusers:
            return True
        if user not in self._users:
            return False
        scopes = ((database, object_name), (database, ANY), (ANY, object_name), (ANY, ANY))
        for role in (*self._own[user], self._public):
            for scope in scopes:
                if privilege in role.privileges.get(scope, ()):
                    return True
        return False

    def sees_collection(self, user: str, database: str, name: str) -> bool:
        """Return whether the collection is visible to the user in listings."""
        if user in self._superusers:
            return True
        scopes = ((database, name), (database, ANY), (ANY, name), (ANY, ANY))
        return any(not role.collections.isdisjoint(scopes) for role in self._own.get(user, ()))

    def sees_database(self, user: str, database: str) -> bool:
        """Return whether the database is visible to the user in listings."""
        if user in self._superusers:
            return True
        return any(not role.databases.isdisjoint((database, ANY)) for role in self._own.get(user, ()))


def _role(grants: Iterable[Grant], meaning: Callable[[str, str], _ExpandedGrant]) -> _Role:
    rights: dict[tuple[str, str], frozenset[str]] = {}
    collections: set[tuple[str, str]] = set()
    for grant in grants:
        scope, (privileges, is_shown) = (grant.database, grant.object_name), meaning(grant.privilege, grant.object_type)
        if privileges:
            rights[scope] = rights[scope] | privileges if scope in rights else privileges
        if is_shown:
            collections.add(scope)
    return _Role(rights, frozenset(collections), frozenset(database for database, _ in rights))


class _ExpandedGrant(NamedTuple):
    """The privileges that a granted name expands to, and whether it makes its collections visible in listings."""

    privileges: frozenset[str]
    is_shown: bool


def _expand_grant(name: str, object_type: str, custom: Mapping[str, Iterable[str]]) -> _ExpandedGrant:
    """Expand a granted name.

    A single privilege whose object type is not Collection does not make collections visible, even if it concerns them
    (`DescribeCollection`).
    """
    privileges = expand_privilege(name, object_type, custom)
    about_collections = any(PRIVILEGES[one].level is PrivilegeLevel.COLLECTION for one in privileges)
    return _ExpandedGrant(
        privileges, about_collections and (object_type == ObjectType.COLLECTION or name not in PRIVILEGES)
    )
