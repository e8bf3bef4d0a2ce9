"""One real server for all tests in this directory, and a check that no test changed its data."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

from tests.bad_input.bad_world import World
from tests.support.servers import LocalServer


@pytest.fixture(scope="session")
def shared_world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    logging.getLogger("pymilvus").setLevel(logging.CRITICAL + 1)
    server = LocalServer(tmp_path_factory.mktemp("bad") / "store").wait_ready()
    world = World(server.uri)
    world.fill()
    yield world
    world.close()
    errors = server.errors()
    assert server.stop() == 0
    assert "Traceback" not in errors and "failed" not in errors, errors


@pytest.fixture
def world(shared_world: World) -> Iterator[World]:
    """Yield the server, then assert that the test changed nothing."""
    yield shared_world
    before, shared_world.seen = shared_world.seen, shared_world.fingerprint()
    assert shared_world.seen == before
