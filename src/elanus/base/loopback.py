"""Detects loopback addresses and keeps connections to them from going through a proxy."""

from __future__ import annotations

import ipaddress
from collections.abc import MutableMapping
from typing import Final

_NAMES: Final = ("localhost", "127.0.0.1", "::1")


def is_loopback(host: str) -> bool:
    """Return whether `host`, a name or address without a port, is reachable only from this machine."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def keep_direct(environment: MutableMapping[str, str]) -> None:
    """Add the loopback addresses to `no_proxy`, so that http_proxy, all_proxy and the like do not apply to them.

    This covers every library in this process and its children. Call it before any connection is opened.
    """
    given = environment.get("no_proxy") or environment.get("NO_PROXY") or ""
    names = [name.strip() for name in given.split(",") if name.strip()]
    if "*" not in names:
        names += [name for name in _NAMES if name not in names]
    environment["no_proxy"] = environment["NO_PROXY"] = ",".join(names)
