"""Turns the URI or data directory by which a command names a server into an endpoint."""

from __future__ import annotations

from base64 import b64encode
from dataclasses import replace
from typing import Final
from urllib.parse import unquote, urlsplit

from elanus.app.embedded_link import is_closed_to_writers, keep_serving, link_to
from elanus.base.errors import Action, ElanusError
from elanus.client.endpoint import Endpoint, TlsSettings

PORT: Final = 19530
HTTPS_PORT: Final = 443
RETRY_DEADLINE_S: Final = 60.0
"""How long a backup call is retried."""


class PlaceError(ElanusError):
    """The given address does not identify a usable server."""

    code = 1100
    action = Action.FIX_REQUEST


def parse_endpoint(location: str, token: str, tls: TlsSettings | None = None) -> Endpoint:
    """Return the endpoint of a server's URI or a data directory. `token` is `USER:PASSWORD` or empty.

    Raises PlaceError for an invalid URI, and InUseError or StorageError for an unusable directory.
    """
    is_uri = "://" in location or location.startswith("unix:")
    if is_uri:
        url = urlsplit(location)
    else:
        url = urlsplit(keep_serving(link_to(location, read_only=is_closed_to_writers(location))))
        token = url.netloc.rpartition("@")[0] or token  # the secret of an embedded server on loopback
    authorization = b64encode(token.encode()).decode()
    if url.scheme == "unix":
        return Endpoint(f"unix:{unquote(url.path)}", authorization=authorization)
    try:
        host, port = url.hostname, url.port or PORT
    except ValueError as error:
        raise PlaceError(f"{location}: {error}") from None
    if url.scheme not in ("http", "tcp", "https") or not host:
        raise PlaceError(
            f"{location}: give a server as http://HOST:PORT or https://HOST:PORT, or give a data directory"
        )
    tls = (tls or TlsSettings()) if url.scheme == "https" else None
    host = f"[{host}]" if ":" in host else host
    return Endpoint(f"{host}:{port}", authorization=authorization, tls=tls, uses_proxy=False)


def parse_client_uri(uri: str, token: str, database: str, tls: TlsSettings | None = None) -> Endpoint:
    """Return the endpoint that pymilvus would use. Raises PlaceError for an invalid URI.

    Unlike in `parse_endpoint`, the URI may hold a login and a database, HTTPS has its usual port, and the
    environment's HTTP proxy applies.
    """
    if uri.startswith("unix:"):
        return replace(parse_endpoint(uri, token), database=database)
    url = urlsplit(uri)
    login, _, address = url.netloc.rpartition("@")
    if not url.hostname:
        address = f"localhost{address}"
    if url.scheme == "https" and ":" not in address.rpartition("]")[2]:
        address += f":{HTTPS_PORT}"
    endpoint = parse_endpoint(f"{url.scheme}://{address}", token or login.removesuffix(":"), tls)
    return replace(endpoint, database=database or url.path.strip("/").partition("/")[0], uses_proxy=True)
