"""Protection against cross-site requests and DNS rebinding.

Any web page can send a POST to a port on its visitor's machine, and a DNS name that points at 127.0.0.1 lets it read
the response too. So a request with an Origin header is rejected unless it is same-origin or the origin is allowed. The
`Host` header must also be local or allowed if the request arrives over loopback. A container's published port hides
that, so on a server without logins, a request from a web page must name an IP address, or a local or allowed host. A
page on HTTPS is exempt: its certificate proves the name.

The host does not matter if every request needs a secret login, which such a page lacks. Root's default password is
no secret.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from elanus.base.lru import LruCache
from elanus.http.application import Peer
from elanus.wire.dispatch import RpcDispatcher

LOGGED_HOSTS_MAX: Final = 256
"""The refusal of a host is logged once, as long as it is among this many."""
LOGGED_CHARACTERS_MAX: Final = 255


class OriginCheck:
    """Applies `refusal` to the requests of one listener, and logs the first refusal of each host."""

    def __init__(self, calls: RpcDispatcher, allowed: frozenset[str]) -> None:
        self._calls = calls
        self._allowed = allowed
        self._logged_hosts: LruCache[str, bool] = LruCache(LOGGED_HOSTS_MAX)

    async def find_refusal(self, headers: Mapping[bytes, bytes], peer: Peer) -> str:
        """Return the reason to reject the request, or ""."""
        gate = self._calls.gate
        reason = refusal(headers, peer, self._allowed, has_logins=gate is not None)
        if not reason:
            return ""
        host = _host_of(headers.get(b"host", b"").decode("latin-1"))
        if gate is not None and not _refuse_origin(headers, self._allowed):
            if await gate.has_secret_logins():
                return ""
            reason += ", or change the default password of root"
        logged_host = host[:LOGGED_CHARACTERS_MAX]
        if self._logged_hosts.get(logged_host) is None:
            self._logged_hosts.put(logged_host, True)
            self._calls.events.warning(
                "rest.request_refused", host=logged_host, reason=reason[: 2 * LOGGED_CHARACTERS_MAX]
            )
        return reason


def refusal(headers: Mapping[bytes, bytes], peer: Peer, allowed: frozenset[str], *, has_logins: bool = False) -> str:
    """Return the reason to reject the request, or "". `allowed` has origins (`https://example.org`) and host names."""
    authority, origin = (headers.get(name, b"").decode("latin-1") for name in (b"host", b"origin"))
    host = _host_of(authority)
    is_foreign = not _is_local(host) and host not in allowed
    foreign_host = f"the host {host} is not this machine: allow it by the setting server.web_origins"
    if is_foreign and _is_loopback(peer.address.rpartition(":")[0]):
        return foreign_host
    if reason := _refuse_origin(headers, allowed):
        return reason
    is_own_page = origin == f"http://{authority}" and allowed.isdisjoint((origin, "*"))
    return foreign_host if is_own_page and is_foreign and not has_logins and _ip_address(host) is None else ""


def _refuse_origin(headers: Mapping[bytes, bytes], allowed: frozenset[str]) -> str:
    """Return the reason to reject a request from a page of another origin, or ""."""
    authority, origin = (headers.get(name, b"").decode("latin-1") for name in (b"host", b"origin"))
    if origin in ("", f"http://{authority}", f"https://{authority}") or origin in allowed or "*" in allowed:
        return ""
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
