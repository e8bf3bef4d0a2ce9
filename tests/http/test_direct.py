"""The server's end of the direct protocol: framing, limits, cancellation and shutdown."""

from __future__ import annotations

import random
import socket
from contextlib import closing, suppress

import pytest

from elanus.http.direct_frames import CLOSING, PROTOCOL, REQUEST, RESPONSE, TARGET, encode_head
from elanus.http.grpc import Status
from elanus.http.limits import HttpLimits
from tests.http.sites import ECHO, HOLD, PATIENT_S, WRITE, Served, serving


def request(path: str, message: bytes) -> bytes:
    head = encode_head(path, [("dbname", "default")])
    return REQUEST.pack(len(message), len(head)) + head + message


class DirectClient:
    """An upgraded connection."""

    def __init__(self, served: Served) -> None:
        self.socket = socket.create_connection(("127.0.0.1", served.port), 10)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._file = self.socket.makefile("rb")
        self.socket.sendall(f"GET {TARGET} HTTP/1.1\r\nhost: h\r\nupgrade: {PROTOCOL}\r\n\r\n".encode())
        assert self._file.readline().startswith(b"HTTP/1.1 101")
        while self._file.readline().strip():
            pass

    def close(self) -> None:
        self._file.close()
        self.socket.close()

    def read(self) -> tuple[int, bytes] | None:
        """Return the next status and body, or None if the server has closed the connection."""
        with suppress(ConnectionResetError):
            if sizes := self._file.read(RESPONSE.size):
                size, status = RESPONSE.unpack(sizes)
                return status, self._file.read(size)
        return None

    def call(self, path: str, message: bytes = b"") -> tuple[int, bytes] | None:
        self.socket.sendall(request(path, message))
        return self.read()


def test_requests_may_be_split_anywhere() -> None:
    rng = random.Random(1)
    with serving() as served, closing(DirectClient(served)) as client:
        for size in (0, 1, 100, 3_000_000, *rng.choices(range(50), k=30)):
            message = rng.randbytes(size)
            data = request(ECHO, message)
            while data:
                cut = rng.choice((1, 3, 20, 1 + size))
                client.socket.sendall(data[:cut])
                data = data[cut:]
                served.until(lambda: True)  # lets the server read this part alone
            assert client.read() == (0, message)
        served.until(lambda: served.usage.buffered_bytes == 0)
    assert served.reports == []


def test_an_error_ends_only_its_call() -> None:
    with serving(HttpLimits(request_bytes_max=1000)) as served, closing(DirectClient(served)) as client:
        assert client.call("/test.Service/Refuse") == (Status.UNAUTHENTICATED, "who are you? 100 % unknown: ü".encode())
        assert client.call("/test.Service/Fail") == (Status.INTERNAL, b"the server encountered an unexpected error")
        assert [type(error) for error in served.reports] == [KeyError]
        for path in ("/nowhere", "/test.Service/Many", ""):
            assert client.call(path) == (Status.UNIMPLEMENTED, b"unknown method")
        for size in (1001, 2_000_000):
            refusal = f"message larger than max ({size} bytes): split it into several requests"
            assert client.call(ECHO, bytes(size)) == (Status.RESOURCE_EXHAUSTED, refusal.encode())
        assert client.call(ECHO, bytes(1000)) == (0, bytes(1000))
        assert served.usage.buffered_bytes == 0


def test_incomplete_requests_share_the_buffer_limit() -> None:
    with serving(HttpLimits(buffered_bytes_max=1000, silence_s_max=PATIENT_S)) as served:
        with closing(DirectClient(served)) as slow, closing(DirectClient(served)) as other:
            slow.socket.sendall(request(ECHO, bytes(2000))[:900])
            served.until(lambda: served.holds(900))
            refused = other.call(ECHO, bytes(1_000_000))
            assert refused is not None and refused[0] == Status.UNAVAILABLE
        served.until(lambda: served.usage.buffered_bytes == 0)


@pytest.mark.parametrize("sent_bytes", [3, 30])
def test_a_stalled_request_is_disconnected(sent_bytes: int) -> None:
    with serving(HttpLimits(silence_s_max=0.05)) as served, closing(DirectClient(served)) as client:
        client.socket.sendall(request(ECHO, bytes(100))[:sent_bytes])
        assert client.read() is None


@pytest.mark.parametrize("is_in_one_write", [True, False])
def test_a_client_that_does_not_wait_for_its_response_is_disconnected(is_in_one_write: bool) -> None:
    with serving() as served, closing(DirectClient(served)) as client:
        client.socket.sendall(request(HOLD, b"") * (1 + is_in_one_write))
        if not is_in_one_write:
            served.until(lambda: served.begun == 1)
            client.socket.sendall(request(HOLD, b""))
        assert client.read() is None
        served.until(lambda: served.begun == served.ended)


def test_disconnecting_cancels_a_read_but_not_a_write() -> None:
    with serving() as served:
        for count, path in enumerate((WRITE, HOLD), 1):
            with closing(DirectClient(served)) as client:
                client.socket.sendall(request(path, b""))
                served.until(lambda count=count: served.begun == count)  # type: ignore[misc]
        served.until(lambda: served.ended == 1 and not served.server._host.connections)
        assert len(served.server._host.left) == 1
        served.loop.call_soon_threadsafe(served.gate.set)
        served.until(lambda: served.ended == 2 and not served.server._host.left)


def test_a_retired_connection_finishes_its_call_and_runs_no_other() -> None:
    with serving() as served, closing(DirectClient(served)) as busy, closing(DirectClient(served)) as idle:
        busy.socket.sendall(request(HOLD, b"held"))
        served.until(lambda: served.begun == 1)
        served.until(lambda: not any(one.retire() for one in served.server._host.connections))
        assert idle.read() == (CLOSING, b"")
        with suppress(OSError):
            idle.socket.sendall(request(WRITE, b""))
        served.loop.call_soon_threadsafe(served.gate.set)
        assert [busy.read(), busy.read(), busy.read(), idle.read()] == [(0, b"held"), (CLOSING, b""), None, None]
        assert served.begun == 1
