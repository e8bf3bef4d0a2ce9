"""One server for all tests of tables: each makes a collection of its own."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from pymilvus import MilvusClient

from tests.support.servers import DrillServer


@pytest.fixture(scope="session")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DrillServer]:
    """A running server."""
    started = DrillServer(tmp_path_factory.mktemp("tables"))
    yield started.wait_ready()
    started.kill()


@pytest.fixture
def client(server: DrillServer) -> Iterator[MilvusClient]:
    """A client of it."""
    client = MilvusClient(server.uri)
    yield client
    client.close()
