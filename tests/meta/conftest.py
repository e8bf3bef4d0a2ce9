"""etcd fixtures for the tests in this directory."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.services import Service, start_etcd


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    """An etcd shared by a module's tests, each of which uses its own prefix."""
    service = start_etcd(tmp_path_factory.mktemp("etcd"))
    yield service
    service.kill()


@pytest.fixture
def own_etcd(tmp_path: Path) -> Iterator[Service]:
    """A private etcd with fast password hashing."""
    service = start_etcd(tmp_path, "--bcrypt-cost", "4")
    yield service
    service.kill()
