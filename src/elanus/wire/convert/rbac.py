"""Decodes RBAC requests into the policy changes of `access`, and encodes responses from a policy."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from elanus.access.changes import CreateRole, DescribeRole, DropRole, DropUser, GiveRole, TakeRole
from elanus.access.grants import (
    ChangeGrant,
    ChangeGroup,
    ChangeWideGrant,
    CreateGroup,
    DropGroup,
    GrantFilter,
    select_grants,
)
from elanus.access.passwords import is_hash
from elanus.access.policy import ROOT, Grant, Policy, PrivilegeGroup, Role, User
from elanus.access.privileges import GROUPS
from elanus.access.restore import RestorePolicy
from elanus.base.errors import Action, ElanusError
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.requests import NewUserRequest, PasswordRequest, UserRequest
from elanus.model.schema import DEFAULT_DATABASE
from elanus.nodes.protocols.contracts import Frontend
from elanus.wire.proto.messages import messages
from elanus.wire.proto.parse import parse
from elanus.wire.status import in_response, status_of

_ADD: Final = 0
_LISTED_GROUPS: Final = tuple(name for name in GROUPS if name.startswith(("Cluster", "Database", "Collection")))


# --- users and roles ------------------------------------------------------------------------------------------------
def _password(encoded: str, user: str) -> str:
    try:
        return b64decode(encoded, validate=True).decode()
    except ValueError as error:
        raise RequestError(f"the password of {user} is not UTF-8 text in base64") from error


def decode_create_user(data: bytes, database: str) -> NewUserRequest:
    message = parse("CreateCredentialRequest", data)
    password = _password(message.password, message.username)
    return NewUserRequest(user=message.username, password=password, description=message.description)


def changed_by(request: PasswordRequest, caller: str) -> PasswordRequest:
    """Mark the request as a reset if root sets another user's password without giving the old one."""
    is_reset = caller == ROOT and request.user != ROOT and not request.old_password
    return msgspec.structs.replace(request, is_reset=is_reset)


def decode_update_user(data: bytes, database: str) -> PasswordRequest:
    message = parse("UpdateCredentialRequest", data)
    return PasswordRequest(
        user=message.username,
        old_password=_password(message.oldPassword, message.username),
        password=_password(message.newPassword, message.username),
        description=message.description,
    )


def decode_drop_user(data: bytes, database: str) -> DropUser:
    return DropUser(user=parse("DeleteCredentialRequest", data).username)


def user(data: bytes, database: str) -> UserRequest:
    message = parse("SelectUserRequest", data)
    return UserRequest(user=message.user.name, with_roles=message.include_role_info)


def decode_create_role(data: bytes, database: str) -> CreateRole:
    entity = parse("CreateRoleRequest", data).entity
    return CreateRole(role=Role(name=entity.name, description=entity.description))


def decode_alter_role(data: bytes, database: str) -> DescribeRole:
    message = parse("AlterRoleRequest", data)
    return DescribeRole(role=message.role_name, description=message.description)


def decode_drop_role(data: bytes, database: str) -> DropRole:
    message = parse("DropRoleRequest", data)
    return DropRole(role=message.role_name, forced=message.force_drop)


def role(data: bytes, database: str) -> tuple[str, bool]:
    """Return the role name (empty: all roles) and whether to include each role's users."""
    message = parse("SelectRoleRequest", data)
    return message.role.name, message.include_user_info


def user_role(data: bytes, database: str) -> GiveRole | TakeRole:
    message = parse("OperateUserRoleRequest", data)
    kind = GiveRole if message.type == _ADD else TakeRole
    return kind(user=message.username, role=message.role_name)


def user_names(policy: Policy) -> bytes:
    return _serialize(messages().ListCredUsersResponse(usernames=sorted(one.name for one in policy.users)))


def users(request: UserRequest, policy: Policy) -> bytes:
    """Encode a SelectUser response. It has no results for an unknown user."""
    message = messages().SelectUserResponse()
    for one in sorted(policy.users, key=lambda one: one.name):
        if request.user in ("", one.name):
            result = message.results.add(user={"name": one.name}, description=one.description)
            result.roles.extend(_roles(one.roles) if request.with_roles else ())
    return _serialize(message)


def roles(request: tuple[str, bool], policy: Policy) -> bytes:
    """Encode a SelectRole response. It has no results for an unknown role."""
    requested, with_users = request
    message = messages().SelectRoleResponse()
    for one in sorted(policy.roles, key=lambda one: one.name):
        if requested in ("", one.name):
            result = message.results.add(role={"name": one.name, "description": one.description})
            members = [user.name for user in policy.users if one.name in user.roles] if with_users else []
            result.users.extend(messages().UserEntity(name=name) for name in sorted(members))
    return _serialize(message)


def _roles(names: Sequence[str]) -> list[Any]:
    return [messages().RoleEntity(name=name) for name in sorted(names)]


# --- grants ---------------------------------------------------------------------------------------------------------
def _grant(entity: Any, database: str) -> Grant:
    return Grant(
        role=entity.role.name,
        object_type=entity.object.name,
        object_name=entity.object_name,
        privilege=entity.grantor.privilege.name,
        database=entity.db_name or database or DEFAULT_DATABASE,
        grantor=entity.grantor.user.name or ROOT,
    )


