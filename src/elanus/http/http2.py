"""One HTTP/2 connection: frames in, complete requests out (RFC 9113).

Most calls are a header block and a body that come in one read and leave in one write; that way is short on purpose. A
breach of the protocol ends the stream or the connection. What could exhaust a server without breaching anything is
bounded by `HttpLimits`: frames that bring no request on are counted, and a peer that makes the server wait has to move
something now and then.

An end by `retire` is told twice: first without a limit, so that requests on their way are still answered, then, after a
ping has come back, with the last request that was taken.
"""

from __future__ import annotations

import asyncio
from typing import Final

from elanus.http import frames, grpc
from elanus.http.application import Peer
from elanus.http.calls import ConnectionCalls
from elanus.http.flow_control import Sender
from elanus.http.frames import Code, ConnectionFault, StreamFault, frame
from elanus.http.headers import HeaderError, HeaderReader, Headers, HeadersTooLargeError
from elanus.http.idle_timeout import Patience
from elanus.http.limits import (
    CONNECTION_WINDOW_BYTES,
    CONTINUATIONS_MAX,
    FORGOTTEN_STREAMS_MAX,
    FRAME_BYTES_MAX,
    STREAM_WINDOW_BYTES,
)
from elanus.http.server_state import Host
from elanus.http.stream import Exchange

_CONTROL_BACKLOG_BYTES_MAX: Final = 1024 * 1024
"""Replies to pings and settings that a peer doesn't read."""
_IDLE_FRAMES_ALLOWED: Final = 4
"""For each answer and each slice of a large one: clients send window updates and pings beside them."""
_CLOSE_S_MAX: Final = 10.0
"""A peer that was told why its connection ends has this long to read it."""
_FAREWELL: Final = b"farewell"
_NO_MEMORY: Final = "too many requests are being received at once: try again"


