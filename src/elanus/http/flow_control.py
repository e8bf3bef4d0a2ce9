"""The outgoing half of an HTTP/2 connection: answers as fast as peer and socket take them.

An answer that fits into one frame and into the peer's windows, as most do, leaves in one write with its headers and
trailers. Of any other one the unsent rest waits here; all that wait take turns, a frame each, so that a large answer
does not hold up the small ones behind it.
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
"""One turn of an answer that waits, whatever frames the peer would take."""


class Usage:
    """What all connections of a server hold together."""

    __slots__ = ("buffered_bytes",)

    def __init__(self) -> None:
        self.buffered_bytes = 0
        """Request bodies that are not complete, and answers that are not sent."""


class Outgoing:
    """One stream's answer. `parts`: what is still to be sent; `trailers`: the block after it (empty: none), or None
    while further messages may come."""

    __slots__ = ("number", "parts", "sent", "trailers", "window")

    def __init__(self, number: int, window: int) -> None:
        self.number = number
        self.window = window
        self.parts: list[memoryview] = []
        self.trailers: bytes | None = None
        self.sent: asyncio.Future[None] | None = None
        """Waited for by whoever has the next message."""


class Sender:
    """See the module's head."""

    def __init__(self, transport: asyncio.Transport, usage: Usage) -> None:
        self.window = FIRST_WINDOW_BYTES
        self.frame_bytes_max = FIRST_FRAME_BYTES_MAX
        self.is_paused = False
        self.moved_bytes = 0
        """Ever sent of answers that had to wait."""
        self._transport = transport
        self._usage = usage
        self._held: list[bytes] | None = None
        self.waiting: dict[int, Outgoing] = {}
        """Answers that wait for their reader, by stream."""

    # --- writing ----------------------------------------------------------------------------------------------------
    def hold(self) -> None:
        """Collect what is written until `release`, so that it leaves in one call of the system."""
        self._held = []

    def release(self) -> None:
        """Write what was held, then what a larger window lets go."""
        held, self._held = self._held, None
        if held:
            self._transport.write(held[0] if len(held) == 1 else b"".join(held))
        if self.waiting:
            self.pump()

    def write(self, data: bytes) -> None:
        """Frames that need no window."""
        if self._held is None:
            self._transport.write(data)
        else:
            self._held.append(data)

    # --- answers ----------------------------------------------------------------------------------------------------
    def answer(self, to: Outgoing, head: bytes, parts: tuple[bytes, bytes], trailers: bytes) -> None:
        """A whole answer: a block of headers, a body in two parts, and a block of trailers."""
        first, second = parts
        size = len(first) + len(second)
        number = to.number.to_bytes(4, "big")
        if size <= self.frame_bytes_max and size <= self.window and size <= to.window and not self.is_paused:
            self.window -= size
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
        self.write(frame(HEADERS, END_HEADERS, to.number, head))
        self.enqueue(to, parts, trailers)

    def enqueue(self, to: Outgoing, parts: tuple[bytes, ...], trailers: bytes | None) -> None:
        """Further bytes of an answer whose headers were sent."""
        to.parts += [memoryview(part) for part in parts if part]
        to.trailers = trailers
        self._usage.buffered_bytes += sum(map(len, parts))
        self.waiting[to.number] = to
        if self._held is None:
            self.pump()

    def forget(self, number: int) -> None:
        """The stream has ended; what waits of it is dropped."""
        to = self.waiting.pop(number, None)
        if to is not None:
            self._usage.buffered_bytes -= sum(map(len, to.parts))
            to.parts.clear()

    def forget_all(self) -> None:
        """The connection is gone."""
        for number in tuple(self.waiting):
            self.forget(number)

    def pump(self) -> None:
        """Send what windows and socket take, a frame of each answer in turn."""
        moved = True
        while moved and self.waiting:
            moved = False
            for to in tuple(self.waiting.values()):
                if self.is_paused:
                    return
                moved |= self._push(to)

    def _push(self, to: Outgoing) -> bool:
        """Whether anything of it left."""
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
            self._transport.write(frame(HEADERS, END_HEADERS | END_STREAM, to.number, to.trailers))
        if to.sent is not None and not to.sent.done():
            to.sent.set_result(None)
        return True
