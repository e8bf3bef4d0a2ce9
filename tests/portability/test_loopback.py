"""The embedded server on a loopback port: only the holder of its secret gets in, and the address outlives it."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import grpc
import pytest
from pymilvus import MilvusClient, MilvusException

import elanus
from elanus.app.embedded_endpoint import GREETING, PRESENCE_FILE, runtime_directory
from elanus.app.embedded_link import link_to
from elanus.base.platform import SYSTEM
from tests.portability.travelling_store import kill_server

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("on_loopback")]


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[str]:
    yield str(tmp_path / "store")
    kill_server(str(tmp_path / "store"))


def http_status(target: str, path: str, token: str) -> int:
    with closing(HTTPConnection(target)) as connection:
        connection.request("POST", path, b"{}", {"Authorization": f"Bearer {token}"} if token else {})
        return connection.getresponse().status


def test_nothing_is_served_without_the_secret(folder: str) -> None:
    with closing(link_to(folder)) as link:
        link.ensure()
        target, token = link.endpoint
        assert http_status(target, "/v2/vectordb/collections/list", token) == 200
        for wrong in ("", "root:Milvus", token[:-1]):
            for path in ("/v2/vectordb/collections/list", "/elanus/take_moment", "/"):
                assert http_status(target, path, wrong) == 401
        with grpc.insecure_channel(target, [("grpc.enable_http_proxy", 0)]) as channel:
            with pytest.raises(grpc.RpcError) as refused:
                channel.unary_unary("/milvus.proto.milvus.MilvusService/ShowCollections")(b"")
            assert refused.value.code() is grpc.StatusCode.UNAUTHENTICATED
        runtime_dir = runtime_directory(SYSTEM.canonical_path(folder))
        assert SYSTEM.is_private_directory(runtime_dir)
        for provided, reply in ((token, GREETING), ("x" * len(token), b"")):
            with socket.create_connection(("127.0.0.1", int(Path(runtime_dir, PRESENCE_FILE).read_text()))) as presence:
                presence.sendall(provided.encode())
                assert presence.recv(16) == reply


def test_address_outlives_a_server_unless_its_port_is_taken(folder: str) -> None:
    with closing(elanus.connect(folder, token="root:Milvus")) as client, closing(link_to(folder)) as link:
        client.create_database("kept")
        link.ensure()
        kill_server(folder)
        assert "kept" in client.list_databases()
        with closing(MilvusClient(link.address)) as plain:
            assert "kept" in plain.list_databases()

        kill_server(folder)
        with socket.create_server(("127.0.0.1", urlsplit(link.address).port or 0)), closing(link_to(folder)) as later:
            later.ensure()
            assert later.endpoint.target != link.endpoint.target and later.endpoint.token != link.endpoint.token
            with pytest.raises(MilvusException, match="connect again"):
                client.list_databases()
