"""The server: listening sockets and graceful shutdown."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from elanus.http.application import Site
from elanus.http.limits import HttpLimits
from elanus.http.protocol_detection import ProtocolDetector
from elanus.http.server_state import ServerState
from elanus.http.tls import TlsTransport

BACKLOG: Final = 1024
"""The listen backlog."""
_AGE_SPREAD: Final = 0.1
"""Jitter on the maximum connection age, so that connections opened together do not close together."""


class Server:
    """Serves a `Site` on any number of addresses. Create it on the event loop, and call `stop` once."""

    def __init__(
        self, site: Site, *, report: Callable[[BaseException], None], limits: HttpLimits | None = None
    ) -> None:
        self._host = ServerState(site, limits or HttpLimits(), report)
        self._listening: list[asyncio.Server] = []

    def set_clock(self, now_s: Callable[[], float]) -> None:
        """Set the clock, in seconds since 1970, for the `date` header of plain responses."""
        self._host.now_s = now_s

    def limit_age(self, seconds: float, uniform: Callable[[], float]) -> None:
        """Retire each connection after about `seconds`, so that clients behind an L4 load balancer are rebalanced.

        `uniform` returns random numbers in [0, 1).
        """
        self._host.age_s_max = lambda: seconds * (1 - _AGE_SPREAD + 2 * _AGE_SPREAD * uniform())

    async def listen(
        self, host: str, port: int, *, tls: Callable[[], ssl.SSLContext] | None = None, shares_port: bool = False
    ) -> int:
        """Listen on a TCP port (0: any free port) and return the port.

        `tls` returns the context for each new connection (see `tls.serving_context`), so certificates can be rotated.
        With `shares_port`, other processes may listen on the same port. Raises OSError if the port is in use or `host`
        is not a local address.
        """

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
        """Listen on a Unix socket. Raises OSError on failure."""
        server = await self._host.loop.create_unix_server(partial(self._connected, None), path, backlog=BACKLOG)
        self._listening.append(server)

    def _connected(self, tls: Callable[[], ssl.SSLContext] | None) -> asyncio.Protocol:
        """Return the protocol for a new connection."""
        host = self._host
        if len(host.connections) >= host.connections_max:
            return _Full()
        return ProtocolDetector(host) if tls is None else TlsTransport(host, tls(), ProtocolDetector(host))

    def has_requests(self) -> bool:
        """Return whether a request is in flight, even one whose client has gone."""
        return bool(self._host.left) or any(connection.has_request() for connection in self._host.connections)

    def retire_connections(self) -> None:
        """Close the present connections after their requests in flight. New ones are still accepted."""
        for connection in tuple(self._host.connections):
            connection.retire()

    async def stop(self, grace_s: float) -> None:
        """Stop accepting connections, let requests in flight finish within `grace_s`, then abort the rest."""
        host = self._host
        # asyncio leaks a connection whose listener closes between the accept and the set-up, which takes a turn of the
        # loop. After a timer, this task resumes behind every such set-up and ahead of the next accept.
        await _short_sleep(host.loop)
        for server in self._listening:
            server.close()
        await _short_sleep(host.loop)  # until the last connections have registered
        host.age_s_max = None
        self.retire_connections()
        end_s = host.loop.time() + grace_s
        while (host.connections or host.left) and host.loop.time() < end_s:
            await _short_sleep(host.loop)
        for connection in tuple(host.connections):
            connection.cut()
        await _short_sleep(host.loop)


class _Full(asyncio.Protocol):
    """The protocol of a connection that exceeds the connection limit."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Abort the connection."""
        cast("asyncio.Transport", transport).abort()


async def _short_sleep(loop: asyncio.AbstractEventLoop) -> None:
    """Sleep for 10 ms."""
    over: asyncio.Future[None] = loop.create_future()
    loop.call_later(0.01, over.set_result, None)
    await over
