"""When to use the direct protocol, and what a broken connection means. Both transports follow these rules."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from time import monotonic
from typing import Any, Final

import grpc
from pymilvus import MilvusException
from pymilvus.grpc_gen import milvus_pb2

from elanus.base.errors import ElanusError, OutcomeUnknownError
from elanus.client.endpoint import EmbeddedServer, Endpoint
from elanus.client.idempotence import unknown_outcome_text
from elanus.client.routes import DirectRpcError, Route, deadline_error
from elanus.http.direct_frames import PROTOCOL, TARGET
from elanus.model.properties import UNIQUE_KEYS_PROPERTY, is_enabled

ATTEMPTS_MAX: Final = 3
"""Connections that one call tries before it is left to gRPC."""
PROBE_S_MAX: Final = 5.0
UPGRADE_S_MAX: Final = 20.0
"""gRPC's limit for making a connection."""
PROBE_INTERVAL_S: Final = 60.0
"""How long calls go through gRPC after a server or proxy has declined the upgrade."""


class NotSentError(ConnectionError):
    """The connection broke, and the server has certainly not run the request."""


@contextmanager
def as_not_sent() -> Iterator[None]:
    """Turn a broken connection into NotSentError, while a statement is only being prepared."""
    try:
        yield
    except ConnectionError as error:
        raise NotSentError(str(error)) from error


class Connector:
    """A server's endpoint, and whether it speaks the direct protocol."""

    def __init__(
        self, endpoint: Endpoint, embedded: EmbeddedServer | None, find_schema: Callable[[str, str], Any]
    ) -> None:
        """`find_schema` returns the cached description of a database's collection, or None."""
        self._find_schema = find_schema
        self.endpoint = endpoint
        self.upgrade_request = f"GET {TARGET}", {"Host": endpoint.host, "Connection": "Upgrade", "Upgrade": PROTOCOL}
        self.is_accepted = False
        self.next_probe_s = 0.0
        """The monotonic time until which calls go through gRPC, or 0."""
        self._embedded = embedded

    def is_declined(self) -> bool:
        """Return whether calls go through gRPC for now."""
        return monotonic() < self.next_probe_s

    def ensure_server(self) -> Exception | None:
        """Restart an embedded server that has gone. Return the error to raise if it cannot be started."""
        try:
            if self._embedded is not None:
                self._embedded.ensure()
        except ElanusError as error:
            failure: Exception = MilvusException(error.code, error.message)
            failure.__cause__ = error
            return failure
        return None

    def upgrade_timeout_s(self, deadline_s: float | None) -> float:
        """Return how long an upgrade may take. Probing a server leaves half of the call's time to gRPC."""
        left_s = inf if deadline_s is None else max(deadline_s - monotonic(), 1e-3)
        if self.is_accepted or self._embedded is not None:
            return min(UPGRADE_S_MAX, left_s)
        return min(PROBE_S_MAX, left_s / 2)

    def record(self, *, is_accepted: bool) -> None:
        """Record the response to an upgrade."""
        self.is_accepted = is_accepted
        self.next_probe_s = 0.0 if is_accepted else monotonic() + PROBE_INTERVAL_S

    def record_failure(self, error: OSError) -> None:
        """Record an upgrade without a response. A server that is only down or busy is tried again by the next call."""
        if not (self.is_accepted or self._embedded is not None or isinstance(error, ConnectionRefusedError)):
            self.record(is_accepted=False)

    def may_be_exiting(self, error: OSError) -> bool:
        """Return whether a failure to connect may mean that `ensure_server` will restart the server shortly.

        The sockets of a killed process close one by one, so it can refuse connections while it still seems alive.
        """
        return self._embedded is not None and isinstance(error, ConnectionError)

    def final_error(self, route: Route, message: bytes, error: OSError) -> Exception | None:
        """Return the error to raise for a call whose connection failed, or None if the call can be resent.

        pymilvus retries a write to a server, unless that could add its data twice. An embedded store never repeats one.
        """
        if isinstance(error, TimeoutError) and error.errno is None:
            return deadline_error()
        if route.is_idempotent or isinstance(error, NotSentError):
            return None
        if self._embedded is None and not self._may_add_twice(route, message):
            return DirectRpcError(grpc.StatusCode.UNAVAILABLE, str(error))
        unknown: Exception = MilvusException(OutcomeUnknownError.code, unknown_outcome_text(route.method, str(error)))
        return unknown

    def _may_add_twice(self, route: Route, message: bytes) -> bool:
        """Return whether a second run would add rows or elements by default. Other rows replace themselves."""
        if route.method not in ("Insert", "Upsert"):
            return False
        request = getattr(milvus_pb2, f"{route.method}Request").FromString(message)
        if any(operation.op for operation in getattr(request, "field_ops", ())):  # 0 replaces the value.
            return True
        schema = self._find_schema(route.database, request.collection_name)
        if schema is None or schema.get("auto_id"):  # There, an unknown key adds a row with a new one.
            return True
        has_tenants = any(field.get("is_partition_key") for field in schema["fields"])
        return route.method == "Insert" and has_tenants and not is_enabled(schema["properties"], UNIQUE_KEYS_PROPERTY)
