"""TLS: both HTTP versions, client certificates, certificate reload and protocol mismatches."""

from __future__ import annotations

import http.client
import random
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import grpc
import pytest

from elanus.http.tls import serving_context
from tests.http.sites import ECHO, PATIENT_S, serving
from tests.support.certificates import Authority, Pair
from tests.support.waiting import WAIT_S_MAX


@pytest.fixture
def patient_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the server outwait its clients, so that a refusal that only its timeout causes fails the test."""
    for module in ("tls", "protocol_detection"):
        monkeypatch.setattr(f"elanus.http.{module}.GREETING_S_MAX", PATIENT_S)


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ours"))


@pytest.fixture(scope="module")
def server(authority: Authority) -> Pair:
    return authority.issue("server")


@pytest.fixture(scope="module")
def reader(authority: Authority) -> Pair:
    return authority.issue("reader", "/C=GR/O=Acme, Inc./OU=a+OU=b/CN=Zoë")


def one_way(server: Pair) -> Callable[[], ssl.SSLContext]:
    context = serving_context(*map(str, server), "")
    return lambda: context


def mutual(server: Pair, authority: Authority) -> Callable[[], ssl.SSLContext]:
    context = serving_context(*map(str, server), str(authority.certificate))
    return lambda: context


def trusting(authority: Authority, own: Pair | None = None) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=authority.certificate)
    if own is not None:
        context.load_cert_chain(*own)
    return context


def got(port: int, context: ssl.SSLContext, path: str = "/", body: bytes | None = None) -> bytes:
    """Return the response to an HTTP/1.1 request."""
    client = http.client.HTTPSConnection("localhost", port, context=context, timeout=WAIT_S_MAX)
    try:
        client.request("GET" if body is None else "POST", path, body)
        return client.getresponse().read()
    finally:
        client.close()


def credentials(authority: Authority, own: Pair | None = None) -> grpc.ChannelCredentials:
    key, chain = (None, None) if own is None else (own.key.read_bytes(), own.certificate.read_bytes())
    return grpc.ssl_channel_credentials(authority.certificate.read_bytes(), key, chain)


def test_both_protocols(authority: Authority, server: Pair) -> None:
    with serving(tls=one_way(server)) as served:
        with grpc.secure_channel(f"localhost:{served.port}", credentials(authority)) as channel:
            echo = channel.unary_unary(ECHO)
            for size in (0, 1, 16_384, 3_000_000):
                data = random.Random(size).randbytes(size)
                assert echo(data, timeout=20) == data
        assert got(served.port, trusting(authority), "/x", bytes(1_000_000)) == b"POST /x localhost:%d 1000000" % (
            served.port
        )


def test_bytes_may_come_one_by_one(authority: Authority, server: Pair) -> None:
    received, sent = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = trusting(authority).wrap_bio(received, sent, server_hostname="localhost")

    with serving(tls=one_way(server)) as served, socket.create_connection(("127.0.0.1", served.port), 10) as plain:
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        def play(step: Callable[[], object]) -> object:
            while True:
                try:
                    return step()
                except ssl.SSLWantReadError:
                    for byte in sent.read():
                        plain.sendall(bytes((byte,)))
                    received.write(plain.recv(7))

        play(client.do_handshake)
        client.write(b"GET /slow HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
        response = b""
        while part := play(client.read):
            assert isinstance(part, bytes)
            response += part
        assert response.endswith(b"GET /slow localhost 0")


def test_client_certificate_subject_is_reported(authority: Authority, server: Pair, reader: Pair) -> None:
    with serving(tls=mutual(server, authority)) as served:
        # Formatted like `x509_subject` in the authentication context of gRPC's own server.
        assert got(served.port, trusting(authority, reader), "/who") == rb"CN=Zo\C3\AB,OU=b+OU=a,O=Acme\, Inc.,C=GR"
        with grpc.secure_channel(f"localhost:{served.port}", credentials(authority, reader)) as channel:
            assert channel.unary_unary(ECHO)(b"1", timeout=WAIT_S_MAX) == b"1"
    with serving(tls=one_way(server)) as served:
        assert got(served.port, trusting(authority, reader), "/who") == b""


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.usefixtures("patient_server")
def test_missing_or_untrusted_client_certificate_fails_fast(
    authority: Authority, server: Pair, version: ssl.TLSVersion, tmp_path: Path
) -> None:
    stranger = Authority(tmp_path, "theirs").issue("stranger")
    with serving(tls=mutual(server, authority)) as served:
        for own, alert in ((None, "certificate required|handshake failure"), (stranger, "unknown ca")):
            context = trusting(authority, own)
            context.maximum_version = version
            with pytest.raises(ssl.SSLError, match=alert):
                got(served.port, context)
            with grpc.secure_channel(f"localhost:{served.port}", credentials(authority, own)) as channel:
                with pytest.raises(grpc.RpcError) as refused:
                    channel.unary_unary(ECHO)(b"1", timeout=10)
                assert refused.value.code() is grpc.StatusCode.UNAVAILABLE
        served.until(lambda: not served.server._host.connections)


@pytest.mark.usefixtures("patient_server")
def test_plaintext_tls_mismatch_fails_fast(authority: Authority, server: Pair) -> None:
    with serving(tls=one_way(server)) as served:
        client = http.client.HTTPConnection("localhost", served.port, timeout=10)
        client.request("POST", "/", bytes(100_000))
        response = client.getresponse()
        assert (response.status, response.read()) == (400, b"this port takes TLS alone: use https://\n")
        client.close()
        with grpc.insecure_channel(f"localhost:{served.port}") as channel, pytest.raises(grpc.RpcError) as refused:
            channel.unary_unary(ECHO)(b"1", timeout=10)
        assert refused.value.code() is grpc.StatusCode.UNAVAILABLE
        served.until(lambda: not served.server._host.connections)
    with serving() as served, pytest.raises(ssl.SSLError, match="WRONG_VERSION_NUMBER"):
        got(served.port, trusting(authority))


def test_damaged_records_end_the_connection(authority: Authority, server: Pair) -> None:
    with serving(tls=one_way(server)) as served:
        with trusting(authority).wrap_socket(
            socket.create_connection(("127.0.0.1", served.port), 10), server_hostname="localhost"
        ) as client:
            client.do_handshake()
            plain = socket.socket(fileno=socket.dup(client.fileno()))
            plain.sendall(b"\x17\x03\x03\x00\x20" + bytes(32))
            plain.settimeout(10)
            with suppress(ConnectionResetError):
                while plain.recv(65536):
                    pass
            plain.close()
        served.until(lambda: not served.server._host.connections)


def test_each_connection_takes_the_newest_certificate(authority: Authority, server: Pair, reader: Pair) -> None:
    contexts = [serving_context(*map(str, pair), "") for pair in (reader, server)]
    with serving(tls=contexts.pop) as served:
        names = []
        for _ in range(2):
            with trusting(authority).wrap_socket(
                socket.create_connection(("127.0.0.1", served.port), 10), server_hostname="localhost"
            ) as client:
                names.append(dict(part[0] for part in client.getpeercert()["subject"])["commonName"])  # type: ignore
        assert names == ["localhost", "Zoë"]
