"""A bidirectional connection that carries numbered frames of any size, with keepalive pings.

A frame is a 15-byte header (body length, kind, method, number; little-endian) and a body. Small frames are parsed from
a shared receive buffer. The body of a large one is read directly into its own buffer.

A new peer is untrusted until the handshake. Its frames must be small, and it is disconnected unless it becomes trusted
within `SILENT_MAX` intervals, so a stray client cannot hold memory or a connection for long.

Both sides send a ping every interval, regardless of other traffic. A side that receives nothing for `SILENT_MAX` of its
own intervals aborts the connection. This detects a stopped process or a network black hole. Counting intervals instead
of elapsed time avoids false alarms after the local event loop was blocked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from enum import IntEnum
from struct import Struct
from typing import Final, cast

from elanus.base.limits import INTERNAL_MESSAGE_BYTES_MAX, KIB, MIB
from elanus.base.runtime.interfaces import Job, Runtime

HEAD: Final = Struct("<IBHQ")
SCRATCH_BYTES: Final = 64 * KIB
JOINED_BYTES_MAX: Final = 16 * KIB
"""Up to this size, a body is concatenated with its header, because one write is cheaper than two."""
WAITING_BYTES_MAX: Final = 4 * MIB
"""High-water mark of the send buffer, above which `room` blocks."""
SILENT_MAX: Final = 4
UNTRUSTED_FRAME_BYTES_MAX: Final = 32 * KIB
"""Frame size limit for an untrusted peer."""

Body = bytes | memoryview


class FrameKind(IntEnum):
    """The type of a frame."""

    PING = 0
    HELLO = 1
    CALL = 2
    REPLY = 3
    CANCEL = 4
    LEAVING = 5
    CLIENT_CALL = 6
    """A call whose body starts with a ticket (`tickets`). It is sent only to a server that has said it takes one."""


_KINDS: Final = {int(kind): kind for kind in FrameKind}
_PING: Final = int(FrameKind.PING)


class Connection(asyncio.BufferedProtocol):
    """A framed connection.

    `take(connection, kind, method, number, body)` receives every frame except pings. `lost` is called once when the
    connection ends, and `tend` with every ping sent.
    """

    def __init__(
        self,
        runtime: Runtime,
        interval_s: float,
        take: Callable[[Connection, FrameKind, int, int, Body], None],
        lost: Callable[[Connection], None],
        tend: Callable[[], None] = lambda: None,
    ) -> None:
        self._runtime = runtime
        self._interval_s = interval_s
        self._take = take
        self._lost = lost
        self._on_tick = tend
        self._transport: asyncio.Transport | None = None
        self._scratch = memoryview(bytearray(SCRATCH_BYTES))
        self._filled = 0
        self._head: tuple[int, int, int, int] = (0, 0, 0, 0)
        self._body: memoryview | None = None
        self._has_received = False
        self._trusted = False
        self._writable = asyncio.Event()
        self._writable.set()
        self._is_paused = False
        self._closed = asyncio.Event()
        self._keeping: Job | None = None

    # --- sending ----------------------------------------------------------------------------------------------------
    @property
    def is_open(self) -> bool:
        """Whether frames can still be sent."""
        return self._transport is not None and not self._transport.is_closing()

    @property
    def is_ready(self) -> bool:
        """Whether the connection is open, and `wait_writable` would not wait."""
        return not self._is_paused and self._transport is not None and not self._transport.is_closing()

    def send(self, kind: FrameKind, number: int, body: Body = b"", method: int = 0) -> None:
        """Queue a frame, without any delivery confirmation. Does nothing on a closed connection."""
        if self._transport is None or self._transport.is_closing():
            return
        head = HEAD.pack(len(body), kind, method, number)
        if len(body) <= JOINED_BYTES_MAX:
            self._transport.write(head + body)
        else:
            self._transport.writelines((head, body))

    def trust(self) -> None:
        """Accept full-size frames from now on, after a successful handshake."""
        self._trusted = True

    async def wait_writable(self) -> None:
        """Wait while the send buffer is above its high-water mark."""
        if not self._writable.is_set():
            await self._writable.wait()

    def close(self) -> None:
        """Flush the send buffer, then close."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close immediately, discarding the send buffer."""
        if self._transport is not None:
            self._transport.abort()

    async def wait_closed(self) -> None:
        await self._closed.wait()

    # --- asyncio.BufferedProtocol -----------------------------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=WAITING_BYTES_MAX)
        self._keeping = self._runtime.tasks.spawn(self._keep(), name="keep a connection alive")

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._closed.set()
        self._writable.set()
        if self._keeping is not None:
            self._keeping.cancel()
        self._lost(self)

    def pause_writing(self) -> None:
        self._is_paused = True
        self._writable.clear()

    def resume_writing(self) -> None:
        self._is_paused = False
        self._writable.set()

    def get_buffer(self, sizehint: int) -> memoryview:
        return (self._scratch if self._body is None else self._body)[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self._has_received = True
        self._filled += nbytes
        if self._body is None:
            self._take_frames()
        elif self._filled == len(self._body):
            body, self._body, self._filled = self._body, None, 0
            self._deliver(body.toreadonly())

    def _take_frames(self) -> None:
        """Deliver the complete frames in the scratch buffer.

        A partial frame is moved to the start of the buffer, or into its own buffer if it is large.
        """
        scratch, start, end = self._scratch, 0, self._filled
        while end - start >= HEAD.size:
            self._head = HEAD.unpack_from(scratch, start)
            length = self._head[0]
            if length > (INTERNAL_MESSAGE_BYTES_MAX if self._trusted else UNTRUSTED_FRAME_BYTES_MAX):
                self.abort()
                return
            body_at = start + HEAD.size
            if HEAD.size + length <= SCRATCH_BYTES:
                if end - body_at < length:
                    break
                start = body_at + length
                self._deliver(bytes(scratch[body_at:start]))
                continue
            body = memoryview(bytearray(length))
            self._filled = end - body_at
            body[: self._filled] = scratch[body_at:end]
            self._body = body
            return
        left = end - start
        if start:
            scratch[:left] = bytes(scratch[start:end])
        self._filled = left

    def _deliver(self, body: Body) -> None:
        _, kind, method, number = self._head
        if kind == _PING or self._transport is None or self._transport.is_closing():
            return
        known = _KINDS.get(kind)
        if known is None:
            self.abort()
        else:
            self._take(self, known, method, number, body)

    # --- keepalive --------------------------------------------------------------------------------------------------
    async def _keep(self) -> None:
        silent = 0
        while True:
            await self._runtime.clock.sleep(self._interval_s)
            silent = 0 if self._has_received and self._trusted else silent + 1
            self._has_received = False
            if silent >= SILENT_MAX:
                self.abort()
                return
            self.send(FrameKind.PING, 0)
            self._on_tick()
