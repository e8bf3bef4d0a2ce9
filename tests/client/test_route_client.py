"""The connection pool of the client for HTTP routes."""

from __future__ import annotations

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from elanus.base.errors import UnavailableError
from elanus.client.endpoint import Endpoint
from elanus.client.route_client import RouteClient
from tests.support.waiting import WAIT_S_MAX

CONNECTIONS = 4


def test_broken_idle_connections_cost_one_attempt() -> None:
    all_connected = threading.Barrier(CONNECTIONS)
    accepted: list[socket.socket] = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            if self.path == "/together":
                accepted.append(self.connection)
                all_connected.wait(WAIT_S_MAX)
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, ThreadPoolExecutor(CONNECTIONS + 1) as threads:
        threads.submit(server.serve_forever, 0.01)
        try:
            with closing(RouteClient(Endpoint(f"127.0.0.1:{server.server_port}", uses_proxy=False), 30)) as client:
                list(threads.map(lambda _: client.post("/together", b"", {}), range(CONNECTIONS)))
                for connection in accepted:
                    connection.shutdown(socket.SHUT_RDWR)
                with pytest.raises(UnavailableError):
                    client.post("/", b"", {})
                assert client.post("/", b"", {}).status == 200
        finally:
            server.shutdown()
