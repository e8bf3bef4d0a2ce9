"""A start checks its settings before it opens a data directory, and a secured store does not open by accident."""

from __future__ import annotations

from pathlib import Path

import pytest

import elanus
from tests.support.servers import LocalServer, StartRefusedError

pytestmark = pytest.mark.slow


def test_wrong_settings_create_no_store(tmp_path: Path) -> None:
    for flag in ("access.oidc_audience=elanus", f"audit.file={tmp_path}/none/audit", "storage.places=none"):
        with pytest.raises(StartRefusedError, match=flag.partition(".")[0]):
            LocalServer(tmp_path / "data", "--access", f"--set={flag}").wait_ready()
        assert not (tmp_path / "data" / "meta.db").exists()


def test_secured_store_needs_access_control_or_an_explicit_choice(tmp_path: Path) -> None:
    for flags in (["--access"], ["--access", "false"]):
        assert LocalServer(tmp_path, *flags).wait_ready().stop() == 0
        with pytest.raises(StartRefusedError, match="has been served with access control"):
            LocalServer(tmp_path).wait_ready()
    with pytest.raises(StartRefusedError, match="has been served with access control"):
        LocalServer(tmp_path, "--read-only").wait_ready()
    with elanus.connect(tmp_path) as client:
        assert client.list_collections() == []
    elanus.stop(tmp_path)
