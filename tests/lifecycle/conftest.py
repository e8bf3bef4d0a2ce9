"""One server for all tests in this directory, and a client."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from pymilvus import MilvusClient

from tests.support.servers import BUSY, LocalServer


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    """A server with small segments."""
    directory: Path = tmp_path_factory.mktemp("life") / "data"
    running = LocalServer(directory, *BUSY).wait_ready()
    yield running
    running.kill()


@pytest.fixture
def client(server: LocalServer) -> Iterator[MilvusClient]:
    """A dedicated connection for the test."""
    connected = MilvusClient(server.uri)
    yield connected
    connected.close()
