"""API keys on a real server, with two processes on Linux: rights, rotation, revocation and expiry."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from typing import Any

import pytest
from pymilvus import MilvusClient

import elanus
from elanus.access.api_keys import KEYS_PER_USER_MAX, AddKey
from elanus.access.policy import FIRST_POLICY, ApiKey
from elanus.model.errors import BadParameterError
from tests.access.served import ADA, ROOT, UNAUTHENTICATED, call, post, serve_books
from tests.support.platforms import IS_LINUX
from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    with serve_books(tmp_path_factory.mktemp("keys"), "--processes", "2" if IS_LINUX else "1") as running:
        yield running


def create_key(server: LocalServer, user: str = "ada", **options: Any) -> dict[str, str]:
    return call(server, "/elanus/keys/create", userName=user, **options)


def search(client: MilvusClient) -> None:
    """Search often enough that Elanus's client uses a prepared statement."""
    for _ in range(4):
        assert len(client.search("books", [[1, 1]])[0]) == 2


def test_key_has_its_users_rights_and_is_shown_once(server: LocalServer) -> None:
    token = create_key(server)["token"]
    assert call(server, "collections/list", token) == ["books"]
    assert "permission deny to ada" in post(server, "collections/drop", token, collectionName="books")["message"]
    for wrong in (token[:-1], token[:-1] + "x", token[4:], "elk_"):
        assert post(server, "collections/list", wrong)["code"] == UNAUTHENTICATED
    assert token[-32:] not in str(call(server, "/elanus/keys/list")) + server.errors()


def test_keys_give_no_way_to_another_users_rights(server: LocalServer) -> None:
    call(server, "users/create", userName="boss", password="a password")
    call(server, "users/grant_role", userName="boss", roleName="admin")
    boss = "boss:a password"
    own = call(server, "/elanus/keys/create", ADA, userName="ada")
    call(server, "/elanus/keys/create", boss, userName="ada")
    foreign = create_key(server, "boss")
    for token, user in ((own["token"], "ada"), (foreign["token"], "ada"), (ADA, "boss"), (boss, "root")):
        assert "permission deny" in post(server, "/elanus/keys/create", token, userName=user)["message"]
    assert "permission deny" in post(server, "/elanus/keys/revoke", ADA, keyId=foreign["keyId"])["message"]
    assert {key["userName"] for key in call(server, "/elanus/keys/list", ADA)} == {"ada"}
    call(server, "/elanus/keys/revoke", ADA, keyId=own["token"])
    assert "no API key" in post(server, "/elanus/keys/revoke", ROOT, keyId=own["keyId"])["message"]
    call(server, "users/drop", userName="boss")
    call(server, "users/create", userName="boss", password="a password")
    assert post(server, "collections/list", foreign["token"])["code"] == UNAUTHENTICATED


@pytest.mark.parametrize("end", ["revocation", pytest.param("expiry", marks=pytest.mark.extended)])
def test_ended_key_fails_on_open_connections_and_statements(server: LocalServer, end: str) -> None:
    key = create_key(server, expiresInSeconds=6 if end == "expiry" else None)
    clients = [connect(server.uri, token=key["token"]) for connect in (MilvusClient, *[elanus.connect] * 5)]
    for client in clients:
        search(client)
    if end == "expiry":
        time.sleep(max(0, datetime.fromisoformat(key["expires"]).timestamp() + 0.01 - time.time()))
    else:
        call(server, "/elanus/keys/revoke", keyId=key["keyId"])
    for client in clients:
        with pytest.raises(Exception, match="auth check failure"):
            client.search("books", [[1, 1]])
    for client in clients:
        client.close()


def test_rotation_fails_no_call(server: LocalServer) -> None:
    keys = [create_key(server)]

    def rotate() -> None:
        keys.append(create_key(server))
        call(server, "/elanus/keys/revoke", keyId=keys[-2]["keyId"])

    with closing(elanus.connect(server.uri, token=lambda: keys[-1]["token"])) as client:
        pages = client.query_iterator("books", batch_size=1)
        for step in (lambda: search(client), pages.next, client.list_collections) * 2:
            rotate()
            step()

    async def search_async() -> None:
        client = await elanus.connect_async(server.uri, token=lambda: keys[-1]["token"])
        for _ in range(3):
            rotate()
            assert len((await client.search("books", [[1, 1]]))[0]) == 2
        await client.close()

    asyncio.run(search_async())


def test_number_of_keys_is_limited() -> None:
    policy = FIRST_POLICY
    for number in range(KEYS_PER_USER_MAX):
        policy = AddKey(user="root", key=ApiKey(key_id=str(number), digest="")).apply(policy)
    with pytest.raises(BadParameterError, match="revoke unused"):
        AddKey(user="root", key=ApiKey(key_id="more", digest="")).apply(policy)
