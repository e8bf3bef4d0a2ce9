"""One real server for all tests in this directory."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest
from pymilvus import MilvusClient

from tests.support.servers import LocalServer


@pytest.fixture(scope="session")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MilvusClient]:
    """A client of the server."""
    logging.getLogger("pymilvus").setLevel(logging.CRITICAL + 1)
    server = LocalServer(tmp_path_factory.mktemp("vectors") / "data").wait_ready()
    connected = MilvusClient(server.uri)
    try:
        yield connected
    finally:
        connected.close()
        server.kill()
