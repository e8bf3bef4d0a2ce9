"""Changes to grants and privilege groups. Each change's `apply` returns the new policy or raises an error."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from elanus.access.changes import has_role
from elanus.access.errors import RoleNotFoundError
from elanus.access.policy import ANY, ROOT, Grant, Policy, PrivilegeGroup
from elanus.access.privileges import ALL, GROUPS, PRIVILEGES, ObjectType, PrivilegeLevel
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.schema import DEFAULT_DATABASE


class ChangeGrant(msgspec.Struct, frozen=True, kw_only=True):
    """Grants a privilege, or revokes it if `revokes` is set. Idempotent."""

    grant: Grant
    revokes: bool = False

    def apply(self, policy: Policy) -> Policy:
        if not has_role(policy, self.grant.role):
            raise RoleNotFoundError
        check_grant(self.grant, groups_of(policy))
        return _with_grant(policy, self.grant, self.revokes)


class ChangeWideGrant(msgspec.Struct, frozen=True, kw_only=True):
    """A grant or revocation through the v2 API, which has no object type: the privilege determines the level.

    `database` and `collection` may be `*`.
    """

    role: str
    privilege: str
    database: str = DEFAULT_DATABASE
    collection: str = ANY
    grantor: str = ROOT
    revokes: bool = False

    def apply(self, policy: Policy) -> Policy:
        if not has_role(policy, self.role):
            raise RoleNotFoundError
        if self.privilege != ANY:
            _check_scope(self, groups_of(policy))
        about = PRIVILEGES.get(self.privilege)
        grant = Grant(
            role=self.role,
            object_type=ObjectType.GLOBAL if about is None else about.object_type,
            object_name=self.collection,
            privilege=self.privilege,
            database=self.database,
            grantor=self.grantor,
        )
        return _with_grant(policy, grant, self.revokes)


class CreateGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Creates an empty privilege group."""

    name: str

    def apply(self, policy: Policy) -> Policy:
        if self.name in PRIVILEGES or self.name in GROUPS or self.name == ALL:
            raise BadParameterError(
                f"privilege group name [{self.name}] is defined by built in privileges or privilege groups in system"
            )
        if self.name in groups_of(policy):
            raise BadParameterError(f"privilege group [{self.name}] already exists")
        return msgspec.structs.replace(policy, groups=(*policy.groups, PrivilegeGroup(name=self.name)))


class DropGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Drops a privilege group. Dropping a missing group is not an error."""

    name: str

    def apply(self, policy: Policy) -> Policy:
        _refuse_built_in(self.name)
        user = next((grant.role for grant in policy.grants if grant.privilege == self.name), None)
        if user is not None:
            raise RequestError(
                f"privilege group [{self.name}] is used by role [{user}], Use REVOKE API to revoke it first"
            )
        return msgspec.structs.replace(policy, groups=tuple(one for one in policy.groups if one.name != self.name))


class ChangeGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Adds privileges to a custom group, or removes them if `removes` is set.

    Group names expand to their members. All privileges of a group must have the same level.
    """

    name: str
    privileges: tuple[str, ...]
    removes: bool = False

    def apply(self, policy: Policy) -> Policy:
        _refuse_built_in(self.name)
        groups = groups_of(policy)
        if self.name not in groups:
            raise BadParameterError(f"there is no privilege group name [{self.name}] to operate")
        named: set[str] = set()
        for one in self.privileges:
            members = members_of(one, groups)
            if members is None:
                raise BadParameterError(
                    f"there is no privilege name or privilege group name [{one}] defined in system to operate"
                )
            named.update(members)
        old = set(groups[self.name])
        new = old - named if self.removes else old | named
        if len({PRIVILEGES[one].level for one in new}) > 1:
            raise BadParameterError(f"the privileges of group [{self.name}] must all be of the same level")
        changed = PrivilegeGroup(name=self.name, privileges=tuple(sorted(new)))
        return msgspec.structs.replace(
            policy, groups=tuple(changed if one.name == self.name else one for one in policy.groups)
        )


# --- rules ----------------------------------------------------------------------------------------------------------
def groups_of(policy: Policy) -> dict[str, tuple[str, ...]]:
    """Return the privileges of each custom group by name."""
    return {group.name: group.privileges for group in policy.groups}


def members_of(name: str, groups: Mapping[str, Iterable[str]]) -> Iterable[str] | None:
    """Return the privileges that a privilege or group name stands for, or None if it is unknown."""
    return (name,) if name in PRIVILEGES else GROUPS.get(name, groups.get(name))


def _refuse_built_in(name: str) -> None:
    if name in GROUPS:
        raise BadParameterError(f"the privilege group name [{name}] is defined by built in privilege groups in system")


