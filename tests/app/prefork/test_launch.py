"""Several processes on one port: load sharing, restarts and shutdown."""

from __future__ import annotations

import os
import signal
import socket
from collections.abc import Callable
from typing import Any

import psutil
import pytest
from pymilvus import MilvusClient

from elanus.app.config.settings import ClusterSettings, ServerSettings, Settings, SettingsError
from elanus.app.distributed.run import proxy_count
from elanus.app.prefork import launch
from elanus.app.prefork.launch import process_count, shared_port
from elanus.base.errors import InUseError
from tests.support.platforms import needs_shared_ports
from tests.support.servers import LocalServer, StartRefusedError
from tests.support.waiting import wait_until

OWN_CONNECTION: dict[str, Any] = {"dedicated": True, "grpc_options": {"grpc.use_local_subchannel_pool": 1}}
"""Otherwise clients in one Python process share a connection and reach only one server process."""


pytestmark = needs_shared_ports


@pytest.mark.parametrize(
    ("cores", "asked", "count"), [(1, 0, 1), (3.9, 0, 1), (4, 0, 2), (9, 0, 4), (64, 0, 8), (64, 1, 1), (2, 3, 3)]
)
def test_process_count(monkeypatch: pytest.MonkeyPatch, cores: float, asked: int, count: int) -> None:
    monkeypatch.setattr(launch, "available_cores", lambda: cores)
    assert process_count(Settings(server=ServerSettings(processes=asked))) == count


def test_unix_socket_needs_single_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch, "available_cores", lambda: 64)
    with pytest.raises(SettingsError, match=r"server\.processes = 2, but"):
        process_count(Settings(server=ServerSettings(unix_path="/s", processes=2)))
    assert process_count(Settings(server=ServerSettings(unix_path="/s"))) == 1
    assert process_count(Settings(server=ServerSettings(transport="grpc", processes=2))) == 2


def test_proxy_with_fixed_cluster_port_defaults_to_one_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch, "available_cores", lambda: 16)
    request, known = ServerSettings(processes=3), ClusterSettings(port=19531)
    assert [proxy_count(Settings()), proxy_count(Settings(cluster=known))] == [8, 1]
    assert proxy_count(Settings(server=request, cluster=known)) == 3
    with pytest.raises(SettingsError, match=r"cluster\.port = 65534 is too high"):
        proxy_count(Settings(server=request, cluster=ClusterSettings(port=65534)))


def listen(port: int, *, shares_port: bool) -> socket.socket:
    return socket.create_server(("127.0.0.1", port), reuse_port=shares_port)


def test_shared_port_is_reserved_against_other_servers() -> None:
    with shared_port(ServerSettings(port=0)) as port:
        for _ in range(2):
            with pytest.raises(OSError):
                listen(port, shares_port=False)
            with pytest.raises(InUseError), shared_port(ServerSettings(port=port)):
                pass
            with listen(port, shares_port=True), listen(port, shares_port=True):
                pass
    listen(port, shares_port=False).close()


def family(server: LocalServer) -> list[psutil.Process]:
    return psutil.Process(server.process.pid).children()


def wait_replaced(server: LocalServer, killed: list[psutil.Process]) -> None:
    """Wait until all three processes run again. Read workers start once the primary serves."""

    def are_there() -> bool:
        there = family(server)
        return len(there) == 3 and not set(killed) & set(there)

    wait_until(are_there)


@pytest.mark.extended
def test_three_processes_serve_one_store(serve: Callable[..., LocalServer]) -> None:
    server = serve("--processes", "3")
    wait_until(lambda: len(family(server)) == 3)
    clients = [MilvusClient(server.uri, **OWN_CONNECTION) for _ in range(12)]
    clients[0].create_collection("c", dimension=2, metric_type="L2", consistency_level="Strong")
    for number, client in enumerate(clients):
        client.insert("c", {"id": number, "vector": [number, 0]})
        counted = clients[number - 1].query("c", output_fields=["count(*)"])
        assert counted == [{"count(*)": number + 1}]
    with pytest.raises(StartRefusedError):
        serve(
            "--processes", "2", "--port", server.address.rpartition(":")[2], directory=server.folder.with_name("other")
        )

    killed = family(server)[1:]
    for process in killed:
        os.kill(process.pid, signal.SIGKILL)
    wait_replaced(server, killed)
    for client in clients:
        assert [one["id"] for one in client.search("c", [[3.1, 0]], limit=2)[0]] == [3, 4]
    owner = family(server)[0]
    owner.kill()
    wait_replaced(server, [owner])
    assert clients[0].query("c", output_fields=["count(*)"]) == [{"count(*)": 12}], "it has the port that it had"
    ended = family(server)
    assert server.stop() == 0
    assert not any(process.is_running() for process in ended)
