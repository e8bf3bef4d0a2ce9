"""The sending side of an HTTP/2 connection, with flow control and socket backpressure.

Most responses fit in one frame and in the peer's windows, and are sent in one write with their headers and trailers.
The unsent rest of any other response is queued here. Queued responses are sent round-robin, one frame each, so that a
large response does not block small ones.
"""

from __future__ import annotations

import asyncio
from typing import Final

from elanus.http.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    FIRST_FRAME_BYTES_MAX,
    FIRST_WINDOW_BYTES,
    HEADERS,
    frame,
)

SLICE_BYTES_MAX: Final = 256 * 1024
"""The most that a queued response sends per turn, even if the peer accepts larger frames."""
_EMPTY_TABLE: Final = b"\x20"
"""HPACK's dynamic table size update to 0."""


class Usage:
    """The memory used by all connections of a server."""

    __slots__ = ("buffered_bytes",)

    def __init__(self) -> None:
        self.buffered_bytes = 0
        """Bytes of incomplete request bodies and unsent responses."""


class OutgoingResponse:
    """The response on one stream.

    `parts` is the unsent body. `trailers` is the header block that follows it (empty: none), or None while more
    messages may come.
    """

    __slots__ = ("number", "parts", "sent", "trailers", "window")

    def __init__(self, number: int, window: int) -> None:
        self.number = number
        self.window = window
        self.parts: list[memoryview] = []
        self.trailers: bytes | None = None
        self.sent: asyncio.Future[None] | None = None
        """Resolved when `parts` are sent; the producer of the next message awaits it."""


class Sender:
    """Writes a connection's responses within its flow control windows."""

    def __init__(self, transport: asyncio.Transport, usage: Usage) -> None:
        self.window = FIRST_WINDOW_BYTES
        self.frame_bytes_max = FIRST_FRAME_BYTES_MAX
        self.is_paused = False
        self.moved_bytes = 0
        """Total bytes sent of responses that had to be queued."""
        self._transport = transport
        self._usage = usage
        self._held: list[bytes] | None = None
        self._block_prefix = b""
        self.waiting: dict[int, OutgoingResponse] = {}
        """Queued responses, by stream id."""

    # --- writing ----------------------------------------------------------------------------------------------------
    def hold(self) -> None:
        """Buffer writes until `release`, so that they take one system call."""
        self._held = []

    def release(self) -> None:
        """Flush the buffered writes, then send whatever an enlarged window now allows."""
        held, self._held = self._held, None
        if held:
            self._transport.write(held[0] if len(held) == 1 else b"".join(held))
        if self.waiting:
            self.pump()

    def write(self, data: bytes) -> None:
        """Write frames that are not subject to flow control."""
        if self._held is None:
            self._transport.write(data)
        else:
            self._held.append(data)

    def empty_header_table(self) -> None:
        """Start header blocks with the size update that a peer expects after it shrinks the table (RFC 7541, 4.2).

        Responses never use the table, so size 0 satisfies every limit.
        """
        self._block_prefix = _EMPTY_TABLE

    def headers_frame(self, number: int, block: bytes, flags: int = 0) -> bytes:
        """Encode a HEADERS frame with a complete header block."""
        return frame(HEADERS, END_HEADERS | flags, number, self._block_prefix + block)

    # --- responses --------------------------------------------------------------------------------------------------
    def send_response(self, to: OutgoingResponse, head: bytes, parts: tuple[bytes, bytes], trailers: bytes) -> None:
        """Send a complete response: a header block, a body in two parts, and a trailer block."""
        first, second = parts
        size = len(first) + len(second)
        number = to.number.to_bytes(4, "big")
        if size <= self.frame_bytes_max and size <= self.window and size <= to.window and not self.is_paused:
            self.window -= size
            head = self._block_prefix + head
            self.write(
                b"".join(
                    (
                        *(len(head).to_bytes(3, "big"), b"\x01\x04", number, head),
                        *(size.to_bytes(3, "big"), b"\x00\x00" if trailers else b"\x00\x01", number, first, second),
                        *((len(trailers).to_bytes(3, "big"), b"\x01\x05", number, trailers) if trailers else ()),
                    )
                )
            )
            return
        self.write(self.headers_frame(to.number, head))
        self.enqueue(to, parts, trailers)

    def enqueue(self, to: OutgoingResponse, parts: tuple[bytes, ...], trailers: bytes | None) -> None:
        """Queue more body bytes of a response whose headers were already sent."""
        to.parts += [memoryview(part) for part in parts if part]
        to.trailers = trailers
        self._usage.buffered_bytes += sum(map(len, parts))
        self.waiting[to.number] = to
        if self._held is None:
            self.pump()

    def forget(self, number: int) -> None:
        """Discard the unsent data of a closed stream."""
        to = self.waiting.pop(number, None)
        if to is not None:
            self._usage.buffered_bytes -= sum(map(len, to.parts))
            to.parts.clear()

    def forget_all(self) -> None:
        """Discard all unsent data, because the connection is closed."""
        for number in tuple(self.waiting):
            self.forget(number)

    def pump(self) -> None:
        """Send as much as the windows and the socket allow, one frame per response in turn."""
        moved = True
        while moved and self.waiting:
            moved = False
            for to in tuple(self.waiting.values()):
                if self.is_paused:
                    return
                moved |= self._push(to)

    def _push(self, to: OutgoingResponse) -> bool:
        """Send the next frame of a response; return whether anything was sent."""
        if to.parts:
            part = to.parts[0]
            size = min(len(part), self.frame_bytes_max, self.window, to.window, SLICE_BYTES_MAX)
            if size <= 0:
                return False
            is_last = size == len(part) and len(to.parts) == 1 and to.trailers == b""
            self._transport.write(frame(DATA, END_STREAM if is_last else 0, to.number, part[:size]))
            self.window -= size
            to.window -= size
            self.moved_bytes += size
            self._usage.buffered_bytes -= size
            if size < len(part):
                to.parts[0] = part[size:]
                return True
            del to.parts[0]
            if to.parts:
                return True
        elif to.trailers == b"":
            self._transport.write(frame(DATA, END_STREAM, to.number))
        del self.waiting[to.number]
        if to.trailers:
            self._transport.write(self.headers_frame(to.number, to.trailers, END_STREAM))
        if to.sent is not None and not to.sent.done():
            to.sent.set_result(None)
        return True
