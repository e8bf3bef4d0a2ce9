"""The released steps that assemble a server still give one that serves."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from pymilvus import MilvusClient, MilvusException

from elanus.app.config.settings import Settings
from elanus.app.prefork.primary import PrimaryAddress, ReadWorkerConfig
from elanus.app.server.access import create_gate
from elanus.app.server.health import Probes
from elanus.app.server.process import Host
from elanus.app.server.roles import ProcessContext
from elanus.app.server.standalone import Standalone
from elanus.legacy import asgi_health, connections
from elanus.legacy.grpc_server import GrpcServer
from elanus.wire.rest.dispatch import RestDispatcher
from elanus.wire.serving.http_server import HttpServer
from tests.app.server.test_listener import ROUTES, settings_of, status_of

pytestmark = pytest.mark.slow


def run_beside(settings: Settings, scenario: Callable[[Standalone, Host], Awaitable[None]]) -> None:
    """Run a scenario with a server's roles, and a second host for the listeners that it makes."""

    async def main() -> None:
        server, host = await Standalone.start(settings), Host(settings)
        try:
            await scenario(server, host)
        finally:
            await host.close()
            await server.stop(0.1)

    asyncio.run(main())


def test_setters_of_a_listener_take_effect(tmp_path: Path) -> None:
    def list_collections(address: str, token: str) -> int:
        connect, headers = connections.reach(f"http://{address}", token)
        with closing(connect()) as connection:
            connection.request("POST", "/v2/vectordb/collections/list", b"{}", headers)
            return connection.getresponse().status

    async def scenario(server: Standalone, host: Host) -> None:
        proxy = server.roles.proxy
        listener: Any = HttpServer(proxy, host.runtime, report=print, observe=lambda *_: None)
        listener.offer_console()
        listener.offer_backups(proxy.files)
        listener.observe_with(observer := host.telemetry.observer(proxy.resolve))
        (port,) = await listener.start(["127.0.0.1:0"])
        assert [await asyncio.to_thread(status_of, f"127.0.0.1:{port}", *route) for route in ROUTES] == [200] * 5
        assert listener.calls.observer is observer
        rest: Any = RestDispatcher(host.runtime, listener.calls, version="0", allowed=frozenset())
        assert rest.console_workers is None
        rest.offer_console()
        assert rest.console_workers is not None
        await listener.stop(0.1)

        listener = HttpServer(proxy, host.runtime, report=print, observe=lambda *_: None)
        listener.require_token("secret")
        (port,) = await listener.start(["127.0.0.1:0"])
        statuses = [await asyncio.to_thread(list_collections, f"127.0.0.1:{port}", token) for token in ("", "secret")]
        await listener.stop(0.1)
        assert statuses == [401, 200]
        assert connections.connector(f"http://127.0.0.1:{port}")().host == "127.0.0.1"

    run_beside(settings_of(tmp_path), scenario)


def test_grpc_server_obeys_its_gate(tmp_path: Path) -> None:
    settings = settings_of(tmp_path, has_access_control=True)

    def create_collection(uri: str) -> None:
        with pytest.raises(MilvusException):
            MilvusClient(uri, timeout=5, dedicated=True).list_collections()
        with closing(MilvusClient(uri, token="root:Milvus", dedicated=True)) as client:
            client.create_user("ada", "her password")

    async def scenario(server: Standalone, host: Host) -> None:
        proxy = server.roles.proxy
        gate: Any = await create_gate(proxy, 1, host, settings)
        listener = GrpcServer(proxy, host.runtime, report=print, observe=lambda *_: None)
        listener.control_access(gate)
        listener.observe_with(host.telemetry.observer(proxy.resolve))
        (port,) = await listener.start(["127.0.0.1:0"])
        epoch = gate.epoch()
        assert gate.epoch() == epoch
        await asyncio.to_thread(create_collection, f"http://127.0.0.1:{port}")
        await listener.stop(0.1)
        assert gate.epoch() != epoch

    run_beside(settings, scenario)


def test_primary_announces_itself_to_read_workers(tmp_path: Path) -> None:
    settings = settings_of(tmp_path)

    async def scenario(server: Standalone, host: Host) -> None:
        current = server._context(str(tmp_path))
        parts = current.meta, current.objects, current.log, current.events, settings, current.free_bytes
        context = ProcessContext(host.runtime, *parts, 1, 1, None, lambda: 0.0)
        assert context.crash_directory == ""
        addresses: list[PrimaryAddress] = []
        with TemporaryDirectory() as directory:  # A socket's path must be short.
            config: Any = ReadWorkerConfig(directory, addresses.append)
            hosted = config.host(host, settings, context, "cluster")
            await hosted.open(server.roles)
            assert [(address.cluster_id, address.folder) for address in addresses] == [("cluster", directory)]
            assert await asyncio.to_thread(Path(directory, "owner").is_socket)
            assert b"own_metric 1" in hosted.metrics(b"# HELP own_metric Own.\n# TYPE own_metric gauge\nown_metric 1\n")
            await hosted.close(1.0)
        host.telemetry.cache = cache = object()
        assert host.telemetry.identify().cache is cache

    run_beside(settings, scenario)


def test_health_port_is_an_asgi_application() -> None:
    probes = Probes(fault=lambda: "", metrics=lambda: b"up 1\n")
    sent: list[dict[str, Any]] = []

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    scope = {"type": "http", "method": "GET", "path": "/health/metrics", "root_path": "/health", "headers": []}
    asyncio.run(asgi_health.application(probes)(scope, None, send))
    assert (sent[0]["status"], sent[1]["body"]) == (200, b"up 1\n")


def test_health_port_gets_a_uvicorn_server() -> None:
    pytest.importorskip("uvicorn", reason="Elanus no longer installs uvicorn")
    assert asgi_health.http_server(Probes(fault=str, metrics=bytes)).config.loaded
