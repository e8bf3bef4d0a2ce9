"""gRPC and plain requests over HTTP/2, from real clients and raw frames."""

from __future__ import annotations

import queue
import random
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager

import grpc
import pytest

from elanus.http import frames
from elanus.http.frames import frame
from elanus.http.limits import HttpLimits
from tests.http import sites
from tests.http.sites import ECHO, HOLD, TALK, WRITE, RawClient, Served, delayed_link, packed
from tests.support.waiting import WAIT_S_MAX

Serving = Callable[..., AbstractContextManager[Served]]
UNBOUNDED = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]


@pytest.fixture(params=[0.0, pytest.param(0.005, marks=pytest.mark.slow)], ids=["direct", "delayed"])
def serving(request: pytest.FixtureRequest) -> Serving:
    """Run a test twice: with a direct connection, and through a link with latency."""

    @contextmanager
    def through_link(limits: HttpLimits | None = None) -> Iterator[Served]:
        with sites.serving(limits) as served, delayed_link(served, request.param) as port:
            served.port = port
            yield served

    return through_link if request.param else sites.serving


@pytest.mark.extended
def test_calls_of_any_size(serving: Serving) -> None:
    with serving() as served, grpc.insecure_channel(f"127.0.0.1:{served.port}", UNBOUNDED) as channel:
        echo = channel.unary_unary(ECHO)
        for size in (0, 1, 16_379, 16_384, 65_536, 1 << 20, 5_000_001):
            message = random.Random(size).randbytes(size)
            assert echo(message, timeout=20) == message
        with ThreadPoolExecutor(8) as pool:
            messages = [random.Random(n).randbytes(n * 997) for n in range(200)]
            assert list(pool.map(echo, messages)) == messages
        assert served.usage.buffered_bytes == 0
    assert served.reports == []


def test_error_status_codes(serving: Serving) -> None:
    with serving() as served, grpc.insecure_channel(f"127.0.0.1:{served.port}") as channel:

        def failure(name: str, **options: float) -> tuple[grpc.StatusCode, str]:
            with pytest.raises(grpc.RpcError) as raised:
                channel.unary_unary(f"/test.Service/{name}")(b"", **options)
            return raised.value.code(), raised.value.details()

        assert failure("Refuse") == (grpc.StatusCode.UNAUTHENTICATED, "who are you? 100 % unknown: ü")
        assert failure("None") == (grpc.StatusCode.UNIMPLEMENTED, "unknown method")
        assert failure("Fail")[0] is grpc.StatusCode.INTERNAL
        assert "secret" not in failure("Fail")[1]
        assert failure("Hold", timeout=0.1)[0] is grpc.StatusCode.DEADLINE_EXCEEDED
        served.until(lambda: served.ended == 1)
        sizes = [len(one) for one in channel.unary_stream("/test.Service/Many")(b"9", timeout=WAIT_S_MAX)]
        assert sizes == list(range(9))
        endless = channel.unary_stream("/test.Service/Endless")(b"", timeout=0.2)
        assert next(endless) == b"first"
        with pytest.raises(grpc.RpcError) as raised:
            next(endless)
        assert raised.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    assert [type(error) for error in served.reports] == [KeyError, KeyError]


@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate])
def test_compressed_messages(serving: Serving, compression: grpc.Compression) -> None:
    with serving(HttpLimits(request_bytes_max=100_000)) as served:
        echo = grpc.insecure_channel(f"127.0.0.1:{served.port}", compression=compression).unary_unary(ECHO)
        assert echo(b"x" * 99_000, timeout=WAIT_S_MAX) == b"x" * 99_000
        with pytest.raises(grpc.RpcError) as raised:
            echo(bytes(10_000_000), timeout=WAIT_S_MAX)
    assert raised.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert "larger than max" in raised.value.details()


def test_client_cancellation_stops_reads_but_not_writes(serving: Serving) -> None:
    with serving() as served:
        with RawClient(served.port) as client:
            client.send(client.call(1, b"read", HOLD), client.call(3, b"write", WRITE))
            served.until(lambda: served.begun == 2)
            client.send(frames.reset(1, frames.Code.CANCEL), frames.reset(3, frames.Code.CANCEL))
            served.until(lambda: served.ended == 1)
            client.send(client.call(5, b"still here"))
            assert client.answer(5)[0] == packed(b"still here")
        assert served.ended == 1
        served.loop.call_soon_threadsafe(served.gate.set)
        served.until(lambda: served.ended == 2)


