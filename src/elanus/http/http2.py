"""One HTTP/2 connection (RFC 9113): parses frames into complete requests.

Most calls are a header block and a body that arrive in one read and are answered in one write; that path is
deliberately short. A protocol violation ends the stream or the connection. `HttpLimits` bounds whatever could exhaust
the server without violating the protocol: frames that advance no request are counted, and a peer that keeps the server
waiting must make regular progress.

A gRPC call starts as soon as its one message is complete, because the Node.js SDK does not end the stream of a retry.
So the end of a stream may come at any later time, even after the response.

`retire` sends GOAWAY twice: first with the maximum stream id, so that requests in transit are still answered, and then,
once a ping has been acknowledged, with the last accepted stream id. When the last response is written, the server
closes its sending side and waits for the peer to close: a socket that receives data after it is closed resets the
connection, which discards responses that are still in transit.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from elanus.http import frames, grpc
from elanus.http.application import Peer
from elanus.http.calls import ConnectionCalls
from elanus.http.flow_control import Sender
from elanus.http.frames import Code, ConnectionFault, StreamFault, frame
from elanus.http.headers import HeaderError, HeaderReader, Headers, HeadersTooLargeError
from elanus.http.idle_timeout import StallTimeout
from elanus.http.limits import (
    CONNECTION_WINDOW_BYTES,
    CONTINUATIONS_MAX,
    FORGOTTEN_STREAMS_MAX,
    FRAME_BYTES_MAX,
    HEADER_TABLE_BYTES,
    ROUND_TRIP_S_MAX,
    STREAM_WINDOW_BYTES,
)
from elanus.http.server_state import ServerState
from elanus.http.stream import Exchange

_CONTROL_BACKLOG_BYTES_MAX: Final = 1024 * 1024
"""The limit on unread ping and settings acknowledgements."""
_IDLE_FRAMES_ALLOWED: Final = 4
"""Idle frames credited per response and per frame of a large one, since clients send window updates and pings."""
_CLOSE_S_MAX: Final = 10.0
"""How long a peer has to read the GOAWAY after a connection error."""
_BACKLOG_POLL_S: Final = 0.01
_FAREWELL: Final = b"farewell"
_NO_MEMORY: Final = "too many requests are being received at once: try again"


class Http2Connection(asyncio.Protocol):
    """An HTTP/2 connection, created once the client preface has been read."""

    def __init__(self, host: ServerState, transport: asyncio.Transport, peer: Peer) -> None:
        self._host = host
        self._limits = host.limits
        self._transport = transport
        self._peer = peer
        self._sender = Sender(transport, host.usage)
        self._calls = ConnectionCalls(host, self._sender, self._ended)
        self._reader = HeaderReader(host.limits.header_bytes_max)
        self._rest = b""
        self._partial: tuple[int, int, int] | None = None
        """The flags, stream id and remaining byte count of a partly received DATA frame."""
        self._block: tuple[int, int, list[bytes]] | None = None
        """The flags, stream id and fragments of a partly received header block."""
        self._forgotten: dict[int, None] = {}
        """Streams that the server has reset but on which the peer may still send."""
        self._last = 0
        self._first_window = frames.FIRST_WINDOW_BYTES
        self._received = 0
        """Received bytes not yet returned to the connection's window."""
        self._window_timer: asyncio.TimerHandle | None = None
        """Set while the server withholds those bytes."""
        self._idle_frames = 0
        self._control_backlog_bytes = 0
        self._idle_since = (host.loop.time(), 0, 0.0)
        """The time, response count and sent frame count when idle frames were last credited."""
        self._is_greeted = False
        self._is_ending = False
        self._last_accepted = frames.NUMBER_MAX
        """The stream id in the final GOAWAY, once that is sent. The peer repeats later requests elsewhere."""
        self._is_closing = False
        self._timers: list[asyncio.TimerHandle] = []
        self._body_bytes = 0
        """The total body bytes received."""
        self._idle_timeout = StallTimeout(host.loop, host.limits, self._waits, self._progress, transport.abort)
        transport.write(frames.server_preface(host.limits))

    # --- the transport ----------------------------------------------------------------------------------------------
    def data_received(self, data: bytes) -> None:
        if self._is_closing:
            return
        self._sender.hold()
        try:
            self._take(data)
        except ConnectionFault as fault:
            self._sender.write(frames.goaway_frame(min(self._last, self._last_accepted), fault.code, fault.reason))
            self._sender.release()
            self._transport.close()
            self._host.loop.call_later(_CLOSE_S_MAX, self._transport.abort)
            return
        self._sender.release()
        self._idle_timeout.schedule_check()
        self._close_when_done()

    def connection_lost(self, error: Exception | None) -> None:
        """Abandon all requests and release their resources."""
        self._idle_timeout.end()
        self._is_closing = True
        for timer in self._timers:
            timer.cancel()
        if self._window_timer is not None:
            self._window_timer.cancel()
        self._calls.drop_all()
        self._sender.forget_all()
        self._host.ended(self)

    def pause_writing(self) -> None:
        self._sender.is_paused = True

    def resume_writing(self) -> None:
        """Resume sending queued responses."""
        self._sender.is_paused = False
        self._control_backlog_bytes = 0
        self._sender.pump()
        self._close_when_done()

    # --- shutdown ---------------------------------------------------------------------------------------------------
    def has_request(self) -> bool:
        return bool(self._calls.open or self._sender.waiting)

    def retire(self) -> None:
        """Start a graceful shutdown: send GOAWAY and finish the requests already sent."""
        if not self._is_ending:
            self._is_ending = True
            notice = frames.goaway_frame(frames.NUMBER_MAX, Code.NO_ERROR)
            self._sender.write(notice + frame(frames.PING, 0, 0, _FAREWELL))
            self._timers.append(self._host.loop.call_later(ROUND_TRIP_S_MAX, self._stop_accepting))
            self._timers.append(self._host.loop.call_later(self._limits.end_s_max, self.cut))

    def _stop_accepting(self) -> None:
        """Send the final GOAWAY, because the peer has seen the first one or has had the time to."""
        if self._last_accepted == frames.NUMBER_MAX and not self._transport.is_closing():
            self._last_accepted = min(self._last, frames.NUMBER_MAX - 1)
            self._sender.write(frames.goaway_frame(self._last, Code.NO_ERROR))
            self._ended()

    def cut(self) -> None:
        """Abort the connection."""
        self._transport.abort()

    def _close_when_done(self) -> None:
        if self._last_accepted == frames.NUMBER_MAX or self._calls.open or self._sender.waiting:
            return
        if not self._is_closing and not self._transport.is_closing():
            self._is_closing = True
            self._timers.append(self._host.loop.call_later(ROUND_TRIP_S_MAX, self._transport.close))
            if not self._peer.is_encrypted:  # TLS has no half-close here; the peer closes after the GOAWAY
                with suppress(OSError):  # the peer has closed already
                    self._transport.write_eof()

    def _ended(self) -> None:
        """Handle the end of a request. Closing is deferred so that the last write is flushed first."""
        if self._is_ending:
            self._host.loop.call_soon(self._close_when_done)

    # --- stalls and floods ------------------------------------------------------------------------------------------
    def _waits(self) -> bool:
        """Return whether the server is waiting for the peer to finish a request or to read a response."""
        if self._window_timer is not None:
            return bool(self._sender.waiting)
        return bool(
            self._rest
            or self._partial
            or self._block
            or self._sender.waiting
            or any(exchange.is_incomplete for exchange in self._calls.open.values())
        )

    def _progress(self) -> tuple[int, int]:
        return self._sender.moved_bytes + self._body_bytes, self._calls.responded

    def _count_idle(self) -> None:
        """Count a frame that advances no request. Responses and elapsed time earn credit against the count."""
        self._idle_frames += 1
        if self._idle_frames <= self._limits.idle_frames_max:
            return
        now = (self._host.loop.time(), self._calls.responded, self._sender.moved_bytes / frames.FIRST_FRAME_BYTES_MAX)
        seconds, responses, slices = (new - old for new, old in zip(now, self._idle_since, strict=True))
        earned = seconds * self._limits.idle_frames_per_s + _IDLE_FRAMES_ALLOWED * (responses + slices)
        self._idle_frames, self._idle_since = max(0, self._idle_frames - int(earned)), now
        if self._idle_frames > self._limits.idle_frames_max:
            raise ConnectionFault(Code.CALM, "too many frames that advance no request")

    def _reply(self, data: bytes) -> None:
        """Acknowledge a ping or settings frame."""
        self._count_idle()
        if self._sender.is_paused:  # The transport's buffer is no measure, since it may hold a large response too.
            self._control_backlog_bytes += len(data)
        if self._control_backlog_bytes > _CONTROL_BACKLOG_BYTES_MAX:
            raise ConnectionFault(Code.CALM, "the peer is not reading acknowledgements")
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
        """Consume the next part of a partial DATA frame, and return the bytes after the frame."""
        assert self._partial is not None
        flags, number, left = self._partial
        chunk = data[:left]
        left -= len(chunk)
        self._partial = (flags, number, left) if left else None
        if chunk:
            try:
                self._data(0 if left else flags, number, chunk)
            except StreamFault as fault:
                self._end_stream(fault)
        return data[len(chunk) :]

    def _end_stream(self, fault: StreamFault) -> None:
        self._sender.write(frames.reset(fault.number, fault.code))
        self._forget(fault.number)
        exchange = self._calls.open.get(fault.number)
        if exchange is not None:
            self._calls.drop(exchange)

    def _forget(self, number: int) -> None:
        """Ignore any further frames on this stream."""
        self._forgotten[number] = None
        if len(self._forgotten) > FORGOTTEN_STREAMS_MAX:
            del self._forgotten[next(iter(self._forgotten))]

    def _frame(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        if self._block is not None and kind != frames.CONTINUATION:
            raise ConnectionFault(Code.PROTOCOL, "a header block was interrupted")
        if not self._is_greeted:
            if kind != frames.SETTINGS or flags & frames.ACKNOWLEDGED:
                raise ConnectionFault(Code.PROTOCOL, "the first frame must be SETTINGS")
            self._is_greeted = True
        if kind == frames.HEADERS:
            self._headers(flags, number, payload)
        elif kind == frames.DATA:
            if not number:
                raise ConnectionFault(Code.PROTOCOL, "a DATA frame on stream 0")
            if flags & frames.PADDED:
                plain = frames.strip_padding(payload)
                self._replenish_window(number, len(payload) - len(plain))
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
            raise ConnectionFault(Code.PROTOCOL, "a connection-level frame has a stream id")
        if kind == frames.PING:
            if len(payload) != 8:
                raise ConnectionFault(Code.FRAME_SIZE, "a PING frame must have eight bytes")
            if not flags & frames.ACKNOWLEDGED:
                self._reply(frame(frames.PING, frames.ACKNOWLEDGED, 0, payload))
            elif self._is_ending and payload == _FAREWELL:
                self._stop_accepting()
        elif kind == frames.SETTINGS:
            if len(payload) % 6 or (flags & frames.ACKNOWLEDGED and payload):
                raise ConnectionFault(Code.FRAME_SIZE, "a SETTINGS frame must have six bytes per setting")
            if not flags & frames.ACKNOWLEDGED:
                for setting, value in frames.settings(payload):
                    self._set(setting, value)
                self._reply(frame(frames.SETTINGS, frames.ACKNOWLEDGED, 0))
        elif kind == frames.PUSH:
            raise ConnectionFault(Code.PROTOCOL, "clients must not send PUSH_PROMISE")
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
        elif setting == frames.HEADER_TABLE_SIZE and value < HEADER_TABLE_BYTES:
            self._sender.empty_header_table()
        elif setting == frames.ENABLE_PUSH and value > 1:
            raise ConnectionFault(Code.PROTOCOL, "SETTINGS_ENABLE_PUSH must be 0 or 1")

    def _more_window(self, number: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise ConnectionFault(Code.FRAME_SIZE, "a WINDOW_UPDATE frame must have four bytes")
        self._count_idle()
        more = int.from_bytes(payload, "big") & frames.NUMBER_MAX
        to = self._sender if not number else self._calls.open.get(number) or self._sender.waiting.get(number)
        if to is None:
            self._check_known(number)
            return
        to.window += more
        if not more or to.window > frames.NUMBER_MAX:
            code = Code.FLOW_CONTROL if more else Code.PROTOCOL
            raise StreamFault(number, code) if number else ConnectionFault(code, "an invalid WINDOW_UPDATE frame")

    def _check_known(self, number: int) -> None:
        """Allow frames on a closed stream, but not on one that was never opened."""
        if number > self._last or not number & 1:
            raise ConnectionFault(Code.PROTOCOL, "a frame names a stream that was never opened")

    def _reset(self, number: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise ConnectionFault(Code.FRAME_SIZE, "a RST_STREAM frame must have four bytes")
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
            raise ConnectionFault(Code.PROTOCOL, "client streams must have odd numbers")
        if flags & frames.PADDED:
            payload = frames.strip_padding(payload)
        if flags & frames.PRIORITISED:
            frames.check_priority(number, payload[:5])
            payload = payload[5:]
        if flags & frames.END_HEADERS:
            self._open(flags, number, payload)
        else:
            self._block = (flags, number, [payload])

    def _continuation(self, flags: int, number: int, payload: bytes) -> None:
        if self._block is None or self._block[1] != number:
            raise ConnectionFault(Code.PROTOCOL, "an unexpected CONTINUATION frame")
        first_flags, _, fragments = self._block
        fragments.append(payload)
        if len(fragments) > CONTINUATIONS_MAX or sum(map(len, fragments)) > self._limits.header_bytes_max:
            raise ConnectionFault(Code.CALM, "a header block is too long")
        if flags & frames.END_HEADERS:
            self._block = None
            self._open(first_flags, number, b"".join(fragments))

    def _open(self, flags: int, number: int, block: bytes) -> None:
        """Handle a complete header block: a new request or a request's trailers."""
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
        if self._calls.count >= self._limits.requests_max or number > self._last_accepted:
            self._count_idle()
            raise StreamFault(number, Code.REFUSED)
        exchange = Exchange(number, self._first_window, self._peer)
        if not exchange.accept(headers):
            raise StreamFault(number, Code.PROTOCOL)
        if not self._calls.admit(exchange):
            if not flags & frames.END_STREAM:
                self._stop_receiving(exchange)
        elif flags & frames.END_STREAM:
            self._complete(exchange)

    def _trailers(self, flags: int, number: int, headers: Headers) -> None:
        exchange = self._calls.open.get(number)
        is_valid = flags & frames.END_STREAM and not any(name.startswith(b":") for name, _ in headers)
        if exchange is None or exchange.is_received:
            if number in self._forgotten or (is_valid and self._accept_late_end(exchange)):
                return
            raise ConnectionFault(Code.STREAM_CLOSED, "a HEADERS frame on a closed stream")
        if not is_valid:
            raise StreamFault(number, Code.PROTOCOL)
        self._complete(exchange)

    def _accept_late_end(self, exchange: Exchange | None) -> bool:
        """Return whether a stream may end now that its request has started, or has been answered (None)."""
        if exchange is None:
            self._count_idle()
            return True
        was_awaited, exchange.awaits_end = exchange.awaits_end, False
        return was_awaited

    def _replenish_window(self, number: int, size: int) -> None:
        """Account for received bytes, and return them to the peer's flow control window in batches."""
        self._received += size
        if self._received >= CONNECTION_WINDOW_BYTES // 2 and self._window_timer is None:
            self._return_window()
        exchange = self._calls.open.get(number)
        if exchange is not None:
            exchange.received += size

    def _return_window(self) -> None:
        """Return the received bytes to the connection's window, as soon as the application has no backlog of it.

        Meanwhile the peer can send no more than it was granted, and the server goes on reading its other frames.
        """
        if self._host.site.is_backlogged(self._peer):
            self._window_timer = self._host.loop.call_later(_BACKLOG_POLL_S, self._return_window)
            return
        self._window_timer = None
        self._sender.write(frames.window(0, self._received))
        self._received = 0
        self._idle_timeout.schedule_check()

    def _data(self, flags: int, number: int, payload: bytes) -> None:
        size = len(payload)
        self._replenish_window(number, size)
        exchange = self._calls.open.get(number)
        if exchange is None or exchange.is_received:
            if number in self._forgotten:
                return
            self._check_known(number)
            if not size and not flags & frames.END_STREAM:
                self._count_idle()
            elif size or not self._accept_late_end(exchange):
                raise StreamFault(number, Code.STREAM_CLOSED)
            return
        if size:
            exchange.body.append(payload)
            exchange.body_bytes += size
            self._body_bytes += size
            self._host.usage.buffered_bytes += size
        elif not flags & frames.END_STREAM:
            self._count_idle()
        if flags & frames.END_STREAM:
            self._complete(exchange)
        elif exchange.has_whole_message:
            exchange.awaits_end = True
            self._complete(exchange)
        elif self._admit_body(exchange):
            if exchange.is_bidirectional and not self._calls.handle_received(exchange):
                self._stop_receiving(exchange)
            elif exchange.received >= STREAM_WINDOW_BYTES // 2:
                self._sender.write(frames.window(number, exchange.received))
                exchange.received = 0

    def _complete(self, exchange: Exchange) -> None:
        """Dispatch a fully received request."""
        if exchange.expected_bytes not in (-1, exchange.body_bytes):
            raise StreamFault(exchange.number, Code.PROTOCOL)
        if self._admit_body(exchange):
            self._calls.begin(exchange)

    def _admit_body(self, exchange: Exchange) -> bool:
        """Reject the request if its actual or declared body is too large or the buffers are full; else return True."""
        size, size_max = exchange.announced_bytes(), self._limits.request_bytes_max
        if size > size_max:
            refusal = (grpc.Status.RESOURCE_EXHAUSTED, 413, self._limits.too_large(size))
        elif self._host.usage.buffered_bytes > self._limits.buffered_bytes_max:
            refusal = (grpc.Status.UNAVAILABLE, 503, _NO_MEMORY)
        else:
            return True
        self._calls.refuse(exchange, *refusal)
        self._stop_receiving(exchange)
        return False

    def _stop_receiving(self, exchange: Exchange) -> None:
        """Tell the peer to stop sending a request that has been answered already."""
        self._sender.write(frames.reset(exchange.number, Code.NO_ERROR))
        self._forget(exchange.number)
