"""The embedded server's runtime directory is private, has a short path, and is determined by the data directory."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from elanus.app.embedded import is_idempotent
from elanus.app.embedded_endpoint import SERVER_SOCKET, runtime_directory
from elanus.base.errors import StorageError


def test_runtime_directory_is_determined_by_data_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELANUS_RUNTIME_DIR", str(tmp_path / "run"))
    assert runtime_directory("/a/b") == runtime_directory("/a/b") != runtime_directory("/a/c")
    assert os.stat(runtime_directory("/a/b")).st_mode & 0o077 == 0


def test_the_default_is_short_enough_for_a_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(f"{runtime_directory('/x' * 500)}/{SERVER_SOCKET}") < 100


def test_too_long_a_directory_names_its_variable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELANUS_RUNTIME_DIR", str(tmp_path / ("r" * 100)))
    with pytest.raises(StorageError, match=r"too long.*ELANUS_RUNTIME_DIR"):
        runtime_directory("/a")


def test_world_writable_directory_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    open_to_all = tmp_path / "open"
    open_to_all.mkdir(mode=0o700)
    open_to_all.chmod(0o777)
    monkeypatch.setenv("ELANUS_RUNTIME_DIR", str(open_to_all))
    with pytest.raises(StorageError, match="not a private folder"):
        runtime_directory("/a")


def test_a_symbolic_link_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "real").mkdir(mode=0o700)
    (tmp_path / "link").symlink_to(tmp_path / "real")
    monkeypatch.setenv("ELANUS_RUNTIME_DIR", str(tmp_path / "link"))
    with pytest.raises(StorageError, match="not a private folder"):
        runtime_directory("/a")


def test_writes_are_never_repeated() -> None:
    for method in ("Insert", "Upsert", "Delete", "CreateCollection", "DropCollection", "CreateAlias", "AlterIndex"):
        assert not is_idempotent(method)
    for method in ("Search", "HybridSearch", "Query", "DescribeCollection", "Connect", "Flush", "LoadCollection"):
        assert is_idempotent(method)
