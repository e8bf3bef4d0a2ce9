"""Every command reaches a server with mutual TLS, and those that read work beside a read-only client."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

import elanus
from elanus.app.cli import main
from tests.support.certificates import Authority
from tests.support.servers import LocalServer

pytestmark = [pytest.mark.slow, pytest.mark.extended]


def run_command(capsys: pytest.CaptureFixture[str], *words: object) -> tuple[object, str]:
    """Return the exit code and the standard error."""
    try:
        main([str(word) for word in words])
    except SystemExit as ended:
        return ended.code, capsys.readouterr().err
    return 0, capsys.readouterr().err


def test_commands_with_mutual_tls(
    serve: Callable[..., LocalServer],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    authority = Authority(tmp_path)
    certificate, key = map(str, authority.issue("both"))
    trust = ("--tls-authority", str(authority.certificate))
    identity = ("--tls-certificate", certificate, "--tls-key", key)
    server = serve(*trust, *identity)
    url = f"https://{server.address}"
    for arguments, advice in (
        ((server.uri,), "write https://"),
        ((server.uri, *trust), "starts with https://"),
        ((url, "--tls-authority", Authority(tmp_path, "other").certificate), "not trusted"),
        ((url, "--tls-authority", "missing.pem"), "cannot load"),
        ((url, *trust), "needs a client certificate"),
    ):
        code, output = run_command(capsys, "backup", "backups", "--from", *arguments)
        assert code and advice in output
    monkeypatch.setenv("ELANUS_TLS_AUTHORITY", trust[1])
    Path("notes.csv").write_text('id,vector\n1,"[0.1, 0.2]"\n')
    source = [word.replace("--tls", "--from-tls") for word in (*trust, *identity)]
    for command in (
        ("import", "notes.csv", "--yes", "--to"),
        ("import", url, *source, "--into", "copy", "--yes", "--to"),
        ("export", "notes", "out.csv", "--from"),
        ("explain", "notes", "--filter", "id > 0", "--from"),
        ("backup", "backups", "--from"),
        ("status",),
        ("check",),
    ):
        code, output = run_command(capsys, *command, url, *identity)
        assert code == 0, output


def test_reading_commands_work_beside_a_read_only_client(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with tempfile.TemporaryDirectory(dir="/tmp") as runtime_dir:
        monkeypatch.setenv("ELANUS_RUNTIME_DIR", runtime_dir)
        with closing(elanus.connect("store")) as writer:
            writer.create_collection("notes", dimension=2)
            writer.insert("notes", [{"id": 1, "vector": [1, 2]}])
        elanus.stop("store")
        with closing(elanus.connect("store", read_only=True)):
            for command in (
                "status store",
                "export notes out.csv --from store",
                "backup backups --from store",
                "check store",
            ):
                code, output = run_command(capsys, *command.split())
                assert code == 0, output
        assert run_command(capsys, "restore", "backups", "--to", "restored")[0] == 0
        assert len(elanus.connect("restored").get("notes", [1])) == 1
        for store in ("store", "restored"):
            elanus.stop(store)


def test_directory_without_a_store_does_not_become_one(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code, output = run_command(capsys, "export", "notes", tmp_path / "out.csv", "--from", tmp_path)
    assert code and "holds no Elanus store" in output
    assert not list(tmp_path.iterdir())
