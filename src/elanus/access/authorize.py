"""Authorization decisions, precomputed once per policy for fast checks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from typing import Final, NamedTuple

from elanus.access.identity import Identity
from elanus.access.policy import ADMIN, ANY, PUBLIC, ROOT, ApiKey, Grant, Policy, User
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
        self._roles = {name: _role(grants, meaning) for name, grants in by_role.items()}
        self._public = self._roles.pop(PUBLIC, _NOTHING)
        self._users = {user.name: user for user in policy.users}
        self._keys = {key.key_id: (user.name, key) for user in policy.users for key in user.keys}

    def user(self, name: str) -> User | None:
        return self._users.get(name)

    def find_key(self, key_id: str) -> tuple[str, ApiKey | None]:
        """Return the name of an API key's user and the key, or "" and None."""
        return self._keys.get(key_id, ("", None))

    def _role_names(self, user: str) -> tuple[str, ...] | None:
        """Return the roles that were given to a user, or None if the user is unknown."""
        if isinstance(user, Identity) and user.roles is not None:
            return user.roles
        known = self._users.get(user)
        return None if known is None else known.roles

    def _own_roles(self, user: str) -> list[_Role]:
        return [self._roles.get(name, _NOTHING) for name in self._role_names(user) or ()]

    def has_role(self, user: str, role: str) -> bool:
        """Return whether the user has the role. Every user has `public`."""
        names = self._role_names(user)
        return names is not None and (role == PUBLIC or role in names)

    def is_superuser(self, user: str) -> bool:
        return user == ROOT or self.has_role(user, ADMIN)

    def allows(self, user: str, privilege: str, database: str, object_name: str) -> bool:
        """Return whether the user has the privilege on the object.

        `object_name` is the collection's name with any alias resolved, the user's name for user privileges, or `*` for
        calls about no single object.
        """
        if self.is_superuser(user):
            return True
        if not self.has_role(user, PUBLIC):
            return False
        scopes = ((database, object_name), (database, ANY), (ANY, object_name), (ANY, ANY))
        for role in (*self._own_roles(user), self._public):
            for scope in scopes:
                if privilege in role.privileges.get(scope, ()):
                    return True
        return False

    def sees_collection(self, user: str, database: str, name: str) -> bool:
        """Return whether the collection is visible to the user in listings."""
        if self.is_superuser(user):
            return True
        scopes = ((database, name), (database, ANY), (ANY, name), (ANY, ANY))
        return any(not role.collections.isdisjoint(scopes) for role in self._own_roles(user))

    def sees_database(self, user: str, database: str) -> bool:
        """Return whether the database is visible to the user in listings."""
        if self.is_superuser(user):
            return True
        return any(not role.databases.isdisjoint((database, ANY)) for role in self._own_roles(user))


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
