"""One HTTP/2 stream: a request and its response."""

from __future__ import annotations

import asyncio
from typing import Final

from elanus.http import grpc
from elanus.http.application import Deferred, Method, Peer
from elanus.http.flow_control import OutgoingResponse
from elanus.http.headers import Headers

_PSEUDO: Final = frozenset((b":method", b":path", b":scheme", b":authority"))
_FORBIDDEN: Final = frozenset((b"connection", b"transfer-encoding", b"upgrade", b"keep-alive", b"proxy-connection"))
_LENGTH_DIGITS_MAX: Final = 18
_PLAIN_NAMES_MAX: Final = 1024
_PLAIN_NAME_BYTES_MAX: Final = 64
_plain_names: set[bytes] = set()
"""A cache of header names that are valid and that the server does not interpret."""


class Exchange(OutgoingResponse):
    """The state of one request and its response. gRPC methods see it as their `GrpcCall`."""

    __slots__ = (
        "awaits_end",
        "body",
        "body_bytes",
        "deferred",
        "expected_bytes",
        "has_begun",
        "headers",
        "is_bidirectional",
        "is_grpc",
        "is_received",
        "method",
        "peer",
        "pseudo",
        "received",
        "task",
        "timeout",
        "timer",
    )

    def __init__(self, number: int, window_bytes: int, peer: Peer) -> None:
        super().__init__(number, window_bytes)
        self.peer = peer
        self.headers: Headers = ()
        self.pseudo: dict[bytes, bytes] = {}
        """`:method`, `:path`, `:scheme` and `:authority`."""
        self.is_grpc = False
        self.is_bidirectional = False
        self.timeout = b""
        """The raw `grpc-timeout` value; empty if there is none."""
        self.method: Method | None = None
        self.body: list[bytes] = []
        self.body_bytes = 0
        """The size of `body`, as charged to the server's buffer usage."""
        self.expected_bytes = -1
        """The `content-length`, or -1 if there is none."""
        self.received = 0
        """Received bytes not yet returned to the stream's window."""
        self.has_begun = False
        """Whether the response headers were sent, so that messages may follow."""
        self.is_received = False
        """Whether the complete request was passed on, to `deferred` or to the handler's `task`."""
        self.awaits_end = False
        """Whether that happened before the end of the stream, which is still to come."""
        self.deferred: Deferred | None = None
        self.task: asyncio.Task[None] | None = None
        self.timer: asyncio.TimerHandle | None = None

    @property
    def is_incomplete(self) -> bool:
        """Whether the peer owes the rest of a request. A bidirectional call may idle between messages."""
        return bool(self.body) if self.is_bidirectional else not self.is_received

    @property
    def has_whole_message(self) -> bool:
        """Whether the only message of a gRPC call has arrived, and all that its `content-length` announces."""
        if not self.is_grpc or self.is_bidirectional or self.expected_bytes not in (-1, self.body_bytes):
            return False
        return self.body_bytes == grpc.MESSAGE_HEAD_BYTES + self._read_message_length()

    def accept(self, headers: Headers) -> bool:
        """Validate and store the request headers; return False if they violate the protocol."""
        pseudo = self.pseudo
        for count, (name, value) in enumerate(headers):
            if name[:1] != b":":
                self.headers = headers[count:]
                break
            if name in pseudo or name not in _PSEUDO:
                return False
            pseudo[name] = value
        if b":method" not in pseudo or b":scheme" not in pseudo or not pseudo.get(b":path"):
            return False
        for name, value in self.headers:  # noqa: SIM110 (a generator costs a call for each header)
            if name not in _plain_names and not self._take(name, value):
                return False
        return True

    def _take(self, name: bytes, value: bytes) -> bool:
        if name == b"content-type":
            self.is_grpc = value.startswith(grpc.CONTENT_TYPE)
        elif name == b"grpc-timeout":
            self.timeout = value
        elif name == b"te":
            return value == b"trailers"
        elif name == b"content-length":
            if not value.isdigit() or len(value) > _LENGTH_DIGITS_MAX or self.expected_bytes not in (-1, int(value)):
                return False
            self.expected_bytes = int(value)
        else:
            is_valid = name not in _FORBIDDEN and name[:1] != b":" and name == name.lower() and bool(name)
            if is_valid and len(_plain_names) < _PLAIN_NAMES_MAX and len(name) <= _PLAIN_NAME_BYTES_MAX:
                _plain_names.add(name)
            return is_valid
        return True

    def announced_bytes(self) -> int:
        """Return the body size received or declared so far. For gRPC, return the size of the message."""
        size = max(self.body_bytes, self.expected_bytes)
        if not self.is_grpc:
            return size
        return max(size - grpc.MESSAGE_HEAD_BYTES, self._read_message_length())

    def _read_message_length(self) -> int:
        """Return the length in the prefix of the first gRPC message, or 0 until that has arrived."""
        body, head_bytes = self.body, grpc.MESSAGE_HEAD_BYTES
        if self.body_bytes < head_bytes:
            return 0
        head = body[0]
        if len(head) < head_bytes:  # Frames may split it. No part is empty.
            head = b"".join(part[:head_bytes] for part in body[:head_bytes])
        return int.from_bytes(head[1:head_bytes], "big")
