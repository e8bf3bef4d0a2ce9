"""Addresses that a server listens on: `host:port`, `[::1]:port`, `unix:/path`."""

from __future__ import annotations

from typing import Final

from elanus.base.errors import InUseError
from elanus.model.errors import BadParameterError

UNIX_PATH_BYTES_MAX: Final = 107
_UNIX: Final = "unix:"


def socket_path(address: str) -> str:
    """The path of a Unix socket; empty for any other address. BadParameterError when the system takes none so long."""
    if not address.startswith(_UNIX):
        return ""
    path = address.removeprefix(_UNIX)
    if len(path.encode()) > UNIX_PATH_BYTES_MAX:
        raise BadParameterError(f"the socket path {address} is longer than {UNIX_PATH_BYTES_MAX} bytes")
    return path


def taken(address: str) -> InUseError:
    """What is wrong when nobody can listen there."""
    return InUseError(f"cannot listen on {address}: it is in use, or not an address of this host")