@pytest.mark.parametrize("end", [frames.DATA, frames.HEADERS])
@pytest.mark.parametrize("message", [b"", b"hello"])
def test_call_starts_with_its_message_and_its_stream_may_end_at_any_time(message: bytes, end: int) -> None:
    def end_of(number: int) -> bytes:
        return frame(end, frames.END_STREAM | (frames.END_HEADERS if end == frames.HEADERS else 0), number)

    body = packed(message)
    with sites.serving() as served, RawClient(served.port) as client:
        client.send(client.request(1, HOLD), frame(frames.DATA, 0, 1, body))
        numbers = range(3, 3 + 2 * len(body), 2)
        for cut, number in enumerate(numbers):
            client.send(
                client.request(number), *(frame(frames.DATA, 0, number, part) for part in (body[:cut], body[cut:]))
            )
            assert client.answer(number) == (body, {"grpc-status": "0"})
        client.send(*map(end_of, (1, *numbers)), frame(frames.PING, 0, 0, bytes(8)))
        assert client.read() == (frames.PING, frames.ACKNOWLEDGED, 0, bytes(8))
        served.loop.call_soon_threadsafe(served.gate.set)
        assert client.answer(1)[1] == {"grpc-status": "0"}
        assert served.begun == 1 and served.usage.buffered_bytes == 0


def test_graceful_shutdown_finishes_calls_and_sends_goaway(serving: Serving) -> None:
    with serving() as served, RawClient(served.port) as client:
        client.send(client.call(1, b"late", HOLD))
        served.until(lambda: served.begun == 1)
        served.loop.call_soon_threadsafe(served.loop.create_task, served.server.stop(10))
        *_, payload = client.until(frames.GOAWAY)
        assert payload[:8] == b"\x7f\xff\xff\xff\0\0\0\0"
        *_, ping = client.until(frames.PING)
        client.send(client.call(3, b"on its way"))  # crosses the GOAWAY and is still served
        assert client.answer(3)[0] == packed(b"on its way")
        client.send(frame(frames.PING, frames.ACKNOWLEDGED, 0, ping))
        assert client.until(frames.GOAWAY)[3][:4] == (3).to_bytes(4, "big")
        served.loop.call_soon_threadsafe(served.gate.set)
        assert client.answer(1)[0] == packed(b"late")
        assert client.read() is None


def test_peer_flow_control_windows_are_respected(serving: Serving) -> None:
    """Two responses go to a client whose window allows 1000 bytes of each, and later more."""
    with serving() as served, RawClient(served.port, (frames.WINDOW_SIZE, 1000)) as client:
        client.send(client.call(1, bytes(5000)), client.call(3, bytes(900)))
        received = {1: 0, 3: 0}
        while received != {1: 1000, 3: 905}:
            one = client.read()
            assert one is not None
            if one[0] == frames.DATA:
                received[one[2]] += len(one[3])
        client.send(frame(frames.SETTINGS, 0, 0, b"\0\x04" + (3000).to_bytes(4, "big")))
        assert len(client.until(frames.DATA, 1)[3]) == 2000
        client.send(frames.window(1, 10_000))
        assert len(client.until(frames.DATA, 1)[3]) == 2005


def test_connection_with_a_backlog_gets_no_window_but_its_pings_are_answered(serving: Serving) -> None:
    with serving() as served, RawClient(served.port) as client:
        served.is_backlogged = True
        client.until(frames.WINDOW, 0)  # That of the preface.
        client.send(client.request(1), *[frame(frames.DATA, 0, 1, bytes(1 << 20))] * 16)
        client.send(frame(frames.PING, 0, 0, bytes(8)))
        while (received := client.read()) is not None and received[0] != frames.PING:
            assert (received[0], received[2]) != (frames.WINDOW, 0)
        assert received is not None
        served.is_backlogged = False
        assert int.from_bytes(client.until(frames.WINDOW, 0)[3], "big") == 16 << 20


