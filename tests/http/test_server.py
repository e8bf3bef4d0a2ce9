"""Listening: Unix sockets, shared ports and maximum connection age."""

from __future__ import annotations

import gc
from pathlib import Path
from weakref import ref

import grpc
import pytest

from tests.http.sites import ECHO, PATIENT_S, RawClient, packed, serving
from tests.support.waiting import WAIT_S_MAX


def test_unix_sockets(tmp_path: Path) -> None:
    with serving() as served:
        served.run(served.server.listen_at(str(tmp_path / "s")))
        with grpc.insecure_channel(f"unix:{tmp_path / 's'}") as channel:
            assert channel.unary_unary(ECHO)(b"hello", timeout=WAIT_S_MAX) == b"hello"


def test_port_sharing_is_opt_in() -> None:
    with serving(shares_port=True) as first:
        port = first.run(first.server.listen("127.0.0.1", first.port, shares_port=True))
        assert port == first.port
        with pytest.raises(OSError, match="in use"):
            first.run(first.server.listen("127.0.0.1", first.port))


def test_connections_are_closed_at_maximum_age() -> None:
    with serving() as served:
        served.loop.call_soon_threadsafe(served.server.limit_age, 0.2, lambda: 0.5)
        with grpc.insecure_channel(f"127.0.0.1:{served.port}") as channel:
            echo = channel.unary_unary(ECHO)
            assert echo(b"1", timeout=WAIT_S_MAX) == b"1"
            first = next(iter(served.server._host.connections))
            served.until(lambda: first not in served.server._host.connections)
            assert echo(b"2", timeout=WAIT_S_MAX) == b"2"


def test_closed_connection_is_not_retained_by_age_timer() -> None:
    with serving() as served:
        served.loop.call_soon_threadsafe(served.server.limit_age, PATIENT_S, lambda: 0.5)
        with RawClient(served.port) as client:
            client.send(client.call(1, b"1"))
            assert client.answer(1)[0] == packed(b"1")
            (first,) = map(ref, served.server._host.connections)
        served.until(lambda: not served.server._host.connections)

        def is_gone() -> bool:
            gc.collect()
            return first() is None

        served.until(is_gone)
