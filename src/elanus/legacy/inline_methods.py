"""gRPC methods with a synchronous handler, which is now tried within the asynchronous one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from elanus.http.application import GrpcCall, GrpcError, Method, UnaryHandler
from elanus.http.grpc import Status

inline_handler = property(lambda method: getattr(method.handle, "handle_inline", None))


def init_method(
    self: Method,
    handle: UnaryHandler | None = None,
    stream: Any = None,
    runs_to_end: bool = False,
    handle_each: Any = None,
    prepare: Any = None,
    handle_inline: Callable[[bytes, GrpcCall], bytes | None] | None = None,
) -> None:
    if handle_inline is None:
        Method.__init__(self, handle, stream, runs_to_end, handle_each, prepare)
        return

    async def try_both(message: bytes, call: GrpcCall) -> bytes:
        response = handle_inline(message, call)
        if response is not None:
            return response
        if handle is None:
            raise GrpcError(Status.UNIMPLEMENTED, "unknown method")
        return await handle(message, call)

    vars(try_both)["handle_inline"] = handle_inline
    Method.__init__(self, try_both, stream, runs_to_end, handle_each, prepare)
