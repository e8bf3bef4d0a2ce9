"""A real server with access control and one collection, and its REST calls."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import urllib3

from tests.support.servers import LocalServer

ROOT = "root:Milvus"
ADA = "ada:her password"
UNAUTHENTICATED = 1800


def post(server: LocalServer, route: str, token: str = ROOT, **body: Any) -> dict[str, Any]:
    """Return the response of a route of version 2, or of one that starts with a slash."""
    path = route if route.startswith("/") else f"/v2/vectordb/{route}"
    headers = {"Authorization": f"Bearer {token}", "Connection": "close"}
    return urllib3.request("POST", server.uri + path, body=json.dumps(body), headers=headers, timeout=60).json()


def call(server: LocalServer, route: str, token: str = ROOT, **body: Any) -> Any:
    """Return the data of a call that must succeed."""
    response = post(server, route, token, **body)
    assert response["code"] == 0, response
    return response["data"]


@contextmanager
def serve_books(directory: Path, *flags: str) -> Iterator[LocalServer]:
    """Yield a server on which the role `reader`, which `ada` has, may read the collection `books`."""
    server = LocalServer(directory / "data", "--access", *flags)
    try:
        server.wait_ready()
        call(server, "collections/create", collectionName="books", dimension=2)
        call(
            server, "entities/insert", collectionName="books", data=[{"id": key, "vector": [1, key]} for key in (1, 2)]
        )
        call(server, "users/create", userName="ada", password="her password")
        call(server, "roles/create", roleName="reader")
        call(
            server,
            "roles/grant_privilege_v2",
            roleName="reader",
            privilege="CollectionReadOnly",
            collectionName="books",
            dbName="default",
        )
        call(server, "users/grant_role", userName="ada", roleName="reader")
        yield server
    finally:
        server.kill()
