"""A start lets nobody in unasked, and a refused one leaves nothing behind."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

import pytest

from elanus.app.config import settings
from elanus.app.config.settings import SettingsError
from elanus.app.server.exposure import check_client_port, check_peer_port
from tests.access.served import call, post
from tests.support.platforms import needs_linux
from tests.support.servers import LocalServer, elanus

NETWORK = "192.0.2.1"
"""An address that no machine has."""


@pytest.mark.parametrize(
    ("flags", "is_refused"),
    [
        ({}, True),
        ({"server.host": ""}, True),
        ({"server.tls_certificate": "a", "server.tls_key": "b"}, True),
        ({"server.tls_certificate": "a", "server.tls_key": "b", "server.tls_authority": "c"}, False),
        ({"access.enabled": "true"}, False),
        ({"access.enabled": "false"}, False),
        ({"server.host": "localhost"}, False),
    ],
)
def test_client_port_needs_a_choice(flags: dict[str, str], is_refused: bool) -> None:
    with pytest.raises(SettingsError, match="--access false") if is_refused else nullcontext():
        check_client_port(settings.load(flags={"server.host": NETWORK, **flags}))


@pytest.mark.parametrize(
    ("flags", "is_refused"),
    [
        ({}, True),
        ({"access.enabled": "true"}, True),
        ({"access.enabled": "true", "access.may_be_off": "true"}, True),
        ({"access.enabled": "false"}, False),
        ({"access.enabled": "true", "cluster.network_is_private": "true"}, False),
        ({"access.enabled": "true", "cluster.host": "::1"}, False),
        ({f"cluster.tls_{name}": "a" for name in ("certificate", "key", "authority")}, False),
    ],
)
def test_peer_port_needs_protection_or_a_choice(flags: dict[str, str], is_refused: bool) -> None:
    with pytest.raises(SettingsError, match="network_is_private") if is_refused else nullcontext():
        check_peer_port(settings.load(flags={"cluster.host": NETWORK, **flags}))


@pytest.mark.slow
@needs_linux("a cluster")
@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        (f"serve --data DIR --host {NETWORK}", "--access false"),
        (f"milvus run standalone --data DIR --host {NETWORK}", "ELANUS_ACCESS_ENABLED=false"),
        (f"run proxy --cache DIR --host {NETWORK}", "--access false"),
        (f"run query --cache DIR --peer-host {NETWORK} --access", "network_is_private"),
        (f"up --folder DIR --host {NETWORK}", "--access false"),
        (f"up --folder DIR --set cluster.host={NETWORK} --access", "network_is_private"),
        ("serve --data DIR --port 0 --access", "ELANUS_ROOT_PASSWORD"),
        ("up --folder DIR --access", "ELANUS_ROOT_PASSWORD"),
    ],
)
def test_refused_start_creates_nothing(command: str, remedy: str, tmp_path: Path) -> None:
    refused = elanus(*(str(tmp_path / "store") if word == "DIR" else word for word in command.split()))
    assert refused.returncode == 2 and remedy in refused.stderr, refused.stderr
    assert not any(tmp_path.iterdir())


@pytest.mark.extended
def test_store_with_users_gets_its_first_password_and_keeps_it(
    serve: Callable[..., LocalServer], tmp_path: Path
) -> None:
    def read_files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in server.folder.rglob("*") if path.is_file() and path.name != "LOCK"}

    server = serve()
    call(server, "users/create", userName="ada", password="her password")
    server.stop()
    before = read_files()
    refused = elanus("serve", "--data", str(server.folder), "--port", "0", "--access")
    assert refused.returncode == 2 and "the first start with access control" in refused.stderr
    assert read_files() == before

    for password in ("the first", "the second"):
        (tmp_path / "password").write_text(password)
        server = serve("--access", f"--set=access.root_password_file={tmp_path}/password")
        tokens = ("root:the first", "ada:her password", "root:the second", "root:Milvus")
        assert [post(server, "collections/list", token)["code"] == 0 for token in tokens] == [True, True, False, False]
        server.stop()


@pytest.mark.extended
def test_secured_store_starts_without_a_password(serve: Callable[..., LocalServer], tmp_path: Path) -> None:
    serve("--access").stop()
    (tmp_path / "access.toml").write_text("[access]\nenabled = true\n")
    server = serve("--config", str(tmp_path / "access.toml"))
    assert call(server, "collections/list") == []
