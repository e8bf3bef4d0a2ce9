"""The console's static files: how they are served, and rules that their source follows."""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable
from importlib.resources import files
from pathlib import Path

import pytest

from elanus.app.config.settings import ServerSettings
from elanus.app.server.listener import console_line
from elanus.wire.console import assets
from elanus.wire.rest.elanus_paths import ELANUS_PATHS
from elanus.wire.rest.paths import PATHS
from tests.console.requests import send
from tests.support.servers import LocalServer

STATIC = Path(str(files("elanus").joinpath("console", "static")))
SOURCES = {path: path.read_text(encoding="utf-8") for path in STATIC.rglob("*") if path.is_file()}
CONFIG = assets.PageConfig("1", "none")


def test_every_file_is_served_with_the_policy_and_revalidated() -> None:
    for path in SOURCES:
        url = f"/ui/{path.relative_to(STATIC).as_posix()}"
        response = assets.respond(url, {}, CONFIG)
        headers = dict(response.headers)
        assert (response.status, response.body) == (200, path.read_bytes())
        assert headers[b"content-security-policy"] == assets.POLICY
        assert assets.respond(url, {b"if-none-match": headers[b"etag"]}, CONFIG).status == 304
    assert b"unsafe" not in assets.POLICY


@pytest.mark.parametrize("path", ["/ui/../worker.py", "/ui/lib", "/ui//main.js", "/ui/%2e%2e/worker.py", "/ui/x.js"])
def test_no_other_file_is_served(path: str) -> None:
    assert assets.respond(path, {}, CONFIG).status == 404


def test_scripts_never_parse_strings_as_markup_or_code() -> None:
    forbidden = re.compile(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|DOMParser|\beval\(|new Function")
    assert [path.name for path, text in SOURCES.items() if forbidden.search(text)] == []


def test_scripts_call_only_documented_routes() -> None:
    named = {name for text in SOURCES.values() for name in re.findall(r'(?:call|envelope|fetchFile)\("([\w/]+)"', text)}
    assert len(named) > 20
    assert named - {*PATHS, *(f"elanus/{name}" for name in ELANUS_PATHS)} == {"ui/token"}


def test_the_page_is_small() -> None:
    assert sum(len(zlib.compress(text.encode())) for text in SOURCES.values()) < 200_000


@pytest.mark.parametrize(
    ("settings", "address", "line"),
    [
        (ServerSettings(), "127.0.0.1:1", "Console: http://127.0.0.1:1/ui/\n"),
        (ServerSettings(), "0.0.0.0:1", "Console: http://localhost:1/ui/\n"),
        (ServerSettings(), "::1:1", "Console: http://[::1]:1/ui/\n"),
        (ServerSettings(tls_certificate="c", tls_key="k"), "db:1", "Console: https://db:1/ui/\n"),
        (ServerSettings(console=False), "db:1", ""),
        (ServerSettings(transport="grpc"), "db:1", ""),
    ],
)
def test_start_up_line_has_a_link_that_a_browser_can_open(settings: ServerSettings, address: str, line: str) -> None:
    assert console_line(settings, address) == line


@pytest.mark.slow
def test_root_leads_to_the_console_unless_it_is_turned_off(serve: Callable[..., LocalServer], tmp_path: Path) -> None:
    server = serve()
    assert server.process.stdout is not None
    assert server.process.stdout.readline() == f"Console: {server.uri}/ui/\n"
    assert send(server.uri, "/").headers["location"] == "ui/"
    assert b"<title>Elanus</title>" in send(server.uri, "/ui/").body
    assert send(server.uri, "/ui/", headers={"Host": "rebound.example"}).status == 403

    server = serve("--set", "server.console=false", directory=tmp_path / "other")
    assert [send(server.uri, path).status for path in ("/", "/ui/", "/ui/main.js")] == [404] * 3
    assert "server.console" in send(server.uri, "/elanus/demo/load", {}).json["message"]
