"""Dispatches complete HTTP/2 requests to the application, enforces deadlines and cancellation, and reports errors.

A call is cancelled when its client gives up, unless its method has `runs_to_end`. Either way it counts against the
connection's request limit until its work has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from elanus.http import grpc
from elanus.http.application import GrpcError, HttpRequest, Method, UnaryHandler
from elanus.http.flow_control import Sender
from elanus.http.frames import END_STREAM
from elanus.http.headers import Headers, encode_headers
from elanus.http.limits import UNREAD_REPLY_BYTES_MAX
from elanus.http.server_state import ServerState
from elanus.http.stream import Exchange

_UNEXPECTED: Final = "the server encountered an unexpected error"
_REPLY_OVERHEAD_BYTES: Final = 512
"""The memory that a queued response needs besides its content."""


class ConnectionCalls:
    """The requests in flight on one connection."""

    def __init__(self, host: ServerState, sender: Sender, ended: Callable[[], None]) -> None:
        """`ended` is called whenever a request ends, with or without a response."""
        self.open: dict[int, Exchange] = {}
        """Requests without a response yet, by stream id."""
        self._host = host
        self._sender = sender
        self.responded = 0
        self._ended = ended
        self._left: set[Exchange] = set()
        """Calls that keep running after their client has gone."""
        self._unsent_replies: list[tuple[Exchange, bytes | GrpcError]] = []
        """The deferred calls that were answered in this iteration of the loop. They share one system call."""

    @property
    def count(self) -> int:
        """The number of this connection's requests that the server is still working on."""
        return len(self.open) + len(self._left)

    def admit(self, exchange: Exchange) -> bool:
        """Register a request whose headers have arrived. Return False if it was refused.

        An unknown method is refused now, because a streaming client waits for a response before it ends its request.
        """
        self.open[exchange.number] = exchange
        if exchange.is_grpc:
            exchange.method = method = self._host.site.methods.get(exchange.pseudo[b":path"])
            if method is None:
                self.fail(exchange, grpc.Status.UNIMPLEMENTED, "unknown method")
                return False
            exchange.is_bidirectional = method.handle_each is not None
        return True

    def begin(self, exchange: Exchange) -> None:
        """Start handling a fully received request."""
        if exchange.is_bidirectional:
            self._finish_bidirectional(exchange)
            return
        parts, size_bytes, method = exchange.body, exchange.body_bytes, exchange.method
        self._free(exchange)
        exchange.is_received = True
        if method is None:
            self._start(exchange, self._plain(exchange, b"".join(parts)))
            return
        if method.defer is not None:
            resume = partial(self._resume, exchange, parts, self._host.loop.time())
            exchange.deferred = method.defer(exchange, size_bytes, resume)
        if exchange.deferred is None:
            self._start(exchange, self._grpc(exchange, method.handle, *grpc.split(parts)))

    def _resume(
        self, exchange: Exchange, parts: list[bytes], received_s: float, outcome: UnaryHandler | bytes | GrpcError
    ) -> None:
        exchange.deferred = None
        if isinstance(outcome, (bytes, GrpcError)):
            if not self._unsent_replies:
                self._host.loop.call_soon(self._send_replies)
            self._unsent_replies.append((exchange, outcome))
        else:
            waited_s = self._host.loop.time() - received_s
            self._start(exchange, self._grpc(exchange, outcome, *grpc.split(parts)), waited_s)

    def _send_replies(self) -> None:
        replies, self._unsent_replies = self._unsent_replies, []
        self._sender.hold()
        for exchange, reply in replies:
            if isinstance(reply, GrpcError):
                self.fail(exchange, reply.status, reply.message)
            elif exchange.number in self.open:
                self._reply(exchange, reply)
        self._sender.release()

    def _start(self, exchange: Exchange, work: Coroutine[Any, Any, None], waited_s: float = 0.0) -> None:
        if exchange.timeout:
            timeout_s = grpc.seconds_of(exchange.timeout)
            if timeout_s is not None:
                exchange.timer = self._host.loop.call_later(timeout_s - waited_s, self._expire, exchange)
        exchange.task = task = self._host.loop.create_task(work)
        task.add_done_callback(partial(self._done, exchange))

    def drop(self, exchange: Exchange) -> None:
        """Abandon a request whose response is no longer wanted."""
        self.open.pop(exchange.number, None)
        self._free(exchange)
        if exchange.timer is not None:
            exchange.timer.cancel()
        self._sender.forget(exchange.number)
        self._cancel(exchange)
        self._ended()

    def drop_all(self) -> None:
        """Abandon all requests, because the client has disconnected."""
        for exchange in tuple(self.open.values()):
            self.drop(exchange)

    def fail(self, exchange: Exchange, status: grpc.Status, message: str) -> None:
        """End a gRPC call with an error status and no further messages."""
        self._sender.forget(exchange.number)
        self._end_with(
            exchange, (grpc.error_trailers if exchange.has_begun else grpc.trailers_only_response)(status, message)
        )

    def refuse(self, exchange: Exchange, status: grpc.Status, code: int, message: str) -> None:
        """End a request with an error and no body: `status` for gRPC, `code` for plain HTTP."""
        if exchange.is_grpc:
            self.fail(exchange, status, message)
        else:
            self._end_with(exchange, ((b":status", b"%d" % code),))

    # --- responses --------------------------------------------------------------------------------------------------
    async def _grpc(self, exchange: Exchange, handle: UnaryHandler | None, head: bytes, content: bytes) -> None:
        try:
            message, method = self._message(exchange, head, content), exchange.method
            if handle is not None:
                reply = await handle(message, exchange)
                if exchange.number in self.open:
                    self._reply(exchange, reply)
            elif method is not None and method.stream is not None:
                await self._stream(exchange, method, message)
        except GrpcError as error:
            self.fail(exchange, error.status, error.message)

    def _reply(self, exchange: Exchange, reply: bytes) -> None:
        self._sender.send_response(exchange, grpc.HEAD, (_message_head(reply), reply), grpc.DONE)
        self._end(exchange)

    def _message(self, exchange: Exchange, head: bytes, content: bytes) -> bytes:
        """Return the request's single message, decompressed."""
        if len(head) < grpc.MESSAGE_HEAD_BYTES or int.from_bytes(head[1:], "big") != len(content) or head[0] > 1:
            raise GrpcError(grpc.Status.INTERNAL, "the request must contain exactly one message")
        if not head[0]:
            return content
        encoding = next((value for name, value in exchange.headers if name == b"grpc-encoding"), b"")
        try:
            plain = grpc.decompress(content, encoding, self._host.limits.request_bytes_max)
        except ValueError as error:
            raise GrpcError(grpc.Status.RESOURCE_EXHAUSTED, str(error)) from error
        if plain is None:
            raise GrpcError(
                grpc.Status.UNIMPLEMENTED, f"unsupported message compression: {encoding.decode(errors='replace')}"
            )
        return plain

    async def _stream(self, exchange: Exchange, method: Method, message: bytes) -> None:
        """Stream the response messages, each after the previous one has been sent."""
        assert method.stream is not None
        self._send_head(exchange)
        async for reply in method.stream(message, exchange):
            exchange.sent = self._host.loop.create_future()
            self._sender.enqueue(exchange, (_message_head(reply), reply), None)
            await exchange.sent
        self._sender.enqueue(exchange, (), grpc.DONE)
        self._end(exchange)

    def _send_head(self, exchange: Exchange) -> None:
        if not exchange.has_begun:
            self._sender.write(self._sender.headers_frame(exchange.number, grpc.HEAD))
            exchange.has_begun = True

    def handle_received(self, exchange: Exchange) -> bool:
        """Answer the complete messages that a bidirectional call has received. Return False if the call failed."""
        assert exchange.method is not None and exchange.method.handle_each is not None
        if exchange.announced_bytes() + grpc.MESSAGE_HEAD_BYTES > exchange.body_bytes:
            return True
        data, at = b"".join(exchange.body), 0
        unread = sum(map(len, exchange.parts)) + len(exchange.parts) // 2 * _REPLY_OVERHEAD_BYTES
        try:
            while (begin := at + grpc.MESSAGE_HEAD_BYTES) <= len(data):
                end = begin + int.from_bytes(data[at + 1 : begin], "big")
                if end > len(data):
                    break
                if unread > UNREAD_REPLY_BYTES_MAX:
                    raise GrpcError(grpc.Status.RESOURCE_EXHAUSTED, "read the responses before sending more requests")
                reply = exchange.method.handle_each(self._message(exchange, data[at:begin], data[begin:end]))
                self._send_head(exchange)
                self._sender.enqueue(exchange, (_message_head(reply), reply), None)
                unread += len(reply) + _REPLY_OVERHEAD_BYTES
                at = end
        except GrpcError as error:
            self.fail(exchange, error.status, error.message)
            return False
        exchange.body = [data[at:]] if at < len(data) else []
        exchange.body_bytes -= at
        self._host.usage.buffered_bytes -= at
        return True

    def _finish_bidirectional(self, exchange: Exchange) -> None:
        if not self.handle_received(exchange):
            return
        if exchange.body:
            self.fail(exchange, grpc.Status.INTERNAL, "the request ends in the middle of a message")
        else:
            self._send_head(exchange)
            self._sender.enqueue(exchange, (), grpc.DONE)
            self._end(exchange)

    async def _plain(self, exchange: Exchange, body: bytes) -> None:
        pseudo, headers = exchange.pseudo, exchange.headers
        if b":authority" in pseudo:
            headers = ((b"host", pseudo[b":authority"]), *(one for one in headers if one[0] != b"host"))
        method, target = pseudo[b":method"].decode("latin-1"), pseudo[b":path"].decode("latin-1")
        response = await self._host.site.respond(HttpRequest(method, target, headers, body, exchange.peer))
        if exchange.number in self.open:
            head = encode_headers(((b":status", b"%d" % response.status), *self._host.completed(response)))
            self._sender.send_response(exchange, head, (b"", b"" if method == "HEAD" else response.body), b"")
            self._end(exchange)

    # --- completion -------------------------------------------------------------------------------------------------
    def _end_with(self, exchange: Exchange, headers: Headers) -> None:
        if exchange.number in self.open:
            self._sender.write(self._sender.headers_frame(exchange.number, encode_headers(headers), END_STREAM))
            self._end(exchange)

    def _end(self, exchange: Exchange) -> None:
        """Mark a request as answered. Part of the response may still be unsent."""
        del self.open[exchange.number]
        self._free(exchange)
        if exchange.timer is not None:
            exchange.timer.cancel()
        self.responded += 1
        self._ended()

    def _expire(self, exchange: Exchange) -> None:
        exchange.timer = None
        self.fail(exchange, grpc.Status.DEADLINE_EXCEEDED, "the call exceeded its deadline")
        self._cancel(exchange)

    def _cancel(self, exchange: Exchange) -> None:
        if exchange.deferred is not None:
            exchange.deferred.cancel()
            exchange.deferred = None
        if exchange.task is None or exchange.task.done():
            return
        if exchange.method is not None and exchange.method.runs_to_end:
            self._left.add(exchange)
            self._host.left.add(exchange.task)
        else:
            exchange.task.cancel()

    def _done(self, exchange: Exchange, task: asyncio.Task[None]) -> None:
        """Clean up after a call's task ends for any reason, and report its exception."""
        exchange.task = None  # A cancelled task keeps its frames, which hold the exchange and what the call read.
        self._left.discard(exchange)
        self._host.left.discard(task)
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self._host.report(error)
            self.refuse(exchange, grpc.Status.INTERNAL, 500, _UNEXPECTED)

    def _free(self, exchange: Exchange) -> None:
        """Release the request's body."""
        self._host.usage.buffered_bytes -= exchange.body_bytes
        exchange.body_bytes = 0
        exchange.body = []


def _message_head(message: bytes) -> bytes:
    """Return the prefix of an uncompressed gRPC message."""
    return len(message).to_bytes(grpc.MESSAGE_HEAD_BYTES, "big")
