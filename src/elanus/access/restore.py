"""Restores an RBAC backup, and defines what all policy changes have in common."""

from __future__ import annotations

import msgspec

from elanus.access.api_keys import AddKey, RevokeKey
from elanus.access.changes import (
    DEFAULT_ROLES,
    ChangePassword,
    CreateRole,
    CreateUser,
    DescribeRole,
    DescribeUser,
    DropRole,
    DropUser,
    GiveRole,
    TakeRole,
    with_roles,
    with_users,
)
from elanus.access.errors import RoleNotFoundError
from elanus.access.grants import (
    ChangeGrant,
    ChangeGroup,
    ChangeWideGrant,
    CreateGroup,
    DropGroup,
    check_grant,
    groups_of,
)
from elanus.access.policy import ROOT, Policy


class RestorePolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Atomically adds everything in `backup`, failing if any of its names is taken.

    Built-in users and roles already exist and are skipped, so `root` keeps its password.
    """

    backup: Policy

    def apply(self, policy: Policy) -> Policy:
        new_roles = tuple(role for role in self.backup.roles if role.name not in DEFAULT_ROLES)
        new_users = tuple(user for user in self.backup.users if user.name != ROOT)
        policy = with_users(with_roles(policy, new_roles), new_users)
        for group in self.backup.groups:
            policy = CreateGroup(name=group.name).apply(policy)
            policy = ChangeGroup(name=group.name, privileges=group.privileges).apply(policy)
        roles, groups = {role.name for role in policy.roles}, groups_of(policy)
        if not roles.issuperset(role for user in self.backup.users for role in user.roles):
            raise RoleNotFoundError
        for grant in self.backup.grants:
            if grant.role not in roles:
                raise RoleNotFoundError
            check_grant(grant, groups)
        known = {msgspec.structs.replace(grant, grantor="") for grant in policy.grants}
        new = {msgspec.structs.replace(grant, grantor=""): grant for grant in self.backup.grants}
        added = tuple(grant for key, grant in new.items() if key not in known)
        return msgspec.structs.replace(policy, grants=(*policy.grants, *added))


PolicyChange = (
    CreateUser
    | ChangePassword
    | DescribeUser
    | DropUser
    | CreateRole
    | DropRole
    | GiveRole
    | TakeRole
    | ChangeGrant
    | ChangeWideGrant
    | CreateGroup
    | DropGroup
    | ChangeGroup
    | RestorePolicy
    | DescribeRole
    | AddKey
    | RevokeKey
)
"""Any change to the RBAC policy. Other releases identify each type by its position, so only append to this union."""


def revokes_access(change: PolicyChange) -> bool:
    """Return whether the change may revoke access or changes a password.

    This holds even if the change turns out to be a no-op: the request that made it first may still be waiting for a
    proxy with the old policy.
    """
    if isinstance(change, ChangeGrant | ChangeWideGrant):
        return change.revokes
    if isinstance(change, ChangeGroup):
        return change.removes
    return isinstance(change, ChangePassword | DropUser | DropRole | TakeRole | DropGroup | RevokeKey)
