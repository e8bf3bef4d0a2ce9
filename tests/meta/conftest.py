"""etcd servers of the tests of this folder."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.services import Service, start_etcd


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    """One for all tests of a module, which take a prefix each."""
    service = start_etcd(tmp_path_factory.mktemp("etcd"))
    yield service
    service.kill()


@pytest.fixture
def own_etcd(tmp_path: Path) -> Iterator[Service]:
    """One for this test alone, which takes little time to check a password."""
    service = start_etcd(tmp_path, "--bcrypt-cost", "4")
    yield service
    service.kill()
