"""Fixtures for tests that run on every operating system."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator

import pytest

from tests.portability.travelling_store import forget_addresses


@pytest.fixture
def on_loopback(no_settings_from_outside: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Give embedded servers a runtime directory of their own, and have them listen as on Windows."""
    directory = tempfile.mkdtemp(prefix="elanus-")
    monkeypatch.setenv("ELANUS_RUNTIME_DIR", f"{directory}/run")
    monkeypatch.setenv("ELANUS_EMBEDDED_LOOPBACK", "true")
    monkeypatch.setenv("ELANUS_EMBEDDED_IDLE_EXIT_S", "5")
    yield
    forget_addresses()
    shutil.rmtree(directory, ignore_errors=True)
