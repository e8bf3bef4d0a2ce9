"""One HTTP/1.1 connection, parsed by `h11`, serving one request at a time."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, Final

import h11

from elanus.http.application import HttpRequest, HttpResponse, Peer
from elanus.http.direct import DirectConnection
from elanus.http.direct_frames import PROTOCOL, TARGET
from elanus.http.idle_timeout import StallTimeout
from elanus.http.server_state import ServerState
from elanus.http.uploads import PAUSE_S

LINGER_S: Final = 0.25
"""For this long after a response, a retired connection stays open. HTTP/1.1 can announce a close only in a response,
and the next request of a busy client may be in transit."""


class Http1Connection(asyncio.Protocol):
    """An HTTP/1.1 connection. Reading pauses while a request is handled, so pipelined requests cannot pile up."""

    def __init__(self, host: ServerState, transport: asyncio.Transport, peer: Peer) -> None:
        self._host = host
        self._limits = host.limits
        self._transport = transport
        self._peer = peer
        self._protocol = h11.Connection(h11.SERVER, max_incomplete_event_size=host.limits.header_bytes_max)
        self._request: h11.Request | None = None
        self._body: list[bytes] = []
        self._body_bytes = 0
        self._task: asyncio.Task[HttpResponse] | None = None
        self._is_paused = False
        self._upload_timer: asyncio.TimerHandle | None = None
        """Is set while the body is not read for lack of memory."""
        self._upload_paused_s = 0.0
        self._is_ending = False
        self._moved = 0
        self._responded = 0
        self._responded_s = -LINGER_S
        self._idle_timeout = StallTimeout(host.loop, host.limits, self._waits, self._progress, transport.abort)

    # --- the transport ----------------------------------------------------------------------------------------------
    def data_received(self, data: bytes) -> None:
        self._moved += len(data)
        self._idle_timeout.schedule_check()
        self._protocol.receive_data(data)
        self._advance()

    def eof_received(self) -> bool:
        """Stay open for a pending response after the client half-closes."""
        self._protocol.receive_data(b"")
        self._advance()
        return self._task is not None

    def connection_lost(self, error: Exception | None) -> None:
        """Cancel the pending request and release its resources."""
        self._idle_timeout.end()
        self._free()
        if self._task is not None:
            self._task.cancel()
        self._host.ended(self)

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        """Continue with the next request once the write buffer has drained."""
        self._is_paused = False
        if self._task is None:
            self._next()

    def has_request(self) -> bool:
        return self._task is not None or self._upload_timer is not None or self._waits()

    def retire(self) -> None:
        """Close after the request in flight, or after the next one if the connection is in active use."""
        self._is_ending = True
        linger_s = self._responded_s + LINGER_S - self._host.loop.time()
        if linger_s > 0:
            self._host.loop.call_later(linger_s, self._close_if_idle)
        else:
            self._close_if_idle()

    def _close_if_idle(self) -> None:
        if self._task is None and self._request is None:
            self._transport.close()

    def cut(self) -> None:
        """Abort the connection."""
        self._transport.abort()

    def _waits(self) -> bool:
        is_idle = self._protocol.their_state is h11.IDLE and not self._protocol.trailing_data[0]
        return self._is_paused or (self._task is None and self._upload_timer is None and not is_idle)

    def _progress(self) -> tuple[int, int]:
        unsent = self._transport.get_write_buffer_size()
        return self._moved - unsent, self._responded

    # --- requests ---------------------------------------------------------------------------------------------------
    def _advance(self) -> None:
        try:
            while self._task is None and not self._transport.is_closing():
                event = self._protocol.next_event()
                if event is h11.NEED_DATA:
                    if self._protocol.they_are_waiting_for_100_continue:
                        self._send(h11.InformationalResponse(status_code=100, headers=[]))
                    if self._upload_timer is None and not self._may_read_body():
                        self._transport.pause_reading()
                        self._pause_upload()
                    return
                if event is h11.PAUSED:
                    return
                self._take(event)
        except h11.RemoteProtocolError as error:
            self._refuse(error.error_status_hint, f"{error}\n")

    def _may_read_body(self) -> bool:
        return self._host.uploads.may_continue(self, self._body_bytes, self._host.loop.time())

    def _pause_upload(self) -> None:
        self._upload_timer = self._host.loop.call_later(PAUSE_S, self._resume_upload, self._host.loop.time())

    def _resume_upload(self, since_s: float) -> None:
        self._upload_paused_s += self._host.loop.time() - since_s
        if not self._may_read_body():
            self._pause_upload()
            return
        self._upload_timer = None
        self._idle_timeout.schedule_check()
        self._transport.resume_reading()

    def _take(self, event: Any) -> None:
        if isinstance(event, h11.Request):
            self._request = event
            announced = next((int(value) for name, value in event.headers if name == b"content-length"), 0)
            self._check_size(announced)
        elif isinstance(event, h11.Data):
            self._body.append(bytes(event.data))
            self._body_bytes += len(event.data)
            self._host.usage.buffered_bytes += len(event.data)
            self._check_size(self._body_bytes)
        elif isinstance(event, h11.EndOfMessage) and self._request is not None:
            upgrades = _is_direct_upgrade(self._request) and self._host.site.has_direct_protocol and not self._is_ending
            (self._upgrade if upgrades else self._begin)(self._request)
        elif isinstance(event, h11.ConnectionClosed):
            self._transport.close()

    def _check_size(self, size: int) -> None:
        if size > self._limits.request_bytes_max:
            self._refuse(413, self._limits.too_large(size) + "\n")
        elif self._host.usage.buffered_bytes > self._limits.buffered_bytes_max:
            self._refuse(503, "too many requests are being received at once: try again\n")

    def _upgrade(self, request: h11.Request) -> None:
        """Hand the transport over to a `DirectConnection`."""
        self._free()
        headers = [(b"connection", b"upgrade"), (b"upgrade", PROTOCOL.encode())]
        self._send(h11.InformationalResponse(status_code=101, headers=headers))
        self._idle_timeout.end()
        self._host.ended(self)
        connection = DirectConnection(self._host, self._transport, self._peer)
        self._host.began(connection)
        self._transport.set_protocol(connection)
        if early := self._protocol.trailing_data[0]:
            connection.data_received(early)

    def _begin(self, request: h11.Request) -> None:
        body = b"".join(self._body)
        self._free()
        self._transport.pause_reading()
        method, target = request.method.decode(), request.target.decode("latin-1")
        whole = HttpRequest(method, target, tuple(request.headers), body, self._peer, self._upload_paused_s)
        self._upload_paused_s = 0.0
        self._task = self._host.loop.create_task(_encode_response(self._host.site.respond(whole)))
        self._task.add_done_callback(partial(self._done, request))

    def _done(self, request: h11.Request, task: asyncio.Task[HttpResponse]) -> None:
        self._task = None
        self._responded += 1
        self._responded_s = self._host.loop.time()
        if task.cancelled() or self._transport.is_closing():
            return
        error = task.exception()
        if error is not None:
            self._host.report(error)
            self._refuse(500, "the server encountered an unexpected error\n")
            return
        response = task.result()
        headers = list(self._host.completed(response))
        if self._is_ending:
            headers.append((b"connection", b"close"))
        self._send(h11.Response(status_code=response.status, headers=headers))
        if request.method != b"HEAD":
            self._send(h11.Data(data=response.body))
        self._send(h11.EndOfMessage())
        self._request = None
        if not self._is_paused:
            self._next()

    def _next(self) -> None:
        """Go on to the next request, if the client may send one."""
        if self._protocol.our_state is h11.DONE and self._protocol.their_state is h11.DONE and not self._is_ending:
            self._protocol.start_next_cycle()
            self._transport.resume_reading()
            self._advance()
        elif self._protocol.our_state is not h11.IDLE:
            self._transport.close()

    def _refuse(self, status: int, text: str) -> None:
        """Reject an incomplete request and close the connection, since the next request's start is unknown."""
        self._free()
        if self._protocol.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            body = text.encode()
            headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"connection", b"close")]
            headers.append((b"content-length", b"%d" % len(body)))
            self._send(h11.Response(status_code=status, headers=headers))
            self._send(h11.Data(data=body))
        self._transport.close()

    def _send(self, event: Any) -> None:
        data = self._protocol.send(event)
        if data:
            self._moved += len(data)
            self._transport.write(data)

    def _free(self) -> None:
        self._host.usage.buffered_bytes -= self._body_bytes
        self._body_bytes = 0
        self._body = []
        self._host.uploads.end(self)
        if self._upload_timer is not None:
            self._upload_timer.cancel()
            self._upload_timer = None


def _is_direct_upgrade(request: h11.Request) -> bool:
    return request.target == TARGET.encode() and (b"upgrade", PROTOCOL.encode()) in request.headers


async def _encode_response(response: Any) -> HttpResponse:
    """Wrap the application's awaitable in the coroutine that a task requires."""
    reply: HttpResponse = await response
    return reply
