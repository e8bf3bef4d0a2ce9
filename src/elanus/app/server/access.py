"""Prepares authentication and RBAC for the client listener, according to the settings."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final

from elanus.access.changes import ChangePassword, user_of
from elanus.access.errors import WrongPasswordError
from elanus.access.passwords import DEFAULT_ROOT_PASSWORD, check_password, hash_password, matches
from elanus.access.policy import FIRST_POLICY, ROOT, Policy
from elanus.app.config.settings import ROOT_PASSWORD_VARIABLE, AccessSettings, Settings, SettingsError
from elanus.app.server.exposure import is_network_reachable
from elanus.app.server.oidc import start_oidc
from elanus.app.server.process import Host
from elanus.base.errors import ElanusError
from elanus.meta.access import fetch_policy
from elanus.meta.store import MetaStore
from elanus.nodes.proxy.proxy import Proxy
from elanus.objects import paths
from elanus.objects.store import ObjectStore
from elanus.wire.auth.authenticate import Authenticator
from elanus.wire.auth.authorize import AccessGate

SALT_TOKENS: Final = 2
"""Each token has eight bytes."""


async def create_gate(proxy: Proxy, node_id: int, host: Host, settings: Settings) -> AccessGate:
    """Return the gate that authorizes calls, once root has the password that the settings name.

    That password replaces only the default one, unless the settings ask for a reset.
    """
    runtime = host.runtime
    if password := read_root_password(settings.access):
        salt = bytes.fromhex("".join(runtime.random.token() for _ in range(SALT_TOKENS)))
        password_hash = await runtime.compute.run_aside(hash_password, password, salt)
        await proxy.access.coordinator.set_first_password(password_hash)
        if settings.access.reset_root_password:
            await _reset_root(proxy, host, password, password_hash)
        elif password != DEFAULT_ROOT_PASSWORD:
            await _replace_default_password(proxy, host, password_hash)
    await proxy.access.fetch(node_id)
    return AccessGate(proxy, Authenticator(runtime, start_oidc(runtime, host.events, settings.access)))


def read_root_password(access: AccessSettings) -> str:
    """Return the password that the settings give root, or an empty string. Raises SettingsError."""
    password = first_password(access, os.environ)
    if access.reset_root_password and not password:
        raise SettingsError(
            f"--reset-root-password needs the new password in {ROOT_PASSWORD_VARIABLE} or access.root_password_file"
        )
    return password


async def check_root_password(
    settings: Settings, objects: ObjectStore, read_meta: Callable[[], Awaitable[MetaStore | None]]
) -> None:
    """Raise SettingsError if root would have the default password where that is not allowed. Only reads the store.

    `read_meta` returns None for a new store. It is called only if the answer depends on the stored password.
    """
    if not settings.access.enabled:
        return
    refusal = _describe_default_refusal(settings, is_secured=await objects.stat(paths.SECURED) is not None)
    if not refusal:
        return
    meta = None if settings.access.reset_root_password else await read_meta()
    policy = FIRST_POLICY if meta is None else (await fetch_policy(meta)).policy
    if matches(DEFAULT_ROOT_PASSWORD, _root_hash(policy)):
        raise SettingsError(refusal)


def check_new_root_password(settings: Settings) -> None:
    """Like `check_root_password`, for a store that does not exist yet."""
    if settings.access.enabled and (refusal := _describe_default_refusal(settings, is_secured=False)):
        raise SettingsError(refusal)


def _describe_default_refusal(settings: Settings, *, is_secured: bool) -> str:
    """Return why this start is refused if root has the default password now, or an empty string.

    `is_secured` tells whether the store has been served with access control.
    """
    password = read_root_password(settings.access)
    if password not in ("", DEFAULT_ROOT_PASSWORD):
        return ""
    if is_network_reachable(settings.server):
        reason = f"root has the default password, and other machines can reach {settings.server.host}"
    elif not password and not is_secured:
        reason = "the first start with access control needs a password for root"
    else:
        return ""
    return (
        f"{reason}. Name one of your own with access.root_password_file or {ROOT_PASSWORD_VARIABLE}. "
        f"In a compose file, add this line to the environment: {ROOT_PASSWORD_VARIABLE}: YOUR-PASSWORD"
    )


def _root_hash(policy: Policy) -> str:
    root = user_of(policy, ROOT)
    return "" if root is None else root.password_hash


async def _replace_default_password(proxy: Proxy, host: Host, password_hash: str) -> None:
    """Give root its first password in a store that has users or roles already, as after a restore."""
    old_hash = _root_hash(await proxy.policy())
    if old_hash != password_hash and await host.runtime.compute.run_aside(matches, DEFAULT_ROOT_PASSWORD, old_hash):
        with suppress(WrongPasswordError):  # Another proxy was faster.
            await _change_root(proxy, host, old_hash, password_hash)


async def _reset_root(proxy: Proxy, host: Host, password: str, password_hash: str) -> None:
    """Give root the password unless it already has it, since every process of the server calls this."""
    old_hash = _root_hash(await proxy.policy())
    if not await host.runtime.compute.run_aside(matches, password, old_hash):
        await _change_root(proxy, host, old_hash, password_hash)


async def _change_root(proxy: Proxy, host: Host, old_hash: str, password_hash: str) -> None:
    now_ms = host.runtime.clock.now_ms()
    await proxy.change_policy(
        ChangePassword(user=ROOT, old_hash=old_hash, password_hash=password_hash, modified_ms=now_ms)
    )
    host.events.info("access.root_password_reset")


def first_password(access: AccessSettings, environment: Mapping[str, str]) -> str:
    """Return the configured initial password of root, or an empty string. Raises SettingsError."""
    password, source = environment.get(ROOT_PASSWORD_VARIABLE, ""), ROOT_PASSWORD_VARIABLE
    if access.root_password_file:
        source = f"access.root_password_file = {access.root_password_file}"
        try:
            with open(access.root_password_file, encoding="utf-8") as file:
                password = file.readline().rstrip("\r\n")
        except (OSError, UnicodeDecodeError) as error:
            raise SettingsError(f"{source} cannot be read: {type(error).__name__}") from error
        if not password:
            raise SettingsError(f"{source}: its first line is empty; write the password there")
    if password:
        try:
            check_password(password)
        except ElanusError as error:
            raise SettingsError(f"{source}: {error.message}") from error
    return password
