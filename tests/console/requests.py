"""Plain HTTP requests to a server or to `elanus ui`, and a way to run the commands that end in the console."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from typing import Any, NamedTuple

ROOT = "root:Milvus"
READER = "reader:pässwörd"
STOP_S_MAX = 60.0


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


def send(uri: str, path: str, body: Any = None, token: str = "", headers: Mapping[str, str] | None = None) -> Response:
    """POST `body` as JSON or, without one, GET the path."""
    sent: dict[str, Any] = {"Request-Timeout": "600", **(headers or {})}
    if token:
        sent["Authorization"] = f"Bearer {token}".encode()
    with closing(HTTPConnection(uri.removeprefix("http://"))) as connection:
        connection.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body), sent)
        response = connection.getresponse()
        return Response(response.status, dict(response.getheaders()), response.read())


def rest(uri: str, route: str, body: Any = None, token: str = "") -> Any:
    """Call a REST route, named as the console names it, and return its `data`."""
    response = send(
        uri, f"/{route}" if route.startswith("elanus/") else f"/v2/vectordb/{route}", body or {}, token
    ).json
    assert response["code"] == 0, response
    return response.get("data")


def create(uri: str, name: str, fields: dict[str, dict[str, Any]], rows: list[Any], **schema: Any) -> None:
    """Create a collection with an integer key, a vector and these fields, and insert the rows."""
    fixed = {
        "id": {"dataType": "Int64", "isPrimary": True},
        "vector": {"dataType": "FloatVector", "elementTypeParams": {"dim": 2}},
    }
    declared = [{"fieldName": field, **rest_of} for field, rest_of in (fixed | fields).items()]
    indexes = [
        {"fieldName": one["fieldName"], "indexType": "AUTOINDEX"} for one in declared if "Vector" in one["dataType"]
    ]
    body = {"collectionName": name, "consistencyLevel": "Strong", "indexParams": indexes}
    rest(uri, "collections/create", body | {"schema": {"fields": declared, **schema}})
    rest(
        uri,
        "entities/insert",
        {"collectionName": name, "data": [{"vector": [1, n], **row} for n, row in enumerate(rows)]},
    )


@contextmanager
def console_command(*words: str) -> Iterator[tuple[str, str]]:
    """Run an `elanus` command until it prints the console's link. Yield the link's origin and its fragment."""
    command = [sys.executable, "-m", "elanus", *words, "--no-browser"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, encoding="utf-8") as process:
        try:
            assert process.stdout is not None
            link = next(filter(None, (re.search(r"is at (http://\S+)/ui/#(\S+)", line) for line in process.stdout)))
            yield link[1], link[2]
            process.terminate()
            assert process.wait(STOP_S_MAX) == 0
        finally:
            process.terminate()
