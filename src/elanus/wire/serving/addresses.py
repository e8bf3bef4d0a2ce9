"""Listen addresses: `host:port`, `[::1]:port` or `unix:/path`."""

from __future__ import annotations

from typing import Final

from elanus.base.errors import InUseError
from elanus.model.errors import BadParameterError

UNIX_PATH_BYTES_MAX: Final = 107
_UNIX: Final = "unix:"


def socket_path(address: str) -> str:
    """Return a Unix socket's path, or "" for any other address. Raises BadParameterError if it is too long."""
    if not address.startswith(_UNIX):
        return ""
    path = address.removeprefix(_UNIX)
    if len(path.encode()) > UNIX_PATH_BYTES_MAX:
        raise BadParameterError(f"the socket path {address} is longer than {UNIX_PATH_BYTES_MAX} bytes")
    return path


def address_in_use(address: str) -> InUseError:
    """Return the error for an address that cannot be bound."""
    return InUseError(f"cannot listen on {address}: it is in use, or not an address of this host")
