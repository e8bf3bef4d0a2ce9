"""A gRPC client for load tests. It sends messages that were encoded in advance, and costs a few µs for each call."""

from __future__ import annotations

import selectors
import socket
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from elanus.http import frames
from elanus.http.frames import frame

STREAMS_MAX: Final = 1000
"""Elanus's limit for a connection. A real client would hold further calls back."""
WINDOW_BYTES: Final = (1 << 31) - 1
READ_BYTES: Final = 1 << 18
_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_CANCEL: Final = (8).to_bytes(4, "big")
_KEPT_BYTES: Final = 300
_EMPTY_STATUS: Final = b"\n\0"
_RATE_LIMITED: Final = b"\x081"


class Reply(NamedTuple):
    """The end of a call. `start` is the start of its message, or empty after a gRPC error."""

    tag: Any
    seconds: float
    start: bytes

    @property
    def is_ok(self) -> bool:
        return self.start.startswith(_EMPTY_STATUS)

    @property
    def is_refused(self) -> bool:
        """Whether its status has the legacy error code for a rate limit, which goes with the code 8."""
        length_bytes = 1 if self.start[1:2] < b"\x80" else 2
        return self.start.startswith(_RATE_LIMITED, 1 + length_bytes)


@dataclass(slots=True)
class _Stream:
    tag: Any
    sent_s: float
    message: bytes = b""


def _encode_header(name: bytes, value: bytes, prefix: bytes = b"\0") -> bytes:
    return prefix + bytes((len(name),)) + name + bytes((len(value),)) + value


class Connection:
    """One HTTP/2 connection that calls one method. Its messages must fit a frame."""

    def __init__(self, port: int, method: str, database: str) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        settings = b"\0\4" + WINDOW_BYTES.to_bytes(4, "big") + b"\0\5" + (4 << 20).to_bytes(4, "big")
        more_window = frames.window(0, WINDOW_BYTES - frames.FIRST_WINDOW_BYTES)
        self.socket.sendall(_PREFACE + frame(frames.SETTINGS, 0, 0, settings) + more_window)
        self.socket.setblocking(False)
        headers = {
            b":method": b"POST",
            b":scheme": b"http",
            b":path": f"/milvus.proto.milvus.MilvusService/{method}".encode(),
            b":authority": b"localhost",
            b"content-type": b"application/grpc",
            b"te": b"trailers",
            b"dbname": database.encode(),
        }
        # The first request puts the headers into HPACK's table, whose newest entry has the index 62.
        self._block = b"".join(_encode_header(*header, prefix=b"\x40") for header in headers.items())
        self._indexed_block = bytes(0x80 | index for index in range(61 + len(headers), 61, -1))
        self.streams: dict[int, _Stream] = {}
        self.unsent = bytearray()
        self._number = -1
        self._input = b""
        self._received_bytes = 0

    def send(self, message: bytes, tag: Any, timeout_s: float) -> int:
        """Queue a call, and return the number of its stream."""
        self._number += 2
        block, self._block = self._block, self._indexed_block
        if timeout_s:
            block += _encode_header(b"grpc-timeout", b"%dm" % (timeout_s * 1000))
        self.unsent += frame(frames.HEADERS, frames.END_HEADERS, self._number, block)
        self.unsent += frame(frames.DATA, frames.END_STREAM, self._number, len(message).to_bytes(5, "big") + message)
        self.streams[self._number] = _Stream(tag, time.monotonic())
        return self._number

    def cancel(self, number: int) -> None:
        """Give up on a call, as a client does at its deadline."""
        if self.streams.pop(number, None) is not None:
            self.unsent += frame(frames.RESET, 0, number, _CANCEL)

    def flush(self) -> None:
        with suppress(BlockingIOError):
            del self.unsent[: self.socket.send(self.unsent)]

    def receive(self) -> list[Reply]:
        """Return the replies that have arrived. Raises ConnectionError if the server has ended the connection."""
        received = self.socket.recv(READ_BYTES)
        if not received:
            raise ConnectionError("the server has closed the connection")
        data, at, replies, now_s = self._input + received, 0, [], time.monotonic()
        while (start := at + frames.HEAD_BYTES) <= len(data):
            stop = start + int.from_bytes(data[at : at + 3], "big")
            if stop > len(data):
                break
            kind, flags, number = data[at + 3], data[at + 4], int.from_bytes(data[at + 5 : start], "big")
            stream = self.streams.get(number)
            if kind == frames.DATA:
                self._received_bytes += stop - start
                if stream is not None and not stream.message:
                    stream.message = data[start + 5 : min(stop, start + _KEPT_BYTES)]
            elif kind == frames.RESET or (kind == frames.HEADERS and flags & frames.END_STREAM):
                if stream is not None:
                    del self.streams[number]
                    replies.append(Reply(stream.tag, now_s - stream.sent_s, stream.message))
            elif kind in (frames.SETTINGS, frames.PING) and not flags & frames.ACKNOWLEDGED:
                self.unsent += frame(kind, frames.ACKNOWLEDGED, 0, data[start:stop] if kind == frames.PING else b"")
            at = stop
        self._input = data[at:]
        if self._received_bytes > WINDOW_BYTES // 8:
            self.unsent += frames.window(0, self._received_bytes)
            self._received_bytes = 0
        return replies


class ConnectionPool:
    """Connections with the headers of these databases, and the wait for their replies."""

    def __init__(self, port: int, databases: Iterable[str], method: str = "Search") -> None:
        self.connections = [Connection(port, method, database) for database in databases]
        self._selector = selectors.DefaultSelector()
        for connection in self.connections:
            self._selector.register(connection.socket, selectors.EVENT_READ, connection)

    def poll(self, timeout_s: float = 1.0) -> list[Reply]:
        """Send what is queued, and return the replies that arrive first."""
        for connection in self.connections:
            if connection.unsent:
                connection.flush()
            if connection.unsent:
                timeout_s = min(timeout_s, 0.002)
        return [reply for key, _ in self._selector.select(timeout_s) for reply in key.data.receive()]

    def run(self, messages: Iterable[bytes]) -> None:
        """Make the calls, one at a time on each connection. Raises RuntimeError if one fails."""
        remaining, free = iter(messages), list(self.connections)
        while True:
            while free and (message := next(remaining, None)) is not None:
                connection = free.pop()
                connection.send(message, connection, 0.0)
            if len(free) == len(self.connections):
                return
            for reply in self.poll():
                if not reply.is_ok:
                    raise RuntimeError(f"a call has failed: {reply.start!r}")
                free.append(reply.tag)

    def close(self) -> None:
        self._selector.close()
        for connection in self.connections:
            connection.socket.close()
