"""Known resource exhaustion attacks each hit a limit, while other clients are still served."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import grpc
import pytest

from elanus.http import frames
from elanus.http.frames import Code, frame
from elanus.http.limits import HttpLimits
from tests.http.sites import ECHO, HOLD, PATIENT_S, WRITE, RawClient, Served, serving

TIGHT = HttpLimits(
    request_bytes_max=1_000_000,
    requests_max=20,
    buffered_bytes_max=3_000_000,
    idle_frames_max=500,
    idle_frames_per_s=10,
    silence_s_max=0.3,
)
ROUNDS = 3000


def resets(client: RawClient) -> bytes:
    return b"".join(
        client.call(number, b"", WRITE) + frames.reset(number, Code.CANCEL) for number in range(1, 2 * ROUNDS, 2)
    )


FLOODS: dict[str, Callable[[RawClient], bytes]] = {
    "pings": lambda client: ROUNDS * frame(frames.PING, 0, 0, bytes(8)),
    "settings": lambda client: ROUNDS * frame(frames.SETTINGS, 0, 0),
    "priorities": lambda client: ROUNDS * frame(frames.PRIORITY, 0, 1, bytes(5)),
    "unknown frames": lambda client: ROUNDS * frame(99, 0, 0),
    "empty data": lambda client: client.request(1) + ROUNDS * frame(frames.DATA, 0, 1),
    "windows": lambda client: client.request(1) + ROUNDS * frames.window(0, 1),
    "headers without end": lambda client: (
        client.request(1, flags=0) + ROUNDS * frame(frames.CONTINUATION, 0, 1, b"\x00\x01a\x01b")
    ),
    "requests that are reset": resets,
}


@pytest.mark.parametrize("name", FLOODS)
def test_floods_end_the_connection(name: str) -> None:
    with serving(TIGHT) as served, RawClient(served.port) as client:
        client.send(FLOODS[name](client))
        assert client.end_code() == Code.CALM
        assert served.begun <= TIGHT.requests_max
        assert_neighbours_are_served(served)
        served.loop.call_soon_threadsafe(served.gate.set)


def assert_neighbours_are_served(served: Served) -> None:
    with grpc.insecure_channel(f"127.0.0.1:{served.port}") as channel:
        assert channel.unary_unary(ECHO)(b"neighbour", timeout=5) == b"neighbour"


def test_more_connections_than_allowed() -> None:
    with serving(replace(TIGHT, connections_max=3, silence_s_max=PATIENT_S)) as served:
        first, *others = [RawClient(served.port) for _ in range(3)]
        assert first.read() is not None
        served.until(lambda: len(served.server._host.connections) == 3)
        with RawClient(served.port) as late:
            assert late.read() is None
        first.socket.close()
        served.until(lambda: len(served.server._host.connections) == 2)
        assert_neighbours_are_served(served)
        for client in others:
            client.socket.close()


def test_more_requests_than_allowed_at_once() -> None:
    with serving(TIGHT) as served, RawClient(served.port) as client:
        client.send(*(client.call(number, b"", HOLD) for number in range(1, 43, 2)))
        kind, _, number, payload = client.until(frames.RESET)
        assert (kind, number, payload) == (frames.RESET, 41, Code.REFUSED.to_bytes(4, "big"))
        served.until(lambda: served.begun == 20)


def test_bodies_that_never_end_take_bounded_memory() -> None:
    """Four clients withhold the ends of 900 kB requests; three of them fit."""
    with serving(replace(TIGHT, silence_s_max=PATIENT_S)) as served:
        clients = [RawClient(served.port) for _ in range(4)]
        for count, client in enumerate(clients, 1):
            client.send(client.request(1), *(frame(frames.DATA, 0, 1, bytes(10_000)) for _ in range(90)))
            served.until(partial(served.holds, min(count * 900_000, TIGHT.buffered_bytes_max - 300_000)))
        headers = clients[3].answer(1)[1]
        assert headers["grpc-status"] == "14"
        assert served.usage.buffered_bytes <= TIGHT.buffered_bytes_max
        for client in clients:
            client.__exit__()
        served.until(lambda: served.usage.buffered_bytes == 0)


def test_oversized_declared_body_is_rejected_immediately() -> None:
    with serving(TIGHT) as served, RawClient(served.port) as client:
        client.send(client.request(1), frame(frames.DATA, 0, 1, b"\0" + (1_000_001).to_bytes(4, "big") + b"x"))
        assert client.answer(1)[1]["grpc-status"] == "8"
        client.send(frame(frames.DATA, frames.END_STREAM, 1, bytes(1000)), client.call(3, b"on we go"))
        assert client.answer(3)[0].endswith(b"on we go")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["a silent start", "half a frame", "half a body", "an answer unread", "half a header"])
def test_stalled_clients_are_disconnected(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elanus.http.protocol_detection.GREETING_S_MAX", 0.3)
    with serving(TIGHT) as served:
        began_s = time.monotonic()
        if kind in ("a silent start", "half a header"):
            with socket.create_connection(("127.0.0.1", served.port), 10) as client:
                client.sendall(b"PRI" if kind == "a silent start" else b"GET / HTTP/1.1\r\nhost")
                assert client.recv(100) == b""
        else:
            with RawClient(served.port, (frames.WINDOW_SIZE, 0)) as raw:
                whole = raw.call(1, bytes(1000))
                cut = {"half a frame": 12, "half a body": len(whole) - 10, "an answer unread": len(whole)}[kind]
                raw.send(whole[:cut])
                assert raw.end_code() is None
        assert time.monotonic() - began_s > 0.2  # The sockets' timeouts are the upper bound.
        served.until(lambda: served.usage.buffered_bytes == 0)


@pytest.mark.slow
def test_idle_connections_and_slow_responses_are_allowed() -> None:
    with serving(TIGHT) as served, RawClient(served.port) as client, RawClient(served.port) as idle:
        client.send(client.call(1, b"", HOLD))
        time.sleep(1.2)
        served.loop.call_soon_threadsafe(served.gate.set)
        assert client.answer(1)[1]["grpc-status"] == "0"
        idle.send(idle.call(1, b"hello"))
        assert idle.answer(1)[0].endswith(b"hello")
