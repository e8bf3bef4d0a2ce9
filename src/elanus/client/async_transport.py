"""The client's end of the direct protocol (`http.direct_frames`), on an asyncio event loop."""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import Final

from elanus.client.connector import ATTEMPTS_MAX, Connector, NotSentError, as_not_sent
from elanus.client.endpoint import request_head
from elanus.client.per_loop import PerLoop
from elanus.client.routes import Outcome, Route, Statement, StatementSlots, deadline_error, frame_of, status_error
from elanus.http.direct_frames import CLOSING, RESPONSE

CONNECTIONS_MAX: Final = 64
"""For each event loop. Further concurrent calls wait for a connection."""
EXIT_PAUSES_S: Final = (0.01, 0.05, 0.25, 1.0)
"""Between attempts to connect to an embedded server that may be exiting. `grpc.aio` would not restart it."""
_BUFFER_BYTES: Final = 1024 * 1024
_ACCEPTED: Final = b"HTTP/1.1 101 "


class _Connection:
    """An upgraded stream."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._slots = StatementSlots()

    async def upgrade(self, request: bytes) -> bool:
        """Return whether the server accepts the upgrade. Raises OSError if it does not respond."""
        self._writer.write(request)
        try:
            if await self._reader.readexactly(len(_ACCEPTED)) != _ACCEPTED:
                return False
            await self._reader.readuntil(b"\r\n\r\n")
        except (asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
            raise ConnectionResetError("the server does not speak HTTP/1.1") from error
        return True

    async def run(self, statement: Statement, arguments: bytes) -> tuple[int, bytes] | None:
        """Like `exchange`, for a statement. Return None if the server does not prepare it."""
        slots = self._slots
        if (slot := slots.get(statement)) is None:
            if (slot := slots.take_free()) is None:
                return None
            with as_not_sent():
                status, _ = await self.exchange(statement.prepare_frame(slot), is_idempotent=True)
            if not slots.record(statement, slot, status):
                return None
        return await self.exchange(frame_of(slot, arguments), is_idempotent=statement.is_idempotent)

    async def exchange(self, frame: bytes, *, is_idempotent: bool) -> tuple[int, bytes]:
        """Send a request and return the response's status and body. Raises OSError."""
        if not is_idempotent:
            # Let the loop poll the socket and then run its callback, in case the server has gone meanwhile.
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        is_open = not self._reader.at_eof() and not self._writer.is_closing()
        if is_open:
            self._writer.write(frame)
        if not is_open or self._writer.is_closing():
            raise NotSentError("the server has closed the connection")
        try:
            size, status = RESPONSE.unpack(await self._reader.readexactly(RESPONSE.size))
            if status == CLOSING:
                raise NotSentError("the server is closing the connection")
            return status, await self._reader.readexactly(size)
        except asyncio.IncompleteReadError as error:
            raise ConnectionResetError("the server closed the connection") from error

    def close(self) -> None:
        """End the connection, so that the server cancels its call."""
        self._writer.transport.abort()


class _LoopConnections:
    """The idle connections of one event loop. A write on another loop's connection would be sent, and then fail."""

    def __init__(self) -> None:
        self.idle: list[_Connection] = []
        self.slots = asyncio.Semaphore(CONNECTIONS_MAX)

    def close_idle(self) -> None:
        while self.idle:
            self.idle.pop().close()

    async def release(self) -> None:
        self.close_idle()


class AsyncConnectionPool:
    """The direct connections of one client."""

    def __init__(self, connector: Connector) -> None:
        self._connector = connector
        self._by_loop = PerLoop(_LoopConnections, _LoopConnections.release)

    async def call(self, route: Route, message: bytes, timeout_s: float | None) -> Outcome:
        """Make a call. If its connection breaks, resend it unless it is a write that the server may have run."""
        if timeout_s is None:
            return await self._call(route, message, None)
        try:
            async with asyncio.timeout(timeout_s):
                return await self._call(route, message, timeout_s)
        except TimeoutError:
            return deadline_error()

    async def _call(self, route: Route, message: bytes, timeout_s: float | None) -> Outcome:
        deadline_s = None if timeout_s is None else monotonic() + timeout_s
        pool = self._by_loop.get()
        async with pool.slots:
            for _ in range(ATTEMPTS_MAX):
                connection = pool.idle.pop() if pool.idle else await self._open(deadline_s)
                if not isinstance(connection, _Connection):
                    return connection
                try:
                    if isinstance(route, Statement):
                        response = await connection.run(route, message)
                    else:
                        frame = route.frame(message, timeout_s)
                        response = await connection.exchange(frame, is_idempotent=route.is_idempotent)
                except BaseException as error:
                    connection.close()
                    if not isinstance(error, OSError):
                        raise
                    if failure := self._connector.final_error(route, message, error):
                        return failure
                    pool.close_idle()  # the other connections are most likely broken too
                    continue
                pool.idle.append(connection)
                return response and (status_error(*response) if response[0] else response[1])
        return None

    async def _open(self, deadline_s: float | None, attempt: int = 0) -> _Connection | Exception | None:
        """Return a new connection, or else the call's outcome."""
        connector = self._connector
        if connector.is_declined():
            return None
        if failure := await asyncio.to_thread(connector.ensure_server):
            return failure
        timeout_s = connector.upgrade_timeout_s(deadline_s)
        try:
            async with asyncio.timeout(timeout_s):
                connection = await self._upgrade(timeout_s)
        except OSError as error:
            if attempt < len(EXIT_PAUSES_S) and connector.may_be_exiting(error):
                await asyncio.sleep(EXIT_PAUSES_S[attempt])
                return await self._open(deadline_s, attempt + 1)
            connector.record_failure(error)
            return None
        connector.record(is_accepted=connection is not None)
        return connection

    async def _upgrade(self, timeout_s: float) -> _Connection | None:
        endpoint = self._connector.endpoint
        context = None if endpoint.tls is None else endpoint.tls.context
        opened = await asyncio.to_thread(endpoint.open_plain, timeout_s)
        streams = await asyncio.open_connection(
            sock=opened, ssl=context, server_hostname=endpoint.server_name, limit=_BUFFER_BYTES
        )
        connection, is_accepted = _Connection(*streams), False
        try:
            is_accepted = await connection.upgrade(request_head(*self._connector.upgrade_request))
        finally:
            if not is_accepted:
                connection.close()
        return connection if is_accepted else None

    def close(self) -> None:
        """Close the running loop's idle connections. A later call opens a new one."""
        self._by_loop.get().close_idle()

    async def close_all(self) -> None:
        """Like `close`, for every loop."""
        await self._by_loop.close()
