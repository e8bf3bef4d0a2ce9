"""What the direct transport knows about a call: its head, whether it may be resent, and its errors."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from typing import Any, Final

import grpc

from elanus.client.idempotence import is_idempotent
from elanus.http.direct_frames import REQUEST, SLOTS, encode_head

SERVICE: Final = "/milvus.proto.milvus.MilvusService/"
TIMEOUT_MS_MAX: Final = 99_999_999
"""The header has eight digits."""
_CODES: Final = {code.value[0]: code for code in grpc.StatusCode}
_UNIMPLEMENTED: Final = grpc.StatusCode.UNIMPLEMENTED.value[0]

type Outcome = bytes | Exception | None
"""The response message, the error to raise, or None if the call was not made: a statement's is then left to
pymilvus, and any other to gRPC."""


class Route:
    """A method with its headers."""

    __slots__ = ("_head", "database", "is_idempotent", "method")

    def __init__(self, method: str, headers: Sequence[tuple[str, str]]) -> None:
        self.method = method
        self.database = dict(headers).get("dbname", "")
        self.is_idempotent = is_idempotent(method)
        self._head = encode_head(SERVICE + method, headers)

    def frame(self, message: bytes, timeout_s: float | None) -> bytes:
        """Return the request as it is sent."""
        head = self._head
        if timeout_s is not None and 1000 * timeout_s <= TIMEOUT_MS_MAX:
            head += b"\ngrpc-timeout:%dm" % ceil(1000 * timeout_s)
        return frame_of(head, message)


class Statement(Route):
    """A route whose request is prepared on each connection, so that its calls send only `model.statements.Arguments`.

    `timestamp` is the request's guarantee timestamp, or None if that is the client's last write.
    """

    __slots__ = ("_request", "timestamp")

    def __init__(self, route: Route, request: bytes, timestamp: int | None) -> None:
        self.method, self.is_idempotent, self._head = route.method, route.is_idempotent, route._head
        self.database, self._request, self.timestamp = route.database, request, timestamp

    def prepare_frame(self, slot: bytes) -> bytes:
        """Return the request that prepares the statement in this slot."""
        return frame_of(b"%b=%b" % (slot, self._head), self._request)


class StatementSlots(dict[Route, bytes]):
    """The slots of the statements that one connection has prepared, oldest first."""

    _is_supported = True

    def take_free(self) -> bytes | None:
        """Return a slot to prepare a statement in, which may be that of the oldest; None if the server has none."""
        if not self._is_supported:
            return None
        if len(self) == len(SLOTS):
            return self.pop(next(iter(self)))
        used = set(self.values())
        return next(slot for slot in SLOTS if slot not in used)

    def record(self, statement: Statement, slot: bytes, status: int) -> bool:
        """Record the response to a `prepare_frame`, and return whether the statement is prepared."""
        self._is_supported = status != _UNIMPLEMENTED
        if not status:
            self[statement] = slot
        return not status


def frame_of(head: bytes, message: bytes) -> bytes:
    """Return a request as it is sent."""
    return b"".join((REQUEST.pack(len(message), len(head)), head, message))


class DirectRpcError(grpc.RpcError):
    """A gRPC status other than OK, with the methods of gRPC's own errors."""

    def __init__(self, code: grpc.StatusCode, details: str) -> None:
        super().__init__(code, details)

    def __str__(self) -> str:
        return f"{self.code()}: {self.details()}"

    def code(self) -> Any:
        """Return the `grpc.StatusCode`."""
        return self.args[0]

    def details(self) -> str:
        """Return the error text."""
        return str(self.args[1])

    def debug_error_string(self) -> str:
        """Return nothing, since `details` has it all."""
        return ""

    def trailing_metadata(self) -> tuple[()]:
        """Return nothing, since a direct response has no metadata."""
        return ()

    initial_metadata = trailing_metadata


def status_error(status: int, text: bytes) -> Exception:
    """Return the error for a response with this gRPC status."""
    return DirectRpcError(_CODES.get(status, grpc.StatusCode.UNKNOWN), text.decode(errors="replace"))


def deadline_error() -> Exception:
    """Return the error for a call that timed out."""
    return DirectRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
