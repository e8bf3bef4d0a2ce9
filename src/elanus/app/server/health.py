"""The metrics port: `/livez`, `/healthz` and `/metrics`.

`/livez` shows that the event loop is running. `/healthz` shows that the server can serve, or returns 503 with the
reason; either way it lists certificates that expire soon. `/metrics` is Prometheus text. Probes may arrive at any rate
and touch no role's state.

The port is bound before the server starts, so that a port conflict is reported before anything else happens.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from elanus.base.errors import InUseError

LISTEN_BACKLOG = 128


@dataclass(frozen=True)
class Probes:
    """The server's callbacks for the metrics port."""

    fault: Callable[[], str]  # why the server cannot serve, or empty
    metrics: Callable[[], bytes]  # Prometheus text
    warnings: Callable[[], Sequence[str]] = tuple  # non-fatal warnings for the operator


def bind(host: str, port: int, setting: str) -> socket.socket:
    """Return a socket listening on `host`:`port`. Raises InUseError, naming `setting`, if the port is taken."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        sock.bind((host, port))
        sock.listen(LISTEN_BACKLOG)
    except OSError as error:
        sock.close()
        raise InUseError(f"cannot listen on {host}:{port}: {error.strerror}; choose another {setting}") from error
    sock.setblocking(False)
    return sock


class HealthServer:
    """Serves the probes on an already listening socket until stopped.

    The HTTP libraries are imported on a thread when the first probe arrives, which waits in the socket's backlog. So an
    unprobed server never loads them, and an early probe does not delay database calls.
    """

    def __init__(self, sock: socket.socket, probes: Probes) -> None:
        self.port: int = sock.getsockname()[1]
        self._sock = sock
        self._probes = probes
        self._server: Any = None
        self._starting: asyncio.Task[None] | None = None
        asyncio.get_running_loop().add_reader(sock, self._begin)

    async def stop(self) -> None:
        """Close the port."""
        if self._starting is None:
            asyncio.get_running_loop().remove_reader(self._sock)
            self._sock.close()
            return
        await self._starting
        await self._server.shutdown(sockets=[self._sock])

    def _begin(self) -> None:
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._sock)
        self._starting = loop.create_task(self._serve(), name="health")

    async def _serve(self) -> None:
        server = await asyncio.to_thread(http_server, self._probes)
        # Not `Server.serve`, which takes over the process's signals and polls ten times a second.
        await server.startup(sockets=[self._sock])
        self._server = server


def http_server(probes: Probes) -> Any:
    """Return a uvicorn server that is not yet started."""
    import uvicorn

    config = uvicorn.Config(
        application(probes),
        log_config=None,
        date_header=False,
        server_header=False,
        access_log=False,
        lifespan="off",
        timeout_graceful_shutdown=1,
        ws="none",
    )
    config.load()
    server = uvicorn.Server(config)
    server.lifespan = config.lifespan_class(config)
    return server


def application(probes: Probes) -> Any:
    """Return the port's ASGI application."""
    from starlette.applications import Starlette
    from starlette.requests import Request
    from starlette.responses import JSONResponse, PlainTextResponse, Response
    from starlette.routing import Route

    async def live(_: Request) -> Response:
        return PlainTextResponse("OK")

    async def health(request: Request) -> Response:
        fault, warnings = probes.fault(), probes.warnings()
        status = 503 if fault else 200
        if "application/json" in request.headers.get("accept", ""):
            told = {"warnings": [*warnings]} if warnings else {}
            return JSONResponse({"state": fault or "OK", **told}, status)
        return PlainTextResponse("\n".join((fault or "OK", *(f"warning: {one}" for one in warnings))), status)

    async def metrics(_: Request) -> Response:
        return Response(probes.metrics(), media_type="text/plain; version=0.0.4; charset=utf-8")

    return Starlette(
        routes=[
            Route("/livez", live),
            Route("/healthz", health),
            Route("/metrics", metrics),
        ]
    )
