"""A minimal REST client."""

from __future__ import annotations

import http.client
import json
from typing import Any


class RestClient:
    """One connection; `ask` returns the whole response, and `data` only its payload."""

    def __init__(self, address: str) -> None:
        self._connection = http.client.HTTPConnection(address, timeout=60)

    def send(self, method: str, path: str, body: bytes = b"", **headers: str) -> tuple[int, bytes]:
        """Send a request and return the status and body."""
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        self._connection.request(method, path, body, {"Content-Type": "application/json", **named})
        response = self._connection.getresponse()
        return response.status, response.read()

    def ask(self, path: str, **body: Any) -> dict[str, Any]:
        """Call a v2 path and return the response."""
        status, response = self.send("POST", f"/v2/vectordb/{path}", json.dumps(body).encode())
        assert status == 200, response
        parsed: dict[str, Any] = json.loads(response)
        return parsed

    def data(self, path: str, **body: Any) -> Any:
        """Return the payload of a call that must succeed."""
        response = self.ask(path, **body)
        assert response["code"] == 0, response
        return response["data"]
