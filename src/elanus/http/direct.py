"""The server's end of a direct connection (see `direct_frames`), which calls the same methods as gRPC.

One task runs all the calls of a connection, apart from those that respond at once. A client that sends before it
has read the previous response is disconnected, so a connection holds at most one request or response.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from elanus.http.application import GrpcCall, GrpcError, Method, Peer
from elanus.http.direct_frames import CLOSING, REQUEST, RESPONSE, SLOTS, decode_head
from elanus.http.grpc import Status
from elanus.http.headers import Headers
from elanus.http.idle_timeout import StallTimeout
from elanus.http.server_state import ServerState

CACHED_HEADS_MAX: Final = 32
CACHED_HEAD_BYTES_MAX: Final = 1024
LINGER_S: Final = 0.2
"""How long a closing connection discards input, since a reset could make the client lose the `CLOSING` frame."""
_SIZES_BYTES: Final = REQUEST.size


@dataclass(frozen=True, slots=True)
class _Call:
    """The decoded head of a request. Methods see it as their `GrpcCall`."""

    method: Method | None
    headers: Headers
    peer: Peer


class DirectConnection(asyncio.Protocol):
    """A direct connection, created once the upgrade has been accepted."""

    def __init__(self, host: ServerState, transport: asyncio.Transport, peer: Peer) -> None:
        self._host = host
        self._limits = host.limits
        self._transport = transport
        self._peer = peer
        self._heads: dict[bytes, _Call] = {}
        self._statements: dict[bytes, _Call] = {}
        self._parts: list[bytes] = []
        """The received parts of an incomplete request."""
        self._missing_bytes = 0
        self._charged_bytes = 0
        """The size of `_parts` or of the unsent response, as charged to the server's buffer usage."""
        self._refusal: GrpcError | None = None
        """The error for a request whose remaining bytes are being discarded."""
        self._running: _Call | None = None
        self._next: asyncio.Future[tuple[_Call, bytes]] = host.loop.create_future()
        self._is_paused = False
        self._is_ending = False
        self._is_closed = False
        self._moved = 0
        self._responded = 0
        self._timers: list[asyncio.TimerHandle] = []
        self._idle_timeout = StallTimeout(host.loop, host.limits, self._waits, self._progress, transport.abort)
        self._task: asyncio.Task[None] | None = None

    # --- the transport ----------------------------------------------------------------------------------------------
    def data_received(self, data: bytes) -> None:
        if self._is_closed:
            return
        if self._running is not None or self._is_paused:
            self.cut()
            return
        if not self._missing_bytes and not self._parts and len(data) >= _SIZES_BYTES:
            message_bytes, head_bytes = REQUEST.unpack_from(data)
            start = _SIZES_BYTES + head_bytes
            if len(data) == start + message_bytes and message_bytes <= self._limits.request_bytes_max:
                self._begin(data[_SIZES_BYTES:start], data[start:])
                return
        self._collect(data)

    def connection_lost(self, error: Exception | None) -> None:
        """Cancel the call in flight, unless its method runs to the end, and release the buffers."""
        self._is_closed = True
        self._idle_timeout.end()
        self._free()
        self._statements.clear()
        for timer in self._timers:
            timer.cancel()
        if self._task is not None and not self._task.done():
            if self._running is not None and self._running.method is not None and self._running.method.runs_to_end:
                self._host.left.add(self._task)
            else:
                self._task.cancel()
        self._host.ended(self)

    def pause_writing(self) -> None:
        self._is_paused = True
        self._charge(self._transport.get_write_buffer_size())
        self._idle_timeout.schedule_check()

    def resume_writing(self) -> None:
        self._is_paused = False
        self._free()

    def has_request(self) -> bool:
        return self._running is not None or self._waits()

    def retire(self) -> None:
        """Close after the request in flight."""
        if not self._is_ending and not self._is_closed:
            self._is_ending = True
            self._timers.append(self._host.loop.call_later(self._limits.end_s_max, self.cut))
            if self._running is None and not self._missing_bytes:
                self._close()

    def cut(self) -> None:
        """Abort the connection."""
        self._is_closed = True
        self._transport.abort()

    def _close(self) -> None:
        self._is_closed = True
        self._transport.write(RESPONSE.pack(0, CLOSING))
        self._timers.append(self._host.loop.call_later(LINGER_S, self._transport.close))

    def _waits(self) -> bool:
        return bool(self._is_paused or self._missing_bytes or self._parts)

    def _progress(self) -> tuple[int, int]:
        return self._moved - self._transport.get_write_buffer_size(), self._responded

    # --- requests ---------------------------------------------------------------------------------------------------
    def _collect(self, data: bytes) -> None:
        """Take the next part of a request that spans several reads or exceeds a limit."""
        self._moved += len(data)
        self._idle_timeout.schedule_check()
        if not self._missing_bytes:
            data, self._parts = b"".join((*self._parts, data)), []
            if len(data) < _SIZES_BYTES:
                self._parts.append(data)
                return
            message_bytes, head_bytes = REQUEST.unpack_from(data)
            self._missing_bytes = _SIZES_BYTES + head_bytes + message_bytes
            if message_bytes > self._limits.request_bytes_max:
                self._refusal = GrpcError(Status.RESOURCE_EXHAUSTED, self._limits.too_large(message_bytes))
        self._missing_bytes -= len(data)
        if self._refusal is None:
            self._parts.append(data)
            self._charge(len(data))
            if self._host.usage.buffered_bytes > self._limits.buffered_bytes_max:
                self._refusal = GrpcError(Status.UNAVAILABLE, "too many requests are being received at once: try again")
                self._free()
        if self._missing_bytes < 0:
            self.cut()
        elif not self._missing_bytes:
            self._complete()

    def _complete(self) -> None:
        parts, refusal, self._refusal = self._parts, self._refusal, None
        self._free()
        if refusal is not None:
            self._respond(refusal.status, refusal.message.encode())
            return
        start = _SIZES_BYTES + REQUEST.unpack_from(parts[0])[1]
        if len(parts[0]) < start:
            parts = [b"".join(parts)]
        self._begin(parts[0][_SIZES_BYTES:start], b"".join((memoryview(parts[0])[start:], *parts[1:])))

    def _begin(self, head: bytes, message: bytes) -> None:
        call = self._statements.get(head) or self._heads.get(head) or self._decode(head)
        if call is None:
            self.cut()
            return
        self._running = call
        self._next.set_result((call, message))
        if self._task is None:
            self._task = self._host.loop.create_task(self._serve())
            self._task.add_done_callback(self._done)

    def _decode(self, head: bytes) -> _Call | None:
        """Return the call that a new head stands for, or None if the head is too large."""
        if len(head) > self._limits.header_bytes_max:
            return None
        path, headers = decode_head(head)
        slot, is_preparing, prepared_path = path.partition(b"=")
        if is_preparing and slot in SLOTS:
            prepare = self._host.site.methods.get(prepared_path, Method()).prepare
            return _Call(prepare and Method(partial(self._prepare, slot, prepare)), headers, self._peer)
        call = _Call(self._host.site.methods.get(path), headers, self._peer)
        if len(self._heads) >= CACHED_HEADS_MAX:
            self._heads.clear()
        if len(head) <= CACHED_HEAD_BYTES_MAX:
            self._heads[head] = call
        return call

    async def _prepare(
        self, slot: bytes, prepare: Callable[[bytes, GrpcCall], Awaitable[Method]], message: bytes, call: GrpcCall
    ) -> bytes:
        self._statements.pop(slot, None)
        self._statements[slot] = _Call(await prepare(message, call), (), self._peer)
        return b""

    async def _serve(self) -> None:
        """Run the connection's calls until it closes."""
        while True:
            call, message = await self._next
            self._next = self._host.loop.create_future()
            try:
                if call.method is None or call.method.handle is None:
                    raise GrpcError(Status.UNIMPLEMENTED, "unknown method")
                self._respond(0, await call.method.handle(message, call))
            except GrpcError as error:
                self._respond(error.status, error.message.encode())
            del message  # which an idle connection would keep in memory
            if self._is_closed:
                return

    def _done(self, task: asyncio.Task[None]) -> None:
        """Report a method's unexpected exception and fail its call. The next request starts a new task."""
        self._task = None
        self._host.left.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._host.report(error)
            self._respond(Status.INTERNAL, b"the server encountered an unexpected error")
        elif not self._is_closed:
            self.cut()

    def _respond(self, status: int, body: bytes) -> None:
        self._running = None
        self._responded += 1
        if not self._is_closed:
            self._moved += len(body)
            self._transport.write(RESPONSE.pack(len(body), status) + body)
            if self._is_ending:
                self._close()

    def _charge(self, size_bytes: int) -> None:
        self._charged_bytes += size_bytes
        self._host.usage.buffered_bytes += size_bytes

    def _free(self) -> None:
        self._charge(-self._charged_bytes)
        self._parts = []
