"""A small HTTP application on a real port, and a client that writes raw HTTP/2 frames."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

from hpack import Decoder, Encoder

from elanus.http import frames
from elanus.http.application import GrpcCall, GrpcError, HttpRequest, HttpResponse, Method, Site
from elanus.http.frames import frame
from elanus.http.grpc import Status
from elanus.http.limits import HttpLimits
from elanus.http.server import Server
from tests.support.waiting import WAIT_S_MAX, wait_until

ECHO, HOLD, WRITE = "/test.Service/Echo", "/test.Service/Hold", "/test.Service/Write"
TALK = "/test.Service/Talk"
PATIENT_S = 10 * WAIT_S_MAX
"""A timeout of the server that outlasts every wait of a test, so it cannot be what ends the wait."""


class Served:
    """The server, on an event loop in its own thread, and the requests that its application received."""

    def __init__(self, limits: HttpLimits) -> None:
        self.loop = asyncio.get_running_loop()
        self.gate = asyncio.Event()
        self.begun = self.ended = 0
        self.reports: list[BaseException] = []
        methods = {
            ECHO.encode(): Method(self._echo),
            HOLD.encode(): Method(self._hold),
            WRITE.encode(): Method(self._hold, runs_to_end=True),
            b"/test.Service/Many": Method(stream=self._many),
            b"/test.Service/Endless": Method(stream=self._endless),
            b"/test.Service/Refuse": Method(self._refuse),
            b"/test.Service/Fail": Method(self._fail),
            TALK.encode(): Method(handle_each=lambda message: bytes(int(message))),
        }
        self.is_backlogged = False
        self.may_receive: Callable[[int], bool] = lambda _: True
        site = Site(
            methods,
            self._respond,
            is_backlogged=lambda _: self.is_backlogged,
            may_receive=lambda size: self.may_receive(size),
        )
        self.server = Server(site, report=self.reports.append, limits=limits)
        self.port = 0

    @property
    def usage(self) -> Any:
        return self.server._host.usage

    def holds(self, size: int) -> bool:
        """Return whether the server buffers this many bytes of requests and responses."""
        return bool(self.usage.buffered_bytes >= size)

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine on the server's loop."""
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(WAIT_S_MAX)

    def until(self, holds: Callable[[], bool]) -> None:
        """Wait until `holds` returns True on the server's loop."""

        async def check() -> bool:
            return holds()

        wait_until(lambda: self.run(check()), pause_s=0.01)

    async def _echo(self, message: bytes, call: GrpcCall) -> bytes:
        return message

    async def _hold(self, message: bytes, call: GrpcCall) -> bytes:
        self.begun += 1
        try:
            await self.gate.wait()
        finally:
            self.ended += 1
        return message

    async def _many(self, message: bytes, call: GrpcCall) -> AsyncIterator[bytes]:
        for number in range(int(message)):
            yield bytes(number)

    async def _endless(self, message: bytes, call: GrpcCall) -> AsyncIterator[bytes]:
        yield b"first"
        await asyncio.Event().wait()

    async def _refuse(self, message: bytes, call: GrpcCall) -> bytes:
        raise GrpcError(Status.UNAUTHENTICATED, "who are you? 100 % unknown: ü")

    async def _fail(self, message: bytes, call: GrpcCall) -> bytes:
        raise KeyError("a secret")

    async def _respond(self, request: HttpRequest) -> HttpResponse:
        if request.target == "/fail":
            raise KeyError("a secret")
        if request.target == "/hold":
            await self._hold(b"", None)  # type: ignore[arg-type]
        if request.target == "/who":
            return HttpResponse(200, (), request.peer.subject.encode())
        host = dict(request.headers).get(b"host", b"").decode("latin-1")
        message = f"{request.method} {request.target} {host} {len(request.body)}"
        return HttpResponse(200, ((b"content-type", b"text/plain"),), message.encode())


