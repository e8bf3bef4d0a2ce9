"""The metrics port reports health accurately, and a port in use is reported by name."""

from __future__ import annotations

import asyncio
import urllib.error
import urllib.request

import pytest

from elanus.app.server.health import HealthServer, Probes, bind
from elanus.base.errors import InUseError
from tests.support.waiting import WAIT_S_MAX


def get(port: int, path: str, accept: str = "*/*") -> tuple[int, bytes]:
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", headers={"Accept": accept})
    try:
        with urllib.request.urlopen(request, timeout=WAIT_S_MAX) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()


def test_probes() -> None:
    fault, warnings = "", list[str]()

    async def scenario() -> None:
        nonlocal fault
        probes = Probes(lambda: fault, lambda: b"elanus_up 1\n", lambda: warnings)
        server = HealthServer(bind("127.0.0.1", 0, "x"), probes)
        call = asyncio.to_thread
        assert await call(get, server.port, "/livez") == (200, b"OK")
        assert await call(get, server.port, "/healthz") == (200, b"OK")
        assert await call(get, server.port, "/metrics") == (200, b"elanus_up 1\n")
        fault = "the log is closed"
        assert await call(get, server.port, "/healthz") == (503, b"the log is closed")
        assert await call(get, server.port, "/healthz", "application/json") == (503, b'{"state":"the log is closed"}')
        assert await call(get, server.port, "/livez") == (200, b"OK")
        fault, warnings[:] = "", ["it ends"]
        assert await call(get, server.port, "/healthz") == (200, b"OK\nwarning: it ends")
        message = await call(get, server.port, "/healthz", "application/json")
        assert message == (200, b'{"state":"OK","warnings":["it ends"]}')
        assert (await call(get, server.port, "/nothing"))[0] == 404
        with pytest.raises(InUseError, match=f"127.0.0.1:{server.port}.*choose another metrics port"):
            bind("127.0.0.1", server.port, "metrics port")
        await server.stop()

    asyncio.run(scenario())


def test_unused_metrics_port_stops_and_is_released() -> None:
    async def scenario() -> None:
        server = HealthServer(bind("127.0.0.1", 0, "x"), Probes(lambda: "", lambda: b""))
        await server.stop()
        bind("127.0.0.1", server.port, "x").close()

    asyncio.run(scenario())
