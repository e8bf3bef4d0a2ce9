"""Protection against cross-site requests and DNS rebinding.

Any web page can send a POST to a port on its visitor's machine, and a DNS name that points at 127.0.0.1 lets it read
the response too. So a request with an Origin header is rejected unless it is same-origin or the origin is allowed. A
request that arrives over loopback must also have a local or allowed name in its `Host` header.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import ip_address
from urllib.parse import urlsplit

from elanus.http.application import Peer


def refusal(headers: Mapping[bytes, bytes], peer: Peer, allowed: frozenset[str]) -> str:
    """Return the reason to reject the request, or "". `allowed` has origins (`https://example.org`) and host names."""
    host = _host_of(headers.get(b"host", b"").decode("latin-1"))
    if _is_loopback(peer.address.rpartition(":")[0]) and not _is_local(host) and host not in allowed:
        return f"the host {host} is not this machine: allow it by the setting server.web_origins"
    origin = headers.get(b"origin", b"").decode("latin-1")
    if not origin or origin in allowed or "*" in allowed:
        return ""
    if origin != "null" and urlsplit(origin).netloc == headers.get(b"host", b"").decode("latin-1"):
        return ""
    return f"requests from web pages of {origin} are not allowed: add the origin to the setting server.web_origins"


def _host_of(text: str) -> str:
    """Return the host of `host:port` in lower case, without the brackets of an IPv6 address."""
    return (text.partition("]")[0].strip("[") if text.startswith("[") else text.partition(":")[0]).lower()


def _is_local(host: str) -> bool:
    return host in ("", "localhost") or host.endswith(".localhost") or _is_loopback(host)


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False
