"""Changes to users and roles. Each change's `apply` returns the new policy or raises an error."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from elanus.access.errors import BuiltInError, RoleNotFoundError, UserNotFoundError, WrongPasswordError
from elanus.access.policy import ADMIN, PUBLIC, ROOT, Policy, Role, User
from elanus.model.errors import BadParameterError, RequestError

DEFAULT_ROLES: Final = (ADMIN, PUBLIC)
USER_DESCRIPTION_BYTES_MAX: Final = 1024
"""Users may describe themselves without any privilege, and all of them share one record."""


class CreateUser(msgspec.Struct, frozen=True, kw_only=True):
    """Creates `user`, given as it is to be stored."""

    user: User

    def apply(self, policy: Policy) -> Policy:
        _check_description(self.user.description)
        return with_users(policy, (self.user,))


class ChangePassword(msgspec.Struct, frozen=True, kw_only=True):
    """Changes a password. `old_hash` is the hash that the caller verified; an empty description keeps the old one."""

    user: str
    old_hash: str
    password_hash: str
    modified_ms: int
    description: str = ""

    def __repr__(self) -> str:
        return f"ChangePassword({self.user!r})"

    def apply(self, policy: Policy) -> Policy:
        old = user_of(policy, self.user)
        if old is None or old.password_hash != self.old_hash:
            raise WrongPasswordError(self.user)
        _check_description(self.description, old.description)
        new = msgspec.structs.replace(
            old,
            password_hash=self.password_hash,
            description=self.description or old.description,
            modified_ms=self.modified_ms,
        )
        return with_user(policy, new)


class DescribeUser(msgspec.Struct, frozen=True, kw_only=True):
    """Changes a user's description."""

    user: str
    description: str
    modified_ms: int

    def apply(self, policy: Policy) -> Policy:
        old = user_of(policy, self.user)
        if old is None:
            raise UserNotFoundError
        _check_description(self.description, old.description)
        return with_user(
            policy, msgspec.structs.replace(old, description=self.description, modified_ms=self.modified_ms)
        )


def _check_description(description: str, stored: str = "") -> None:
    """Raise BadParameterError if a user's new description is too long. The stored one may come from a restore."""
    if description != stored and len(description.encode()) > USER_DESCRIPTION_BYTES_MAX:
        raise BadParameterError(f"a user's description may have {USER_DESCRIPTION_BYTES_MAX} bytes: shorten it")


def lengthens_description(change: object, policy: Policy) -> bool:
    """Return whether the change gives an existing user a longer description."""
    if not isinstance(change, ChangePassword | DescribeUser):
        return False
    old = user_of(policy, change.user)
    return old is not None and len(change.description.encode()) > len(old.description.encode())


class DropUser(msgspec.Struct, frozen=True, kw_only=True):
    """Drops a user. Dropping a missing user is not an error."""

    user: str

    def apply(self, policy: Policy) -> Policy:
        if self.user == ROOT:
            raise BuiltInError("root user cannot be deleted")
        return msgspec.structs.replace(policy, users=tuple(one for one in policy.users if one.name != self.user))


class CreateRole(msgspec.Struct, frozen=True, kw_only=True):
    """Creates `role`, given as it is to be stored."""

    role: Role

    def apply(self, policy: Policy) -> Policy:
        return with_roles(policy, (self.role,))


class DescribeRole(msgspec.Struct, frozen=True, kw_only=True):
    """Changes a role's description."""

    role: str
    description: str

    def apply(self, policy: Policy) -> Policy:
        if not has_role(policy, self.role):
            raise RoleNotFoundError
        described = (
            msgspec.structs.replace(role, description=self.description) if role.name == self.role else role
            for role in policy.roles
        )
        return msgspec.structs.replace(policy, roles=tuple(described))


class DropRole(msgspec.Struct, frozen=True, kw_only=True):
    """Drops a role and removes it from its users. With `forced`, its grants are dropped too."""

    role: str
    forced: bool = False

    def apply(self, policy: Policy) -> Policy:
        if self.role in DEFAULT_ROLES:
            raise BuiltInError(f"the role[{self.role}] is a default role, which can't be dropped")
        if not has_role(policy, self.role):
            raise RoleNotFoundError
        if not self.forced and any(grant.role == self.role for grant in policy.grants):
            raise RequestError("fail to drop the role that it has privileges. Use REVOKE API to revoke privileges")
        return msgspec.structs.replace(
            policy,
            users=tuple(_without_role(user, self.role) for user in policy.users),
            roles=tuple(role for role in policy.roles if role.name != self.role),
            grants=tuple(grant for grant in policy.grants if grant.role != self.role),
        )


class GiveRole(msgspec.Struct, frozen=True, kw_only=True):
    """Assigns a role to a user. Idempotent."""

    user: str
    role: str

    def apply(self, policy: Policy) -> Policy:
        if not has_role(policy, self.role):
            raise RoleNotFoundError
        user = user_of(policy, self.user)
        if user is None:
            raise UserNotFoundError
        roles = user.roles if self.role in user.roles else (*user.roles, self.role)
        return with_user(policy, msgspec.structs.replace(user, roles=roles))


class TakeRole(msgspec.Struct, frozen=True, kw_only=True):
    """Removes a role from a user. It is not an error if the user lacks the role or does not exist."""

    user: str
    role: str

    def apply(self, policy: Policy) -> Policy:
        if not has_role(policy, self.role):
            raise RoleNotFoundError
        user = user_of(policy, self.user)
        return policy if user is None else with_user(policy, _without_role(user, self.role))


def with_users(policy: Policy, added: Sequence[User]) -> Policy:
    """Return the policy with these users added. Raises RequestError if a name is taken."""
    if (name := _taken_name(policy.users, added)) is not None:
        raise RequestError(f"user already exists: {name}")
    return msgspec.structs.replace(policy, users=(*policy.users, *added))


def with_roles(policy: Policy, added: Sequence[Role]) -> Policy:
    """Return the policy with these roles added. Raises RequestError if a name is taken."""
    if (name := _taken_name(policy.roles, added)) is not None:
        raise RequestError(f'role [name:"{name}"] already exists')
    return msgspec.structs.replace(policy, roles=(*policy.roles, *added))


def _taken_name(known: Sequence[User | Role], added: Sequence[User | Role]) -> str | None:
    names = {one.name for one in known}
    for one in added:
        if one.name in names:
            return one.name
        names.add(one.name)
    return None


def _without_role(user: User, role: str) -> User:
    return msgspec.structs.replace(user, roles=tuple(one for one in user.roles if one != role))


# --- lookups --------------------------------------------------------------------------------------------------------
def user_of(policy: Policy, name: str) -> User | None:
    """Return the user with this name, or None."""
    return next((user for user in policy.users if user.name == name), None)


def with_user(policy: Policy, changed: User) -> Policy:
    """Return the policy with `changed` replacing the user of the same name."""
    return msgspec.structs.replace(
        policy, users=tuple(changed if user.name == changed.name else user for user in policy.users)
    )


def has_role(policy: Policy, name: str) -> bool:
    """Return whether the role exists."""
    return any(role.name == name for role in policy.roles)
