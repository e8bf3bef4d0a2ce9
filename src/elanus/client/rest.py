"""Calls the REST routes of a server, for features that Milvus's gRPC API has no message for."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pymilvus import MilvusException

from elanus.client.endpoint import Endpoint
from elanus.client.route_client import post_json


def post(endpoint: Endpoint, path: str, body: Mapping[str, Any], timeout_s: float | None) -> Any:
    """Send `body` as JSON, once, and return the response's `data`. Raises MilvusException on failure."""
    return post_json(endpoint, path, body, timeout_s, MilvusException)
