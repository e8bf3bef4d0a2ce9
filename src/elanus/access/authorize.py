"""The decision who may do what, made ready once for each policy and quick to ask."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from typing import Final, NamedTuple

from elanus.access.policy import ADMIN, ANY, PUBLIC, ROOT, Grant, Policy, User
from elanus.access.privileges import PRIVILEGES, ObjectType, PrivilegeLevel, expanded


class _Role(NamedTuple):
    """What a role's grants come to. `rights`: privileges by (database, object name), either of which may be `*`.
    `collections`, as (database, name), and `databases`: what lists show, with `*` likewise."""

    rights: Mapping[tuple[str, str], frozenset[str]]
    collections: frozenset[tuple[str, str]]
    databases: frozenset[str]


_NOTHING: Final = _Role({}, frozenset(), frozenset())


class Rights:
    """Answers for one policy. `root` and whoever has the role `admin` may do everything, an unknown user nothing.
    Lists show where a user was granted something; what everybody may do (`public`) does not count."""

    def __init__(self, policy: Policy) -> None:
        groups = {group.name: group.privileges for group in policy.groups}
        meaning = cache(partial(_meaning, custom=groups))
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
        self._almighty = frozenset((ROOT, *(user.name for user in policy.users if ADMIN in user.roles)))

    def user(self, name: str) -> User | None:
        """The user of that name."""
        return self._users.get(name)

    def has_role(self, user: str, role: str) -> bool:
        """Whether the user has the role, as everybody has `public`."""
        known = self._users.get(user)
        return known is not None and role in (PUBLIC, *known.roles)

    def allows(self, user: str, privilege: str, database: str, object_name: str) -> bool:
        """Whether the user may. `object_name`: of the collection, resolved where the caller wrote an alias; of the user
        for what is about users; `*` for calls about no single object."""
        if user in self._almighty:
            return True
        if user not in self._users:
            return False
        places = ((database, object_name), (database, ANY), (ANY, object_name), (ANY, ANY))
        for role in (*self._own[user], self._public):
            for place in places:
                if privilege in role.rights.get(place, ()):
                    return True
        return False

    def sees_collection(self, user: str, database: str, name: str) -> bool:
        """Whether a list of collections shows it to the user."""
        if user in self._almighty:
            return True
        wanted = ((database, name), (database, ANY), (ANY, name), (ANY, ANY))
        return any(not role.collections.isdisjoint(wanted) for role in self._own.get(user, ()))

    def sees_database(self, user: str, database: str) -> bool:
        """Whether a list of databases shows it to the user."""
        if user in self._almighty:
            return True
        return any(not role.databases.isdisjoint((database, ANY)) for role in self._own.get(user, ()))


def _role(grants: Iterable[Grant], meaning: Callable[[str, str], _Meaning]) -> _Role:
    rights: dict[tuple[str, str], frozenset[str]] = {}
    collections: set[tuple[str, str]] = set()
    for grant in grants:
        place, (privileges, is_shown) = (grant.database, grant.object_name), meaning(grant.privilege, grant.object_type)
        if privileges:
            rights[place] = rights[place] | privileges if place in rights else privileges
        if is_shown:
            collections.add(place)
    return _Role(rights, frozenset(collections), frozenset(database for database, _ in rights))


class _Meaning(NamedTuple):
    """What grants of a name give, and whether lists show the collections that they name."""

    privileges: frozenset[str]
    is_shown: bool


def _meaning(name: str, object_type: str, custom: Mapping[str, Iterable[str]]) -> _Meaning:
    """A single privilege that is not about collections by its type does not show them, though it may have to do with
    some (`DescribeCollection`)."""
    privileges = expanded(name, object_type, custom)
    about_collections = any(PRIVILEGES[one].level is PrivilegeLevel.COLLECTION for one in privileges)
    return _Meaning(privileges, about_collections and (object_type == ObjectType.COLLECTION or name not in PRIVILEGES))
