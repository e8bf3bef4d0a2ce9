"""Protection against cross-site requests and DNS rebinding.

Any web page can send a POST to a port on its visitor's machine, and a DNS name that points at 127.0.0.1 lets it read
the response too. So a request with an Origin header is rejected unless it is same-origin or the origin is allowed. The
`Host` header must also be local or allowed if the request arrives over loopback. A container's published port hides
that, so on a server without logins, a request from a web page must name an IP address, or a local or allowed host. A
page on HTTPS is exempt: its certificate proves the name.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address

from elanus.http.application import Peer


def refusal(headers: Mapping[bytes, bytes], peer: Peer, allowed: frozenset[str], *, has_logins: bool = False) -> str:
    """Return the reason to reject the request, or "". `allowed` has origins (`https://example.org`) and host names."""
    authority, origin = (headers.get(name, b"").decode("latin-1") for name in (b"host", b"origin"))
    host = _host_of(authority)
    is_foreign = not _is_local(host) and host not in allowed
    foreign_host = f"the host {host} is not this machine: allow it by the setting server.web_origins"
    if is_foreign and _is_loopback(peer.address.rpartition(":")[0]):
        return foreign_host
    if not origin or origin in allowed or "*" in allowed or origin == f"https://{authority}":
        return ""
    if origin == f"http://{authority}":
        return foreign_host if is_foreign and not has_logins and _ip_address(host) is None else ""
    return f"requests from web pages of {origin} are not allowed: add the origin to the setting server.web_origins"


def _host_of(text: str) -> str:
    """Return the host of `host:port` in lower case, without the brackets of an IPv6 address."""
    return (text.partition("]")[0].strip("[") if text.startswith("[") else text.partition(":")[0]).lower()


def _is_local(host: str) -> bool:
    return host in ("", "localhost") or host.endswith(".localhost") or _is_loopback(host)


def _is_loopback(host: str) -> bool:
    return (address := _ip_address(host)) is not None and address.is_loopback


def _ip_address(host: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(host.strip("[]"))
    except ValueError:
        return None
