"""The event loop of a server: uvloop, or on Windows asyncio's own loop on I/O completion ports."""

from __future__ import annotations

import asyncio
import socket
import sys
from typing import Any, Final

if sys.platform == "win32":
    _CLIENT_LEFT: Final = frozenset({64, 1236, 10053, 10054})
    """ERROR_NETNAME_DELETED, ERROR_CONNECTION_ABORTED, WSAECONNABORTED and WSAECONNRESET."""

    class _Proactor(asyncio.IocpProactor):
        """Keeps listening if a client disconnects before it is accepted, where asyncio would close the port.

        Also turns off Nagle's algorithm, which asyncio does on other systems only."""

        def accept(self, listener: socket.socket) -> asyncio.Future[Any]:
            return asyncio.ensure_future(self._accept_next(listener))

        async def _accept_next(self, listener: socket.socket) -> Any:
            while True:
                try:
                    connection, peer = await super().accept(listener)
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    return connection, peer
                except OSError as error:
                    if error.winerror not in _CLIENT_LEFT:
                        raise

    def new_event_loop() -> asyncio.AbstractEventLoop:
        """Create the loop."""
        return asyncio.ProactorEventLoop(_Proactor())

else:
    try:
        import uvloop
    except ImportError:
        uvloop = None  # type: ignore[assignment, unused-ignore]

    def new_event_loop() -> asyncio.AbstractEventLoop:
        """Create the loop."""
        loop: asyncio.AbstractEventLoop = (uvloop or asyncio).new_event_loop()
        return loop
