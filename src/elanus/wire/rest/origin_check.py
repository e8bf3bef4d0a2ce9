"""Which requests a web page may make.

Any page that a user looks at can send a POST to a port of their own machine, and a name that its owner points at
127.0.0.1 makes the answer readable, too. So a request that comes from a page (`Origin`) is refused unless the page is
one of ours or was allowed, and one that reaches us over loopback must name this machine, not a name of somebody else.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import ip_address
from urllib.parse import urlsplit

from elanus.http.application import Peer


def refusal(headers: Mapping[bytes, bytes], peer: Peer, allowed: frozenset[str]) -> str:
    """Why the request is refused; empty: it is not. `allowed`: origins (`https://example.org`) and host names."""
    host = _host_of(headers.get(b"host", b"").decode("latin-1"))
    if _is_loopback(peer.address.rpartition(":")[0]) and not _is_local(host) and host not in allowed:
        return f"the host {host} is not this machine: allow it by the setting server.web_origins"
    origin = headers.get(b"origin", b"").decode("latin-1")
    if not origin or origin in allowed or "*" in allowed:
        return ""
    if origin != "null" and urlsplit(origin).netloc == headers.get(b"host", b"").decode("latin-1"):
        return ""
    return f"pages of {origin} may not ask this server: allow them by the setting server.web_origins"


def _host_of(text: str) -> str:
    """The name in `name:port`, an address without its brackets."""
    return (text.partition("]")[0].strip("[") if text.startswith("[") else text.partition(":")[0]).lower()


def _is_local(host: str) -> bool:
    return host in ("", "localhost") or host.endswith(".localhost") or _is_loopback(host)


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False
