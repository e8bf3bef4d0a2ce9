"""The proxy's RBAC calls. Plaintext passwords never leave the proxy; only their hashes are stored."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from elanus.access.api_keys import AddKey, NewKeyRequest, generate_token, hash_token, parse_key_id
from elanus.access.changes import ChangePassword, CreateRole, CreateUser, DescribeUser, user_of
from elanus.access.errors import PrivilegeGroupNameError, WrongPasswordError
from elanus.access.grants import ChangeGroup, CreateGroup
from elanus.access.passwords import check_password, check_user_name, hash_password, matches
from elanus.access.policy import ApiKey, User
from elanus.access.restore import PolicyChange, RestorePolicy
from elanus.base.runtime.interfaces import Runtime
from elanus.model.errors import BadParameterError
from elanus.model.requests import NewUserRequest, PasswordRequest
from elanus.nodes.protocols.contracts import Coordinator
from elanus.rows.names import name_fault


class AccessCalls:
    """Manages users, roles and grants. Passwords are hashed one at a time, so that a login waits for one at most."""

    def __init__(self, runtime: Runtime, coordinator: Coordinator) -> None:
        self._runtime = runtime
        self._coordinator = coordinator
        self._passwords = asyncio.Lock()

    async def change_policy(self, request: PolicyChange) -> None:
        if isinstance(request, CreateRole):
            check_role_name(request.role.name)
        elif isinstance(request, CreateGroup | ChangeGroup):
            check_group_name(request.name)
        elif isinstance(request, RestorePolicy):
            for user in request.backup.users:
                check_user_name(user.name)
            for role in request.backup.roles:
                check_role_name(role.name)
            for group in request.backup.groups:
                check_group_name(group.name)
        await self._coordinator.change_policy(request)

    async def create_user(self, request: NewUserRequest) -> None:
        check_user_name(request.user)
        check_password(request.password)
        now_ms = self._runtime.clock.now_ms()
        user = User(
            name=request.user,
            password_hash=await self._hash_password(request.password),
            description=request.description,
            created_ms=now_ms,
            modified_ms=now_ms,
        )
        await self._coordinator.change_policy(CreateUser(user=user))

    async def update_user(self, request: PasswordRequest) -> None:
        if request.description and not request.password and not request.old_password:
            described = DescribeUser(
                user=request.user, description=request.description, modified_ms=self._runtime.clock.now_ms()
            )
            await self._coordinator.change_policy(described)
            return
        check_password(request.password)
        user = user_of(await self._coordinator.policy(), request.user)
        old_hash = "" if user is None else user.password_hash
        if not (request.is_reset and user) and not await self._run_password_job(
            matches, request.old_password, old_hash
        ):
            raise WrongPasswordError(request.user)
        change = ChangePassword(
            user=request.user,
            old_hash=old_hash,
            password_hash=await self._hash_password(request.password),
            modified_ms=self._runtime.clock.now_ms(),
            description=request.description,
        )
        await self._coordinator.change_policy(change)

    async def create_key(self, request: NewKeyRequest) -> tuple[ApiKey, str]:
        token = generate_token(self._runtime.random)
        now_ms = self._runtime.clock.now_ms()
        key = ApiKey(
            key_id=parse_key_id(token),
            digest=hash_token(token),
            description=request.description,
            created_ms=now_ms,
            expires_ms=now_ms + round(1000 * request.lifetime_s) if request.lifetime_s else 0,
        )
        await self._coordinator.change_policy(AddKey(user=request.user, key=key))
        return key, token

    async def _hash_password(self, password: str) -> str:
        salt = bytes.fromhex(self._runtime.random.token() + self._runtime.random.token())
        return await self._run_password_job(hash_password, password, salt)

    async def _run_password_job[V, T](self, function: Callable[[str, V], T], password: str, known: V) -> T:
        async with self._passwords:
            return await self._runtime.compute.run_aside(function, password, known)


def check_role_name(name: str) -> None:
    """Validate a role name: like a collection name, but `$` is allowed after the first character."""
    fault = name_fault("role", name[0] + name[1:].replace("$", "_")) if name else "role name should not be empty"
    if fault:
        raise BadParameterError(f"Invalid role name: {name}. {fault}")


def check_group_name(name: str) -> None:
    """Validate a privilege group name, by the rules for collection names."""
    if not name:
        raise PrivilegeGroupNameError(name, "privilege group name should not be empty")
    fault = name_fault("privilege group", name).replace("privilege group name", f"privilege group name {name}")
    if "can only contain" in fault:
        raise BadParameterError(fault)
    if fault:
        raise PrivilegeGroupNameError(name, fault)
