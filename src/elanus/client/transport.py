"""The client's end of the direct protocol (`http.direct_frames`), on blocking sockets.

Each concurrent call has a connection of its own, so threads never wait for each other. A forked child drops the
connections that it inherits.
"""

from __future__ import annotations

import os
import socket
import ssl
from contextlib import suppress
from time import monotonic
from typing import Final

from elanus.client.connector import ATTEMPTS_MAX, Connector, NotSentError, as_not_sent
from elanus.client.endpoint import exchange
from elanus.client.routes import Outcome, Route, Statement, StatementSlots, deadline_error, frame_of, status_error
from elanus.http.direct_frames import CLOSING, RESPONSE

IDLE_CONNECTIONS_MAX: Final = 64
_READ_BYTES: Final = 64 * 1024
_LARGE_READ_BYTES: Final = 1024 * 1024
_SIZES_BYTES: Final = RESPONSE.size


class _Connection:
    """An upgraded socket."""

    __slots__ = ("_slots", "_socket", "_timeout_s")

    def __init__(self, opened: socket.socket) -> None:
        self._socket = opened
        self._timeout_s = opened.gettimeout()
        self._slots = StatementSlots()

    def __del__(self) -> None:
        self._socket.close()

    def run(self, statement: Statement, arguments: bytes, deadline_s: float | None) -> tuple[int, bytes] | None:
        """Like `exchange`, for a statement. Return None if the server does not prepare it."""
        slots = self._slots
        if (slot := slots.get(statement)) is None:
            if (slot := slots.take_free()) is None:
                return None
            with as_not_sent():
                status, _ = self.exchange(statement.prepare_frame(slot), deadline_s)
            if not slots.record(statement, slot, status):
                return None
        return self.exchange(frame_of(slot, arguments), deadline_s)

    def exchange(self, frame: bytes, deadline_s: float | None) -> tuple[int, bytes]:
        """Send a request and return the response's status and body. Raises OSError, which includes TimeoutError."""
        if deadline_s is not None or self._timeout_s is not None:
            self._wait_until(deadline_s)
        try:
            self._socket.sendall(frame)
        except (ConnectionError, ssl.SSLError) as error:
            raise NotSentError(str(error)) from error
        if deadline_s is not None and len(frame) > _READ_BYTES:
            self._wait_until(deadline_s)
        data = self._socket.recv(_READ_BYTES)
        if len(data) < _SIZES_BYTES:
            data = self._read_on(data, _SIZES_BYTES, deadline_s)
        size, status = RESPONSE.unpack_from(data)
        if status == CLOSING:
            raise NotSentError("the server is closing the connection")
        end = _SIZES_BYTES + size
        if len(data) < end:
            return status, self._read_on(data[_SIZES_BYTES:], size, deadline_s)
        if len(data) > end:  # a `CLOSING` frame follows, so the next request must fail as not sent
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_WR)
        return status, data[_SIZES_BYTES:end]

    def _read_on(self, data: bytes, size: int, deadline_s: float | None) -> bytes:
        """Return `data` and further bytes from the socket, `size` in all."""
        parts, missing = [data], size - len(data)
        while missing:
            if deadline_s is not None:
                self._wait_until(deadline_s)
            parts.append(self._socket.recv(min(missing, _LARGE_READ_BYTES)))
            if not parts[-1]:
                raise ConnectionResetError("the server closed the connection")
            missing -= len(parts[-1])
        return b"".join(parts)

    def _wait_until(self, deadline_s: float | None) -> None:
        self._timeout_s = None if deadline_s is None else deadline_s - monotonic()
        if self._timeout_s is not None and self._timeout_s <= 0:
            raise TimeoutError
        self._socket.settimeout(self._timeout_s)

    def is_open(self) -> bool:
        """Return whether the server has neither closed this idle connection nor announced that it will."""
        self._timeout_s = 0.0
        self._socket.settimeout(0.0)
        try:
            self._socket.recv(1)
        except BlockingIOError, ssl.SSLWantReadError:
            return True
        except OSError:
            pass
        return False

    def close(self) -> None:
        """Close this process's descriptor, which leaves the connection to a parent that shares it."""
        self._socket.close()

    def abort(self) -> None:
        """End the connection even if a forked child shares it, so that the server cancels the call."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


class ConnectionPool:
    """The direct connections of one client. Thread-safe without a lock, since list operations are atomic."""

    def __init__(self, connector: Connector) -> None:
        self._connector = connector
        self._idle: list[_Connection] = []
        self._process = os.getpid()

    def call(self, route: Route, message: bytes, timeout_s: float | None) -> Outcome:
        """Make a call. If its connection breaks, resend it unless it is a write that the server may have run."""
        if self._process != os.getpid():
            self.close()
            self._process = os.getpid()
        deadline_s = None if timeout_s is None else monotonic() + timeout_s
        for _ in range(ATTEMPTS_MAX):
            try:
                connection = self._idle.pop()
            except IndexError:
                opened = self._open(deadline_s)
                if not isinstance(opened, _Connection):
                    return opened
                connection = opened
            try:
                if not route.is_idempotent and not connection.is_open():
                    raise NotSentError("the server has closed the connection")
                if isinstance(route, Statement):
                    response = connection.run(route, message, deadline_s)
                else:
                    response = connection.exchange(route.frame(message, timeout_s), deadline_s)
            except BaseException as error:
                connection.abort()
                if not isinstance(error, OSError):
                    raise
                if failure := self._connector.final_error(route, message, error):
                    return failure
                self.close()  # the other connections are most likely broken too
                continue
            if len(self._idle) < IDLE_CONNECTIONS_MAX:
                self._idle.append(connection)
            else:
                connection.close()
            return response and (status_error(*response) if response[0] else response[1])
        return None

    def _open(self, deadline_s: float | None) -> _Connection | Exception | None:
        """Return a new connection, or else the call's outcome."""
        connector = self._connector
        if connector.is_declined():
            return None
        if failure := connector.ensure_server():
            return failure
        try:
            connection = self._upgrade(connector.upgrade_timeout_s(deadline_s))
            connector.record(is_accepted=connection is not None)
        except OSError as error:
            connection = None
            connector.record_failure(error)
        if connection is None and deadline_s is not None and monotonic() >= deadline_s:
            return deadline_error()
        return connection

    def _upgrade(self, timeout_s: float | None) -> _Connection | None:
        opened = self._connector.endpoint.open(timeout_s)
        connection = _Connection(opened)
        with exchange(opened, *self._connector.upgrade_request) as response:
            return connection if response.status == 101 else None

    def close(self) -> None:
        """Close the idle connections. A later call opens a new one."""
        with suppress(IndexError):
            while True:
                self._idle.pop().close()
