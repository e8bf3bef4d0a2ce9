"""From complete requests to answers: the site is called, deadlines and cancels are kept, failures told.

A call whose client gives up is cancelled, unless its method runs to its end. Either way it counts among the
connection's requests until its work has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from elanus.http import grpc
from elanus.http.application import GrpcError, HttpRequest, Method
from elanus.http.flow_control import Sender
from elanus.http.frames import END_HEADERS, END_STREAM, HEADERS, frame
from elanus.http.headers import Headers, written
from elanus.http.server_state import Host
from elanus.http.stream import Exchange

_UNEXPECTED: Final = "the server met an unexpected error"


class ConnectionCalls:
    """The requests of one connection."""

    def __init__(self, host: Host, sender: Sender, ended: Callable[[], None]) -> None:
        """`ended` is called after each request that has, answered or not."""
        self.open: dict[int, Exchange] = {}
        """Requests that are not answered, by stream."""
        self._host = host
        self._sender = sender
        self.answered = 0
        self._ended = ended
        self._left: set[Exchange] = set()
        """Calls that go on after their client has gone."""

    @property
    def count(self) -> int:
        """Requests of this connection that the server has to do with."""
        return len(self.open) + len(self._left)

    def begin(self, exchange: Exchange) -> None:
        """The request is complete."""
        parts = exchange.body
        self._free(exchange)
        if exchange.is_grpc:
            exchange.method = method = self._host.site.methods.get(exchange.pseudo[b":path"])
            if method is None:
                self.fail(exchange, grpc.Status.UNIMPLEMENTED, "unknown method")
                return
            work = self._grpc(exchange, method, *grpc.split(parts))
        else:
            work = self._plain(exchange, b"".join(parts))
        if exchange.timeout:
            timeout_s = grpc.seconds_of(exchange.timeout)
            if timeout_s is not None:
                exchange.timer = self._host.loop.call_later(timeout_s, self._expire, exchange)
        exchange.task = task = self._host.loop.create_task(work)
        task.add_done_callback(partial(self._done, exchange))

    def drop(self, exchange: Exchange) -> None:
        """Nobody wants the answer any more."""
        self.open.pop(exchange.number, None)
        self._free(exchange)
        if exchange.timer is not None:
            exchange.timer.cancel()
        self._sender.forget(exchange.number)
        self._cancel(exchange)
        self._ended()

    def drop_all(self) -> None:
        """The client has gone."""
        for exchange in tuple(self.open.values()):
            self.drop(exchange)

    def fail(self, exchange: Exchange, status: grpc.Status, message: str) -> None:
        """End a gRPC call without a further message."""
        self._sender.forget(exchange.number)
        self._end_with(exchange, (grpc.ended if exchange.has_begun else grpc.refused)(status, message))

    def refuse(self, exchange: Exchange, status: grpc.Status, code: int, message: str) -> None:
        """End any request without a body: by gRPC's status, or by HTTP's."""
        self._end_with(exchange, grpc.refused(status, message) if exchange.is_grpc else ((b":status", b"%d" % code),))

    # --- answers ----------------------------------------------------------------------------------------------------
    async def _grpc(self, exchange: Exchange, method: Method, head: bytes, content: bytes) -> None:
        try:
            message = self._message(exchange, head, content)
            if method.answer is not None:
                reply = await method.answer(message, exchange)
                if exchange.number in self.open:
                    head = b"\0" + len(reply).to_bytes(4, "big")
                    self._sender.answer(exchange, grpc.HEAD, (head, reply), grpc.DONE)
                    self._end(exchange)
            elif method.stream is not None:
                await self._stream(exchange, method, message)
        except GrpcError as error:
            self.fail(exchange, error.status, error.message)

    def _message(self, exchange: Exchange, head: bytes, content: bytes) -> bytes:
        """The one message of the request."""
        if len(head) < grpc.MESSAGE_HEAD_BYTES or int.from_bytes(head[1:], "big") != len(content) or head[0] > 1:
            raise GrpcError(grpc.Status.INTERNAL, "the request is not one message")
        if not head[0]:
            return content
        encoding = next((value for name, value in exchange.headers if name == b"grpc-encoding"), b"")
        try:
            plain = grpc.decompressed(content, encoding, self._host.limits.request_bytes_max)
        except ValueError as error:
            raise GrpcError(grpc.Status.RESOURCE_EXHAUSTED, str(error)) from error
        if plain is None:
            raise GrpcError(grpc.Status.UNIMPLEMENTED, f"messages compressed by {encoding.decode(errors='replace')}")
        return plain

    async def _stream(self, exchange: Exchange, method: Method, message: bytes) -> None:
        """Messages one by one, each when the one before has left."""
        assert method.stream is not None
        self._sender.write(frame(HEADERS, END_HEADERS, exchange.number, grpc.HEAD))
        exchange.has_begun = True
        async for reply in method.stream(message, exchange):
            exchange.sent = self._host.loop.create_future()
            self._sender.enqueue(exchange, (b"\0" + len(reply).to_bytes(4, "big"), reply), None)
            await exchange.sent
        self._sender.enqueue(exchange, (), grpc.DONE)
        self._end(exchange)

    async def _plain(self, exchange: Exchange, body: bytes) -> None:
        pseudo, headers = exchange.pseudo, exchange.headers
        if b":authority" in pseudo:
            headers = ((b"host", pseudo[b":authority"]), *(one for one in headers if one[0] != b"host"))
        method, target = pseudo[b":method"].decode("latin-1"), pseudo[b":path"].decode("latin-1")
        response = await self._host.site.respond(HttpRequest(method, target, headers, body, exchange.peer))
        if exchange.number in self.open:
            head = written(((b":status", b"%d" % response.status), *self._host.completed(response)))
            self._sender.answer(exchange, head, (b"", b"" if method == "HEAD" else response.body), b"")
            self._end(exchange)

    # --- ends -------------------------------------------------------------------------------------------------------
    def _end_with(self, exchange: Exchange, headers: Headers) -> None:
        if exchange.number in self.open:
            self._sender.write(frame(HEADERS, END_HEADERS | END_STREAM, exchange.number, written(headers)))
            self._end(exchange)

    def _end(self, exchange: Exchange) -> None:
        """It is answered, though perhaps not all of the answer has left."""
        del self.open[exchange.number]
        self._free(exchange)
        if exchange.timer is not None:
            exchange.timer.cancel()
        self.answered += 1
        self._ended()

    def _expire(self, exchange: Exchange) -> None:
        exchange.timer = None
        self.fail(exchange, grpc.Status.DEADLINE_EXCEEDED, "the call took longer than its caller allows")
        self._cancel(exchange)

    def _cancel(self, exchange: Exchange) -> None:
        if exchange.task is None or exchange.task.done():
            return
        if exchange.method is not None and exchange.method.runs_to_end:
            self._left.add(exchange)
            self._host.left.add(exchange.task)
        else:
            exchange.task.cancel()

    def _done(self, exchange: Exchange, task: asyncio.Task[None]) -> None:
        """The work of a call has ended, in whatever way."""
        self._left.discard(exchange)
        self._host.left.discard(task)
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self._host.report(error)
            self.refuse(exchange, grpc.Status.INTERNAL, 500, _UNEXPECTED)

    def _free(self, exchange: Exchange) -> None:
        """The request's body is no longer kept here."""
        self._host.usage.buffered_bytes -= exchange.body_bytes
        exchange.body_bytes = 0
        exchange.body = []
