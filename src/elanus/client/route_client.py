"""Posts to a server's HTTP routes: REST, status and backups."""

from __future__ import annotations

import json
import socket
from base64 import b64encode
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from datetime import datetime
from http.client import HTTPException
from typing import Any, NamedTuple

from elanus.base.errors import ElanusError, UnavailableError
from elanus.client.endpoint import Endpoint, exchange


class RouteResponse(NamedTuple):
    """A complete HTTP response."""

    status: int
    content_type: str
    body: bytes


class RouteClient:
    """A blocking client that reuses its connections. Threads may share it."""

    def __init__(self, endpoint: Endpoint, timeout_s: float | None) -> None:
        """`timeout_s` bounds each silence of the server."""
        self._endpoint = endpoint
        self._timeout_s = timeout_s
        self._idle: list[socket.socket] = []

    def post(self, path: str, body: bytes, headers: Mapping[str, str]) -> RouteResponse:
        """Send a request once. Raises UnavailableError if no complete response arrives."""
        all_headers = {**self._endpoint.headers, **headers, "Content-Length": str(len(body))}
        connection = None
        try:
            connection = self._connection()
            with exchange(connection, f"POST {path}", all_headers, body) as response:
                result = RouteResponse(response.status, response.getheader("content-type", ""), response.read())
            if not response.will_close:
                self._idle.append(connection)
                connection = None
            return result
        except (OSError, HTTPException) as error:
            self.close()  # After a restart of the server, each idle connection would cost another attempt.
            reason = str(error) or type(error).__name__
            raise UnavailableError(f"{self._endpoint.address} does not answer {path}: {reason}") from error
        finally:
            if connection is not None:
                connection.close()

    def _connection(self) -> socket.socket:
        try:
            return self._idle.pop()
        except IndexError:
            return self._endpoint.open(self._timeout_s)

    def close(self) -> None:
        """Close the idle connections."""
        with suppress(IndexError):  # Another thread may take the last one.
            while self._idle:
                self._idle.pop().close()


def post_json(
    endpoint: Endpoint,
    path: str,
    body: Mapping[str, Any],
    timeout_s: float | None,
    make_error: Callable[[int, str], Exception],
) -> Any:
    """Send `body` as JSON, once, and return the response's `data`. Raises `make_error(code, message)` on failure."""
    sent = json.dumps(body, default=_plain).encode()
    headers = {"Content-Type": "application/json"}
    if timeout_s is not None:
        headers["Request-Timeout"] = str(timeout_s)
    try:
        with closing(RouteClient(endpoint, timeout_s)) as client:
            status, _, received = client.post(path, sent, headers)
    except UnavailableError as error:
        raise make_error(error.code, error.message) from error
    try:
        reply = json.loads(received)
        code = reply["code"]
    except ValueError, KeyError, TypeError:
        reason = f"{endpoint.address} {describe_unserved(path, status)}; it needs a current Elanus server"
        raise make_error(ElanusError.code, reason) from None
    if code:
        raise make_error(code, reply.get("message", ""))
    return reply.get("data")


def describe_unserved(path: str, status: int) -> str:
    """Return the words in the error of `post_json` for a response that is not one of the REST API."""
    return f"does not serve {path} (HTTP {status})"


def _plain(value: Any) -> Any:
    """Convert NumPy values, times and binary vectors for JSON."""
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, bytes):
        return b64encode(value).decode()
    if not hasattr(value, "tolist"):
        raise TypeError(f"{type(value).__name__} cannot be sent as JSON")
    return value.tolist()
