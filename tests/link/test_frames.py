"""Frames survive any fragmentation of the stream, and a protocol violation closes only its own connection."""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections.abc import Awaitable, Callable
from dataclasses import replace

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.base.errors import UnavailableError
from elanus.base.limits import INTERNAL_CALLS_MAX, INTERNAL_MESSAGE_BYTES_MAX
from elanus.base.runtime.system import real_runtime
from elanus.link.frames import HEAD, SCRATCH_BYTES, SILENT_MAX, UNTRUSTED_FRAME_BYTES_MAX, Body, Connection, FrameKind
from elanus.link.transport import FORMAT, UNANSWERED_MAX, Hello, Welcome
from elanus.model.columns import Batch
from elanus.nodes.protocols.codec import methods
from elanus.testing.conformance.transport import Desk, Parcel, Postman, raised, until
from tests.link.test_transport import Loopback, play

Frame = tuple[int, int, int, bytes]

FRAMES = st.tuples(
    st.sampled_from([FrameKind.HELLO, FrameKind.CALL, FrameKind.REPLY, FrameKind.CANCEL, FrameKind.LEAVING]),
    st.integers(0, 2**16 - 1),
    st.integers(0, 2**64 - 1),
    st.one_of(
        st.binary(max_size=300),
        st.integers(SCRATCH_BYTES - 20, SCRATCH_BYTES + 20).map(lambda length: os.urandom(length)),
    ),
)


def packed(kind: int, number: int = 0, body: bytes = b"", method: int = 0) -> bytes:
    return HEAD.pack(len(body), kind, method, number) + body


# --- fragmentation ---
@settings(max_examples=60, deadline=None)
@given(sent=st.lists(FRAMES, max_size=8), cuts=st.randoms(use_true_random=False))
def test_frames_survive_any_fragmentation(sent: list[Frame], cuts: random.Random) -> None:
    stream = b"".join(packed(kind, number, body, method) for kind, method, number, body in sent)
    assert asyncio.run(received(stream, lambda: cuts.choice((1, 14, 15, 16, 1000, SCRATCH_BYTES)))) == sent


async def received(stream: bytes, chunk: Callable[[], int]) -> list[Frame]:
    """Return the frames that a connection parses from these bytes, delivered in chunks of size `chunk()`."""
    runtime, taken = real_runtime(lambda name, error: None), list[Frame]()

    def take(connection: Connection, kind: FrameKind, method: int, number: int, body: Body) -> None:
        taken.append((kind, method, number, bytes(body)))

    one, other = socket.socketpair()
    connection = Connection(runtime, 60.0, take, lambda connection: None)
    await asyncio.get_running_loop().create_connection(lambda: connection, sock=one)
    connection.trust()
    while stream:
        free = connection.get_buffer(-1)
        length = min(len(free), len(stream), chunk())
        free[:length], stream = stream[:length], stream[length:]
        connection.buffer_updated(length)
    connection.abort()
    await connection.wait_closed()
    other.close()
    await runtime.stop_tasks()
    runtime.close()
    return taken


# --- misbehaving peers ---
class Raw:
    """A peer that sends arbitrary bytes to a member."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, token: str) -> None:
        self.reader = reader
        self.writer = writer
        self._hello = Hello(format=FORMAT, cluster_id="cluster", token=token)

    @classmethod
    async def to(cls, address: str) -> Raw:
        target, _, token = address.partition("#")
        host, _, port = target.rpartition(":")
        return cls(*await asyncio.open_connection(host, int(port)), token)

    def hello(self, **changed: object) -> bytes:
        return packed(FrameKind.HELLO, body=msgspec.msgpack.encode(msgspec.structs.replace(self._hello, **changed)))

    async def frame(self) -> tuple[int, int, bytes]:
        """Return the server's next frame as (kind, number, body)."""
        length, kind, _, number = HEAD.unpack(await self.reader.readexactly(HEAD.size))
        return kind, number, await self.reader.readexactly(length)

    async def ended(self) -> None:
        """Wait until the server has closed the connection."""
        try:
            async with asyncio.timeout(10.0):
                while await self.reader.read(65536):
                    pass
        except ConnectionError:
            pass
        self.writer.close()


