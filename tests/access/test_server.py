"""End-to-end tests of `elanus serve --access`."""

from __future__ import annotations

import http.client
import json
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path

import pytest
from pymilvus import MilvusClient

from tests.support.servers import LocalServer, StartRefusedError

ROOT = "a-first-password"
ADA = "adas-own-password"
LATER = "adas-next-password"
WRONG = "a-password-nobody-has"

Serve = Callable[..., LocalServer]


def told(address: str, path: str, user: str = "", **body: object) -> tuple[int, str]:
    """Return the status and body of a REST call."""
    connection = http.client.HTTPConnection(address, timeout=60)
    headers = {"Authorization": f"Bearer {user}"} if user else {}
    connection.request("POST", f"/v2/vectordb/{path}", json.dumps(body), headers)
    response = connection.getresponse()
    try:
        return response.status, response.read().decode()
    finally:
        connection.close()


@pytest.fixture
def password_file(tmp_path: Path) -> str:
    path = tmp_path / "password"
    path.write_text(f"{ROOT}\n")
    return f"access.root_password_file={path}"


@pytest.mark.extended
def test_login_and_revocation_end_to_end(serve: Serve, password_file: str) -> None:
    server = serve("--access", "--set", password_file, "--log-level", "debug", "--metrics-port", "0")
    root, output = f"root:{ROOT}", []
    for user, status in (("", 401), ("root:Milvus", 401), (f"root:{WRONG}", 401), (WRONG, 401), (root, 200)):
        got, response = told(server.address, "collections/list", user)
        output.append(response)
        assert got == status, (user, response)

    client = MilvusClient(server.uri, token=root)
    for name in ("books", "films"):
        client.create_collection(name, dimension=2)
    client.create_alias("books", "tomes")
    client.create_user("ada", ADA)
    client.create_role("reader")
    client.grant_privilege_v2("reader", "CollectionReadOnly", "books", "default")
    client.grant_role("ada", "reader")

    ada = f"ada:{ADA}"
    assert json.loads(told(server.address, "collections/list", ada)[1])["data"] == ["books"]
    for collection, status in (("books", 200), ("tomes", 200), ("films", 403), ("nowhere", 403)):
        got, response = told(server.address, "entities/query", ada, collectionName=collection, filter="id > 0")
        output.append(response)
        assert got == status, (collection, response)
    there, not_there = (
        told(server.address, "collections/get_stats", ada, collectionName=name) for name in ("films", "nowhere")
    )
    assert there == not_there

    reader = MilvusClient(server.uri, token=ada)
    assert reader.list_collections() == ["books"]
    reader.update_password("ada", ADA, LATER)
    assert told(server.address, "collections/list", ada)[0] == 401
    assert told(server.address, "collections/list", f"ada:{LATER}")[0] == 200
    reader = MilvusClient(server.uri, token=f"ada:{LATER}")
    client.drop_user("ada")
    with pytest.raises(Exception, match=r"auth check failure|UNAUTHENTICATED"):
        reader.list_collections()

    port = int(server.announcement.rpartition(" ")[2])
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    for path in ("/metrics", "/healthz"):
        connection.request("GET", path)
        output.append(connection.getresponse().read().decode())
    server.stop()
    everything = "\n".join((*output, server.errors(), server.announcement))
    for secret in (ROOT, ADA, LATER, WRONG, "$2b$"):
        for written in (secret, b64encode(secret.encode()).decode(), b64encode(f"ada:{secret}".encode()).decode()):
            assert written not in everything


def test_non_loopback_address_requires_custom_root_password(serve: Serve) -> None:
    with pytest.raises(StartRefusedError, match=r"access\.root_password_file.*ELANUS_ROOT_PASSWORD"):
        serve("--access", "--host", "192.0.2.1")  # an address that no machine has


def test_invalid_password_file_fails_startup(serve: Serve, tmp_path: Path) -> None:
    path = tmp_path / "password"
    for text, why in (("", "first line is empty"), ("short\n", "length")):
        path.write_text(text)
        with pytest.raises(StartRefusedError, match=why) as refused:
            serve("--access", "--set", f"access.root_password_file={path}")
        assert "short" not in str(refused.value)
