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
_LOGIN: Final = r"://([^/{0}]*|[^/:@\[{0}]*:(?!\d*[/,])[^\n{0}]*)@"
"""The credentials in a URL, without the further characters {0}. A password may have an unescaped slash."""
_PORTS: Final = {"http": 80, "https": 443}


class Address(NamedTuple):
    """A URL split into origin and request target, so that the URL requested is exactly the URL checked."""

    origin: str
    target: str

    @property
    def url(self) -> str:
        return self.origin + self.target


def split_login(url: str) -> tuple[str, str]:
    """Return a URL without its credentials, and those as they were written. Any other text is returned as it is."""
    match = re.match(r"([A-Za-z][\w+.-]*)" + _LOGIN.format(""), url)
    return (url, "") if match is None else (f"{match[1]}://{url[match.end() :]}", match[2])


def hide_logins(text: str) -> str:
    """Return a text without the credentials of its URLs, for messages that repeat what could not be parsed."""
    return re.sub(_LOGIN.format(r"\s"), "://", text)


def parse_address(text: str) -> Address:
    """Parse an http or https URL. Raises ValueError if it is malformed or contains credentials."""
    parts = urlsplit(text)
    host = (parts.hostname or "").lower()
    port = "" if parts.port in (None, _PORTS.get(parts.scheme)) else f":{parts.port}"
    target = parts.path + (f"?{parts.query}" if parts.query else "")
    if parts.scheme not in _PORTS or "@" in parts.netloc or not _HOST.fullmatch(host) or not _TARGET.fullmatch(target):
        advice = ": it must not contain credentials" if "@" in parts.netloc else ""
        raise ValueError(f"{split_login(text)[0]!r} is not a valid http or https address{advice}")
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
