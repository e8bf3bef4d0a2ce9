"""A connection that arrives just as the server stops is closed, not left waiting."""

from __future__ import annotations

import asyncio
import gc
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from elanus.base.platform.event_loop import new_event_loop
from elanus.http.application import Site
from elanus.http.server import Server

GRACE_S = 20.0


@pytest.mark.parametrize("loop_factory", [asyncio.new_event_loop, new_event_loop], ids=["asyncio", "server's"])
@pytest.mark.parametrize("turn_count", range(5))
def test_connection_being_accepted_is_closed(loop_factory: Callable[[], Any], turn_count: int) -> None:
    async def respond(request: Any) -> Any:
        raise AssertionError("no request is sent")

    async def main() -> None:
        server = Server(Site({}, respond), report=print)
        port = await server.listen("127.0.0.1", 0)
        with socket.create_connection(("127.0.0.1", port), timeout=GRACE_S / 4) as client:
            for _ in range(turn_count):
                await asyncio.sleep(0)
            async with asyncio.timeout(GRACE_S / 4):
                await server.stop(GRACE_S)
            with suppress(ConnectionError):
                assert client.recv(1) == b""

    gc.disable()  # which would close a leaked socket sooner or later
    try:
        with asyncio.Runner(loop_factory=loop_factory) as runner:
            runner.run(main())
    finally:
        gc.enable()
