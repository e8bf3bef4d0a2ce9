"""`elanus serve` with TLS reports its certificate's expiry and reloads a renewed certificate while running."""

from __future__ import annotations

import socket
import ssl
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest
from pymilvus import MilvusClient

from tests.support.certificates import Authority
from tests.support.servers import LocalServer
from tests.support.waiting import WAIT_S_MAX, wait_until


@pytest.mark.extended
def test_server_reloads_renewed_certificate(serve: Callable[..., LocalServer], tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    pair = authority.issue("server", days=10)
    server = serve("--tls-certificate", str(pair.certificate), "--tls-key", str(pair.key), "--metrics-port", "0")
    port = int(server.address.rpartition(":")[2])
    health = f"http://127.0.0.1:{server.announcement.rpartition(' ')[2]}/healthz"

    def message() -> str:
        with urllib.request.urlopen(health, timeout=WAIT_S_MAX) as response:
            return str(response.read(), "utf-8")

    def shown() -> int:
        context = ssl.create_default_context(cafile=authority.certificate)
        with context.wrap_socket(socket.create_connection(("127.0.0.1", port), 10), server_hostname="localhost") as it:
            certificate = it.getpeercert()
            assert certificate is not None
            return int(str(certificate["serialNumber"]), 16)

    client = MilvusClient(f"https://localhost:{port}", secure=True, server_pem_path=str(authority.certificate))
    client.create_collection("a", 2)
    assert "server.tls_certificate expires on" in message()
    first = shown()
    pair.key.write_text("no key")
    wait_until(lambda: "certificate.refused" in server.errors())
    assert shown() == first
    authority.issue("server", days=100)
    wait_until(lambda: shown() != first)
    wait_until(lambda: message() == "OK")
    assert client.list_collections() == ["a"], "connections of before go on"
    client.close()
