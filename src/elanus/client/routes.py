"""What the direct transport knows about a call: its head, whether it may be resent, and its errors."""

from __future__ import annotations

from collections.abc import Iterable
from math import ceil
from typing import Any, Final, TypeAlias

import grpc

from elanus.client.idempotence import is_idempotent
from elanus.http.direct_frames import REQUEST, encode_head

SERVICE: Final = "/milvus.proto.milvus.MilvusService/"
TIMEOUT_MS_MAX: Final = 99_999_999
"""The header has eight digits."""
_CODES: Final = {code.value[0]: code for code in grpc.StatusCode}

Outcome: TypeAlias = bytes | Exception | None
"""The response message, the error to raise, or None if the call should go through gRPC."""


class Route:
    """A method with its headers."""

    __slots__ = ("_head", "is_idempotent", "method")

    def __init__(self, method: str, headers: Iterable[tuple[str, str]]) -> None:
        self.method = method
        self.is_idempotent = is_idempotent(method)
        self._head = encode_head(SERVICE + method, headers)

    def frame(self, message: bytes, timeout_s: float | None) -> bytes:
        """Return the request as it is sent."""
        head = self._head
        if timeout_s is not None and 1000 * timeout_s <= TIMEOUT_MS_MAX:
            head += b"\ngrpc-timeout:%dm" % ceil(1000 * timeout_s)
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
