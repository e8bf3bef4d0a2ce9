"""Opens sockets to the server of a pymilvus client, with that client's TLS settings, credentials and HTTP proxy."""

from __future__ import annotations

import os
import socket
import ssl
from base64 import b64encode
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from http.client import HTTPException, HTTPResponse
from typing import Final, Protocol
from urllib.parse import SplitResult, unquote, urlsplit

from elanus.base.platform.authorities import find_fallback_authorities
from elanus.http.unix_buffers import enlarge_buffers

_UNIX: Final = "unix:"
_PROXY_VARIABLES: Final = ("grpc_proxy", "https_proxy", "http_proxy")
"""In gRPC's order. It reads only the lower-case names."""
_KEEPALIVE: Final = {
    "TCP_KEEPIDLE": 10,
    "TCP_KEEPALIVE": 10,
    "TCP_KEEPINTVL": 2,
    "TCP_KEEPCNT": 3,
    "TCP_USER_TIMEOUT": 20_000,
}
"""Detects a dead host during a call in about the time of pymilvus's keepalive pings. macOS calls the first option
by the second name."""


class IncompatiblePymilvusError(Exception):
    """The installed pymilvus lacks private state that the direct protocol depends on."""


class EmbeddedServer(Protocol):
    """The server process of an embedded store, which its clients restart."""

    def ensure(self) -> None:
        """Wait until the server is running. Raises ElanusError if it cannot be started."""
        ...

    def close(self) -> None:
        """Stop counting as a client of the server."""
        ...


@dataclass(frozen=True)
class TlsSettings:
    """The paths of PEM files ("" for none), and the name to expect in the server's certificate."""

    authority: str = ""
    certificate: str = ""
    key: str = ""
    server_name: str = ""

    @cached_property
    def context(self) -> ssl.SSLContext:
        """The context, which trusts the same certificates as gRPC."""
        authority = self.authority or os.environ.get("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH") or find_fallback_authorities()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if authority:
            context.load_verify_locations(authority)
        else:
            context.load_default_certs()
        if self.certificate:
            context.load_cert_chain(self.certificate, self.key)
        context.set_alpn_protocols(["http/1.1"])
        return context


@dataclass(frozen=True)
class Endpoint:
    """A server's address (`unix:/path` or `host:port`), and what a client sends there to identify itself."""

    address: str
    database: str = ""
    authorization: str = ""
    """`user:password` in base64, as gRPC sends it."""
    tls: TlsSettings | None = None
    uses_proxy: bool = True

    def __repr__(self) -> str:
        return f"Endpoint({self.address!r})"

    @property
    def host(self) -> str:
        """The value of the `Host` header."""
        return "localhost" if self.address.startswith(_UNIX) else self.address

    @property
    def server_name(self) -> str | None:
        """The name to expect in the server's certificate, or None without TLS."""
        return None if self.tls is None else self.tls.server_name or self.address.rpartition(":")[0].strip("[]")

    @property
    def headers(self) -> dict[str, str]:
        """The headers of every HTTP request."""
        headers = {"Host": self.host}
        if self.database:
            headers["DB-Name"] = self.database
        if self.authorization:
            headers["Authorization"] = f"Basic {self.authorization}"
        return headers

    def open(self, timeout_s: float | None) -> socket.socket:
        """Return a connected socket with this timeout. Raises OSError on failure."""
        if self.tls is None:
            return self.open_plain(timeout_s)
        return self.tls.context.wrap_socket(self.open_plain(timeout_s), server_hostname=self.server_name)

    def open_plain(self, timeout_s: float | None) -> socket.socket:
        """Like `open`, but leave the TLS handshake to the caller."""
        if self.address.startswith(_UNIX):
            return _open_unix(self.address.removeprefix(_UNIX), timeout_s)
        host, _, port = self.address.rpartition(":")
        host = host.strip("[]")
        proxy = proxy_for(host) if self.uses_proxy else None
        target = (host, int(port)) if proxy is None else (proxy.hostname, proxy.port or 443)
        opened = socket.create_connection(target, timeout_s)
        try:
            opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in _KEEPALIVE.items():
                with suppress(AttributeError, OSError):  # Not every system has every option.
                    opened.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
            if proxy is not None:
                _tunnel(opened, self.address, proxy)
        except BaseException:
            opened.close()
            raise
        return opened


def _open_unix(path: str, timeout_s: float | None) -> socket.socket:
    opened = socket.socket(socket.AF_UNIX)
    try:
        enlarge_buffers(opened)
        opened.settimeout(timeout_s)
        opened.connect(path)
    except BaseException:
        opened.close()
        raise
    return opened


def proxy_for(host: str) -> SplitResult | None:
    """Return the HTTP proxy through which gRPC reaches `host`, by the environment, or None."""
    url = next((os.environ[name] for name in _PROXY_VARIABLES if name in os.environ), "")
    excluded = os.environ.get("no_grpc_proxy", os.environ.get("no_proxy", ""))  # noqa: SIM112
    names = [name.strip().lower() for name in excluded.split(",") if name.strip()]
    if not url.startswith("http://") or any(name == "*" or host.lower().endswith(name) for name in names):
        return None
    return urlsplit(url)


def _tunnel(opened: socket.socket, address: str, proxy: SplitResult) -> None:
    headers = {"Host": address}
    if proxy.username:
        login = unquote(f"{proxy.username}:{proxy.password or ''}")
        headers["Proxy-Authorization"] = f"Basic {b64encode(login.encode()).decode()}"
    response = exchange(opened, f"CONNECT {address}", headers)
    response.close()
    if response.status // 100 != 2:
        raise ConnectionError(f"the HTTP proxy refused to connect to {address}: {response.status} {response.reason}")


def request_head(request: str, headers: dict[str, str]) -> bytes:
    """Encode an HTTP/1.1 request up to its body. Raises OSError if a header cannot be sent."""
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    if lines.count("\n") != len(headers):
        raise ConnectionError("a header contains a line break")
    return f"{request} HTTP/1.1\r\n{lines}\r\n".encode()


def exchange(opened: socket.socket, request: str, headers: dict[str, str], body: bytes = b"") -> HTTPResponse:
    """Send an HTTP/1.1 `request` (method and target) and read the response's head. Raises OSError on failure."""
    opened.sendall(request_head(request, headers) + body)
    response = HTTPResponse(opened)
    try:
        response.begin()
    except HTTPException as error:
        response.close()
        raise ConnectionError(f"the server does not speak HTTP/1.1: {error!r}") from error
    return response