@contextmanager
def serving(limits: HttpLimits | None = None, **listening: Any) -> Iterator[Served]:
    """Run a server on a free port of 127.0.0.1, and check that its application raises only expected errors."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()

    async def make() -> Served:
        served = Served(limits or HttpLimits(silence_s_max=PATIENT_S))
        served.port = await served.server.listen("127.0.0.1", 0, **listening)
        return served

    served = asyncio.run_coroutine_threadsafe(make(), loop).result(WAIT_S_MAX)
    try:
        yield served
        served.run(served.server.stop(5))
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join(WAIT_S_MAX)
        loop.close()


@contextmanager
def delayed_link(served: Served, delay_s: float) -> Iterator[int]:
    """Relay to the server with a delay in each direction, and yield the relay's port."""
    links: set[asyncio.Task[Any]] = set()
    port = served.port

    async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        in_transit: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def deliver() -> None:
            with suppress(OSError):
                while True:
                    due_s, data = await in_transit.get()
                    await asyncio.sleep(due_s - served.loop.time())
                    if not data:
                        return writer.write_eof()
                    writer.write(data)
                    await writer.drain()

        async def collect() -> None:
            with suppress(OSError):
                while data := await reader.read(1 << 20):
                    in_transit.put_nowait((served.loop.time() + delay_s, data))
            in_transit.put_nowait((served.loop.time() + delay_s, b""))

        await asyncio.gather(deliver(), collect())

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            with closing(far_writer):
                await asyncio.gather(carry(reader, far_writer), carry(far_reader, writer))

    async def stop() -> None:
        listener.close()
        for link in links:
            link.cancel()
        await asyncio.gather(*links, return_exceptions=True)

    listener = served.run(
        asyncio.start_server(lambda *ends: links.add(asyncio.create_task(relay(*ends))), "127.0.0.1", 0)
    )
    try:
        yield listener.sockets[0].getsockname()[1]
    finally:
        served.run(stop())


class RawClient:
    """An HTTP/2 client that can send malformed frames."""

    def __init__(self, port: int, *settings: tuple[int, int]) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), 10)
        self.encoder, self.decoder = Encoder(), Decoder()
        self._data = b""
        output = b"".join(key.to_bytes(2, "big") + value.to_bytes(4, "big") for key, value in settings)
        self.socket.sendall(frames.PREFACE + frame(frames.SETTINGS, 0, 0, output))

    def __enter__(self) -> RawClient:
        return self

    def __exit__(self, *error: object) -> None:
        self.socket.close()

    def send(self, *parts: bytes) -> None:
        """Send raw bytes. A closed connection is noticed on the next read."""
        with suppress(BrokenPipeError, ConnectionResetError):
            self.socket.sendall(b"".join(parts))

    def request(self, number: int, path: str = ECHO, *more: tuple[str, str], flags: int = frames.END_HEADERS) -> bytes:
        """Return the headers of a gRPC call."""
        headers = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", path),
            ("content-type", "application/grpc"),
            *more,
        ]
        return frame(frames.HEADERS, flags, number, self.encoder.encode(headers))

    def call(self, number: int, message: bytes, path: str = ECHO, *more: tuple[str, str]) -> bytes:
        """Return the frames of a complete gRPC call."""
        return self.request(number, path, *more) + frame(frames.DATA, frames.END_STREAM, number, packed(message))

    def read(self) -> tuple[int, int, int, bytes] | None:
        """Return the next frame as (type, flags, stream, payload), or None at end of stream."""
        while len(self._data) < 9 or len(self._data) < 9 + int.from_bytes(self._data[:3], "big"):
            try:
                more = self.socket.recv(65536)
            except ConnectionResetError:
                return None
            if not more:
                return None
            self._data += more
        size = 9 + int.from_bytes(self._data[:3], "big")
        one, self._data = self._data[:size], self._data[size:]
        return one[3], one[4], int.from_bytes(one[5:9], "big"), one[9:]

    def until(self, kind: int, number: int | None = None) -> tuple[int, int, int, bytes]:
        """Return the next frame of this type, optionally on one stream."""
        while (one := self.read()) is not None:
            if one[0] == kind and number in (None, one[2]):
                return one
        raise AssertionError(f"the server hung up before a frame of kind {kind}")

    def end_code(self) -> int | None:
        """Return the server's GOAWAY code, or None if it closes the connection without one."""
        while (one := self.read()) is not None:
            if one[0] == frames.GOAWAY:
                return int.from_bytes(one[3][4:8], "big")
        return None

    def answer(self, number: int) -> tuple[bytes, dict[str, str]]:
        """Return the body and trailers of a call."""
        body = b""
        while (one := self.read()) is not None:
            if one[0] == frames.DATA and one[2] == number:
                body += one[3]
            elif one[0] == frames.HEADERS:
                headers = dict(self.decoder.decode(one[3]))
                if one[2] == number and one[1] & frames.END_STREAM:
                    return body, headers
        raise AssertionError("the server hung up")


def packed(message: bytes) -> bytes:
    """Add gRPC's message prefix."""
    return b"\0" + len(message).to_bytes(4, "big") + message
