"""Calls the REST routes of a server, for features that Milvus's gRPC API has no message for."""

from __future__ import annotations

import json
from collections.abc import Mapping
from http.client import HTTPException
from typing import Any

from pymilvus import MilvusException

from elanus.base.errors import ElanusError, UnavailableError
from elanus.client.endpoint import Endpoint, exchange


def post(endpoint: Endpoint, path: str, body: Mapping[str, Any], timeout_s: float | None) -> Any:
    """Send `body` as JSON, once, and return the response's `data`. Raises MilvusException on failure."""
    sent = json.dumps(body, default=_plain).encode()
    headers = endpoint.headers | {"Content-Type": "application/json", "Content-Length": str(len(sent))}
    if timeout_s is not None:
        headers["Request-Timeout"] = str(timeout_s)
    try:
        with endpoint.open(timeout_s) as opened, exchange(opened, f"POST {path}", headers, sent) as response:
            status, received = response.status, response.read()
    except (OSError, HTTPException) as error:
        raise MilvusException(UnavailableError.code, f"{path} at {endpoint.address} failed: {error!r}") from error
    try:
        reply = json.loads(received)
        code = reply["code"]
    except (ValueError, KeyError, TypeError):
        reason = f"{endpoint.address} does not serve {path} (HTTP {status}); it needs a current Elanus server"
        raise MilvusException(ElanusError.code, reason) from None
    if code:
        raise MilvusException(code, reply.get("message", ""))
    return reply.get("data")


def _plain(value: Any) -> Any:
    """Convert NumPy arrays and scalars for JSON."""
    if not hasattr(value, "tolist"):
        raise TypeError(f"{type(value).__name__} cannot be sent as JSON")
    return value.tolist()