def test_a_ping_behind_a_large_response_is_answered() -> None:
    """gRPC's clients allow frames of megabytes, and ping while they receive them, to measure the bandwidth."""
    body, room = packed(bytes(12 << 20)), 15 << 20
    with (
        sites.serving() as served,
        RawClient(served.port, (frames.WINDOW_SIZE, room), (frames.FRAME_SIZE, room)) as client,
    ):
        parts = [frame(frames.DATA, 0, 1, body[start : start + (1 << 20)]) for start in range(0, len(body), 1 << 20)]
        client.send(frames.window(0, room), client.request(1), *parts, frame(frames.DATA, frames.END_STREAM, 1))
        client.until(frames.HEADERS, 1)
        client.send(frame(frames.PING, 0, 0, bytes(8)), client.call(3, b"next", HOLD))
        served.until(lambda: served.begun == 1)
        assert client.until(frames.PING)[1] == frames.ACKNOWLEDGED


def test_plain_requests_and_padding(serving: Serving) -> None:
    with serving() as served, RawClient(served.port) as client:
        headers = [(":method", "PUT"), (":scheme", "http"), (":path", "/a?b=c"), (":authority", "there")]
        block = client.encoder.encode(headers)
        client.send(
            frame(frames.HEADERS, frames.PADDED, 1, b"\x03" + block[:5] + bytes(3)),
            frame(frames.CONTINUATION, frames.END_HEADERS, 1, block[5:]),
            frame(frames.DATA, frames.PADDED, 1, b"\x04body" + bytes(4)),
            frame(frames.DATA, frames.END_STREAM, 1, b"more"),
        )
        assert client.until(frames.HEADERS, 1)[1] & frames.END_HEADERS
        assert client.until(frames.DATA, 1)[3] == b"PUT /a?b=c there 8"


def test_frames_may_be_split_at_any_byte() -> None:
    with sites.serving() as served, RawClient(served.port) as client:
        calls = b"".join(client.call(number, bytes((number,)) * 300) for number in range(1, 41, 2))
        source = random.Random(3)
        at = 0
        while at < len(calls):
            size = source.choice((1, 2, 9, 100, 350))
            client.send(calls[at : at + size])
            at += size
        for number in range(1, 41, 2):
            assert client.answer(number)[0] == packed(bytes((number,)) * 300)


def test_pipelined_calls_are_all_answered() -> None:
    with sites.serving() as served, RawClient(served.port) as client:
        client.send(b"".join(client.call(number, b"%2d" % number) for number in (1, 3, 5)))
        assert [client.answer(number)[0] for number in (1, 3, 5)] == [packed(b"%2d" % one) for one in (1, 3, 5)]
        assert served.usage.buffered_bytes == 0


def test_fuzzed_frames_do_not_affect_server() -> None:
    """On mutated frames and random bytes, the server closes the connection or continues, and raises nothing."""
    source = random.Random(11)
    with sites.serving() as served, grpc.insecure_channel(f"127.0.0.1:{served.port}") as channel:
        echo = channel.unary_unary(ECHO)
        for _ in range(300):
            with RawClient(served.port) as client:
                data = bytearray(client.call(1, b"x" * 40) + client.request(3) + client.call(5, b""))
                for _ in range(source.randint(1, 6)):
                    data[source.randrange(len(data))] = source.randrange(256)
                client.send(bytes(data), source.randbytes(source.randint(0, 60)))
        assert echo(b"alive", timeout=WAIT_S_MAX) == b"alive"
        served.until(lambda: len(served.server._host.connections) == 1)
        assert served.usage.buffered_bytes == 0
    assert served.reports == []


def test_idle_connection_answers_a_call_that_crosses_the_goaway(serving: Serving) -> None:
    with serving() as served, RawClient(served.port) as client:
        client.send(client.call(1, b"first"))
        client.answer(1)
        served.loop.call_soon_threadsafe(next(iter(served.server._host.connections)).retire)
        *_, ping = client.until(frames.PING)
        client.send(frames.window(0, 1), frame(frames.PING, 0, 0, bytes(8)))
        client.until(frames.PING)
        client.send(client.call(3, b"crossed", HOLD), frame(frames.PING, frames.ACKNOWLEDGED, 0, ping))
        assert client.until(frames.GOAWAY)[3][:4] == (3).to_bytes(4, "big")
        client.send(client.call(5, b"repeated elsewhere", WRITE))
        assert client.until(frames.RESET, 5)[3] == frames.Code.REFUSED.to_bytes(4, "big")
        served.loop.call_soon_threadsafe(served.gate.set)
        assert client.answer(3)[0] == packed(b"crossed")
        assert client.read() is None
        assert served.begun == 1


