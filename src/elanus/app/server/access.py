"""Prepares authentication and RBAC for the client listener, according to the settings."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Final

from elanus.access.changes import ChangePassword, user_of
from elanus.access.passwords import DEFAULT_ROOT_PASSWORD, check_password, hash_password, matches
from elanus.access.policy import ROOT, User
from elanus.app.config.settings import ROOT_PASSWORD_VARIABLE, AccessSettings, ServerSettings, Settings, SettingsError
from elanus.app.server.oidc import start_oidc
from elanus.app.server.process import Host
from elanus.base.addresses import is_loopback
from elanus.base.errors import ElanusError
from elanus.nodes.proxy.proxy import Proxy
from elanus.wire.auth.authenticate import Authenticator
from elanus.wire.auth.authorize import AccessGate

SALT_TOKENS: Final = 2
"""Each token has eight bytes."""


async def create_gate(proxy: Proxy, node_id: int, host: Host, settings: Settings) -> AccessGate:
    """Return the gate that authorizes calls. Raises SettingsError if root has the default password on an open port."""
    runtime = host.runtime
    if password := read_root_password(settings.access):
        salt = bytes.fromhex("".join(runtime.random.token() for _ in range(SALT_TOKENS)))
        password_hash = await runtime.compute.run_aside(hash_password, password, salt)
        await proxy.access.coordinator.set_first_password(password_hash)
        if settings.access.reset_root_password:
            await _reset_root(proxy, host, password, password_hash)
    await proxy.access.fetch(node_id)
    check_root_password(proxy.rights().user(ROOT), settings.server)
    return AccessGate(proxy, Authenticator(runtime, start_oidc(runtime, host.events, settings.access)))


def read_root_password(access: AccessSettings) -> str:
    """Return the password that the settings give root, or an empty string. Raises SettingsError."""
    password = first_password(access, os.environ)
    if access.reset_root_password and not password:
        raise SettingsError(
            f"--reset-root-password needs the new password in {ROOT_PASSWORD_VARIABLE} or access.root_password_file"
        )
    return password


def check_root_password(root: User | None, server: ServerSettings) -> None:
    """Raise SettingsError if root has the default password on a port that other machines can reach."""
    if is_network_reachable(server) and root is not None and matches(DEFAULT_ROOT_PASSWORD, root.password_hash):
        raise SettingsError(
            f"root has the default password, and other machines can reach {server.host}. For a "
            f"new store, set another password with access.root_password_file or {ROOT_PASSWORD_VARIABLE}; "
            "for an existing one, start with --host 127.0.0.1, change the password of root, and restart. "
            f"In a compose file, add this line to the environment: {ROOT_PASSWORD_VARIABLE}: YOUR-PASSWORD"
        )


async def _reset_root(proxy: Proxy, host: Host, password: str, password_hash: str) -> None:
    """Give root the password unless it already has it, since every process of the server calls this."""
    root = user_of(await proxy.policy(), ROOT)
    old_hash = "" if root is None else root.password_hash
    if not await host.runtime.compute.run_aside(matches, password, old_hash):
        now_ms = host.runtime.clock.now_ms()
        await proxy.change_policy(
            ChangePassword(user=ROOT, old_hash=old_hash, password_hash=password_hash, modified_ms=now_ms)
        )
        host.events.info("access.root_password_reset")


def is_unauthenticated(settings: Settings) -> bool:
    """Return whether other machines can reach the port without authenticating."""
    return is_network_reachable(settings.server) and not settings.access.enabled and not settings.server.tls_authority


def is_network_reachable(server: ServerSettings) -> bool:
    """Return whether other machines can reach the port."""
    return not server.unix_path and not is_loopback(server.host)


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