class Served:
    """A serving member and a well-behaved client."""

    def __init__(self, network: Loopback) -> None:
        self.network = network
        self.callee = Desk()
        self._link = replace(network.link, keep_alive_s=0.1)
        self._member = network.join(self._link)

    async def __aenter__(self) -> Served:
        self.address = await self._member.serve({Postman: self.callee})
        self.postman = self.network.join(self._link).connect(self.address, Postman)
        await self.is_well()
        return self

    async def __aexit__(self, *raised: object) -> None:
        await self._member.close()

    async def is_well(self) -> None:
        """Assert that the well-behaved client is served, no task leaked and no error was reported."""
        assert await self.postman.add(1) == 2
        await until(lambda: self.network.runtime.tasks.names() == ["keep a connection alive"] * 2)
        assert not self.network.reported


def serving(scenario: Callable[[Served], Awaitable[None]]) -> None:
    async def run(network: Loopback) -> None:
        async with Served(network) as served:
            await scenario(served)
            await served.is_well()

    play(run)


def number_of(name: str) -> int:
    return list(methods(Postman)).index(name)


def add_call(number: int) -> bytes:
    return packed(FrameKind.CALL, number, methods(Postman)["add"].encode_call((1,), {}), number_of("add"))


GARBAGE: dict[str, Callable[[Raw], bytes]] = {
    "an HTTP/2 client": lambda raw: b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(30),
    "an HTTP/1 client": lambda raw: b"GET / HTTP/1.1\r\nHost: elanus\r\n\r\n",
    "a TLS client": lambda raw: b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(range(200)),
    "a large hello": lambda raw: HEAD.pack(UNTRUSTED_FRAME_BYTES_MAX + 1, FrameKind.HELLO, 0, 0),
    "a hello that is none": lambda raw: packed(FrameKind.HELLO, body=b"\xc1\xc1"),
    "a call before the hello": lambda raw: add_call(1),
    "another format": lambda raw: raw.hello(format=FORMAT + 1) + add_call(1),
    "another cluster": lambda raw: raw.hello(cluster_id="other") + add_call(1),
    "another life": lambda raw: raw.hello(token="other") + add_call(1),
    "a second hello": lambda raw: raw.hello() + raw.hello(),
    "a frame too large": lambda raw: raw.hello() + HEAD.pack(INTERNAL_MESSAGE_BYTES_MAX + 1, FrameKind.CALL, 0, 1),
    "an unknown kind": lambda raw: raw.hello() + packed(200),
    "an unknown call": lambda raw: raw.hello() + packed(FrameKind.CALL, 1, method=2**16 - 1),
    "a number used again": lambda raw: raw.hello() + add_call(7) + add_call(7),
    "a reply to nothing": lambda raw: raw.hello() + packed(FrameKind.REPLY, 1),
    "pings and no hello": lambda raw: packed(FrameKind.PING) * 3,
    "half a head": lambda raw: HEAD.pack(5, FrameKind.HELLO, 0, 0)[:7],
    "half a body": lambda raw: packed(FrameKind.HELLO, body=bytes(100))[:-1],
    "nothing": lambda raw: b"",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", GARBAGE)
def test_protocol_violation_closes_the_connection(name: str) -> None:
    async def scenario(served: Served) -> None:
        raw = await Raw.to(served.address)
        raw.writer.write(GARBAGE[name](raw))
        await raw.ended()

    serving(scenario)


@settings(max_examples=40, deadline=None)
@given(garbage=st.binary(min_size=1, max_size=200), greets=st.booleans())
def test_arbitrary_bytes_are_harmless(garbage: bytes, greets: bool) -> None:
    async def scenario(served: Served) -> None:
        raw = await Raw.to(served.address)
        raw.writer.write((raw.hello() if greets else b"") + garbage)
        await asyncio.sleep(0)
        await served.postman.add(1)
        raw.writer.close()

    async def run(network: Loopback) -> None:
        async with Served(network) as served:
            await scenario(served)
            assert await served.postman.add(1) == 2

    play(run)


def test_peer_that_never_completes_handshake_is_disconnected() -> None:
    """The peer keeps sending pings but never identifies itself."""

    async def scenario(served: Served) -> None:
        raw = await Raw.to(served.address)
        for _ in range(20 * SILENT_MAX):
            raw.writer.write(packed(FrameKind.PING))
            await asyncio.sleep(0.02)
            if raw.reader.at_eof():
                break
        await raw.ended()

    serving(scenario)


@pytest.mark.parametrize(
    "answer", [b"HTTP/1.1 400 Bad Request\r\n\r\n", packed(FrameKind.REPLY), packed(FrameKind.HELLO), b""]
)
def test_server_with_another_protocol_is_unavailable(answer: bytes) -> None:
    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(answer)
        await writer.drain()
        writer.close()

    async def scenario(network: Loopback) -> None:
        server = await asyncio.start_server(hang_up, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        error = await raised(network.join().connect(f"127.0.0.1:{port}#token", Postman).add(1))
        assert isinstance(error, UnavailableError), repr(error)
        server.close()
        await until(lambda: not network.runtime.tasks.names())

    play(scenario)


def test_format_mismatch_is_reported() -> None:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        hello = Hello(format=FORMAT + 1, cluster_id="cluster", token="token")
        writer.write(packed(FrameKind.HELLO, body=msgspec.msgpack.encode(Welcome(hello=hello, calls=()))))
        await writer.drain()
        writer.close()

    async def scenario(network: Loopback) -> None:
        server = await asyncio.start_server(greet, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        error = await raised(network.join().connect(f"127.0.0.1:{port}#token", Postman).add(1))
        assert isinstance(error, UnavailableError), repr(error)
        assert f"format {FORMAT + 1}" in error.message
        server.close()

    play(scenario)


# --- bounds ---------------------------------------------------------------------------------------------------------
@pytest.mark.slow
def test_calls_in_flight_are_bounded_and_rejected_ones_never_start() -> None:
    async def scenario(served: Served) -> None:
        waiting = [asyncio.ensure_future(served.postman.search(60.0)) for _ in range(INTERNAL_CALLS_MAX)]
        await until(lambda: served.callee.begun == INTERNAL_CALLS_MAX)
        error = await raised(served.postman.add(1))
        assert error.message == "this node has too many calls under way"
        for call in waiting:
            call.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)
        await until(lambda: served.callee.cancelled == INTERNAL_CALLS_MAX)

    serving(scenario)


@pytest.mark.slow
def test_peer_that_reads_no_replies_is_disconnected() -> None:
    async def scenario(served: Served) -> None:
        raw = await Raw.to(served.address)
        raw.writer.transport.pause_reading()
        raw.writer.write(raw.hello())
        parcel = Parcel(name="x" * 4096, batch=Batch(0, {}))
        body = methods(Postman)["echo"].encode_call((parcel,), {})
        try:
            for number in range(1, 40 * UNANSWERED_MAX):
                raw.writer.write(packed(FrameKind.CALL, number, body, number_of("echo")))
                await raw.writer.drain()
        except ConnectionError:
            pass
        else:
            raise AssertionError("it was never cut off")
        raw.writer.transport.abort()

    serving(scenario)


def test_read_cancelled_before_start_leaks_nothing() -> None:
    async def scenario(served: Served) -> None:
        raw = await Raw.to(served.address)
        call = packed(FrameKind.CALL, 1, methods(Postman)["search"].encode_call((60.0,), {}), number_of("search"))
        raw.writer.write(raw.hello() + call + packed(FrameKind.CANCEL, 1) + add_call(2))
        kinds = [await raw.frame() for _ in range(2)]
        assert [(kind, number) for kind, number, _ in kinds] == [(FrameKind.HELLO, 0), (FrameKind.REPLY, 2)]
        assert served.callee.begun == served.callee.cancelled
        raw.writer.close()

    serving(scenario)


def test_closing_leaves_no_task() -> None:
    async def scenario(network: Loopback) -> None:
        members = [network.join() for _ in range(3)]
        addresses = [await member.serve({Postman: Desk()}) for member in members]
        for member in members:
            await asyncio.gather(*(member.connect(address, Postman).add(1) for address in addresses))
        for member in members:
            await member.close()
        await until(lambda: not network.runtime.tasks.names())

    play(scenario)


def test_closing_while_connecting_leaves_nothing_open() -> None:
    async def scenario(network: Loopback) -> None:
        member, client = network.join(), network.join()
        postman = client.connect(await member.serve({Postman: Desk()}), Postman)
        call = asyncio.ensure_future(postman.add(1))
        await asyncio.sleep(0)
        await client.close()
        assert isinstance(await raised(call), UnavailableError)
        await until(lambda: not network.runtime.tasks.names())
        await member.close()

    play(scenario)
