"""Network addresses: normalizes URLs for an operator's allowlist, and keeps loopback connections off HTTP proxies."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import MutableMapping
from typing import Final, NamedTuple
from urllib.parse import urlsplit

_HOST: Final = re.compile(r"[a-z0-9_]([a-z0-9_.-]*[a-z0-9_])?|[0-9a-f:.]*:[0-9a-f:.]*")
"""A host name, an IPv4 address or an IPv6 address."""
_TARGET: Final = re.compile(r"[\x21\x24-\x7e]*")
_PORTS: Final = {"http": 80, "https": 443}


class Address(NamedTuple):
    """A URL split into origin and request target, so that the URL requested is exactly the URL checked."""

    origin: str
    target: str

    @property
    def url(self) -> str:
        return self.origin + self.target


def parse_address(text: str) -> Address:
    """Parse an http or https URL. Raises ValueError if it is malformed or contains credentials."""
    parts = urlsplit(text)
    host = (parts.hostname or "").lower()
    port = "" if parts.port in (None, _PORTS.get(parts.scheme)) else f":{parts.port}"
    target = parts.path + (f"?{parts.query}" if parts.query else "")
    if parts.scheme not in _PORTS or "@" in parts.netloc or not _HOST.fullmatch(host) or not _TARGET.fullmatch(target):
        raise ValueError(f"{text!r} is not a valid http or https address")
    return Address(f"{parts.scheme}://{f'[{host}]' if ':' in host else host}{port}", target)


def parse_origins(text: str) -> frozenset[str]:
    """Parse comma-separated origins into the form of `Address.origin`. Raises ValueError if one is invalid."""
    addresses = [parse_address(one.strip()) for one in text.split(",") if one.strip()]
    for address in addresses:
        if address.target.strip("/"):
            raise ValueError(f"{address.url!r} must be an origin such as {address.origin}, without a path or query")
    return frozenset(address.origin for address in addresses)


_NAMES: Final = ("localhost", "127.0.0.1", "::1")


def is_loopback(host: str) -> bool:
    """Return whether `host`, a name or address without a port, is reachable only from this machine."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def bypass_proxy_for_loopback(environment: MutableMapping[str, str]) -> None:
    """Add the loopback addresses to `no_proxy`, so that http_proxy, all_proxy and the like do not apply to them.

    This covers every library in this process and its children. Call it before any connection is opened.
    """
    provided = environment.get("no_proxy") or environment.get("NO_PROXY") or ""
    names = [name.strip() for name in provided.split(",") if name.strip()]
    if "*" not in names:
        names += [name for name in _NAMES if name not in names]
    environment["no_proxy"] = environment["NO_PROXY"] = ",".join(names)


def is_http_url(url: str) -> bool:
    """Return whether this is a well-formed http:// or https:// URL."""
    try:
        parts = urlsplit(url)
        has_address = bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
    has_stray_character = not url.isprintable() or any(character in url for character in ' "<>\\`')
    return parts.scheme in ("http", "https") and has_address and not has_stray_character
