"""No command takes a URL for a local directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from elanus.app.cli import main
from elanus.app.config.local_paths import local_path_fault

STORES = "--meta unused:// --store unused://"


@pytest.mark.parametrize(
    "command",
    [
        "serve --data nfs://host/store",
        "demo --data s3://bucket/store",
        "up --folder s3://bucket/store",
        "repair store --save-to s3://bucket/saved",
        f"demote nfs://host/store {STORES}",
        f"run query --cache s3://bucket/cache {STORES}",
    ],
)
def test_url_is_refused(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit, match="2"):
        main(command.split())
    assert "a local directory is needed" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_paths_with_colons_are_local() -> None:
    assert not any(map(local_path_fault, ("C:/data", "./s3://a", "/mnt/a:/b", "2026-01-31T10:00")))
