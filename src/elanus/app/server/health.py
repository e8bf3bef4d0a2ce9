"""The metrics port: `/livez`, `/healthz` and `/metrics`.

`/livez` is the liveness probe: it answers 200 as long as the event loop runs, also during a long WAL replay.

`/healthz` is the readiness probe. It answers 503 with the reason while the server starts, leaves or cannot serve, and
200 with `OK` otherwise. A server that serves only part of its data is degraded, not unready: each condition follows on
a `degraded:` line. `warning:` lines name what needs attention later, such as a certificate that expires soon.

The port is bound before the server starts, so that a port in use is refused before anything else happens.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from elanus.base.errors import InUseError
from elanus.base.limits import KIB
from elanus.base.platform.ports import check_unanswered
from elanus.http.application import HttpRequest, HttpResponse, Site
from elanus.http.limits import HttpLimits
from elanus.http.server import Server
from elanus.wire.serving.http_server import connections_max

LISTEN_BACKLOG: Final = 128
_REQUEST_BYTES_MAX: Final = 64 * KIB
_STOP_GRACE_S: Final = 0.2
_TEXT: Final = b"text/plain; charset=utf-8"
_JSON: Final = b"application/json"
_PROMETHEUS: Final = b"text/plain; version=0.0.4; charset=utf-8"


async def not_degraded() -> Sequence[str]:
    """Return no conditions."""
    return ()


async def collect_nothing() -> None:
    """Do nothing."""


@dataclass(frozen=True)
class Probes:
    """The server's callbacks for the metrics port."""

    fault: Callable[[], str]
    """Why the server is not ready; empty if it is."""
    metrics: Callable[[], bytes]
    warnings: Callable[[], Sequence[str]] = tuple
    degraded: Callable[[], Awaitable[Sequence[str]]] = not_degraded
    collect: Callable[[], Awaitable[None]] = collect_nothing
    """Gathers what `metrics` needs from other roles."""


STARTING: Final = Probes(
    lambda: "starting", lambda: b"# HELP elanus_up 1 while the server can serve.\n# TYPE elanus_up gauge\nelanus_up 0\n"
)


def bind(host: str, port: int, setting: str) -> socket.socket:
    """Return a socket that listens on `host`:`port`. Raises InUseError, which names `setting`, if the port is taken."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        check_unanswered(host, port)
        sock = socket.create_server((host, port), family=family, backlog=LISTEN_BACKLOG, dualstack_ipv6=host == "::")
    except OSError as error:
        reason = (error.strerror or "").partition(" (while")[0]
        raise InUseError(f"cannot listen on {host}:{port}: {reason}; choose another {setting}") from error
    sock.setblocking(False)
    return sock


class HealthServer:
    """Serves the probes on a listening socket until it is stopped. `probes` may be replaced at any time."""

    def __init__(self, sock: socket.socket, probes: Probes) -> None:
        self.port: int = sock.getsockname()[1]
        self.probes = probes
        site = Site(respond=lambda request: respond(self.probes, request))
        limits = HttpLimits(request_bytes_max=_REQUEST_BYTES_MAX, connections_max=connections_max())
        self._server = Server(site, report=_report, limits=limits)
        self._listening = asyncio.create_task(self._server.listen_on(sock), name="health")

    async def stop(self) -> None:
        """Close the port."""
        await self._listening
        await self._server.stop(_STOP_GRACE_S)


def _report(error: BaseException) -> None:
    asyncio.get_running_loop().call_exception_handler({"message": "a health probe failed", "exception": error})


async def respond(probes: Probes, request: HttpRequest) -> HttpResponse:
    """Answer one request to the port."""
    path = request.target.partition("?")[0]
    if path not in ("/livez", "/healthz", "/metrics"):
        return _response(404, _TEXT, b"Not Found")
    if request.method not in ("GET", "HEAD"):
        return _response(405, _TEXT, b"Method Not Allowed")
    if path == "/livez":
        return _response(200, _TEXT, b"OK")
    if path == "/metrics":
        await probes.collect()
        return _response(200, _PROMETHEUS, probes.metrics())
    return await _readiness(probes, as_json=_JSON in dict(request.headers).get(b"accept", b""))


async def _readiness(probes: Probes, *, as_json: bool) -> HttpResponse:
    fault, warnings = probes.fault(), probes.warnings()
    degraded = () if fault else await probes.degraded()
    status, state = (503, fault) if fault else (200, "OK")
    if as_json:
        details = {name: list(lines) for name, lines in (("degraded", degraded), ("warnings", warnings)) if lines}
        return _response(status, _JSON, msgspec.json.encode({"state": state, **details}))
    lines = (state, *(f"degraded: {one}" for one in degraded), *(f"warning: {one}" for one in warnings))
    return _response(status, _TEXT, "\n".join(lines).encode())


def _response(status: int, content_type: bytes, body: bytes) -> HttpResponse:
    return HttpResponse(status, ((b"content-type", content_type),), body)