@pytest.mark.slow
def test_peer_that_ignores_the_goaway_is_disconnected() -> None:
    with sites.serving() as served, RawClient(served.port) as client:
        client.send(client.call(1, b"first"))
        client.answer(1)
        served.loop.call_soon_threadsafe(next(iter(served.server._host.connections)).retire)
        assert [client.end_code(), client.end_code(), client.end_code()] == [0, 0, None]
        served.until(lambda: not served.server._host.connections)


@pytest.mark.slow
def test_no_call_fails_when_connections_are_retired_under_latency() -> None:
    with sites.serving() as served, delayed_link(served, 0.01) as port:
        served.loop.call_soon_threadsafe(served.server.limit_age, 0.15, lambda: 0.5)
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel, ThreadPoolExecutor(3) as pool:
            messages = [b"%d" % number for number in range(120)]
            assert list(pool.map(channel.unary_unary(ECHO), messages)) == messages


def test_connection_does_not_age_before_its_preface() -> None:
    with sites.serving() as served:
        served.server.limit_age(0.01, lambda: 0.5)
        with socket.create_connection(("127.0.0.1", served.port), timeout=20) as client:
            time.sleep(0.1)
            client.sendall(frames.PREFACE)
            assert client.recv(4)[3:] == bytes([frames.SETTINGS])


@pytest.mark.parametrize("size", [0, 1024])
def test_smaller_header_table_gets_a_size_update(size: int) -> None:
    with sites.serving() as served, RawClient(served.port, (frames.HEADER_TABLE_SIZE, size)) as client:
        client.decoder.max_allowed_table_size = size
        for number, path in ((1, "/test.Service/None"), (3, ECHO), (5, "/test.Service/Many")):
            client.decoder.header_table_size = 4096  # the decoder fails unless the next block shrinks it
            client.send(client.call(number, b"2", path))
            assert "grpc-status" in client.answer(number)[1]


def test_unknown_streaming_method_is_refused_before_its_request_ends(serving: Serving) -> None:
    with serving() as served, RawClient(served.port) as client:
        client.send(client.request(1, "/test.Service/None"), frame(frames.DATA, 0, 1, packed(b"more follows")))
        assert client.answer(1)[1]["grpc-status"] == "12"
        client.send(client.call(3, b"next"))
        assert client.answer(3)[0] == packed(b"next")


def test_bidirectional_call_answers_each_message_as_it_arrives(serving: Serving) -> None:
    requests: queue.Queue[bytes | None] = queue.Queue()
    with serving() as served, grpc.insecure_channel(f"127.0.0.1:{served.port}") as channel:
        responses = channel.stream_stream(TALK)(iter(requests.get, None), timeout=20)
        for size in (3, 0, 300_000):
            requests.put(b"%d" % size)
            assert next(responses) == bytes(size)
        requests.put(None)
        assert list(responses) == []
        assert served.usage.buffered_bytes == 0


@pytest.mark.parametrize(
    ("body", "status"),
    [(packed(b"1") + packed(b"2"), "0"), (packed(b"1") + b"\0\0", "13"), (packed(b"1000000") * 10, "8")],
    ids=["complete", "truncated", "responses unread"],
)
def test_bidirectional_call_with_fragmented_messages(body: bytes, status: str) -> None:
    with sites.serving() as served, RawClient(served.port) as client:
        fragments = [frame(frames.DATA, 0, 1, body[at : at + 4]) for at in range(0, len(body), 4)]
        client.send(client.request(1, TALK), *fragments, frame(frames.DATA, frames.END_STREAM, 1))
        received, trailers = client.answer(1)
        assert trailers["grpc-status"] == status
        assert status != "0" or received == packed(bytes(1)) + packed(bytes(2))
        served.until(lambda: served.usage.buffered_bytes == 0)