class Http2Connection(asyncio.Protocol):
    """See the module's head. Made when the preface has been read."""

    def __init__(self, host: Host, transport: asyncio.Transport, peer: Peer) -> None:
        self._host = host
        self._limits = host.limits
        self._transport = transport
        self._peer = peer
        self._sender = Sender(transport, host.usage)
        self._calls = ConnectionCalls(host, self._sender, self._ended)
        self._reader = HeaderReader(host.limits.header_bytes_max)
        self._rest = b""
        self._partial: tuple[int, int, int] | None = None
        """Of a data frame that has not come whole: its flags, its stream, and how many bytes are to come."""
        self._block: tuple[int, int, list[bytes]] | None = None
        """Of a header block that has not come whole: flags, stream, fragments."""
        self._forgotten: dict[int, None] = {}
        """Streams that were ended here while the peer may still send on them."""
        self._last = 0
        self._first_window = frames.FIRST_WINDOW_BYTES
        self._received = 0
        """Bytes that were not given back to the connection's window yet."""
        self._idle_frames = 0
        self._idle_since = (host.loop.time(), 0, 0.0)
        """Time, answers and slices when they were last set off."""
        self._is_greeted = False
        self._is_ending = False
        self._end: asyncio.TimerHandle | None = None
        self._body_bytes = 0
        """Of all requests so far."""
        self._patience = Patience(host.loop, host.limits, self._waits, self._progress, transport.abort)
        transport.write(frames.greeting(host.limits))

    # --- the transport ----------------------------------------------------------------------------------------------
    def data_received(self, data: bytes) -> None:
        """The next bytes."""
        self._sender.hold()
        try:
            self._take(data)
        except ConnectionFault as fault:
            self._sender.write(frames.going_away(self._last, fault.code, fault.reason))
            self._sender.release()
            self._transport.close()
            self._host.loop.call_later(_CLOSE_S_MAX, self._transport.abort)
            return
        self._sender.release()
        self._patience.look_later()
        self._close_when_done()

    def connection_lost(self, error: Exception | None) -> None:
        """Nobody waits for the answers."""
        self._patience.end()
        if self._end is not None:
            self._end.cancel()
        self._calls.drop_all()
        self._sender.forget_all()
        self._host.ended(self)

    def pause_writing(self) -> None:
        """The peer reads slowly."""
        self._sender.is_paused = True

    def resume_writing(self) -> None:
        """The peer has caught up."""
        self._sender.is_paused = False
        self._sender.pump()
        self._close_when_done()

    # --- the end ----------------------------------------------------------------------------------------------------
    def retire(self) -> None:
        """Ask the client to go elsewhere; answer what it has sent."""
        if not self._is_ending:
            self._is_ending = True
            notice = frames.going_away(frames.NUMBER_MAX, Code.NO_ERROR)
            self._sender.write(notice + frame(frames.PING, 0, 0, _FAREWELL))
            self._end = self._host.loop.call_later(self._limits.end_s_max, self.cut)

    def cut(self) -> None:
        """End at once."""
        self._transport.abort()

    def _close_when_done(self) -> None:
        if self._is_ending and not self._calls.open and not self._sender.waiting:
            self._transport.close()

    def _ended(self) -> None:
        """A request has; what was written last must leave before the connection does."""
        if self._is_ending:
            self._host.loop.call_soon(self._close_when_done)

    # --- silence and noise ------------------------------------------------------------------------------------------
    def _waits(self) -> bool:
        """Whether it is the peer's turn: to go on with a request, or to read an answer."""
        return bool(
            self._rest
            or self._partial
            or self._block
            or self._sender.waiting
            or any(exchange.task is None for exchange in self._calls.open.values())
        )

    def _progress(self) -> tuple[int, int]:
        return self._sender.moved_bytes + self._body_bytes, self._calls.answered

    def _count_idle(self) -> None:
        """A frame that brings no request on. Answers and time take some back."""
        self._idle_frames += 1
        if self._idle_frames <= self._limits.idle_frames_max:
            return
        now = (self._host.loop.time(), self._calls.answered, self._sender.moved_bytes / frames.FIRST_FRAME_BYTES_MAX)
        seconds, answers, slices = (new - old for new, old in zip(now, self._idle_since, strict=True))
        earned = seconds * self._limits.idle_frames_per_s + _IDLE_FRAMES_ALLOWED * (answers + slices)
        self._idle_frames, self._idle_since = max(0, self._idle_frames - int(earned)), now
        if self._idle_frames > self._limits.idle_frames_max:
            raise ConnectionFault(Code.CALM, "too many frames that bring no request on")

    def _reply(self, data: bytes) -> None:
        """To a ping or to settings."""
        self._count_idle()
        if self._sender.is_paused and self._transport.get_write_buffer_size() > _CONTROL_BACKLOG_BYTES_MAX:
            raise ConnectionFault(Code.CALM, "replies are not read")
        self._sender.write(data)

    # --- frames -----------------------------------------------------------------------------------------------------
    def _take(self, data: bytes) -> None:
        if self._partial is not None:
            data = self._more_data(data)
        if self._rest:
            data, self._rest = self._rest + data, b""
        at, end = 0, len(data)
        while end - at >= frames.HEAD_BYTES:
            size = data[at] << 16 | data[at + 1] << 8 | data[at + 2]
            if size > FRAME_BYTES_MAX:
                raise ConnectionFault(Code.FRAME_SIZE, "a frame is too large")
            kind, flags = data[at + 3], data[at + 4]
            begin = at + frames.HEAD_BYTES
            number = int.from_bytes(data[at + 5 : begin], "big") & frames.NUMBER_MAX
            stop = begin + size
            if stop > end:
                if (
                    kind == frames.DATA
                    and not flags & frames.PADDED
                    and self._is_greeted
                    and not self._block
                    and number
                ):
                    self._partial = (flags, number, size)
                    self._more_data(data[begin:])
                    return
                break
            at = stop
            try:
                self._frame(kind, flags, number, data[begin:stop])
            except StreamFault as fault:
                self._end_stream(fault)
        self._rest = data[at:]

    def _more_data(self, data: bytes) -> bytes:
        """The next part of a data frame; gives what stands after the frame."""
        assert self._partial is not None
        flags, number, left = self._partial
        piece = data[:left]
        left -= len(piece)
        self._partial = (flags, number, left) if left else None
        if piece:
            try:
                self._data(0 if left else flags, number, piece)
            except StreamFault as fault:
                self._end_stream(fault)
        return data[len(piece) :]

    def _end_stream(self, fault: StreamFault) -> None:
        self._sender.write(frames.reset(fault.number, fault.code))
        self._forget(fault.number)
        exchange = self._calls.open.get(fault.number)
        if exchange is not None:
            self._calls.drop(exchange)

    def _forget(self, number: int) -> None:
        """Frames that still come of this stream are passed over."""
        self._forgotten[number] = None
        if len(self._forgotten) > FORGOTTEN_STREAMS_MAX:
            del self._forgotten[next(iter(self._forgotten))]

    def _frame(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        if self._block is not None and kind != frames.CONTINUATION:
            raise ConnectionFault(Code.PROTOCOL, "a header block was interrupted")
        if not self._is_greeted:
            if kind != frames.SETTINGS or flags & frames.ACKNOWLEDGED:
                raise ConnectionFault(Code.PROTOCOL, "the first frame has to be one of settings")
            self._is_greeted = True
        if kind == frames.HEADERS:
            self._headers(flags, number, payload)
        elif kind == frames.DATA:
            if not number:
                raise ConnectionFault(Code.PROTOCOL, "data without a stream")
            if flags & frames.PADDED:
                plain = frames.unpadded(payload)
                self._give_back(number, len(payload) - len(plain))
                payload = plain
            self._data(flags, number, payload)
        elif kind == frames.WINDOW:
            self._more_window(number, payload)
        elif kind == frames.CONTINUATION:
            self._continuation(flags, number, payload)
        elif kind == frames.RESET:
            self._reset(number, payload)
        else:
            self._rare(kind, flags, number, payload)

    def _rare(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        if kind in (frames.PING, frames.SETTINGS, frames.GOAWAY) and number:
            raise ConnectionFault(Code.PROTOCOL, "a frame of the connection names a stream")
        if kind == frames.PING:
            if len(payload) != 8:
                raise ConnectionFault(Code.FRAME_SIZE, "a ping has eight bytes")
            if not flags & frames.ACKNOWLEDGED:
                self._reply(frame(frames.PING, frames.ACKNOWLEDGED, 0, payload))
            elif self._is_ending and payload == _FAREWELL:
                self._sender.write(frames.going_away(self._last, Code.NO_ERROR))
                self._host.loop.call_soon(self._close_when_done)
        elif kind == frames.SETTINGS:
            if len(payload) % 6 or (flags & frames.ACKNOWLEDGED and payload):
                raise ConnectionFault(Code.FRAME_SIZE, "settings have six bytes each")
            if not flags & frames.ACKNOWLEDGED:
                for setting, value in frames.settings(payload):
                    self._set(setting, value)
                self._reply(frame(frames.SETTINGS, frames.ACKNOWLEDGED, 0))
        elif kind == frames.PUSH:
            raise ConnectionFault(Code.PROTOCOL, "clients push nothing")
        else:
            if kind == frames.PRIORITY:
                frames.check_priority(number, payload)
            self._count_idle()

    def _set(self, setting: int, value: int) -> None:
        if setting == frames.WINDOW_SIZE:
            more, self._first_window = value - self._first_window, value
            streams = {**self._sender.waiting, **self._calls.open}.values()
            for stream in streams:
                stream.window += more
            if max((value, *(stream.window for stream in streams))) > frames.NUMBER_MAX:
                raise ConnectionFault(Code.FLOW_CONTROL, "a window is too large")
        elif setting == frames.FRAME_SIZE:
            if not frames.FIRST_FRAME_BYTES_MAX <= value <= frames.LAST_FRAME_BYTES_MAX:
                raise ConnectionFault(Code.PROTOCOL, "a frame size is out of range")
            self._sender.frame_bytes_max = value
        elif setting == frames.ENABLE_PUSH and value > 1:
            raise ConnectionFault(Code.PROTOCOL, "push is on or off")

    def _more_window(self, number: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise ConnectionFault(Code.FRAME_SIZE, "a window update has four bytes")
        self._count_idle()
        more = int.from_bytes(payload, "big") & frames.NUMBER_MAX
        to = self._sender if not number else self._calls.open.get(number) or self._sender.waiting.get(number)
        if to is None:
            self._check_known(number)
            return
        to.window += more
        if not more or to.window > frames.NUMBER_MAX:
            code = Code.FLOW_CONTROL if more else Code.PROTOCOL
            raise StreamFault(number, code) if number else ConnectionFault(code, "a wrong window update")

    def _check_known(self, number: int) -> None:
        """A stream that has ended may still be spoken of; one that never was may not."""
        if number > self._last or not number & 1:
            raise ConnectionFault(Code.PROTOCOL, "a frame names a stream that was never opened")

    def _reset(self, number: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise ConnectionFault(Code.FRAME_SIZE, "a reset has four bytes")
        self._check_known(number)
        self._count_idle()
        exchange = self._calls.open.get(number)
        if exchange is not None:
            self._calls.drop(exchange)
        else:
            self._sender.forget(number)

    # --- requests ---------------------------------------------------------------------------------------------------
    def _headers(self, flags: int, number: int, payload: bytes) -> None:
        if not number & 1:
            raise ConnectionFault(Code.PROTOCOL, "clients open streams with odd numbers")
        if flags & frames.PADDED:
            payload = frames.unpadded(payload)
        if flags & frames.PRIORITISED:
            frames.check_priority(number, payload[:5])
            payload = payload[5:]
        if flags & frames.END_HEADERS:
            self._open(flags, number, payload)
        else:
            self._block = (flags, number, [payload])

    def _continuation(self, flags: int, number: int, payload: bytes) -> None:
        if self._block is None or self._block[1] != number:
            raise ConnectionFault(Code.PROTOCOL, "nothing is to be continued")
        first_flags, _, fragments = self._block
        fragments.append(payload)
        if len(fragments) > CONTINUATIONS_MAX or sum(map(len, fragments)) > self._limits.header_bytes_max:
            raise ConnectionFault(Code.CALM, "a header block without end")
        if flags & frames.END_HEADERS:
            self._block = None
            self._open(first_flags, number, b"".join(fragments))

    def _open(self, flags: int, number: int, block: bytes) -> None:
        """A whole header block: a new request, or the trailers of one."""
        try:
            headers = self._reader.read(block)
        except HeadersTooLargeError as error:
            raise ConnectionFault(Code.CALM, str(error)) from error
        except HeaderError as error:
            raise ConnectionFault(Code.COMPRESSION, str(error)) from error
        if number <= self._last:
            self._trailers(flags, number, headers)
            return
        self._last = number
        if self._calls.count >= self._limits.requests_max:
            self._count_idle()
            raise StreamFault(number, Code.REFUSED)
        exchange = Exchange(number, self._first_window, self._peer)
        if not exchange.accept(headers):
            raise StreamFault(number, Code.PROTOCOL)
        self._calls.open[number] = exchange
        if flags & frames.END_STREAM:
            self._complete(exchange)

    def _trailers(self, flags: int, number: int, headers: Headers) -> None:
        exchange = self._calls.open.get(number)
        if exchange is None or exchange.task is not None:
            if number in self._forgotten:
                return
            raise ConnectionFault(Code.STREAM_CLOSED, "headers on a stream that has ended")
        if not flags & frames.END_STREAM or any(name.startswith(b":") for name, _ in headers):
            raise StreamFault(number, Code.PROTOCOL)
        self._complete(exchange)

    def _give_back(self, number: int, size: int) -> None:
        """Bytes that were received, so that the peer may send as many more."""
        self._received += size
        if self._received >= CONNECTION_WINDOW_BYTES // 2:
            self._sender.write(frames.window(0, self._received))
            self._received = 0
        exchange = self._calls.open.get(number)
        if exchange is not None:
            exchange.received += size

    def _data(self, flags: int, number: int, payload: bytes) -> None:
        size = len(payload)
        self._give_back(number, size)
        exchange = self._calls.open.get(number)
        if exchange is None or exchange.task is not None:
            if number in self._forgotten:
                return
            self._check_known(number)
            raise StreamFault(number, Code.STREAM_CLOSED)
        if size:
            exchange.body.append(payload)
            exchange.body_bytes += size
            self._body_bytes += size
            self._host.usage.buffered_bytes += size
        elif not flags & frames.END_STREAM:
            self._count_idle()
        if flags & frames.END_STREAM:
            self._complete(exchange)
        elif self._has_room(exchange) and exchange.received >= STREAM_WINDOW_BYTES // 2:
            self._sender.write(frames.window(number, exchange.received))
            exchange.received = 0

    def _complete(self, exchange: Exchange) -> None:
        """The whole request is here."""
        if exchange.expected_bytes not in (-1, exchange.body_bytes):
            raise StreamFault(exchange.number, Code.PROTOCOL)
        if self._has_room(exchange):
            self._calls.begin(exchange)

    def _has_room(self, exchange: Exchange) -> bool:
        """Refuses a body that is, or says it will be, too large, and any while there is no memory left."""
        size, size_max = exchange.announced_bytes(), self._limits.request_bytes_max
        if size > size_max:
            refusal = (grpc.Status.RESOURCE_EXHAUSTED, 413, self._limits.too_large(size))
        elif self._host.usage.buffered_bytes > self._limits.buffered_bytes_max:
            refusal = (grpc.Status.UNAVAILABLE, 503, _NO_MEMORY)
        else:
            return True
        self._calls.refuse(exchange, *refusal)
        self._sender.write(frames.reset(exchange.number, Code.NO_ERROR))
        self._forget(exchange.number)
        return False
