"""One server for all table import and export tests; each test creates its own collection."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from pymilvus import MilvusClient

from tests.support.servers import LocalServer


@pytest.fixture(scope="session")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    """A running server."""
    started = LocalServer(tmp_path_factory.mktemp("tables"))
    yield started.wait_ready()
    started.kill()


@pytest.fixture
def client(server: LocalServer) -> Iterator[MilvusClient]:
    """A client of the server."""
    client = MilvusClient(server.uri)
    yield client
    client.close()
