"""Calls the REST routes of a server, for features that Milvus's gRPC API has no message for."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Mapping
from contextlib import closing
from datetime import datetime
from typing import Any

from pymilvus import MilvusException

from elanus.base.errors import ElanusError, UnavailableError
from elanus.client.endpoint import Endpoint
from elanus.client.route_client import RouteClient


def post(endpoint: Endpoint, path: str, body: Mapping[str, Any], timeout_s: float | None) -> Any:
    """Send `body` as JSON, once, and return the response's `data`. Raises MilvusException on failure."""
    sent = json.dumps(body, default=_plain).encode()
    headers = {"Content-Type": "application/json"}
    if timeout_s is not None:
        headers["Request-Timeout"] = str(timeout_s)
    try:
        with closing(RouteClient(endpoint, timeout_s)) as client:
            status, _, received = client.post(path, sent, headers)
    except UnavailableError as error:
        raise MilvusException(error.code, error.message) from error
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
    """Convert NumPy values, times and binary vectors for JSON."""
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, bytes):
        return b64encode(value).decode()
    if not hasattr(value, "tolist"):
        raise TypeError(f"{type(value).__name__} cannot be sent as JSON")
    return value.tolist()
