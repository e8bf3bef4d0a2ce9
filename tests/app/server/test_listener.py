"""What the client port serves and refuses, by the settings."""

from __future__ import annotations

import asyncio
import http.client
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pymilvus import MilvusClient, MilvusException

import elanus
from elanus.app.config.settings import AccessSettings, ServerSettings, Settings, StorageSettings
from elanus.app.server.standalone import Standalone

pytestmark = pytest.mark.slow
ROUTES = (
    ("POST", "/v2/vectordb/collections/list"),
    ("POST", "/elanus/status"),
    ("POST", "/elanus/conditions"),
    ("GET", "/ui/"),
    ("GET", "/openapi.json"),
)


def settings_of(directory: Path, *, has_access_control: bool = False, **server: Any) -> Settings:
    return Settings(
        storage=StorageSettings(data=str(directory)),
        server=ServerSettings(port=0, metrics_port=-1, **server),
        access=AccessSettings(enabled=has_access_control),
    )


def run_client(settings: Settings, client: Callable[[str], None]) -> None:
    async def main() -> None:
        server = await Standalone.start(settings)
        try:
            await asyncio.to_thread(client, server.address)
        finally:
            await server.stop(0.1)

    asyncio.run(main())


def status_of(address: str, method: str, path: str) -> int:
    connection = http.client.HTTPConnection(address, timeout=30)
    try:
        connection.request(method, path, b"\xc0" if path.endswith("conditions") else b"{}")
        return connection.getresponse().status
    finally:
        connection.close()


@pytest.mark.parametrize(("transport", "status"), [("http", 200), ("grpc", 404)])
def test_grpc_transport_serves_nothing_but_grpc(tmp_path: Path, transport: str, status: int) -> None:
    def check(address: str) -> None:
        assert {route: status_of(address, *route) for route in ROUTES} == dict.fromkeys(ROUTES, status)
        client = elanus.connect(f"http://{address}")
        assert client.list_collections() == []
        assert client.is_direct is (transport == "http")
        client.close()

    run_client(settings_of(tmp_path, transport=transport), check)


def test_grpc_transport_is_guarded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELANUS_ROOT_PASSWORD", "Milvus")

    def check(address: str) -> None:
        with pytest.raises(MilvusException):
            MilvusClient(f"http://{address}", timeout=5).list_collections()
        client = MilvusClient(f"http://{address}", token="root:Milvus")
        assert client.list_collections() == []
        client.close()

    run_client(settings_of(tmp_path, transport="grpc", has_access_control=True), check)
