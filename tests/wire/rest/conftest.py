"""One server for the tests of a module, and its REST API."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.servers import LocalServer
from tests.wire.rest.rest_client import RestClient


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory outside the server's own to which snapshots may be exported."""
    return Path(tmp_path_factory.mktemp("rest")) / "shared"


@pytest.fixture(scope="module")
def address(shared: Path) -> Iterator[str]:
    server = LocalServer(shared.parent / "data", "--set", f"storage.places=file://{shared}").wait_ready()
    yield server.uri.removeprefix("http://")
    server.kill()


@pytest.fixture
def rest(address: str) -> RestClient:
    return RestClient(address)
