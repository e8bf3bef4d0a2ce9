"""Listening, and the end."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from elanus.http.application import Site
from elanus.http.limits import HttpLimits
from elanus.http.protocol_detection import Greeting
from elanus.http.server_state import Host
from elanus.http.tls import TlsTransport

BACKLOG: Final = 1024
"""Connections that the system accepts ahead of us."""
_AGE_SPREAD: Final = 0.1
"""Connections that began together don't all end together."""


class Server:
    """Serves a site on any number of addresses. Make it on the event loop; `stop` once."""

    def __init__(
        self, site: Site, *, report: Callable[[BaseException], None], limits: HttpLimits | None = None
    ) -> None:
        self._host = Host(site, limits or HttpLimits(), report)
        self._listening: list[asyncio.Server] = []

    def tell_time(self, now_s: Callable[[], float]) -> None:
        """Date the answers of plain requests by this clock (seconds since 1970)."""
        self._host.now_s = now_s

    def limit_age(self, seconds: float, uniform: Callable[[], float]) -> None:
        """Ask each connection to end after about that time, so that clients behind a balancer of connections spread
        anew over the servers there are. `uniform`: chance, in [0, 1)."""
        self._host.age_s_max = lambda: seconds * (1 - _AGE_SPREAD + 2 * _AGE_SPREAD * uniform())

    async def listen(
        self, host: str, port: int, *, tls: Callable[[], ssl.SSLContext] | None = None, shares_port: bool = False
    ) -> int:
        """Take connections on a TCP port (0: a free one); gives the port. `tls` gives the context of the next
        connection (see `tls.serving_context`), so that certificates may change. `shares_port`: other processes listen
        on it, too. OSError when it is taken, or `host` is none of this machine."""

        server = await self._host.loop.create_server(
            partial(self._connected, tls), host, port, backlog=BACKLOG, reuse_port=shares_port or None
        )
        self._listening.append(server)
        bound: int = server.sockets[0].getsockname()[1]
        return bound

    async def listen_on(self, sock: Any) -> None:
        """Accept connections on a socket that is already bound. `stop` closes it."""
        self._listening.append(await self._host.loop.create_server(partial(self._connected, None), sock=sock))

    async def listen_at(self, path: str) -> None:
        """Take connections on a Unix socket. OSError."""
        server = await self._host.loop.create_unix_server(partial(self._connected, None), path, backlog=BACKLOG)
        self._listening.append(server)

    def _connected(self, tls: Callable[[], ssl.SSLContext] | None) -> asyncio.Protocol:
        """Who speaks with the next connection."""
        host = self._host
        if len(host.connections) >= host.connections_max:
            return _Full()
        return Greeting(host) if tls is None else TlsTransport(host, tls(), Greeting(host))

    async def stop(self, grace_s: float) -> None:
        """Take no more connections; let what is under way end within `grace_s`, then cut off the rest."""
        for server in self._listening:
            server.close()
        host = self._host
        host.age_s_max = None
        for connection in tuple(host.connections):
            connection.retire()
        end_s = host.loop.time() + grace_s
        while (host.connections or host.left) and host.loop.time() < end_s:
            await _moment(host.loop)
        for connection in tuple(host.connections):
            connection.cut()
        await _moment(host.loop)


class _Full(asyncio.Protocol):
    """For a connection that is one too many."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Hang up."""
        cast("asyncio.Transport", transport).abort()


async def _moment(loop: asyncio.AbstractEventLoop) -> None:
    """A hundredth of a second."""
    over: asyncio.Future[None] = loop.create_future()
    loop.call_later(0.01, over.set_result, None)
    await over
