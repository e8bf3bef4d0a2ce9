"""Behind a load balancer, every server gets traffic, even after a restart, and no client call fails."""

from __future__ import annotations

import http.client
import json
import ssl
import threading
import time
from pathlib import Path

import grpc
import pytest
from pymilvus import MilvusClient

from elanus.base.limits import REQUEST_BYTES_MAX
from tests.cluster.balancers import TcpBalancer, nginx, self_signed
from tests.support.services import free_port
from tests.wire.wire_serving import Serving, serving

AGE_S = 1.0
CLIENTS = 8
NO_LIMIT = ("grpc.max_send_message_length", -1)


class Crowd:
    """Clients that call continuously; `failures` holds the calls that raised."""

    def __init__(self, port: int) -> None:
        self.failures: list[str] = []
        self.calls = 0
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._ask, args=(f"http://127.0.0.1:{port}",)) for _ in range(CLIENTS)]
        for thread in self._threads:
            thread.start()

    def _ask(self, uri: str) -> None:
        client = MilvusClient(uri, timeout=10, dedicated=True)
        while not self._stop.is_set():
            try:
                client.list_collections(timeout=10, retry_times=1)
                self.calls += 1
            except Exception as error:
                self.failures.append(repr(error))
            time.sleep(0.05)
        client.close()

    def leave(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()


def answered_during(servers: list[Serving], seconds: float) -> list[int]:
    """Return the number of calls that each server handles in `seconds`."""
    before = [len(server.observed) for server in servers]
    time.sleep(seconds)
    return [len(server.observed) - count for server, count in zip(servers, before, strict=True)]


@pytest.mark.extended
@pytest.mark.parametrize("age_s", [AGE_S, 0.0])
def test_old_connections_end_so_that_a_new_server_gets_its_share(age_s: float) -> None:
    with serving(connection_age_s_max=age_s) as one, serving(connection_age_s_max=age_s) as other:
        balancer = TcpBalancer([one.port])
        crowd = Crowd(balancer.port)
        try:
            assert answered_during([one, other], 0.5)[1] == 0
            balancer.ports = [one.port, other.port]
            answered_during([one, other], 1.5 * AGE_S)
            shares = answered_during([one, other], 4 * AGE_S)
        finally:
            crowd.leave()
            balancer.close()
        assert not crowd.failures, crowd.failures[:3]
        if age_s:
            assert min(shares) > 0.15 * sum(shares), shares
        else:
            assert shares[1] == 0, "without an age the connections stay where they were"


@pytest.mark.extended
@pytest.mark.parametrize("age_s", [0.0, AGE_S])
def test_nginx_spreads_requests_and_survives_a_server_that_leaves(tmp_path: Path, age_s: float) -> None:
    with serving(connection_age_s_max=age_s) as one, serving(connection_age_s_max=age_s) as other:
        addresses = [f"127.0.0.1:{one.port}", f"127.0.0.1:{other.port}"]
        with nginx(addresses, tmp_path) as balancer:
            crowd = Crowd(balancer.port)
            try:
                shares = answered_during([one, other], 3 * AGE_S)
                assert min(shares) > 0.3 * sum(shares), shares
                other.run(other.server.stop(1.0))
                assert answered_during([one, other], 1.0)[0] > 0
            finally:
                crowd.leave()
        assert not crowd.failures, crowd.failures[:3]


@pytest.mark.slow
def test_nginx_serves_tls_and_leaves_request_size_limit_to_server(tmp_path: Path) -> None:
    certificate = self_signed(tmp_path)
    with serving() as one, nginx([f"127.0.0.1:{one.port}"], tmp_path / "nginx", certificate=tmp_path) as balancer:
        uri = f"https://localhost:{balancer.port}"
        client = MilvusClient(uri, timeout=10, dedicated=True, server_pem_path=str(certificate))
        client.list_collections(timeout=10)
        client.close()
        credentials = grpc.ssl_channel_credentials(certificate.read_bytes())
        with grpc.secure_channel(uri.removeprefix("https://"), credentials, options=[NO_LIMIT]) as channel:
            assert refusal(channel, 1) == refusal(channel, REQUEST_BYTES_MAX - 5), "what the server takes, nginx does"
            assert "larger than max" in refusal(channel, REQUEST_BYTES_MAX + 1)


@pytest.mark.slow
def test_nginx_passes_rest_to_the_same_servers(tmp_path: Path) -> None:
    certificate = self_signed(tmp_path)
    context = ssl.create_default_context(cafile=certificate)
    with serving() as one:
        upstreams, plain = [f"127.0.0.1:{one.port}"], free_port()
        with nginx(upstreams, tmp_path / "secure", certificate=tmp_path) as secure:
            assert listed(http.client.HTTPSConnection("localhost", secure.port, timeout=10, context=context)) == []
        with nginx(upstreams, tmp_path / "plain", rest_port=plain):
            assert listed(http.client.HTTPConnection("localhost", plain, timeout=10)) == []
        assert [name for name, _, _ in one.observed] == ["ShowCollections"] * 2


@pytest.mark.slow
def test_nginx_keeps_the_connections_of_grpc_and_rest_apart(tmp_path: Path) -> None:
    rest_port = free_port()
    with serving() as one, nginx([f"127.0.0.1:{one.port}"], tmp_path, rest_port=rest_port) as balancer:
        for _ in range(4):
            assert listed(http.client.HTTPConnection("localhost", rest_port, timeout=10)) == []
            client = MilvusClient(f"http://127.0.0.1:{balancer.port}", timeout=10, dedicated=True)
            assert client.list_collections(retry_times=1) == []
            client.close()


def listed(connection: http.client.HTTPConnection) -> object:
    """Return the collections listed by the REST API."""
    connection.request("POST", "/v2/vectordb/collections/list", b"{}")
    response = json.loads(connection.getresponse().read())
    connection.close()
    return response["data"]


def refusal(channel: grpc.Channel, size: int) -> str:
    """Send an unparsable request of `size` bytes and return the error."""
    call = channel.unary_unary("/milvus.proto.milvus.MilvusService/Insert")
    with pytest.raises(grpc.RpcError) as caught:
        call(b"\xff" * size, timeout=60)
    return str(caught.value.details())
