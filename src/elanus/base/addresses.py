"""Normalizes user-supplied HTTP URLs so that they can be checked against an operator's allowlist."""

from __future__ import annotations

import re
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