def decode_grant(data: bytes, database: str) -> ChangeGrant:
    message = parse("OperatePrivilegeRequest", data)
    return ChangeGrant(grant=_grant(message.entity, database), revokes=message.type != _ADD)


def decode_wide_grant(data: bytes, database: str) -> ChangeWideGrant:
    message = parse("OperatePrivilegeV2Request", data)
    return ChangeWideGrant(
        role=message.role.name,
        privilege=message.grantor.privilege.name,
        database=message.db_name or database or DEFAULT_DATABASE,
        collection=message.collection_name,
        grantor=message.grantor.user.name or ROOT,
        revokes=message.type != _ADD,
    )


def granted_by(request: ChangeGrant | ChangeWideGrant, user: str) -> ChangeGrant | ChangeWideGrant:
    """Return the request with `user` as its grantor, whatever the client sent."""
    if isinstance(request, ChangeWideGrant):
        return msgspec.structs.replace(request, grantor=user)
    return msgspec.structs.replace(request, grant=msgspec.structs.replace(request.grant, grantor=user))


def decode_select_grants(data: bytes, database: str) -> GrantFilter:
    entity = parse("SelectGrantRequest", data).entity
    return GrantFilter(
        role=entity.role.name,
        object_type=entity.object.name,
        object_name=entity.object_name,
        privilege=entity.grantor.privilege.name,
        database=entity.db_name or database or DEFAULT_DATABASE,
        grantor=entity.grantor.user.name,
    )


async def find_grants(frontend: Frontend, question: GrantFilter) -> tuple[Grant, ...]:
    """Return the matching grants of a role, which must exist."""
    return select_grants(await frontend.policy(), question)


def _fill_grant(entity: Any, grant: Grant) -> None:
    entity.role.name = grant.role
    entity.object.name = grant.object_type
    entity.object_name = grant.object_name
    entity.db_name = grant.database
    entity.grantor.user.name = grant.grantor
    entity.grantor.privilege.name = grant.privilege


def grants(found: Sequence[Grant]) -> bytes:
    message = messages().SelectGrantResponse()
    for grant in found:
        _fill_grant(message.entities.add(), grant)
    return _serialize(message)


# --- groups ---------------------------------------------------------------------------------------------------------
def decode_create_group(data: bytes, database: str) -> CreateGroup:
    return CreateGroup(name=parse("CreatePrivilegeGroupRequest", data).group_name)


def decode_drop_group(data: bytes, database: str) -> DropGroup:
    return DropGroup(name=parse("DropPrivilegeGroupRequest", data).group_name)


def decode_change_group(data: bytes, database: str) -> ChangeGroup:
    message = parse("OperatePrivilegeGroupRequest", data)
    return ChangeGroup(
        name=message.group_name,
        privileges=tuple(one.name for one in message.privileges),
        removes=message.type != _ADD,
    )


def _fill_group(entity: Any, name: str, privileges: Sequence[str]) -> None:
    entity.group_name = name
    entity.privileges.extend(messages().PrivilegeEntity(name=one) for one in privileges)


def groups(policy: Policy) -> bytes:
    """Encode the custom privilege groups and the built-in cluster, database and collection groups."""
    message = messages().ListPrivilegeGroupsResponse()
    for group in policy.groups:
        _fill_group(message.privilege_groups.add(), group.name, group.privileges)
    for name in _LISTED_GROUPS:
        _fill_group(message.privilege_groups.add(), name, sorted(GROUPS[name]))
    return _serialize(message)


# --- backups --------------------------------------------------------------------------------------------------------
def backup(policy: Policy) -> bytes:
    message = messages().BackupRBACMetaResponse()
    meta = message.RBAC_meta
    for one in policy.users:
        meta.users.add(user=one.name, password=one.password_hash, roles=_roles(one.roles))
    for retained in policy.roles:
        meta.roles.add(name=retained.name, description=retained.description)
    for grant in policy.grants:
        _fill_grant(meta.grants.add(), grant)
    for group in policy.groups:
        _fill_group(meta.privilege_groups.add(), group.name, group.privileges)
    return _serialize(message)


def restore(data: bytes, database: str) -> RestorePolicy:
    meta = parse("RestoreRBACMetaRequest", data).RBAC_meta
    unusable = next((one.user for one in meta.users if not is_hash(one.password)), None)
    if unusable is not None:
        raise BadParameterError(f"the backup has no bcrypt hash of the password of user {unusable}")
    retained = Policy(
        users=tuple(
            User(name=one.user, password_hash=one.password, roles=tuple(role.name for role in one.roles))
            for one in meta.users
        ),
        roles=tuple(Role(name=one.name, description=one.description) for one in meta.roles),
        grants=tuple(_grant(one, "") for one in meta.grants),
        groups=tuple(
            PrivilegeGroup(name=one.group_name, privileges=tuple(part.name for part in one.privileges))
            for one in meta.privilege_groups
        ),
    )
    return RestorePolicy(backup=retained)


# --- responses ------------------------------------------------------------------------------------------------------
def refused(number: int, error_code: int, request: Any, error: ElanusError) -> bytes:
    """Encode an RBAC error. An invalid request gets this call's own deprecated `error_code`.

    `number` is the field number of the status in the response.
    """
    status = status_of(error)
    if error.action is Action.FIX_REQUEST:
        status.error_code = error_code
    return in_response(number, status)


def _serialize(message: Any) -> bytes:
    message.status.SetInParent()
    data: bytes = message.SerializeToString()
    return data
