"""Connections of `http.client` to a server. `client.route_client` replaced them."""

from __future__ import annotations

from collections.abc import Callable
from http.client import HTTPConnection

from elanus.app.admin.backup_client import IDLE_S_MAX
from elanus.app.server_location import parse_endpoint
from elanus.client.endpoint import Endpoint


class _Connection(HTTPConnection):
    def __init__(self, endpoint: Endpoint) -> None:
        super().__init__(endpoint.host, timeout=IDLE_S_MAX)
        self._endpoint = endpoint

    def connect(self) -> None:
        self.sock = self._endpoint.open(self.timeout)


def reach(place: str, token: str) -> tuple[Callable[[], HTTPConnection], dict[str, str]]:
    """Return a connection factory for a server's URI or a data directory, and the headers that log in with `token`."""
    endpoint = parse_endpoint(place, token)
    headers = {"authorization": f"Basic {endpoint.authorization}"} if endpoint.authorization else {}
    return lambda: _Connection(endpoint), headers


def connector(place: str) -> Callable[[], HTTPConnection]:
    """Return a connection factory for a server's URI or a data directory."""
    return reach(place, "")[0]
