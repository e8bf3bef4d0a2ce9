"""An HTTP proxy that gives a local object store S3's latency and bandwidth, and records every request."""

from __future__ import annotations

import bisect
import re
import select
import socket
import socketserver
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from io import BufferedIOBase
from typing import Final, NamedTuple

READ_S: Final = 0.025
WRITE_S: Final = 0.05
"""Also the latency of a listing."""
CONNECTION_BYTES_PER_S: Final = 90e6
CHUNK_BYTES: Final = 1 << 20
LINK_TURN_BYTES: Final = 1 << 15


class Request(NamedTuple):
    """A finished request. `size_bytes` counts the bodies in both directions."""

    start_s: float
    end_s: float
    method: str
    path: str
    size_bytes: int


def nominal_s(method: str, path: str, size_bytes: int) -> float:
    """Return how long S3 would take."""
    is_slow = method in ("PUT", "POST") or "list-type" in path
    return (WRITE_S if is_slow else READ_S) + size_bytes / CONNECTION_BYTES_PER_S


class Traffic(list[Request]):
    """The requests of a period."""

    @property
    def mb(self) -> float:
        return sum(request.size_bytes for request in self) / 1e6

    @property
    def round_trips(self) -> int:
        """The longest chain of requests that do not overlap. A busy machine can only lengthen it."""
        return round(self._longest_chain(lambda _: 1))

    @property
    def store_s(self) -> float:
        """The duration of the longest such chain on S3, without any CPU time."""
        return self._longest_chain(lambda request: nominal_s(request.method, request.path, request.size_bytes))

    def _longest_chain(self, weigh: Callable[[Request], float]) -> float:
        ends_s: list[float] = []
        longest = [0.0]  # among the first i requests to end
        for request in sorted(self, key=lambda request: request.end_s):
            before = longest[bisect.bisect_right(ends_s, request.start_s)]
            longest.append(max(longest[-1], before + weigh(request)))
            ends_s.append(request.end_s)
        return longest[-1]


class LatencyProxy(socketserver.ThreadingTCPServer):
    """Forwards to a port on the loopback interface. Each request takes `slowdown` times as long as on S3.

    The files of segments share a link of `link_bytes_per_s`, unless that is 0.
    """

    daemon_threads = True
    request_queue_size = 1024

    def __init__(self, target_port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        self.port = self.server_address[1]
        self.target_port = target_port
        self.slowdown = 0.0
        self.link_bytes_per_s = 0.0
        self._link_lock, self._link_free_s = threading.Lock(), 0.0
        self.requests: list[Request] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def send_over_link(self, connection: socket.socket, data: bytes) -> None:
        """Send data, in turns with the other connections."""
        for start in range(0, len(data), LINK_TURN_BYTES):
            if bytes_per_s := self.link_bytes_per_s:
                with self._link_lock:
                    turn_s = min(LINK_TURN_BYTES, len(data) - start) / bytes_per_s
                    due_s = self._link_free_s = max(self._link_free_s, time.monotonic()) + turn_s
                time.sleep(max(0.0, due_s - time.monotonic()))
            connection.sendall(data[start : start + LINK_TURN_BYTES])

    @contextmanager
    def record(self, slowdown: float, path_pattern: str = "") -> Iterator[Traffic]:
        """Yield the traffic of the block, which is complete after it. Outside such blocks there is no latency."""
        traffic, first = Traffic(), len(self.requests)
        self.slowdown = slowdown
        try:
            yield traffic
        finally:
            self.slowdown = 0.0
        traffic.extend(request for request in self.requests[first:] if re.search(path_pattern, request.path))


class _Connection(socketserver.StreamRequestHandler):
    server: LatencyProxy
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with suppress(OSError, EOFError), socket.create_connection(("127.0.0.1", self.server.target_port)) as store:
            store.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with store.makefile("rb") as responses:
                # The store closes idle connections, which the client must notice before it sends a request.
                while store not in select.select([self.connection, store], [], [])[0]:
                    self._forward(store, responses)

    def _forward(self, store: socket.socket, responses: BufferedIOBase) -> None:
        head = _read_head(self.rfile)
        start_s = time.monotonic()
        method, path = head.decode().split()[:2]
        store.sendall(head)
        size_bytes = 0
        for chunk in _read_body(head, self.rfile):
            store.sendall(chunk)
            size_bytes += len(chunk)
        response_head = _read_head(responses)
        body = [] if method == "HEAD" else list(_read_body(response_head, responses))
        size_bytes += sum(map(len, body))
        due_s = start_s + self.server.slowdown * nominal_s(method, path, size_bytes)
        time.sleep(max(0.0, due_s - time.monotonic()))
        self.server.requests.append(Request(start_s, time.monotonic(), method, path, size_bytes))
        for chunk in (response_head, *body):
            if self.server.link_bytes_per_s and "/segments/" in path:
                self.server.send_over_link(self.connection, chunk)
            else:
                self.connection.sendall(chunk)


def _read_head(stream: BufferedIOBase) -> bytes:
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        if not (line := stream.readline()):
            raise EOFError
        head += line
    return head


def _read_body(head: bytes, stream: BufferedIOBase) -> Iterator[bytes]:
    if b"transfer-encoding: chunked" in head.lower():
        while line := stream.readline():
            size_bytes = int(line.split(b";")[0], 16)
            yield line + stream.read(size_bytes + 2)
            if not size_bytes:
                return
        raise EOFError
    length = re.search(rb"\ncontent-length: *(\d+)", head.lower())
    left_bytes = int(length[1]) if length else 0
    while left_bytes:
        if not (chunk := stream.read(min(CHUNK_BYTES, left_bytes))):
            raise EOFError
        left_bytes -= len(chunk)
        yield chunk
