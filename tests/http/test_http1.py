"""Plain requests over HTTP/1.1."""

from __future__ import annotations

import http.client
import random
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from elanus.http import http1, uploads
from elanus.http.limits import MIB, HttpLimits
from tests.http.sites import serving
from tests.support.waiting import WAIT_S_MAX


def talk(port: int, *parts: bytes) -> bytes:
    """Send bytes and return everything that the server sends until it closes the connection."""
    with socket.create_connection(("127.0.0.1", port), 10) as client:
        for part in parts:
            client.sendall(part)
        response = b""
        while more := client.recv(65536):
            response += more
        return response


def test_one_connection_many_requests() -> None:
    with serving() as served:
        client = http.client.HTTPConnection("127.0.0.1", served.port, timeout=WAIT_S_MAX)
        for number, body in enumerate((b"", b"abc", bytes(3_000_000))):
            client.request("POST", f"/{number}", body)
            response = client.getresponse()
            assert response.read().decode() == f"POST /{number} 127.0.0.1:{served.port} {len(body)}"
        client.request("HEAD", "/x")
        assert client.getresponse().read() == b""
        client.request("POST", "/chunked", iter([b"12", b"345"]), encode_chunked=True)
        assert client.getresponse().read().endswith(b" 5")
        assert served.usage.buffered_bytes == 0
        client.close()
    assert served.reports == []


def test_a_slow_body_holds_up_later_ones_only_briefly() -> None:
    bodies = uploads.Uploads(lambda earlier_bytes: not earlier_bytes)
    assert bodies.may_continue("slow", MIB, 0.0)
    assert not bodies.may_continue("second", MIB, 1.0)
    assert bodies.may_continue("slow", 2 * MIB, 1.5)
    assert bodies.may_continue("second", MIB, 2.5)
    assert not bodies.may_continue("third", MIB, 2.5)


def test_a_large_body_waits_for_earlier_ones_and_a_small_one_does_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploads, "PRECEDENCE_S_MAX", WAIT_S_MAX)
    size_bytes, pauses = 8 * MIB, []
    head = b"POST /x HTTP/1.1\r\nhost: h\r\nconnection: close\r\ncontent-length: %d\r\n\r\n"

    def may_receive(earlier_bytes: int) -> bool:
        pauses.extend([earlier_bytes] * bool(earlier_bytes))
        return not earlier_bytes

    with serving() as served, ThreadPoolExecutor() as pool:
        served.may_receive = may_receive
        with socket.create_connection(("127.0.0.1", served.port), WAIT_S_MAX) as first:
            first.sendall(head % size_bytes + bytes(MIB))
            served.until(lambda: served.holds(MIB))
            second = pool.submit(talk, served.port, head % size_bytes, bytes(size_bytes))
            served.until(lambda: len(pauses) > 2)
            assert not served.holds(3 * MIB)
            assert talk(served.port, head % 1000, bytes(1000)).endswith(b" 1000")
        assert second.result().endswith(b" %d" % size_bytes)
        assert served.usage.buffered_bytes == 0
    assert served.reports == []


def test_pipelined_requests_are_answered_in_order() -> None:
    with serving() as served:
        requests = [b"GET /%d HTTP/1.1\r\nhost: h\r\n\r\n" % number for number in range(5)]
        last = b"GET /last HTTP/1.1\r\nhost: h\r\nconnection: close\r\n\r\n"
        response = talk(served.port, b"".join(requests) + last)
    positions = [response.index(b"GET /%d h" % number) for number in range(5)]
    assert positions == sorted(positions)
    assert response.endswith(b"GET /last h 0")


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"nonsense\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n\r\n", 400),  # no host
        (b"GET / HTTP/1.1\r\nhost: h\r\nx: " + b"y" * 70_000, 431),
        (b"POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 99999999999999999999\r\n\r\n", 413),
        (b"POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 200001\r\n\r\n", 413),
        (b"POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 1, 2\r\n\r\n", 400),
        (b"GET /fail HTTP/1.1\r\nhost: h\r\n\r\n", 500),
    ],
)
def test_refusals(request_bytes: bytes, status: int) -> None:
    with serving(HttpLimits(request_bytes_max=200_000)) as served:
        response = talk(served.port, request_bytes)
    assert response.startswith(b"HTTP/1.1 %d " % status)
    assert b"secret" not in response


def test_expect_100_continue() -> None:
    with serving() as served, socket.create_connection(("127.0.0.1", served.port), 10) as client:
        client.sendall(b"POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 2\r\nexpect: 100-continue\r\n\r\n")
        assert client.recv(1000).startswith(b"HTTP/1.1 100 ")
        client.sendall(b"ab")
        assert client.recv(1000).startswith(b"HTTP/1.1 200 ")


def test_fuzzed_requests_do_not_affect_server() -> None:
    source = random.Random(5)
    whole = b"POST /x HTTP/1.1\r\nhost: h\r\ncontent-length: 5\r\n\r\nhelloGET / HTTP/1.1\r\nhost: h\r\n\r\n"
    with serving() as served:
        for _ in range(300):
            data = bytearray(whole)
            for _ in range(source.randint(1, 5)):
                data[source.randrange(len(data))] = source.randrange(256)
            with socket.create_connection(("127.0.0.1", served.port), 10) as client:
                client.sendall(bytes(data))
        served.until(lambda: not served.server._host.connections)
        assert served.usage.buffered_bytes == 0
    assert served.reports == []


@pytest.mark.parametrize("linger_s", [0.0, 3600.0])
def test_retired_connection_in_use_announces_its_close(monkeypatch: pytest.MonkeyPatch, linger_s: float) -> None:
    monkeypatch.setattr(http1, "LINGER_S", linger_s)
    with serving() as served, socket.create_connection(("127.0.0.1", served.port), timeout=30) as client:

        def closes() -> bool:
            client.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            with http.client.HTTPResponse(client) as response:
                response.begin()
                response.read()
                return response.will_close

        async def retire() -> None:
            next(iter(served.server._host.connections)).retire()

        assert not closes()
        served.run(retire())
        if linger_s:
            assert closes()
        assert client.recv(1) == b""
