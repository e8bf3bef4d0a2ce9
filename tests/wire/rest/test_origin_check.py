"""Origin and host checks for browser requests."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import urllib3

from elanus.base.runtime.system import real_runtime
from elanus.http.application import HttpRequest, Peer
from elanus.wire.rest.dispatch import RestDispatcher
from elanus.wire.rest.origin_check import refusal
from tests.access.served import ROOT, call, serve_books

HERE, THERE = Peer("127.0.0.1:5000"), Peer("192.0.2.7:5000")


@pytest.mark.parametrize(
    ("host", "origin", "peer", "allowed", "passes"),
    [
        ("localhost:19530", "", HERE, (), True),
        ("[::1]:19530", "", Peer("::1:5000"), (), True),
        ("127.0.0.1:19530", "http://127.0.0.1:19530", HERE, (), True),
        ("localhost:19530", "http://evil.example", HERE, (), False),
        ("localhost:19530", "null", HERE, (), False),
        ("evil.example:19530", "http://evil.example:19530", HERE, (), False),
        ("evil.example", "", HERE, (), False),
        ("db.example", "", HERE, ("db.example",), True),
        ("db.example", "", THERE, (), True),
        ("db.example", "https://db.example", THERE, (), True),
        ("db.example", "https://evil.example", THERE, (), False),
        ("db.example", "https://app.example", THERE, ("https://app.example",), True),
        ("db.example", "https://app.example", THERE, ("*",), True),
        ("127.0.0.1.evil.example", "", HERE, (), False),
        ("localhost:19530", "http://[", HERE, (), False),
        # Through a container's published port, a rebound name arrives from another address than loopback.
        ("evil.example:19530", "http://evil.example:19530", THERE, (), False),
        ("db.example:19530", "http://db.example:19530", THERE, ("db.example",), True),
        ("localhost:19530", "http://localhost:19530", THERE, (), True),
        ("192.0.2.1:19530", "http://192.0.2.1:19530", THERE, (), True),
        ("[2001:db8::1]:19530", "http://[2001:db8::1]:19530", THERE, (), True),
    ],
)
def test_allowed_and_rejected_origins(
    host: str, origin: str, peer: Peer, allowed: tuple[str, ...], passes: bool
) -> None:
    headers = {b"host": host.encode()} | ({b"origin": origin.encode()} if origin else {})
    assert (refusal(headers, peer, frozenset(allowed)) == "") is passes


def test_server_with_logins_is_reachable_under_any_name() -> None:
    headers = {b"host": b"db.example:19530", b"origin": b"http://db.example:19530"}
    assert refusal(headers, THERE, frozenset(), has_logins=True) == ""


@pytest.mark.slow
@pytest.mark.extended
def test_the_host_is_checked_only_while_root_has_the_default_password(tmp_path: Path) -> None:
    with serve_books(tmp_path) as server:

        def post_as(
            token: str, path: str = "/v2/vectordb/collections/list", **headers: str
        ) -> urllib3.BaseHTTPResponse:
            headers |= {"Host": "db.example", "Authorization": f"Bearer {token}"}
            return urllib3.request("POST", server.uri + path, body=b"{}", headers=headers)

        for _ in range(2):
            response = post_as(ROOT)
            assert response.status == 403 and b"default password" in response.data
        assert server.errors().count("rest.request_refused") == 1
        call(server, "users/update_password", userName="root", password="Milvus", newPassword="a secret")
        assert post_as("root:a secret").json()["data"] == ["books"]
        assert post_as("root:a secret", Origin="http://db.example").status == 200
        assert post_as("root:a secret", Origin="http://evil.example").status == 403
        assert post_as(ROOT).status == 401


def test_malformed_target_is_a_bad_request() -> None:
    calls: Any = SimpleNamespace(gate=None)

    async def main() -> int:
        dispatcher = RestDispatcher(real_runtime(lambda name, error: None), calls, version="", allowed=frozenset())
        return (await dispatcher.respond(HttpRequest("GET", "//[", (), b"", HERE))).status

    assert asyncio.run(main()) == 400


def test_queued_login_is_bounded_by_request_timeout() -> None:
    async def main() -> int:
        calls: Any = SimpleNamespace(
            gate=None,
            identify=lambda sender, route: asyncio.sleep(60),
            handle=print,
            handle_message=print,
            handle_call=print,
        )
        front = RestDispatcher(real_runtime(lambda name, error: None), calls, version="", allowed=frozenset())
        headers = ((b"host", b"localhost"), (b"request-timeout", b"0.01"))
        request = HttpRequest("POST", "/v2/vectordb/collections/list", headers, b"{}", HERE)
        return (await asyncio.wait_for(front.respond(request), 5)).status

    assert asyncio.run(main()) == 408