def check_grant(grant: Grant, groups: Mapping[str, Iterable[str]]) -> None:
    """Raise RequestError unless the object type has the privilege. Groups have the type `Global`."""
    if grant.object_type not in ObjectType.__members__.values():
        supported = " ".join(ObjectType)
        raise RequestError(
            f"not found the object type[name: {grant.object_type}], supported the object types: [{supported}]"
        )
    name = grant.privilege
    about = PRIVILEGES.get(name)
    found = about.object_type if about is not None else ObjectType.GLOBAL
    if name != ANY and (found != grant.object_type or (about is None and name not in (ALL, *GROUPS, *groups))):
        raise RequestError(f"not found the privilege name[{name}] of the object type[{grant.object_type}]")


def _check_scope(requested: ChangeWideGrant, groups: Mapping[str, Iterable[str]]) -> None:
    """Require the grant's scope to be wide enough for the privilege, or for the widest level in a group."""
    members = PRIVILEGES if requested.privilege == ALL else members_of(requested.privilege, groups)
    if members is None:
        raise RequestError(f"not found the privilege name[{requested.privilege}]")
    levels = {PRIVILEGES[one].level for one in members}
    if PrivilegeLevel.CLUSTER in levels and (requested.database, requested.collection) != (ANY, ANY):
        _refuse_scope("dbName and collectionName should be *", PrivilegeLevel.CLUSTER, requested.privilege)
    if PrivilegeLevel.DATABASE in levels and requested.collection != ANY:
        _refuse_scope("collectionName should be *", PrivilegeLevel.DATABASE, requested.privilege)
    if requested.database == ANY and requested.collection != ANY:
        _refuse_scope("collectionName should be * where dbName is *", PrivilegeLevel.COLLECTION, requested.privilege)


def _refuse_scope(rule: str, level: PrivilegeLevel, privilege: str) -> None:
    raise BadParameterError(f"{rule} for the {level} level privilege: {privilege}")


def _with_grant(policy: Policy, grant: Grant, revokes: bool) -> Policy:
    """Add or remove a grant. Grants that differ only in their grantor are the same grant."""
    others = tuple(one for one in policy.grants if msgspec.structs.replace(one, grantor=grant.grantor) != grant)
    if not revokes:
        if len(others) < len(policy.grants):
            return policy
        others = (*others, grant)
    return msgspec.structs.replace(policy, grants=others)


# --- lookups --------------------------------------------------------------------------------------------------------
class GrantFilter(msgspec.Struct, frozen=True, kw_only=True):
    """Selects a role's grants in a database (`*`: any), filtered by the other fields that are not empty."""

    role: str
    object_type: str = ""
    object_name: str = ""
    privilege: str = ""
    database: str = DEFAULT_DATABASE
    grantor: str = ""


def select_grants(policy: Policy, requested: GrantFilter) -> tuple[Grant, ...]:
    """Return the matching grants. A grant on all databases matches every database."""
    if not has_role(policy, requested.role):
        raise RoleNotFoundError
    return tuple(
        grant
        for grant in policy.grants
        if grant.role == requested.role
        and (requested.database == ANY or grant.database in (requested.database, ANY))
        and requested.object_type in ("", grant.object_type)
        and requested.object_name in ("", grant.object_name)
        and requested.privilege in ("", grant.privilege)
        and requested.grantor in ("", grant.grantor)
    )


# --- dropped and renamed objects ------------------------------------------------------------------------------------
def without_collection(policy: Policy, database: str, name: str) -> Policy:
    """Remove the grants on a dropped collection, so that a new one with the same name does not inherit them."""
    grants = tuple(grant for grant in policy.grants if not _names(grant, database, name))
    return policy if len(grants) == len(policy.grants) else msgspec.structs.replace(policy, grants=grants)


def without_database(policy: Policy, database: str) -> Policy:
    """Remove the grants in a dropped database."""
    grants = tuple(grant for grant in policy.grants if grant.database != database)
    return policy if len(grants) == len(policy.grants) else msgspec.structs.replace(policy, grants=grants)


def with_renamed(policy: Policy, old: tuple[str, str], new: tuple[str, str]) -> Policy:
    """Move the grants on a renamed collection; `old` and `new` are (database, name)."""
    grants = tuple(
        msgspec.structs.replace(grant, database=new[0], object_name=new[1]) if _names(grant, *old) else grant
        for grant in policy.grants
    )
    return policy if grants == policy.grants else msgspec.structs.replace(policy, grants=tuple(dict.fromkeys(grants)))


def _names(grant: Grant, database: str, name: str) -> bool:
    """Return whether the grant is on exactly this collection."""
    return (grant.database, grant.object_name) == (database, name) and grant.object_type != ObjectType.USER
